//! Remembers why a tool's change of the members was refused, or why a server cannot join.

use std::collections::VecDeque;

use crate::prng::Prng;
use crate::replica::action::Event;
use crate::replica::output::Output;
use crate::types::{ChangeRefusal, MemberChange};

/// The most refusals that wait for their calls.
const MAX_REFUSALS: usize = 64;

/// The state of a server for the members of etcd's API.
#[derive(Debug)]
pub(crate) struct Seating {
    /// The numbers of refused requests, newest first.
    refusals: VecDeque<(u64, ChangeRefusal)>,
    /// The obstacles to joining that this leader has logged, and that still exist.
    reported: Vec<Event>,
    prng: Prng,
}

impl Seating {
    pub(crate) fn new(seed: u64) -> Seating {
        Seating { refusals: VecDeque::new(), reported: Vec::new(), prng: Prng::new(!seed) }
    }

    /// Returns a number for a new member or a request.
    pub(crate) fn draw(&mut self) -> u64 {
        self.prng.next_u64()
    }

    /// Notes a request that has come back with a refusal.
    pub(crate) fn refused(&mut self, change: &MemberChange) {
        self.refusals.truncate(MAX_REFUSALS - 1);
        self.refusals.push_front((change.number, change.refusal()));
    }

    /// Returns the refusal of the last request for `change`.
    pub(crate) fn refusal_of(&self, change: &MemberChange) -> Option<ChangeRefusal> {
        self.refusals.iter().find(|(number, _)| *number == change.number).map(|(_, it)| *it)
    }

    /// Logs those of the present obstacles to joining that are new.
    pub(crate) fn report<R>(&mut self, obstacles: Vec<Event>, output: &mut Output<R>) {
        for obstacle in obstacles.iter().filter(|it| !self.reported.contains(it)) {
            output.event(obstacle.clone());
        }
        self.reported = obstacles;
    }
}
