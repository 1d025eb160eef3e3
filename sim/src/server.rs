//! One running process: the real replica, with a simulated disk, network and clients.
//!
//! ```text
//!   inbox ──> replica ──> actions ──┬─> network, clients          (executed by the world)
//!     ^                             └─> disk ──┐
//!     +────────────── completed reads, writes <┘
//! ```
//!
//! This is the simulator's counterpart of `server/driver.rs`: it executes actions and decides
//! nothing.

mod lines;
mod values;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};

use self::lines::{event_line, message_line};
pub(super) use self::values::{encode_key, encode_value};
use super::disk::{DiskFault, SimDisk, Submitted};
use super::history::{Key, Return};
use super::invariants::Watch;
use super::trace::Trace;
use super::violation::Property;
use super::workload::RequestId;
use mokv::proto::etcdserverpb::response_op::Response;
use mokv::proto::etcdserverpb::{RangeRequest, RangeResponse, TxnResponse};
use mokv::replica::{self, DiskQueue, Event, Failure, FileRead, PeerMessage, Replica, Seeds, Step};
use mokv::storage::DiskOp;
use mokv::store::{Applied, Effect, Reading, StoreError, Table, Version};
use mokv::types::{ClusterId, Command, Format, NodeId};

/// The time to load one KiB of a snapshot into the store, in µs. A few items stand for millions.
const LOAD_KIB_US: u64 = 20_000;

/// The most keys of a range that are visited at once.
const RANGE_KEYS: usize = 5;
/// The pause before the next ones, in µs.
const RANGE_PAUSE_US: u64 = 2_000;

/// An input of a process.
#[derive(Debug)]
pub(super) enum Input {
    Message {
        from: NodeId,
        body: Bytes,
    },
    LinkUp(NodeId),
    LinkDown(NodeId),
    /// This peer established a link, perhaps in place of a broken one.
    PeerLinked(NodeId, Format),
    /// A member of this cluster tried to connect to this server, which has no cluster.
    NamedBy(ClusterId),
    Packet {
        from: SocketAddr,
        bytes: Bytes,
    },
    PushPull {
        from: SocketAddr,
        origin: Origin,
        bytes: Bytes,
    },
    PushPullReply {
        from: SocketAddr,
        reply: Option<Bytes>,
    },
    Seeds(Seeds),
    /// A write has completed or failed.
    Written(DiskQueue, DiskOp),
    FileRead(Box<FileRead>, io::Result<Bytes>),
    Write(RequestId, Command),
    Read(RequestId, Read),
    StaleGet(RequestId, Key),
    /// Continue to read a range.
    ReadOn(RequestId, Box<(RangeRequest, Reading)>),
    Transfer,
    Leave,
    Stay,
    Remove(NodeId),
    Stop,
}

/// A linearizable read.
#[derive(Clone, Debug)]
pub(super) enum Read {
    Get(Key),
    List,
    Range(Box<RangeRequest>),
}

/// A request that the replica has not answered.
#[derive(Debug)]
pub(super) struct Request {
    id: RequestId,
    /// `None` for a write.
    read: Option<Read>,
}

/// The process that waits for a reply: its host, and its number among the processes of that host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) host: usize,
    pub(super) life: u32,
}

impl Input {
    /// Returns whether a client sent this input.
    fn is_request(&self) -> bool {
        matches!(self, Input::Write(..) | Input::Read(..) | Input::StaleGet(..))
    }
}

impl Origin {
    /// No process waits for a reply.
    pub(super) const NOWHERE: Origin = Origin { host: usize::MAX, life: 0 };
}

/// An action that a process requests from the world.
#[derive(Debug)]
pub(super) enum Action {
    Send {
        to: NodeId,
        bytes: Bytes,
        is_consensus: bool,
    },
    Packet {
        to: SocketAddr,
        bytes: Bytes,
    },
    PushPull {
        to: SocketAddr,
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
    Resolve {
        members: Vec<String>,
    },
    Answer {
        request: RequestId,
        answer: Return,
    },
    /// Returns this input to the process after a delay.
    Later {
        after_us: u64,
        input: Input,
    },
    Exit(Exit),
}

/// The reason why a process exits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    /// It was told to stop, and all requests are answered.
    Drained,
    /// It was removed from its cluster at its own request.
    Left,
    /// It learned that it was removed from its cluster, and had no pending request to leave.
    Removed,
    /// Its disk failed.
    Fenced(String),
}

/// The environment of a process during one turn.
pub(super) struct Turn<'a> {
    pub(super) disk: &'a mut SimDisk,
    pub(super) watch: &'a mut Watch,
    pub(super) trace: &'a mut Trace,
    pub(super) now_us: u64,
    /// The monotonic clock of the machine.
    pub(super) now_ms: u64,
    /// True if requests of clients are handled before messages of peers.
    pub(super) clients_first: bool,
    /// True if timers are handled before all inputs.
    pub(super) timers_first: bool,
    pub(super) actions: Vec<Action>,
}

/// A running process.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) id: NodeId,
    pub(super) replica: Replica<Request>,
    /// A copy of the store, like those of the other executors in production.
    copy: Table<Version>,
    inbox: VecDeque<Input>,
    is_stopping: bool,
    /// The reason why it will exit once it is drained.
    why: Exit,
    /// True if its disk failed: it handles nothing more.
    is_fenced: bool,
}

impl Server {
    /// Creates a process after recovery. The stores hold the data of the snapshot.
    pub(super) fn new(id: NodeId, replica: Replica<Request>, copy: Table<Version>) -> Server {
        Server {
            id,
            replica,
            copy,
            inbox: VecDeque::new(),
            is_stopping: false,
            why: Exit::Drained,
            is_fenced: false,
        }
    }

    /// Queues an input for the next turn.
    pub(super) fn receive(&mut self, input: Input) {
        self.inbox.push_back(input);
    }

    /// Returns the cluster that it is a member of.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.replica.storage().identity().cluster
    }

    /// Returns whether it was told to stop, or is about to exit because it was removed.
    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping || self.inbox.iter().any(|input| matches!(input, Input::Stop))
    }

    /// Handles all inputs and executes the resulting actions.
    pub(super) fn run(&mut self, turn: &mut Turn<'_>) {
        let inbox = std::mem::take(&mut self.inbox);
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
        if self.is_stopping && !self.is_fenced && self.replica.is_drained() {
            turn.actions.push(Action::Exit(self.why.clone()));
        }
    }

    fn handle_all(&mut self, inputs: VecDeque<Input>, turn: &mut Turn<'_>) {
        for input in inputs {
            if self.is_fenced {
                return;
            }
            self.handle(input, turn);
        }
        if turn.now_ms >= self.replica.next_deadline_ms() {
            self.replica.tick(turn.now_ms);
        }
        let mut has_more = true;
        while has_more && !self.is_fenced {
            has_more = self.replica.advance(turn.now_ms);
            while let Some(action) = self.replica.poll() {
                self.execute(action, turn);
                if self.is_fenced {
                    return;
                }
            }
            turn.watch.stepped(self.id, &self.replica);
        }
    }

    fn handle(&mut self, input: Input, turn: &mut Turn<'_>) {
        let (replica, now_ms) = (&mut self.replica, turn.now_ms);
        match input {
            Input::Message { from, body } => replica.message(from, body, now_ms),
            Input::LinkUp(peer) => replica.link_up(peer),
            Input::LinkDown(peer) => replica.link_down(peer),
            Input::PeerLinked(peer, latest) => replica.peer_linked(peer, latest),
            Input::NamedBy(cluster) => replica.named_by(cluster),
            Input::Packet { from, bytes } => replica.packet(from, &bytes, now_ms),
            Input::PushPull { from, origin, bytes } => {
                let reply = replica.push_pull_request(from, &bytes, now_ms);
                turn.actions.push(Action::PushPullReply { to: origin, reply });
            }
            Input::PushPullReply { from, reply } => replica.push_pull_reply(from, reply, now_ms),
            Input::Seeds(seeds) => replica.seeds(seeds, now_ms),
            Input::Written(queue, op) => match turn.disk.complete(&op) {
                Ok(()) => replica.disk_done(queue, now_ms),
                Err(DiskFault::Full) if op.can_wait_for_room() => {
                    replica.disk_full(queue, op, now_ms);
                }
                Err(fault) => self.fence(fault.to_string(), turn),
            },
            Input::FileRead(read, result) => replica.file_read(*read, result, now_ms),
            Input::Write(id, command) => {
                turn.watch.asks(self.id, id, Some(command.clone()));
                replica.request_write(Request { id, read: None }, command, now_ms);
            }
            Input::Read(id, read) => {
                turn.watch.asks(self.id, id, None);
                replica.request_read(Request { id, read: Some(read) }, now_ms);
            }
            Input::StaleGet(request, key) => {
                let is_known = replica.has_caught_up();
                let answer = if is_known {
                    Return::Read(values::get(replica, key))
                } else {
                    Return::NotDone
                };
                turn.actions.push(Action::Answer { request, answer });
            }
            Input::ReadOn(id, read) => self.read_on(id, *read, turn),
            Input::Transfer => {
                // Only the leader accepts this; the operator asks all servers.
                let _ = replica.transfer_leadership(None, now_ms);
            }
            Input::Leave => {
                // The last voter and a server without a cluster refuse this.
                let _ = replica.leave(true, now_ms);
            }
            Input::Stay => replica.stay(None),
            Input::Remove(id) => {
                // A server refuses this if it knows no leader, or the member is alive.
                let _ = replica.remove(id, true, now_ms);
            }
            Input::Stop => {
                replica.stop(now_ms);
                self.is_stopping = true;
            }
        }
    }

    fn execute(&mut self, action: replica::Action<Request>, turn: &mut Turn<'_>) {
        use replica::Action as Do;
        match action {
            Do::Send { to, message } => self.send(to, &message, turn),
            Do::Write { queue, op } => turn.write(queue, op),
            Do::Read(read) => self.read(read, turn),
            Do::Serve(requests) => {
                for Request { id, read } in requests {
                    let answer = match read.expect("only reads are served from the store") {
                        Read::Get(key) => Return::Read(values::get(&self.replica, key)),
                        Read::List => Return::Listed(values::list(&mut self.replica)),
                        Read::Range(request) => {
                            self.read_range(id, *request, turn);
                            continue;
                        }
                    };
                    self.answer(id, answer, turn);
                }
            }
            Do::Written(written) => {
                for (request, applied) in written {
                    turn.watch.writes(self.id, request.id, &applied);
                    self.answer(request.id, result_of(&applied), turn);
                }
            }
            Do::Failed(requests, failure) => {
                requests.into_iter().for_each(|it| self.answer(it.id, failed(failure), turn));
            }
            Do::Changed(changes) => {
                changes.into_iter().for_each(|change| self.copy.copy(change));
            }
            Do::Cleared => drop(self.copy.clear()),
            Do::Free(garbage) => drop(garbage),
            Do::SendPacket { to, bytes } => turn.actions.push(Action::Packet { to, bytes }),
            Do::PushPull { to, bytes } => turn.actions.push(Action::PushPull { to, bytes }),
            Do::SetPeer { id, addr } => turn.actions.push(Action::SetPeer { id, addr }),
            Do::RemovePeer { id } => turn.actions.push(Action::RemovePeer { id }),
            Do::ResolveSeeds { members } => turn.actions.push(Action::Resolve { members }),
            Do::EnterCluster { cluster } => turn.watch.enters(self.id, cluster),
            Do::Leave => {
                self.is_stopping = true;
                if self.why == Exit::Drained {
                    self.why = Exit::Left;
                }
            }
            Do::Duplicate { at } => {
                let detail = format!("{} finds another server with its id at {at}", self.id);
                turn.watch.report(Property::Membership, detail);
            }
            Do::Fail(error) => self.fence(error.to_string(), turn),
            Do::Event(event) => self.note(&event, turn),
            Do::Trace(step) => self.check(&step, turn),
        }
    }

    fn read_range(&mut self, id: RequestId, request: RangeRequest, turn: &mut Turn<'_>) {
        match self.replica.store().read(request.clone()) {
            Ok(reading) => self.read_on(id, (request, reading), turn),
            Err(error) => self.range_read(id, &request, Err(error), turn),
        }
    }

    /// Visits a few keys of a range. Other inputs are handled before the next ones.
    fn read_on(
        &mut self,
        id: RequestId,
        (request, mut reading): (RangeRequest, Reading),
        turn: &mut Turn<'_>,
    ) {
        match self.replica.reader().read_on(&mut reading, RANGE_KEYS) {
            Ok(false) => {
                let input = Input::ReadOn(id, Box::new((request, reading)));
                turn.actions.push(Action::Later { after_us: RANGE_PAUSE_US, input });
            }
            Ok(true) => self.range_read(id, &request, Ok(reading.response()), turn),
            // The store was replaced, or has too much history.
            Err(_) => self.answer(id, Return::NotDone, turn),
        }
    }

    fn range_read(
        &self,
        id: RequestId,
        request: &RangeRequest,
        response: Result<RangeResponse, StoreError>,
        turn: &mut Turn<'_>,
    ) {
        turn.watch.reads_range(self.id, id, request, &response, self.replica.store().revision());
        self.answer(id, Return::Read(None), turn);
    }

    fn send(&self, to: NodeId, message: &PeerMessage, turn: &mut Turn<'_>) {
        turn.watch.sends(self.id, to, message, &self.replica);
        let is_consensus = matches!(message, PeerMessage::Raft(_));
        turn.say(|| format!("to {to}: {}", message_line(message)), self.id);
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes);
        turn.actions.push(Action::Send { to, bytes: bytes.freeze(), is_consensus });
    }

    fn read(&self, read: FileRead, turn: &mut Turn<'_>) {
        let result = turn.disk.read(read.file, read.offset, read.max_bytes);
        let mut after_us = turn.disk.read_delay_us();
        if self.replica.is_loading() {
            let len_bytes = result.as_ref().map_or(0, Bytes::len) as u64;
            after_us += LOAD_KIB_US * len_bytes / 1024;
        }
        turn.actions
            .push(Action::Later { after_us, input: Input::FileRead(Box::new(read), result) });
    }

    /// Traces an event. A rejected message is a violation, because all servers here are correct.
    fn note(&mut self, event: &Event, turn: &mut Turn<'_>) {
        match event {
            Event::BadMessage { from, cause } => {
                let detail = format!("{} rejects a message of {from}: {cause}", self.id);
                turn.watch.report(Property::Messages, detail);
            }
            Event::Member { id, .. } => {
                if let Some(member) = self.replica.gossip().member(*id) {
                    turn.watch.hears(self.id, member, self.replica.status().cluster.is_some());
                }
            }
            Event::SnapshotInstalled(meta) => turn.watch.installs(self.id, meta),
            Event::Removed => self.why = Exit::Removed,
            _ => {}
        }
        turn.say(|| event_line(event), self.id);
    }

    fn check(&self, step: &Step, turn: &mut Turn<'_>) {
        match step {
            Step::Persist(persist) => turn.watch.persists(self.id, persist, &self.replica),
            Step::Persisted(number) => turn.watch.persisted(self.id, *number),
            Step::Applied(entry) => turn.watch.applies(self.id, entry, &self.replica),
            Step::Hashed(index, keys, history) => {
                turn.watch.reaches(self.id, *index, keys.plus(*history));
                if *keys != self.copy.state_hash() {
                    let detail = format!("the copy of the store of {} differs from it", self.id);
                    turn.watch.report(Property::StateMachineSafety, detail);
                }
            }
            Step::Founding(hard_state, entry) => {
                turn.watch.founds(self.id, *hard_state, entry.clone());
            }
        }
    }

    fn answer(&self, request: RequestId, answer: Return, turn: &mut Turn<'_>) {
        turn.watch.answers(self.id, request, &answer, &self.replica);
        turn.actions.push(Action::Answer { request, answer });
    }

    fn fence(&mut self, cause: String, turn: &mut Turn<'_>) {
        self.is_fenced = true;
        turn.actions.push(Action::Exit(Exit::Fenced(cause)));
    }
}

impl Turn<'_> {
    fn write(&mut self, queue: DiskQueue, op: DiskOp) {
        if let Submitted::Done { after_us } = self.disk.submit(&op) {
            self.actions.push(Action::Later { after_us, input: Input::Written(queue, op) });
        }
    }

    fn say(&mut self, text: impl FnOnce() -> String, id: NodeId) {
        self.trace.line(self.now_us, || format!("{id} {}", text()));
    }
}

fn result_of(applied: &Applied) -> Return {
    match &applied.result {
        Ok(Effect::Granted(_)) | Ok(Effect::Changed) => Return::Written(applied.revision),
        Ok(Effect::Txn(response)) if has_written(response) => Return::Written(applied.revision),
        Ok(Effect::Unchanged | Effect::Txn(_)) | Err(_) => Return::Read(None),
    }
}

/// Returns whether a transaction changed the store: its revision is then that of the change.
fn has_written(response: &TxnResponse) -> bool {
    response.responses.iter().any(|operation| match &operation.response {
        Some(Response::ResponsePut(_)) => true,
        Some(Response::ResponseDeleteRange(deleted)) => deleted.deleted > 0,
        Some(Response::ResponseTxn(inner)) => has_written(inner),
        Some(Response::ResponseRange(_)) | None => false,
    })
}

fn failed(failure: Failure) -> Return {
    match failure {
        Failure::OutcomeUnknown => Return::Unknown,
        Failure::NoLeader
        | Failure::Overloaded
        | Failure::Superseded
        | Failure::DiskFull
        | Failure::NotJoined
        | Failure::NotUpgraded
        | Failure::MemoryFull
        | Failure::ShuttingDown => Return::NotDone,
    }
}
