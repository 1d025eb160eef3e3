//! Clients with state: watchers, holders of leases and locks, and an administrator.
//!
//! They are not in the history. Each checks its responses against the [model](crate::model) as
//! they arrive. Their messages have no latency, so that a lease gets no time to spare.

mod admin;
mod holder;
mod watcher;

use std::collections::BTreeMap;
use std::fmt::Debug;

pub(crate) use self::admin::USERS;
use self::admin::{Admin, Keyring};
use self::holder::Holder;
use self::watcher::Watcher;
use crate::plan::Plan;
use crate::server::Reply;
use crate::violation::Violation;
use crate::workload::RequestId;
use crate::world::World;
use mokv::prng::Prng;

/// One client. It reports violations to the world.
pub(super) trait Session: Debug {
    /// Takes a step. Returns the time until the next one, in µs.
    fn act(&mut self, world: &mut World) -> u64;

    /// Handles an event of one of its calls.
    fn receive(&mut self, request: RequestId, reply: Reply, world: &mut World);

    /// Fails if the cluster still owes it a response.
    fn is_served(&self, world: &World) -> Result<(), Violation>;
}

/// The part of a run, as sessions see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// They take random steps.
    Active,
    /// They wait for their events and locks, and begin nothing new. All clients read fast.
    Settling,
    /// They cancel their calls.
    Closed,
}

/// All sessions of a run.
#[derive(Debug)]
pub(super) struct Sessions {
    pub(super) all: Vec<Box<dyn Session>>,
    pub(super) phase: Phase,
    pub(super) keyring: Keyring,
    /// The session of each open call.
    pub(super) owners: BTreeMap<RequestId, usize>,
    /// The machine of each open `Lock` and `Campaign`.
    pub(super) candidates: BTreeMap<RequestId, usize>,
    /// The replies to the calls of scenarios and of the liveness phase.
    pub(super) scripted: BTreeMap<RequestId, Vec<Reply>>,
}

impl Sessions {
    pub(super) fn new(plan: &Plan) -> Sessions {
        let session = |number: usize| -> Box<dyn Session> {
            let prng = Prng::new(plan.seed ^ (0x7365_7373 + ((number as u64) << 40)));
            if number < plan.watchers {
                Box::new(Watcher::new(number, prng))
            } else if number < plan.watchers + plan.holders {
                Box::new(Holder::new(number, prng))
            } else {
                Box::new(Admin::new(number, prng, plan.users))
            }
        };
        let all = (0..plan.watchers + plan.holders + plan.users.min(1)).map(session).collect();
        let (keyring, owners, scripted) =
            (Keyring::new(plan.users), BTreeMap::new(), BTreeMap::new());
        Sessions {
            all,
            phase: Phase::Active,
            keyring,
            owners,
            candidates: BTreeMap::new(),
            scripted,
        }
    }
}
