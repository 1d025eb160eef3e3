//! Sessions are simulated clients with state: watchers, holders of leases and locks, an administrator, and a tenant with quotas.
//!
//! Their calls are not in the linearizability history. Instead, each session checks its responses against the [model](crate::model) of the store as they arrive. Their messages have no network latency, so that the checks of lease lifetimes need no tolerance.

mod admin;
mod holder;
mod tenant;
mod watcher;

use self::admin::Admin;
use self::holder::Holder;
use self::tenant::Tenant;
use self::watcher::Watcher;
use crate::plan::Plan;
use crate::world::Session;
use mokv::prng::Prng;

/// Creates the sessions of a plan.
pub(super) fn of(plan: &Plan) -> Vec<Box<dyn Session>> {
    let others = plan.watchers + plan.holders + plan.users.min(1);
    let session = |number: usize| -> Box<dyn Session> {
        let prng = Prng::new(plan.seed ^ (0x7365_7373 + ((number as u64) << 40)));
        if number < plan.watchers {
            Box::new(Watcher::new(number, prng))
        } else if number < plan.watchers + plan.holders {
            Box::new(Holder::new(number, prng))
        } else if number < others {
            Box::new(Admin::new(number, prng, plan.users))
        } else {
            Box::new(Tenant::new(number, prng))
        }
    };
    (0..others + usize::from(plan.has_quotas())).map(session).collect()
}
