//! The worker executors of a simulated server process: real shards, and a channel from each
//! executor to each other one.
//!
//! Each channel delivers in order, but has its own random delays. So a message can overtake
//! messages on other channels, as it does when the kernel deschedules a thread.

use std::collections::{BTreeMap, VecDeque};

use mokv::service::{
    self, CallId, ClientLimits, ExecutorLayout, ExecutorMessage, SERVICE_EXECUTOR, ShardAction,
    WorkerShard,
};
use mokv::store::StateHash;

use super::{IterationContext, ProcessAction, ProcessInput, SimServer};
use crate::invariants::CoveragePoint;
use crate::violation::CheckedProperty;

/// The longest delay of a message between executors without faults, in µs: the time to wake a
/// thread.
const WAKE_US: u64 = 50;
/// The longest delay of a message for a busy executor, and for a descheduled one, in µs.
const BUSY_US: u64 = 2_000;
const DESCHEDULED_US: u64 = 50_000;

/// The channel between two executors: the numbers of the sender and the receiver.
pub(crate) type ExecutorChannel = (usize, usize);

/// The worker executors of a process, and the messages in transit between all its executors.
pub(super) struct SimWorkers {
    pub(super) layout: ExecutorLayout,
    by_executor: BTreeMap<usize, SimWorker>,
    /// The queued messages of each delayed channel. [`ProcessInput::ChannelReady`] releases them.
    delayed: BTreeMap<ExecutorChannel, Vec<ChannelMessage>>,
    /// The messages that arrive in the current event-loop iteration.
    due: VecDeque<(ExecutorChannel, ChannelMessage)>,
    /// True if the run has no faults, so that no executor is slow.
    is_fault_free: bool,
}

struct SimWorker {
    shard: WorkerShard,
    /// The [`ChannelMessage::auth_version`] of the last message that this worker received from the
    /// service.
    auth_version: usize,
}

/// A message between executors, with the sender's state that the invariant checks need.
struct ChannelMessage {
    message: ExecutorMessage,
    /// The version of the users and roles before the iteration of the service that caused this
    /// message. The resulting responses are checked against the permissions from that version on.
    auth_version: usize,
    /// The hash that the receiver's shard must have after the message.
    shard_hash: Option<StateHash>,
}

impl SimWorkers {
    pub(super) fn new(
        layout: ExecutorLayout,
        limits: ClientLimits,
        is_fault_free: bool,
    ) -> SimWorkers {
        let worker = |executor| {
            (
                executor,
                SimWorker { shard: WorkerShard::new(executor, layout, limits, 2), auth_version: 0 },
            )
        };
        let by_executor = layout.workers().map(worker).collect();
        SimWorkers {
            layout,
            by_executor,
            delayed: BTreeMap::new(),
            due: VecDeque::new(),
            is_fault_free,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.by_executor.values().all(|worker| worker.shard.holds_no_resources())
    }

    /// Ends the delay of a channel, so that its messages arrive in the current iteration.
    pub(super) fn release(&mut self, channel: ExecutorChannel) {
        let items = self.delayed.remove(&channel).expect("the channel is delayed");
        self.due.extend(items.into_iter().map(|item| (channel, item)));
    }

    fn post(
        &mut self,
        channel: ExecutorChannel,
        item: ChannelMessage,
        ctx: &mut IterationContext<'_>,
    ) {
        match &item.message {
            ExecutorMessage::LookUp(_) => ctx.invariants.counts.add(CoveragePoint::ShardRead),
            ExecutorMessage::Reopen(_) => ctx.invariants.counts.add(CoveragePoint::ReopenedRead),
            ExecutorMessage::Writes(_) => ctx.invariants.counts.add(CoveragePoint::WriteGroup),
            ExecutorMessage::Written(_) => ctx.invariants.counts.add(CoveragePoint::GroupResults),
            ExecutorMessage::Lend(..) => ctx.invariants.counts.add(CoveragePoint::OffloadedStream),
            ExecutorMessage::Events(_) => ctx.invariants.counts.add(CoveragePoint::RelayedEvents),
            _ => {}
        }

        // A message must not overtake the delayed messages of its own channel.
        if let Some(earlier) = self.delayed.get_mut(&channel) {
            return earlier.push(item);
        }

        let max_us = match ctx.prng.below(64) {
            16.. => return self.due.push_back((channel, item)),
            _ if ctx.is_liveness_phase || self.is_fault_free => WAKE_US,
            0 => DESCHEDULED_US,
            _ => BUSY_US,
        };
        self.delayed.insert(channel, vec![item]);
        let after_us = ctx.prng.below(max_us);
        ctx.actions
            .push(ProcessAction::Schedule { after_us, input: ProcessInput::ChannelReady(channel) });
    }

    fn worker(&mut self, executor: usize) -> &mut SimWorker {
        self.by_executor.get_mut(&executor).expect("the executor is a worker")
    }
}

impl SimServer {
    /// Passes an input of a call to the executor that serves the call's connection.
    pub(super) fn send_call_input(&mut self, id: CallId, input: service::CallInput, now_ms: u64) {
        match usize::from(id.executor) {
            SERVICE_EXECUTOR => self.service.input(id, input, now_ms),
            executor => self.workers.worker(executor).shard.input(id, input),
        }
    }

    /// Sends a message from the service to a worker. For a batch of gets, it attaches the hash that
    /// the worker's shard must have, so the store must not have changed since the service produced
    /// the message.
    pub(super) fn send_to_worker(
        &mut self,
        to: usize,
        message: ExecutorMessage,
        ctx: &mut IterationContext<'_>,
    ) {
        let store = self.service.replica().store();
        let layout = self.workers.layout;
        let shard_hash = matches!(message, ExecutorMessage::LookUp(_))
            .then(|| store.state_hash_of(|key| layout.owner(key) == to));

        let item =
            ChannelMessage { message, auth_version: ctx.invariants.auth_version(), shard_hash };
        self.workers.post((SERVICE_EXECUTOR, to), item, ctx);
    }

    /// If a comparison is due, sends each worker the hash that its shard must have. Waits until all
    /// changes of the store have been sent to the workers, because the hashes would differ before
    /// that.
    pub(super) fn compare_shards(&mut self, ctx: &mut IterationContext<'_>) {
        let store = self.service.replica().store();
        let layout = self.workers.layout;
        let has_backlog = |worker| self.service.has_backlog_for(worker);
        if !self.is_comparison_due || store.is_paused() || layout.workers().any(has_backlog) {
            return;
        }

        self.is_comparison_due = false;
        for to in layout.workers() {
            let item = ChannelMessage {
                message: ExecutorMessage::Changes(Vec::new()),
                auth_version: ctx.invariants.auth_version(),
                shard_hash: Some(store.state_hash_of(|key| layout.owner(key) == to)),
            };
            self.workers.post((SERVICE_EXECUTOR, to), item, ctx);
        }
    }

    /// Flushes the workers, and delivers the messages between executors that are due. Returns
    /// whether the service received any.
    pub(super) fn exchange_messages(&mut self, ctx: &mut IterationContext<'_>) -> bool {
        self.workers.by_executor.values_mut().for_each(|worker| worker.shard.flush());
        self.execute_workers(ctx);

        let mut has_input = false;
        while let Some(((from, to), item)) = self.workers.due.pop_front() {
            if to == SERVICE_EXECUTOR {
                self.service.receive(vec![item.message], ctx.now_ms);
                self.execute_calls(ctx);
                has_input = true;
            } else {
                self.deliver((from, to), item, ctx);
            }
        }
        has_input
    }

    /// Executes the pending actions of all workers, such as their responses to clients.
    pub(super) fn execute_workers(&mut self, ctx: &mut IterationContext<'_>) {
        for executor in self.workers.layout.workers() {
            let auth_version = self.workers.worker(executor).auth_version;
            self.execute_worker(executor, auth_version, ctx);
        }
    }

    fn deliver(
        &mut self,
        (from, to): ExecutorChannel,
        item: ChannelMessage,
        ctx: &mut IterationContext<'_>,
    ) {
        let worker = self.workers.worker(to);
        worker.shard.receive(item.message);
        if from == SERVICE_EXECUTOR {
            worker.auth_version = item.auth_version;
        }
        if ctx.prng.below(8) == 0 {
            worker.shard.report();
        }

        if item.shard_hash.is_some_and(|hash| hash != worker.shard.keys.state_hash()) {
            let detail = format!("shard {to} of {} differs from the store", self.id);
            ctx.invariants.report(CheckedProperty::StateMachineSafety, detail);
        }
        self.execute_worker(to, item.auth_version, ctx);
    }

    fn execute_worker(
        &mut self,
        executor: usize,
        auth_version: usize,
        ctx: &mut IterationContext<'_>,
    ) {
        while let Some(action) = self.workers.worker(executor).shard.poll() {
            match action {
                ShardAction::Output(id, output) => {
                    // The service checked the caller's permissions earlier, so the response is
                    // checked against the users and roles of that time.
                    let current = ctx.invariants.auth_version();
                    ctx.invariants.set_auth_version(auth_version.min(current));
                    self.output(id, output, ctx);
                    ctx.invariants.set_auth_version(current);
                }
                ShardAction::Send(to, message) => {
                    let item = ChannelMessage { message, auth_version, shard_hash: None };
                    self.workers.post((executor, to), item, ctx);
                }
                ShardAction::Free(_) => {}
            }
        }
    }
}
