//! The worker executors of a simulated server process: real shards, and a channel from each executor to each other one.
//!
//! Each channel delivers in order, but has its own random delays. So a message can overtake messages on other channels, as it does when the kernel deschedules a thread.

use std::collections::{BTreeMap, VecDeque};

use mokv::service::{self, CallId, Layout, Limits, Message, SERVICE_EXECUTOR, Shard, ShardAction};
use mokv::store::StateHash;

use super::{Action, Input, Server, Turn};
use crate::invariants::Seen;
use crate::violation::Property;

/// The longest delay of a message between executors without faults, in µs: the time to wake a thread.
const WAKE_US: u64 = 50;
/// The longest delay of a message for a busy executor, and for a descheduled one, in µs.
const BUSY_US: u64 = 2_000;
const DESCHEDULED_US: u64 = 50_000;

/// The channel between two executors: the numbers of the sender and the receiver.
pub(crate) type Channel = (usize, usize);

/// The worker executors of a process, and the messages in transit between all its executors.
pub(super) struct Mesh {
    pub(super) layout: Layout,
    workers: BTreeMap<usize, Worker>,
    /// The queued messages of each delayed channel. [`Input::Delayed`] releases them.
    delayed: BTreeMap<Channel, Vec<Letter>>,
    /// The messages that arrive in the current event-loop iteration.
    due: VecDeque<(Channel, Letter)>,
    /// True if the run has no faults, so that no executor is slow.
    is_calm: bool,
}

struct Worker {
    shard: Shard,
    /// The [`Letter::auth_version`] of the last message that this worker received from the service.
    auth_version: usize,
}

/// A message between executors, with the sender's state that the invariant checks need.
struct Letter {
    message: Message,
    /// The version of the users and roles before the iteration of the service that caused this message. The resulting responses are checked against the permissions from that version on.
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

    /// Ends the delay of a channel, so that its messages arrive in the current iteration.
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

        // A message must not overtake the delayed messages of its own channel.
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
    /// Passes an input of a call to the executor that serves the call's connection.
    pub(super) fn pass(&mut self, id: CallId, input: service::Input, now_ms: u64) {
        match usize::from(id.executor) {
            SERVICE_EXECUTOR => self.service.input(id, input, now_ms),
            executor => self.mesh.worker(executor).shard.input(id, input),
        }
    }

    /// Sends a message from the service to a worker. For a batch of gets, it attaches the hash that the worker's shard must have, so the store must not have changed since the service produced the message.
    pub(super) fn send_to_worker(&mut self, to: usize, message: Message, turn: &mut Turn<'_>) {
        let store = self.service.replica().store();
        let layout = self.mesh.layout;
        let shard_hash = matches!(message, Message::LookUp(_))
            .then(|| store.state_hash_of(|key| layout.owner(key) == to));

        let letter = Letter { message, auth_version: turn.watch.auth_version(), shard_hash };
        self.mesh.post((SERVICE_EXECUTOR, to), letter, turn);
    }

    /// If a comparison is due, sends each worker the hash that its shard must have. Waits until all changes of the store have been sent to the workers, because the hashes would differ before that.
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

    /// Flushes the workers, and delivers the messages between executors that are due. Returns whether the service received any.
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

    /// Executes the pending actions of all workers, such as their responses to clients.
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
                    // The service checked the caller's permissions earlier, so the response is checked against the users and roles of that time.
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
