//! One running server process: the real service and replica, with a simulated disk, network and transport.
//!
//! ```text
//!   inbox ──> service ──> actions ──┬─> network, clients          (executed by the world)
//!     ^       replica               └─> disk ──┐
//!     +────────────── completed reads, writes <┘
//! ```
//!
//! This is the simulator's counterpart of the real event loop in `server/executor/driver.rs`. Each iteration handles the inbox and executes the resulting actions. It makes no decisions of its own.

mod calls;
mod damage;
mod lines;
mod shards;
mod sums;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use bytes::{Bytes, BytesMut};

use self::calls::{Open, request_of};
use self::lines::{event_line, message_line};
use self::shards::{Channel, Mesh};
use super::disk::{Block, DiskFault, SimDisk, Submitted};
use super::history::Return;
use super::invariants::{Seen, Watch};
use super::plan::Plan;
use super::rpc::{Reply, Rpc};
use super::trace::Trace;
use super::violation::Property;
use super::workload::RequestId;
use mokv::prng::Prng;
use mokv::replica::startup::{self, Ending};
use mokv::replica::{self, Answer, DiskQueue, Event, FileRead, PeerMessage, Replica, Step};
use mokv::service::{self, CallId, Job, Layout, Limits, Request, Service};
use mokv::storage::{DiskOp, FileName, SnapshotSource};
use mokv::store::Version;
use mokv::types::{ClusterId, MemberChange, NodeId, Revision};

/// The simulated time to load one KiB of a snapshot into the store, in µs. It is large, so that a few keys load as slowly as millions.
const LOAD_KIB_US: u64 = 20_000;

/// The most time slices that long-running calls get before the process handles other inputs.
const WORK_TURNS: u64 = 8;
/// The longest pause before long-running calls get their next time slices, in µs.
const WORK_PAUSE_US: u64 = 3_000;
/// The time that a GOAWAY takes to reach the clients of a draining server, in µs. The server accepts calls until then.
const GOAWAY_US: u64 = 5_000;
/// The interval at which a process measures the usage of its disk, in ms.
const INSPECT_MS: u64 = 500;

/// An input that the world delivers to a server process.
#[derive(Debug)]
pub(super) enum Input {
    Replica(replica::Input),
    PushPull {
        from: String,
        origin: Origin,
        bytes: Bytes,
    },
    /// A disk operation is due to complete or fail.
    Written(DiskQueue, DiskOp),
    Open(RequestId, Box<Rpc>),
    /// A client sends another message on its stream. `None` cancels the call.
    Continue(RequestId, Option<Box<Request>>),
    /// A client has read a response.
    Taken(CallId),
    Deadline(CallId),
    /// The simulated duration of a call's background job, such as hashing a password, is over.
    Job(CallId, Job),
    /// The pause between the time slices of long-running calls is over.
    Work,
    /// The delay of the messages from one executor to another is over.
    Delayed(Channel),
    /// The GOAWAY of a draining server has reached all clients, so the server stops accepting calls.
    StopListening,
    Transfer,
    FinishUpgrade,
    Leave,
    Stay,
    Remove(NodeId),
    /// A tool requests a membership change through etcd's API. The request is not retried.
    Change(Box<MemberChange>),
    Stop,
}

/// Identifies one process, such as the one that waits for a reply: its machine, and its number among the processes of that machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) host: usize,
    pub(super) life: u32,
}

impl Input {
    /// Returns whether a client sent this input.
    fn is_request(&self) -> bool {
        matches!(self, Input::Open(..))
    }
}

impl Origin {
    /// A placeholder for a sender that is not a simulated process. Replies to it are dropped.
    pub(super) const NOWHERE: Origin = Origin { host: usize::MAX, life: 0 };
}

/// An action that a process requests from the world.
#[derive(Debug)]
pub(super) enum Action {
    Send {
        to: NodeId,
        bytes: Bytes,
        kind: Kind,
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
        to: Origin,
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
    Answer {
        request: RequestId,
        answer: Return,
    },
    Reply {
        request: RequestId,
        reply: Reply,
    },
    /// Delivers this input back to the same process after a delay.
    Later {
        after_us: u64,
        input: Input,
    },
    /// The server has healed, so the quarantine folders with its corrupt data can be deleted.
    Healed,
    /// The server has rejoined its cluster, so these quarantine folders with its old data can be deleted.
    Rejoined(Vec<String>),
    Exit(Exit),
}

/// The delivery guarantees that a peer message needs from its link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The message arrives once and in order, unless the link breaks.
    Ordered,
    /// A Raft message. It may be lost, duplicated or reordered.
    Consensus,
    /// A heartbeat, vote or similar message. It has the weak guarantees of a Raft message, and overtakes the messages on a busy link.
    Urgent,
    /// A batch of writes that a follower forwards. Like a Raft message, it may be lost, duplicated or reordered.
    Proposal,
}

/// The reason why a process exits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    /// The process was asked to stop, and has responded to all requests.
    Drained,
    /// The replica has shut itself down. For a removal, `is_wanted` is true if the server itself or a tool requested it.
    Ended { ending: Ending, is_wanted: bool },
    /// The process cannot continue, for example because its disk failed.
    Fenced(String),
    /// The process found corrupt files, or its store differs from those of the other members. It restarts to heal.
    Damaged { is_on_disk: bool },
}

/// The environment of a process during one iteration of its event loop.
pub(super) struct Turn<'a> {
    pub(super) disk: &'a mut SimDisk,
    pub(super) watch: &'a mut Watch,
    pub(super) trace: &'a mut Trace,
    pub(super) prng: &'a mut Prng,
    /// True once the fault phase is over. All clients then read fast, and no executor is slow.
    pub(super) is_calm: bool,
    pub(super) now_us: u64,
    /// The monotonic clock of the machine.
    pub(super) now_ms: u64,
    /// True if requests of clients are handled before messages of peers.
    pub(super) clients_first: bool,
    /// True if timers are handled before all inputs.
    pub(super) timers_first: bool,
    pub(super) actions: Vec<Action>,
    /// The work done in this iteration: the units of the store's work meter, plus one for each time slice of a call. The world converts it to simulated time.
    pub(super) work: u64,
}

/// A running server process: the real service and replica, and the state of their simulated driver.
pub(super) struct Server {
    pub(super) id: NodeId,
    pub(super) service: Service,
    mesh: Mesh,
    /// True if the store was hashed since the workers' shards were last compared with it.
    is_comparison_due: bool,
    /// The revision and the number of quotas when the usage of the prefix quotas was last checked.
    summed_at: Option<(Revision, usize)>,
    calls: BTreeMap<CallId, Open>,
    /// True while long-running calls get no time slices. [`Input::Work`] ends the pause.
    is_work_paused: bool,
    is_listening: bool,
    /// True if the server writes an audit log, and is polled from time to time as by `mokv top`.
    is_observed: bool,
    /// True once the replica takes no more requests.
    is_stopped: bool,
    inbox: VecDeque<Input>,
    is_stopping: bool,
    /// The reason that the process reports when it exits after draining.
    why: Exit,
    /// True if the server has learned that it was removed without having requested it.
    is_dismissed: bool,
    /// The term and the target of the last leadership transfer that this server started because of leader priorities.
    pub(super) preferred: Option<(mokv::types::Term, NodeId)>,
    /// True while the server heals: until it has copied the data from its cluster and deleted its quarantined files.
    pub(super) is_healing: bool,
    /// True if the server's data is a restored backup that belongs to no cluster yet.
    pub(super) is_restored: bool,
    /// True once the process has decided to exit at once, for example after a disk error. It handles nothing more.
    is_fenced: bool,
    /// The version of a key that the simulator has corrupted in this server's memory.
    flipped: Option<Version>,
    /// The versions that the snapshot in progress has read from the store so far, for comparison with the model.
    viewed: Vec<Version>,
    /// The last block of the log that this server may have acknowledged to a leader or client.
    acknowledged: Option<Block>,
    /// The time at which the process next measures the usage of its disk.
    inspect_at_ms: u64,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Server {
    /// Creates a process after recovery. The store holds the data of the snapshot.
    pub(super) fn new(id: NodeId, replica: Replica<CallId>, limits: Limits, plan: &Plan) -> Server {
        let layout = Layout { executors: plan.executors };
        Server {
            id,
            service: Service::new(replica, service::Config { limits, layout, jwt: None }),
            mesh: Mesh::new(layout, limits, plan.faults.is_empty()),
            is_comparison_due: false,
            summed_at: None,
            calls: BTreeMap::new(),
            is_work_paused: false,
            is_observed: limits.audits,
            is_listening: true,
            is_stopped: false,
            inbox: VecDeque::new(),
            is_stopping: false,
            why: Exit::Drained,
            is_dismissed: false,
            preferred: None,
            is_healing: false,
            is_restored: false,
            is_fenced: false,
            flipped: None,
            viewed: Vec::new(),
            acknowledged: None,
            inspect_at_ms: 0,
        }
    }

    /// Queues an input for the next iteration of the event loop.
    pub(super) fn receive(&mut self, input: Input) {
        self.inbox.push_back(input);
    }

    /// Returns the cluster that this server is a member of, if any.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.service.replica().gossip().member(self.id)?.cluster.filter(|_| !self.is_restored)
    }

    /// Returns whether the process was asked to stop, or is about to exit because it was removed.
    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping || self.inbox.iter().any(|input| matches!(input, Input::Stop))
    }

    /// Runs one iteration of the event loop: handles all inputs, and executes the resulting actions.
    pub(super) fn run(&mut self, turn: &mut Turn<'_>) {
        if turn.now_ms >= self.inspect_at_ms {
            self.inspect_at_ms = turn.now_ms + INSPECT_MS;
            let usage = turn.disk.usage().map(replica::Input::DiskUse);
            self.inbox.extend(usage.map(Input::Replica));
        }

        let inbox = std::mem::take(&mut self.inbox);
        let metered = self.service.replica().store().work();
        turn.watch.begins_turn(self.id, self.service.replica());
        self.excuse_unknown_outcomes();

        if turn.timers_first {
            self.handle_all(VecDeque::new(), turn);
        }
        if turn.clients_first {
            let (clients, others) = inbox.into_iter().partition(Input::is_request);
            self.handle_all(clients, turn);
            self.handle_all(others, turn);
        } else {
            self.handle_all(inbox, turn);
        }

        turn.work += self.service.replica().store().work() - metered;
        self.check_sums(turn);
        if !self.service.has_withdrawals() {
            turn.watch.has_withdrawn(self.id);
        }

        // A draining server stops its replica only after the last call has ended and left its lock queue.
        if !self.is_listening
            && self.calls.is_empty()
            && !self.service.is_withdrawing(turn.now_ms)
            && !self.is_stopped
            {
                self.is_stopped = true;
                self.service.tell(replica::Input::Stop, turn.now_ms);
        }

        if self.is_stopped && !self.is_fenced && self.service.replica().is_drained() {
            self.check_last_mark(turn);
            turn.watch.stops(self.id, self.service.replica());
            turn.actions.push(Action::Exit(self.why.clone()));
        }
    }

    /// Handles `inputs` and the timers, and then advances the service until it has nothing left to do.
    fn handle_all(&mut self, inputs: VecDeque<Input>, turn: &mut Turn<'_>) {
        for input in inputs {
            if self.is_fenced {
                return;
            }
            self.handle(input, turn);
            self.execute_workers(turn);
        }

        if self.is_fenced {
            return;
        }

        self.exchange(turn);
        if self.is_observed && turn.now_ms % 30_000 < 5_000 {
            self.service.tamper().ask_for_usage(turn.now_ms);
        }
        self.service.tick(turn.now_ms);

        let mut has_more = true;
        while has_more && !self.is_fenced {
            self.excuse_unknown_outcomes();
            has_more = self.service.advance(turn.now_ms, |answer, replica| {
                if let Answer::Serve(reads) = answer {
                    reads.iter().for_each(|id| turn.watch.serves(request_of(*id), replica));
                }
            });

            while let Some(action) = self.service.poll_replica() {
                self.execute(action, turn);
                if self.is_fenced {
                    return;
                }
            }

            turn.watch.stepped(self.id, self.service.replica());
            if !self.is_flipped() {
                turn.watch.shows(self.id, self.service.replica());
            }

            has_more |= self.work(turn) | self.execute_calls(turn);
            self.compare_shards(turn);
            has_more |= self.exchange(turn);
        }
        self.check_rest(turn);
    }

    /// Gives a random number of time slices to long-running calls, and schedules a pause if work remains. Returns false if no work was due.
    fn work(&mut self, turn: &mut Turn<'_>) -> bool {
        if self.is_work_paused || !self.service.has_work() {
            return false;
        }

        for _ in 0..turn.prng.below(WORK_TURNS + 1) {
            if self.service.has_work() {
                self.service.work(turn.now_ms);
                turn.work += 1;
            }
        }

        if self.service.has_work() {
            self.is_work_paused = true;
            turn.actions.push(Action::Later {
                after_us: turn.prng.below(WORK_PAUSE_US),
                input: Input::Work,
            });
        }
        true
    }

    fn handle(&mut self, input: Input, turn: &mut Turn<'_>) {
        let service = &mut self.service;
        let now_ms = turn.now_ms;
        match input {
            Input::Replica(input) => service.tell(input, now_ms),
            Input::PushPull { from, origin, bytes } => {
                let reply = service.push_pull(from, &bytes, now_ms);
                turn.actions.push(Action::PushPullReply { to: origin, reply });
            }
            Input::Written(queue, op) => match turn.disk.complete(&op) {
                Ok(()) => service.tell(replica::Input::DiskDone(queue), now_ms),
                Err(DiskFault::Full) if op.can_wait_for_room() => {
                    service.tell(replica::Input::DiskFull(queue, op), now_ms);
                }
                Err(fault) => self.fence(fault.to_string(), turn),
            },
            Input::Open(request, rpc) => self.open(request, *rpc, turn),
            Input::Continue(request, message) => {
                self.continue_call(request, message.map(|it| *it), turn)
            }
            Input::Taken(id) => self.taken(id, turn),
            Input::Deadline(id) => self.cancel(id, now_ms),
            Input::Job(id, job) => {
                let random = std::array::from_fn(|_| turn.prng.next_u64() as u8);
                self.service.job_done(id, job.run(random), now_ms);
            }
            Input::Work => self.is_work_paused = false,
            Input::Delayed(channel) => self.mesh.release(channel),
            Input::StopListening => self.stop_listening(now_ms),
            Input::Transfer => {
                // Only the leader accepts a transfer. The nemesis asks all servers, so errors are expected.
                let _ = service.tamper().transfer_leadership(None, now_ms);
            }
            Input::Leave => {
                // The last voter and a server without a cluster reject the request, which is expected.
                let _ = service.tamper().leave(true, now_ms);
            }
            Input::FinishUpgrade => drop(service.tamper().finish_upgrade(now_ms)),
            Input::Stay => service.tamper().stay(None),
            Input::Remove(id) => {
                // A server rejects the removal if it has no leader or the member is alive, which is expected.
                let _ = service.tamper().remove(id, true, now_ms);
            }
            Input::Change(mut change) => service.tamper().ask_for_change(&mut change, now_ms),
            Input::Stop => {
                self.service.drain(now_ms);
                turn.actions
                    .push(Action::Later { after_us: GOAWAY_US, input: Input::StopListening });
                self.is_stopping = true;
            }
        }
    }

    fn execute(&mut self, action: replica::Action, turn: &mut Turn<'_>) {
        use replica::Action as Do;
        match action {
            Do::Send { to, message } => self.send(to, &message, turn),
            Do::Write { queue, op } => turn.write(self.id, queue, op),
            Do::Read(read) => self.read(read, turn),
            Do::Free(garbage) => drop(garbage),
            Do::SendPacket { to, bytes } => turn.actions.push(Action::Packet { to, bytes }),
            Do::PushPull { to, bytes } => turn.actions.push(Action::PushPull { to, bytes }),
            Do::SetPeer { id, addr } => turn.actions.push(Action::SetPeer { id, addr }),
            Do::RemovePeer { id } => turn.actions.push(Action::RemovePeer { id }),
            Do::ResolveSeeds { members } => turn.actions.push(Action::Resolve { members }),
            Do::LookUp(addrs) => turn.actions.push(Action::LookUp(addrs)),
            Do::EnterCluster { cluster } => self.enter(cluster, turn),
            Do::End(ending) => self.end_with(ending, turn),
            Do::Duplicate { at } => {
                let detail = format!("{} finds another server with its id at {at}", self.id);
                turn.watch.report(Property::Membership, detail);
            }
            Do::Fail(error) if error.is_damage() => self.stop_to_heal(true, turn),
            Do::Differs(_) => self.stop_to_heal(false, turn),
            Do::LostEntries { .. } => self.stop_to_heal(true, turn),
            Do::Guard => self.guard(turn),
            Do::Healed => turn.actions.push(Action::Healed),
            Do::Rejoined(quarantines) => turn.actions.push(Action::Rejoined(quarantines)),
            Do::UnknownFormat(format) => self.fence(format!("too old for {format:?}"), turn),
            Do::NoRoomToHeal => self.fence("no room to heal".to_owned(), turn),
            Do::Fail(error) => self.fence(error.to_string(), turn),
            Do::Event(event) => self.note(&event, turn),
            Do::Trace(step) => self.check(&step, turn),
        }
    }

    fn send(&self, to: NodeId, message: &PeerMessage, turn: &mut Turn<'_>) {
        turn.watch.sends(self.id, to, message, self.service.replica());
        let kind = match message {
            _ if message.is_urgent() => Kind::Urgent,
            PeerMessage::Raft(_) => Kind::Consensus,
            PeerMessage::Propose(_) => Kind::Proposal,
            _ => Kind::Ordered,
        };

        turn.say(|| format!("to {to}: {}", message_line(message)), self.id);
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes);
        turn.actions.push(Action::Send { to, bytes: bytes.freeze(), kind });
    }

    fn read(&self, read: FileRead, turn: &mut Turn<'_>) {
        let result = turn.disk.read(read.file, read.offset, read.max_bytes);
        match read.log_reader() {
            Some(reader) if reader == self.id => turn.watch.counts.add(Seen::ReplayFromDisk),
            Some(_) => turn.watch.counts.add(Seen::FollowerFromDisk),
            None => {}
        }

        let mut after_us = turn.disk.read_delay_us();
        if self.service.replica().is_loading() {
            let len_bytes = result.as_ref().map_or(0, Bytes::len) as u64;
            after_us += LOAD_KIB_US * len_bytes / 1024;
        }

        turn.actions.push(Action::Later {
            after_us,
            input: Input::Replica(replica::Input::FileRead(Box::new(read), result)),
        });
    }

    /// Passes an event of the replica to the invariant checker and the trace. A rejected peer message is a violation, because no simulated server sends invalid messages.
    fn note(&mut self, event: &Event, turn: &mut Turn<'_>) {
        match event {
            Event::BadMessage { from, cause } => {
                let detail = format!("{} rejects a message of {from}: {cause}", self.id);
                turn.watch.report(Property::Messages, detail);
            }
            Event::Member { id, .. } => {
                if let Some(member) = self.service.replica().gossip().member(*id) {
                    turn.watch.hears(
                        self.id,
                        member,
                        self.service.replica().status().cluster.is_some(),
                    );
                }
            }
            Event::SnapshotInstalled(meta) => turn.watch.installs(self.id, meta),
            Event::Integrity(event) => self.check_finding(*event, turn),
            Event::Preferred { successor } => {
                self.preferred = Some((self.service.replica().raft().leadership().0, *successor));
            }
            Event::Removed | Event::TimedOut => self.is_dismissed = true,
            _ => {}
        }

        turn.say(|| event_line(event), self.id);
    }

    /// Reports an internal step of the replica, such as a persisted or applied entry, to the invariant checker.
    fn check(&mut self, step: &Step, turn: &mut Turn<'_>) {
        match step {
            Step::Persist(persist) => turn.watch.persists(self.id, persist, self.service.replica()),
            Step::Persisted(number) => {
                self.acknowledges(turn);
                turn.watch.persisted(self.id, *number);
            }
            Step::Applied(entry) => {
                turn.watch.applies(self.id, entry, self.service.replica(), turn.now_us)
            }
            Step::Hashed(..) | Step::Viewed(..) if self.is_flipped() => {}
            Step::ViewOpened => self.viewed.clear(),
            Step::Viewed(versions, revisions) => {
                self.viewed.extend_from_slice(versions);
                revisions.inspect(|it| turn.watch.views(self.id, &self.viewed, *it));
            }
            Step::Hashed(index, keys, history) => {
                turn.watch.reaches(self.id, *index, keys.plus(*history));
                self.is_comparison_due = true;
            }
            Step::Founding(hard_state, entry) => {
                turn.watch.founds(self.id, *hard_state, entry.clone());
            }
        }
    }

    /// Begins the exit that the replica has requested. A removed server drains its calls first. For any other reason, the process exits at once.
    fn end_with(&mut self, ending: Ending, turn: &mut Turn<'_>) {
        let drains = matches!(ending, Ending::Removed(_));
        self.why = Exit::Ended { ending, is_wanted: !self.is_dismissed };
        self.is_stopping = true;
        self.is_stopped = true;
        self.is_fenced = !drains;
        if !drains {
            turn.actions.push(Action::Exit(self.why.clone()));
        }
    }

    fn guard(&mut self, turn: &mut Turn<'_>) {
        let home = turn.disk.home();
        match startup::guard(&mut turn.disk.dir(), home) {
            Ok(()) => turn.disk.enter(home, false),
            Err(error) => self.fence(error.to_string(), turn),
        }
    }

    fn fence(&mut self, cause: String, turn: &mut Turn<'_>) {
        self.is_fenced = true;
        turn.actions.push(Action::Exit(Exit::Fenced(cause)));
    }
}

impl Turn<'_> {
    fn write(&mut self, id: NodeId, queue: DiskQueue, op: DiskOp) {
        if let DiskOp::Rename {
            from: FileName::SnapshotTemp(SnapshotSource::Local, index), ..
        } = op
        {
            self.watch.saves_snapshot(id, index);
        }
        if let Submitted::Done { after_us } = self.disk.submit(&op) {
            self.actions.push(Action::Later { after_us, input: Input::Written(queue, op) });
        }
    }

    fn say(&mut self, text: impl FnOnce() -> String, id: NodeId) {
        self.trace.line(self.now_us, || format!("{id} {}", text()));
    }
}
