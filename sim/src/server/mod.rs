//! One running server process: the real service and replica, with a simulated disk, network and
//! transport.
//!
//! ```text
//!   inbox ──> service ──> actions ──┬─> network, clients          (executed by the world)
//!     ^       replica               └─> disk ──┐
//!     +────────────── completed reads, writes <┘
//! ```
//!
//! This is the simulator's counterpart of the real event loop in `server/executor/driver.rs`. Each
//! iteration handles the inbox and executes the resulting actions. It makes no decisions of its
//! own.

mod actions;
mod calls;
mod corruption;
mod leases;
mod quotas;
mod shards;
mod trace_lines;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use bytes::Bytes;

use self::calls::{SimOpenCall, request_of};
use self::shards::{ExecutorChannel, SimWorkers};
use super::disk::{DiskFault, LedgerBlock, SimDisk};
use super::history::CallResult;
use super::invariants::InvariantChecker;
use super::plan::RunPlan;
use super::rpc::{CallEvent, SimCall};
use super::trace::RunTrace;
use super::workload::SimRequestId;
use mokv::prng::Prng;
use mokv::replica::lifecycle::startup::ShutdownReason;
use mokv::replica::{self, DiskQueue, RemovalMode, Replica, ReplicaResponse};
use mokv::service::{self, AuthJob, CallId, ClientLimits, ClientService, ExecutorLayout, Request};
use mokv::storage::DiskOp;
use mokv::store::Version;
use mokv::types::{ClusterId, Index, MemberChange, NodeId, Revision};

/// The most time slices that long-running calls get before the process handles other inputs.
const MAX_TIME_SLICES: u64 = 8;
/// The longest pause before long-running calls get their next time slices, in µs.
const MAX_WORK_PAUSE_US: u64 = 3_000;
/// The time that a GOAWAY takes to reach the clients of a draining server, in µs. The server
/// accepts calls until then.
const GOAWAY_US: u64 = 5_000;
/// The interval at which a process measures the usage of its disk, in ms.
const DISK_USAGE_INTERVAL_MS: u64 = 500;

/// An input that the world delivers to a server process.
#[derive(Debug)]
pub(super) enum ProcessInput {
    Replica(replica::ReplicaInput),
    PushPull {
        from: String,
        origin: ProcessRef,
        bytes: Bytes,
    },
    /// A disk operation is due to complete or fail.
    Written(DiskQueue, DiskOp),
    Open(SimRequestId, Box<SimCall>),
    /// A client sends another message on its stream. `None` cancels the call.
    Continue(SimRequestId, Option<Box<Request>>),
    /// A client has read a response.
    ResponseRead(CallId),
    Deadline(CallId),
    /// The simulated duration of a call's background job, such as hashing a password, is over.
    JobDone(CallId, AuthJob),
    /// The pause between the time slices of long-running calls is over.
    ResumeWork,
    /// The delay of the messages from one executor to another is over.
    ChannelReady(ExecutorChannel),
    /// The GOAWAY of a draining server has reached all clients, so the server stops accepting
    /// calls.
    StopListening,
    Transfer,
    FinalizeUpgrade,
    Leave,
    CancelLeave,
    Remove(NodeId),
    /// A tool requests a membership change through etcd's API. The request is not retried.
    Change(Box<MemberChange>),
    Stop,
}

/// Identifies one process, such as the one that waits for a reply: its machine, and its number
/// among the processes of that machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProcessRef {
    pub(super) host: usize,
    pub(super) process_id: u32,
}

impl ProcessInput {
    /// Returns whether a client sent this input.
    fn is_request(&self) -> bool {
        matches!(self, ProcessInput::Open(..))
    }
}

impl ProcessRef {
    /// A placeholder for a sender that is not a simulated process. Replies to it are dropped.
    pub(super) const NOWHERE: ProcessRef = ProcessRef { host: usize::MAX, process_id: 0 };
}

/// An action that a process requests from the world.
#[derive(Debug)]
pub(super) enum ProcessAction {
    Send {
        to: NodeId,
        bytes: Bytes,
        kind: DeliveryKind,
    },
    Packet {
        to: String,
        bytes: Bytes,
    },
    PushPull {
        to: String,
        bytes: Bytes,
    },
    PushPullReply {
        to: ProcessRef,
        reply: Option<Bytes>,
    },
    SetPeer {
        id: NodeId,
        addr: String,
    },
    RemovePeer {
        id: NodeId,
    },
    LookUp(Vec<String>),
    Resolve {
        members: Vec<String>,
    },
    Respond {
        request: SimRequestId,
        result: CallResult,
    },
    Reply {
        request: SimRequestId,
        reply: CallEvent,
    },
    /// Delivers this input back to the same process after a delay.
    Schedule {
        after_us: u64,
        input: ProcessInput,
    },
    /// The server has healed, so the quarantine folders with its corrupt data can be deleted.
    Healed,
    /// The server has rejoined its cluster, so these quarantine folders with its old data can be
    /// deleted.
    Rejoined(Vec<String>),
    ExitReason(ExitReason),
}

/// The delivery guarantees that a peer message needs from its link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeliveryKind {
    /// The message arrives once and in order, unless the link breaks.
    Ordered,
    /// A Raft message. It may be lost, duplicated or reordered.
    Consensus,
    /// A heartbeat, vote or similar message. It has the weak guarantees of a Raft message, and
    /// overtakes the messages on a busy link.
    Urgent,
    /// A batch of writes that a follower forwards. Like a Raft message, it may be lost, duplicated
    /// or reordered.
    Proposal,
}

/// The reason why a process exits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ExitReason {
    /// The process was asked to stop, and has responded to all requests.
    Drained,
    /// The replica has shut itself down. For a removal, `is_requested` is true if the server itself
    /// or a tool requested it.
    Ended { reason: ShutdownReason, is_requested: bool },
    /// The process cannot continue, for example because its disk failed.
    FailStop(String),
    /// The process found corrupt files, or its store differs from those of the other members. It
    /// restarts to heal.
    Corrupt { is_on_disk: bool },
}

/// The environment of a process during one iteration of its event loop.
pub(super) struct IterationContext<'a> {
    pub(super) disk: &'a mut SimDisk,
    pub(super) invariants: &'a mut InvariantChecker,
    pub(super) trace: &'a mut RunTrace,
    pub(super) prng: &'a mut Prng,
    /// True once the fault phase is over. All clients then read fast, and no executor is slow.
    pub(super) is_liveness_phase: bool,
    pub(super) now_us: u64,
    /// The monotonic clock of the machine.
    pub(super) now_ms: u64,
    /// True if requests of clients are handled before messages of peers.
    pub(super) clients_first: bool,
    /// True if timers are handled before all inputs.
    pub(super) timers_first: bool,
    pub(super) actions: Vec<ProcessAction>,
    /// The work done in this iteration: the units of the store's work meter, plus one for each time
    /// slice of a call. The world converts it to simulated time.
    pub(super) work: u64,
}

/// A running server process: the real service and replica, and the state of their simulated driver.
pub(super) struct SimServer {
    pub(super) id: NodeId,
    pub(super) service: ClientService,
    workers: SimWorkers,
    /// True if the store was hashed since the workers' shards were last compared with it.
    is_comparison_due: bool,
    /// The revision and the number of quotas when the usage of the prefix quotas was last checked.
    quotas_checked_at: Option<(Revision, usize)>,
    /// The log index at which the leases were last checked.
    leases_checked_at: Index,
    calls: BTreeMap<CallId, SimOpenCall>,
    /// True while long-running calls get no time slices. [`ProcessInput::ResumeWork`] ends the
    /// pause.
    is_work_paused: bool,
    is_listening: bool,
    /// True if the server writes an audit log, and is polled from time to time as by `mokv top`.
    is_observed: bool,
    /// True once the replica takes no more requests.
    is_stopped: bool,
    inbox: VecDeque<ProcessInput>,
    is_stopping: bool,
    /// The reason that the process reports when it exits after draining.
    exit_reason: ExitReason,
    /// True if the server has learned that it was removed without having requested it.
    is_removed_unasked: bool,
    /// The term and the target of the last leadership transfer that this server started because of
    /// leader priorities.
    pub(super) last_priority_transfer: Option<(mokv::types::Term, NodeId)>,
    /// True while the server heals: until it has copied the data from its cluster and deleted its
    /// quarantined files.
    pub(super) is_healing: bool,
    /// True if the server's data is a restored backup that belongs to no cluster yet.
    pub(super) is_restored: bool,
    /// True once the process has decided to exit at once, for example after a disk error. It
    /// handles nothing more.
    is_dead: bool,
    /// The version of a key that the simulator has corrupted in this server's memory.
    corrupt_version: Option<Version>,
    /// The versions that the snapshot in progress has read from the store so far, for comparison
    /// with the model.
    snapshot_versions: Vec<Version>,
    /// The last block of the log that this server may have acknowledged to a leader or client.
    acknowledged_block: Option<LedgerBlock>,
    /// The time at which the process next measures the usage of its disk.
    next_disk_usage_ms: u64,
}

impl fmt::Debug for SimServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("id", &self.id).finish_non_exhaustive()
    }
}

impl SimServer {
    /// Creates a process after recovery. The store holds the data of the snapshot.
    pub(super) fn new(
        id: NodeId,
        replica: Replica<CallId>,
        limits: ClientLimits,
        plan: &RunPlan,
    ) -> SimServer {
        let layout = ExecutorLayout { executors: plan.executors };
        SimServer {
            id,
            service: ClientService::new(
                replica,
                service::ServiceConfig { limits, layout, jwt: None },
            ),
            workers: SimWorkers::new(layout, limits, plan.faults.is_empty()),
            is_comparison_due: false,
            quotas_checked_at: None,
            // The first entry may be a restored snapshot, which has a check of its own.
            leases_checked_at: Index(1),
            calls: BTreeMap::new(),
            is_work_paused: false,
            is_observed: limits.audit_enabled,
            is_listening: true,
            is_stopped: false,
            inbox: VecDeque::new(),
            is_stopping: false,
            exit_reason: ExitReason::Drained,
            is_removed_unasked: false,
            last_priority_transfer: None,
            is_healing: false,
            is_restored: false,
            is_dead: false,
            corrupt_version: None,
            snapshot_versions: Vec::new(),
            acknowledged_block: None,
            next_disk_usage_ms: 0,
        }
    }

    /// Queues an input for the next iteration of the event loop.
    pub(super) fn receive(&mut self, input: ProcessInput) {
        self.inbox.push_back(input);
    }

    /// Returns the cluster that this server is a member of, if any.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.service.replica().gossip().member(self.id)?.cluster.filter(|_| !self.is_restored)
    }

    /// Returns whether the process was asked to stop, or is about to exit because it was removed.
    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping || self.inbox.iter().any(|input| matches!(input, ProcessInput::Stop))
    }

    /// Runs one iteration of the event loop: handles all inputs, and executes the resulting
    /// actions.
    pub(super) fn run(&mut self, ctx: &mut IterationContext<'_>) {
        if ctx.now_ms >= self.next_disk_usage_ms {
            self.next_disk_usage_ms = ctx.now_ms + DISK_USAGE_INTERVAL_MS;
            let usage = ctx.disk.usage().map(replica::ReplicaInput::DiskUse);
            self.inbox.extend(usage.map(ProcessInput::Replica));
        }

        let inbox = std::mem::take(&mut self.inbox);
        let work_before = self.service.replica().store().work();
        ctx.invariants.begin_iteration(self.id, self.service.replica());
        self.allow_unknown_outcomes();

        if ctx.timers_first {
            self.handle_all(VecDeque::new(), ctx);
        }
        if ctx.clients_first {
            let (clients, others) = inbox.into_iter().partition(ProcessInput::is_request);
            self.handle_all(clients, ctx);
            self.handle_all(others, ctx);
        } else {
            self.handle_all(inbox, ctx);
        }

        ctx.work += self.service.replica().store().work() - work_before;
        self.check_quota_usage(ctx);
        self.check_leases(ctx);
        if !self.service.has_withdrawals() {
            ctx.invariants.on_withdrawals_logged(self.id);
        }

        // A draining server stops its replica only after the last call has ended and left its lock
        // queue.
        if !self.is_listening
            && self.calls.is_empty()
            && !self.service.is_withdrawing(ctx.now_ms)
            && !self.is_stopped
        {
            self.is_stopped = true;
            self.service.replica_input(replica::ReplicaInput::Stop, ctx.now_ms);
        }

        if self.is_stopped && !self.is_dead && self.service.replica().is_drained() {
            self.check_final_end_mark(ctx);
            ctx.invariants.on_clean_stop(self.id, self.service.replica());
            ctx.actions.push(ProcessAction::ExitReason(self.exit_reason.clone()));
        }
    }

    /// Handles `inputs` and the timers, and then advances the service until it has nothing left to
    /// do.
    fn handle_all(&mut self, inputs: VecDeque<ProcessInput>, ctx: &mut IterationContext<'_>) {
        for input in inputs {
            if self.is_dead {
                return;
            }
            self.handle(input, ctx);
            self.execute_workers(ctx);
        }

        if self.is_dead {
            return;
        }

        self.exchange_messages(ctx);
        if self.is_observed && ctx.now_ms % 30_000 < 5_000 {
            self.service.tamper().request_usage(ctx.now_ms);
        }
        self.service.tick(ctx.now_ms);

        let mut has_more = true;
        while has_more && !self.is_dead {
            self.allow_unknown_outcomes();
            has_more = self.service.advance(ctx.now_ms, |response, replica| {
                if let ReplicaResponse::Serve(reads) = response {
                    reads.iter().for_each(|id| {
                        ctx.invariants.check_linearizable_read(request_of(*id), replica)
                    });
                }
            });

            while let Some(action) = self.service.poll_replica() {
                self.execute(action, ctx);
                if self.is_dead {
                    return;
                }
            }

            ctx.invariants.on_step(self.id, self.service.replica());
            if !self.has_corrupt_memory() {
                ctx.invariants.check_visible_revision(self.id, self.service.replica());
            }

            has_more |= self.run_time_slices(ctx) | self.execute_calls(ctx);
            self.compare_shards(ctx);
            has_more |= self.exchange_messages(ctx);
        }
        self.check_no_leaks(ctx);
    }

    /// Gives a random number of time slices to long-running calls, and schedules a pause if work
    /// remains. Returns false if no work was due.
    fn run_time_slices(&mut self, ctx: &mut IterationContext<'_>) -> bool {
        if self.is_work_paused || !self.service.has_work() {
            return false;
        }

        for _ in 0..ctx.prng.below(MAX_TIME_SLICES + 1) {
            if self.service.has_work() {
                self.service.run_next(ctx.now_ms);
                ctx.work += 1;
            }
        }

        if self.service.has_work() {
            self.is_work_paused = true;
            ctx.actions.push(ProcessAction::Schedule {
                after_us: ctx.prng.below(MAX_WORK_PAUSE_US),
                input: ProcessInput::ResumeWork,
            });
        }
        true
    }

    fn handle(&mut self, input: ProcessInput, ctx: &mut IterationContext<'_>) {
        let service = &mut self.service;
        let now_ms = ctx.now_ms;
        match input {
            ProcessInput::Replica(input) => service.replica_input(input, now_ms),
            ProcessInput::PushPull { from, origin, bytes } => {
                let reply = service.push_pull(from, &bytes, now_ms);
                ctx.actions.push(ProcessAction::PushPullReply { to: origin, reply });
            }
            ProcessInput::Written(queue, op) => match ctx.disk.complete(&op) {
                Ok(()) => service.replica_input(replica::ReplicaInput::DiskDone(queue), now_ms),
                Err(DiskFault::Full) if op.can_wait_for_space() => {
                    service.replica_input(replica::ReplicaInput::DiskFull(queue, op), now_ms);
                }
                Err(fault) => self.fail_stop(fault.to_string(), ctx),
            },
            ProcessInput::Open(request, rpc) => self.open(request, *rpc, ctx),
            ProcessInput::Continue(request, message) => {
                self.continue_call(request, message.map(|boxed| *boxed), ctx)
            }
            ProcessInput::ResponseRead(id) => self.on_response_read(id, ctx),
            ProcessInput::Deadline(id) => self.cancel(id, now_ms),
            ProcessInput::JobDone(id, job) => {
                let random = std::array::from_fn(|_| ctx.prng.next_u64() as u8);
                self.service.job_done(id, job.run(random), now_ms);
            }
            ProcessInput::ResumeWork => self.is_work_paused = false,
            ProcessInput::ChannelReady(channel) => self.workers.release(channel),
            ProcessInput::StopListening => self.stop_listening(now_ms),
            ProcessInput::Transfer => {
                // Only the leader accepts a transfer. The nemesis asks all servers, so errors are
                // expected.
                let _ = service.tamper().transfer_leadership(None, now_ms);
            }
            ProcessInput::Leave => {
                // The last voter and a server without a cluster reject the request, which is
                // expected.
                let _ = service.tamper().leave(RemovalMode::Forced, now_ms);
            }
            ProcessInput::FinalizeUpgrade => drop(service.tamper().finalize_upgrade(now_ms)),
            ProcessInput::CancelLeave => service.tamper().cancel_removal(None),
            ProcessInput::Remove(id) => {
                // A server rejects the removal if it has no leader or the member is alive, which is
                // expected.
                let _ = service.tamper().remove(id, RemovalMode::Forced, now_ms);
            }
            ProcessInput::Change(mut change) => {
                service.tamper().request_member_change(&mut change, now_ms)
            }
            ProcessInput::Stop => {
                self.service.drain(now_ms);
                ctx.actions.push(ProcessAction::Schedule {
                    after_us: GOAWAY_US,
                    input: ProcessInput::StopListening,
                });
                self.is_stopping = true;
            }
        }
    }

    fn fail_stop(&mut self, cause: String, ctx: &mut IterationContext<'_>) {
        self.is_dead = true;
        ctx.actions.push(ProcessAction::ExitReason(ExitReason::FailStop(cause)));
    }
}

impl IterationContext<'_> {
    fn log(&mut self, text: impl FnOnce() -> String, id: NodeId) {
        self.trace.log(self.now_us, || format!("{id} {}", text()));
    }
}
