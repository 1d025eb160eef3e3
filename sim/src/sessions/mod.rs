//! Sessions are simulated clients with state: watchers, holders of leases and locks, an
//! administrator, a tenant with quotas, and users of counters and of keys with a TTL.
//!
//! Their calls are not in the linearizability history. Instead, each session checks its responses
//! against the [model](crate::model) of the store as they arrive. Their messages have no network
//! latency, so that the checks of lease lifetimes need no tolerance.

mod admin;
mod counter;
mod key_ttl;
mod lease_holder;
mod tenant;
mod watcher;

use self::admin::AdminSession;
use self::counter::CounterSession;
use self::key_ttl::KeyTtlSession;
use self::lease_holder::LeaseHolderSession;
use self::tenant::TenantSession;
use self::watcher::WatcherSession;
use crate::plan::RunPlan;
use crate::world::ClientSession;
use mokv::prng::Prng;

/// Creates the sessions of a plan.
pub(super) fn for_plan(plan: &RunPlan) -> Vec<Box<dyn ClientSession>> {
    let tenant_number = plan.watchers + plan.holders + plan.users.min(1);
    let counter_number = tenant_number + usize::from(plan.has_quotas());
    let session = |number: usize| -> Box<dyn ClientSession> {
        let prng = Prng::new(plan.seed ^ (0x7365_7373 + ((number as u64) << 40)));
        if number < plan.watchers {
            Box::new(WatcherSession::new(number, prng))
        } else if number < plan.watchers + plan.holders {
            Box::new(LeaseHolderSession::new(number, prng))
        } else if number < tenant_number {
            Box::new(AdminSession::new(number, prng, plan.users))
        } else if number < counter_number {
            Box::new(TenantSession::new(number, prng))
        } else if number == counter_number {
            Box::new(CounterSession::new(number, prng))
        } else {
            Box::new(KeyTtlSession::new(number, prng))
        }
    };
    (0..counter_number + 2 * usize::from(plan.has_extensions())).map(session).collect()
}
