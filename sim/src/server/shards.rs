//! The workers of a process: real shards, and a channel from each executor to each other one.
//!
//! A channel keeps its order, and has its own delays. So a message overtakes those on other channels, as it does
//! when the kernel deschedules a thread.

use std::collections::{BTreeMap, VecDeque};

use mokv::service::{self, CallId, Layout, Limits, Message, SERVICE_EXECUTOR, Shard, ShardAction};
use mokv::store::StateHash;

use super::{Action, Input, Server, Turn};
use crate::invariants::Seen;
use crate::violation::Property;

/// The longest delay of a message on a calm machine, in µs.
const WAKE_US: u64 = 50;
/// The longest delay of a message for a busy executor, and for a descheduled one, in µs.
const BUSY_US: u64 = 2_000;
const DESCHEDULED_US: u64 = 50_000;

/// A sender and a receiver.
pub(crate) type Channel = (usize, usize);

/// The workers, and the messages between all executors.
pub(super) struct Mesh {
    pub(super) layout: Layout,
    workers: BTreeMap<usize, Worker>,
    /// The messages of each channel that waits for [`Input::Delayed`].
    delayed: BTreeMap<Channel, Vec<Letter>>,
    /// The messages that arrive in this turn.
    due: VecDeque<(Channel, Letter)>,
    /// The run has no faults, so no executor is slow.
    is_calm: bool,
}

struct Worker {
    shard: Shard,
    /// The [`Letter::auth_version`] of the last message from the service.
    auth_version: usize,
}

/// A message, with what the checks must know of its origin.
struct Letter {
    message: Message,
    /// The version of the users and roles before the turn of the service that caused the message.
    auth_version: usize,
    /// The hash that the receiver's shard must have after the message.
    shard_hash: Option<StateHash>,
}

impl Mesh {
    pub(super) fn new(layout: Layout, limits: Limits, is_calm: bool) -> Mesh {
        let worker = |executor| {
            (executor, Worker { shard: Shard::new(executor, layout, limits, 2), auth_version: 0 })
        };
        let workers = layout.workers().map(worker).collect();
        Mesh { layout, workers, delayed: BTreeMap::new(), due: VecDeque::new(), is_calm }
    }

    pub(super) fn is_at_rest(&self) -> bool {
        self.workers.values().all(|worker| worker.shard.is_at_rest())
    }

    /// Ends the delay of a channel.
    pub(super) fn release(&mut self, channel: Channel) {
        let letters = self.delayed.remove(&channel).expect("the channel is delayed");
        self.due.extend(letters.into_iter().map(|letter| (channel, letter)));
    }

    fn post(&mut self, channel: Channel, letter: Letter, turn: &mut Turn<'_>) {
        match &letter.message {
            Message::LookUp(_) => turn.watch.counts.add(Seen::ShardRead),
            Message::Reopen(_) => turn.watch.counts.add(Seen::ReopenedRead),
            Message::Writes(_) => turn.watch.counts.add(Seen::WriteGroup),
            Message::Written(_) => turn.watch.counts.add(Seen::GroupResults),
            Message::Lend(..) => turn.watch.counts.add(Seen::LentStream),
            Message::Events(_) => turn.watch.counts.add(Seen::RelayedEvents),
            _ => {}
        }
        if let Some(earlier) = self.delayed.get_mut(&channel) {
            return earlier.push(letter);
        }

        let most_us = match turn.prng.below(64) {
            16.. => return self.due.push_back((channel, letter)),
            _ if turn.is_calm || self.is_calm => WAKE_US,
            0 => DESCHEDULED_US,
            _ => BUSY_US,
        };
        self.delayed.insert(channel, vec![letter]);
        let after_us = turn.prng.below(most_us);
        turn.actions.push(Action::Later { after_us, input: Input::Delayed(channel) });
    }

    fn worker(&mut self, executor: usize) -> &mut Worker {
        self.workers.get_mut(&executor).expect("the executor is a worker")
    }
}

impl Server {
    /// Passes an event of a call to the executor of its connection.
    pub(super) fn pass(&mut self, id: CallId, input: service::Input, now_ms: u64) {
        match usize::from(id.executor) {
            SERVICE_EXECUTOR => self.service.input(id, input, now_ms),
            executor => self.mesh.worker(executor).shard.input(id, input),
        }
    }

    /// Sends a message of the service. The store must not have changed since the service sent gets.
    pub(super) fn send_to_worker(&mut self, to: usize, message: Message, turn: &mut Turn<'_>) {
        let store = self.service.replica().store();
        let layout = self.mesh.layout;
        let shard_hash = matches!(message, Message::LookUp(_))
            .then(|| store.state_hash_of(|key| layout.owner(key) == to));

        let letter = Letter { message, auth_version: turn.watch.auth_version(), shard_hash };
        self.mesh.post((SERVICE_EXECUTOR, to), letter, turn);
    }

    /// Compares the shards with the store, if that is due and all changes have been sent.
    pub(super) fn compare_shards(&mut self, turn: &mut Turn<'_>) {
        let store = self.service.replica().store();
        let layout = self.mesh.layout;
        let has_backlog = |worker| self.service.has_backlog_for(worker);
        if !self.is_comparison_due || store.is_paused() || layout.workers().any(has_backlog) {
            return;
        }

        self.is_comparison_due = false;
        for to in layout.workers() {
            let letter = Letter {
                message: Message::Changes(Vec::new()),
                auth_version: turn.watch.auth_version(),
                shard_hash: Some(store.state_hash_of(|key| layout.owner(key) == to)),
            };
            self.mesh.post((SERVICE_EXECUTOR, to), letter, turn);
        }
    }

    /// Ends the turns of the workers, and delivers the messages that are due. Returns whether the service got any.
    pub(super) fn exchange(&mut self, turn: &mut Turn<'_>) -> bool {
        self.mesh.workers.values_mut().for_each(|worker| worker.shard.flush());
        self.execute_workers(turn);

        let mut has_input = false;
        while let Some(((from, to), letter)) = self.mesh.due.pop_front() {
            if to == SERVICE_EXECUTOR {
                self.service.receive(vec![letter.message], turn.now_ms);
                self.execute_calls(turn);
                has_input = true;
            } else {
                self.deliver((from, to), letter, turn);
            }
        }
        has_input
    }

    /// Executes the actions with which the workers have answered their connections.
    pub(super) fn execute_workers(&mut self, turn: &mut Turn<'_>) {
        for executor in self.mesh.layout.workers() {
            let auth_version = self.mesh.worker(executor).auth_version;
            self.execute_worker(executor, auth_version, turn);
        }
    }

    fn deliver(&mut self, (from, to): Channel, letter: Letter, turn: &mut Turn<'_>) {
        let worker = self.mesh.worker(to);
        worker.shard.receive(letter.message);
        if from == SERVICE_EXECUTOR {
            worker.auth_version = letter.auth_version;
        }
        if turn.prng.below(8) == 0 {
            worker.shard.report();
        }

        if letter.shard_hash.is_some_and(|hash| hash != worker.shard.keys.state_hash()) {
            let detail = format!("shard {to} of {} differs from the store", self.id);
            turn.watch.report(Property::StateMachineSafety, detail);
        }
        self.execute_worker(to, letter.auth_version, turn);
    }

    fn execute_worker(&mut self, executor: usize, auth_version: usize, turn: &mut Turn<'_>) {
        while let Some(action) = self.mesh.worker(executor).shard.poll() {
            match action {
                ShardAction::Output(id, output) => {
                    // A permission counts as of the service's decision.
                    let present = turn.watch.auth_version();
                    turn.watch.set_auth_version(auth_version.min(present));
                    self.output(id, output, turn);
                    turn.watch.set_auth_version(present);
                }
                ShardAction::Send(to, message) => {
                    let letter = Letter { message, auth_version, shard_hash: None };
                    self.mesh.post((executor, to), letter, turn);
                }
                ShardAction::Free(_) => {}
            }
        }
    }
}
