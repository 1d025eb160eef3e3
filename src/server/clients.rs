//! Handles clients' requests on the replica's executor. Each carries the handle for its reply.
//!
//! ```text
//!   request ── Call ──> replica ── Serve ───> store ──> Reply
//!                          ├────── Written, Failed ──> Reply
//!                          └── NoMemory ──> Call, after a moment
//! ```

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::driver::Driver;
use super::mesh::{Message, REPLICA_EXECUTOR};
use super::shared::POLL_INTERVAL;
use crate::proto::etcdserverpb::{
    HashKvResponse, RangeRequest, RangeResponse, ResponseHeader, TxnRequest,
};
use crate::raft::TransferError;
use crate::replica::{Failure, LeaveError, Role};
use crate::rpc::grpc::{
    Backend, Code, HealthService, LargeRange, Reply, ReplyHandle, Request, Share, Status,
    stream_channel,
};
use crate::runtime::wait::within;
use crate::runtime::{self, Priority, Timer};
use crate::store::{
    Applied, Effect, MAX_TXN_VISITS, Reading, StateHash, StoreError, Version, View,
};
use crate::types::{Command, NodeId, Revision};

/// The most large reads at the same time.
pub(super) const MAX_LARGE_READS: usize = 128;
/// The memory in which the responses to large reads are encoded.
pub(super) const MAX_ENCODING_BYTES: usize = 512 << 20;
/// The most bytes of a response that are encoded at once.
const PART_BYTES: usize = 256 << 10;
/// The payload of one page of a list.
const PAGE_BYTES: usize = 64 << 10;
/// The most keys that a range read visits at once.
const PAGE_KEYS: usize = 1 << 10;
/// The pause after a page, as a multiple of the time that the page took. Reading the whole store
/// takes seconds, and the executor has other clients.
const PAUSE_FACTOR: u32 = 2;
/// The longest such pause.
const MAX_PAUSE: Duration = Duration::from_millis(1);
/// A transaction that visits so many keys waits for no others. Kubernetes' transactions read one key.
const FREE_VISITS: usize = 32;
/// The longest time for which a write waits for memory, and a large transaction for others. No write
/// waits longer for the log.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// The most bytes of writes that wait for memory.
pub(super) const MAX_WAITING_BYTES: usize = 64 << 20;
/// The pause between two checks whether a member is removed.
const REMOVAL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time that a client waits for a new leader. The old one gives a transfer up before.
const MAX_TRANSFER: Duration = Duration::from_secs(1);

/// A request that the replica has not answered.
pub(super) enum Call {
    /// A write that was first requested at this time.
    Write(Instant, Caller),
    /// A linearizable read of this key.
    Get(Bytes, Caller),
    /// A list of all keys, for a client at this address.
    List(IpAddr, Caller),
    /// A linearizable read of a range, for a client at this address.
    Range(IpAddr, Box<RangeRequest>, Caller),
    /// A transaction without writes.
    ReadTxn(Box<TxnRequest>, Caller),
}

/// The client that waits for the reply.
pub(super) enum Caller {
    /// It is connected to this executor.
    Local(ReplyHandle),
    /// It is connected to another executor.
    Remote {
        /// The number of that executor.
        executor: usize,
        /// The number of the request there.
        call: u64,
        /// The last moment for the reply, if the client has set a deadline.
        answer_by: Option<Instant>,
    },
    /// Its transaction visits many keys. Others wait until it is answered.
    InTurn(Box<Caller>, OwnedSemaphorePermit),
}

impl Backend for Driver {
    fn submit(self: &Rc<Self>, request: Request, reply: ReplyHandle) {
        self.request(request, Caller::Local(reply));
    }

    fn health(&self, service: HealthService) -> bool {
        // This runs on the replica's executor.
        self.common.shared.note_running();
        self.common.shared.health(service)
    }
}

impl Driver {
    pub(super) fn request(self: &Rc<Self>, request: Request, caller: Caller) {
        let may_be_old = match &request {
            Request::Get { stale, .. } => *stale,
            Request::Range { request, .. } => request.serializable,
            Request::Hash { .. } | Request::Backup { .. } => true,
            _ => false,
        };
        if may_be_old && !self.replica().has_caught_up() {
            return self.answer(caller, Reply::Failed(Status::not_caught_up()));
        }
        match txn_of(&request).is_none_or(|txn| self.is_cheap(txn)) {
            true => self.handle(request, caller),
            false => self.handle_in_turn(request, caller),
        }
    }

    fn handle(self: &Rc<Self>, request: Request, caller: Caller) {
        let leads = || self.replica().status().role == Role::Leader;
        let reply = match request {
            Request::Get { key, stale: false } => return self.linearizable(Call::Get(key, caller)),
            Request::List { client } => return self.linearizable(Call::List(client, caller)),
            Request::Range { request, client } if request.serializable => {
                return self.range(client, *request, caller);
            }
            Request::Range { request, client } => {
                return self.linearizable(Call::Range(client, request, caller));
            }
            Request::ReadTxn(request) => {
                return self.linearizable(Call::ReadTxn(request, caller));
            }
            Request::Hash { revision, client } => return self.hash(client, revision, caller),
            Request::Backup { client } => return self.send_backup(client, caller),
            Request::Write(command) => {
                let call = Call::Write(Instant::now(), caller);
                return self.tell(|replica, now_ms| replica.request_write(call, command, now_ms));
            }
            Request::Leave { is_forced } => return self.remove(None, is_forced, caller),
            Request::Remove { name, is_forced } => match self.member_to_remove(&name) {
                Some(id) => return self.remove(Some(id), is_forced, caller),
                None => no_such_member(&name),
            },
            Request::Get { key, stale: true } => value(self.replica().get(&key)),
            Request::Servers => self.servers(),
            Request::Status => Reply::Status(Box::new(self.replica().status())),
            Request::TransferLeadership { may_forward: false, .. } if !leads() => self.not_leader(),
            Request::TransferLeadership { to, .. } => return self.transfer(&to, caller),
        };
        self.answer(caller, reply);
    }

    /// Handles a message from another executor.
    pub(super) fn receive(self: &Rc<Self>, message: Message) {
        match message {
            Message::Request { request, executor, call, answer_by } => {
                self.request(request, Caller::Remote { executor, call, answer_by });
            }
            Message::Abandoned { executor, call } => {
                self.awaited.borrow_mut().remove(&(executor, call));
            }
            Message::Get { .. }
            | Message::Answer { .. }
            | Message::Change(_)
            | Message::Clear
            | Message::CaughtUp(_) => unreachable!("the replica's executor needs no copy"),
        }
    }

    /// Returns whether any number of such transactions may be in flight.
    fn is_cheap(&self, txn: &TxnRequest) -> bool {
        let replica = self.replica();
        // Without its data, this member cannot tell.
        replica.has_caught_up() && replica.store().visited_keys(txn, FREE_VISITS).is_some()
    }

    /// Handles a transaction once those in flight leave it enough keys to visit. An entry of the log
    /// may have many of them, and nothing else is done while it is applied.
    fn handle_in_turn(self: &Rc<Self>, request: Request, caller: Caller) {
        let driver = Rc::clone(self);
        self.spawn(async move {
            let txn = txn_of(&request).expect("only a transaction waits");
            let status = match within(MAX_WAIT, driver.turn(txn)).await {
                Some(Ok(permit)) => {
                    return driver.handle(request, Caller::InTurn(Box::new(caller), permit));
                }
                Some(Err(error)) => error.into(),
                None if !driver.replica().has_caught_up() => Status::not_caught_up(),
                None => Status::overloaded("too many large transactions are waiting"),
            };
            driver.answer(caller, Reply::Failed(status));
        });
    }

    async fn turn(&self, txn: &TxnRequest) -> Result<OwnedSemaphorePermit, StoreError> {
        while !self.replica().has_caught_up() {
            Timer::new(POLL_INTERVAL).await;
        }
        let visits = self.replica().store().visited_keys(txn, MAX_TXN_VISITS);
        let visits = visits.ok_or(StoreError::LargeTxn)? as u32;
        let permit = Arc::clone(&self.visits).acquire_many_owned(visits).await;
        Ok(permit.expect("the semaphore is never closed"))
    }

    fn linearizable(&self, call: Call) {
        self.tell(|replica, now_ms| replica.request_read(call, now_ms));
    }

    /// Answers a linearizable read. The store has applied every entry that the read must see.
    pub(super) fn serve(self: &Rc<Self>, call: Call) {
        match call {
            Call::Get(key, caller) => match (self.mesh.owner(&key), caller) {
                (owner, Caller::Remote { executor, call, .. }) if owner != REPLICA_EXECUTOR => {
                    self.mesh.send(owner, Message::Get { key, executor, call, is_stale: false });
                }
                (_, caller) => {
                    let reply = value(self.replica().get(&key));
                    self.answer(caller, reply);
                }
            },
            Call::List(client, caller) => self.list(client, caller),
            Call::Range(client, request, caller) => self.range(client, *request, caller),
            Call::ReadTxn(request, caller) => {
                let response = self.replica.borrow_mut().reader().txn(&request);
                let header = self.replica().header();
                let effect = response.map(|response| Effect::Txn(Box::new(response)));
                self.answer(caller, written(header, effect));
            }
            Call::Write(..) => unreachable!("a write is not served from the store"),
        }
    }

    pub(super) fn answer_writes(&self, calls: Vec<(Call, Applied)>) {
        let header = self.replica().header();
        for (call, Applied { revision, result }) in calls {
            let header = ResponseHeader { revision: revision.0.cast_signed(), ..header };
            self.answer(call.into_caller(), written(header, result));
        }
    }

    fn servers(&self) -> Reply {
        let scheme = if self.common.credentials.is_some() { "https" } else { "http" };
        Reply::Servers(self.replica().header(), self.replica().servers(), scheme)
    }

    pub(super) fn answer_failed(&self, calls: Vec<Call>, failure: Failure) {
        for call in calls {
            self.common.metrics.count_failure(matches!(call, Call::Write(..)), failure);
            self.answer(call.into_caller(), Reply::Failed(failure.into()));
        }
    }

    /// Requests a write again after a moment, if the next snapshot may make room for it.
    pub(super) fn write_later(self: &Rc<Self>, call: Call, command: Command) {
        let Call::Write(since, caller) = &call else { unreachable!("only writes need memory") };
        let may_wait = match caller {
            Caller::Local(handle) => handle.is_awaited(),
            Caller::Remote { answer_by, .. } => answer_by.is_none_or(|last| Instant::now() < last),
            Caller::InTurn(..) => false,
        };
        let may_wait = may_wait && since.elapsed() < MAX_WAIT && self.replica().keys_fit();
        let waiting_bytes = Arc::clone(&self.waiting_bytes);
        let place = waiting_bytes.try_acquire_many_owned(command.len_bytes() as u32).ok();
        let Some(place) = place.filter(|_| may_wait) else {
            return self.answer_failed(vec![call], Failure::MemoryFull);
        };
        let driver = Rc::clone(self);
        self.spawn(async move {
            Timer::new(POLL_INTERVAL).await;
            driver.tell(|replica, now_ms| replica.request_write(call, command, now_ms));
            drop(place);
        });
    }

    pub(super) fn answer(&self, caller: Caller, reply: Reply) {
        match caller {
            Caller::Local(handle) => handle.send(reply),
            Caller::Remote { executor, call, .. } => {
                self.mesh.send(executor, Message::Answer { call, reply });
            }
            Caller::InTurn(caller, permit) => {
                self.answer(*caller, reply);
                drop(permit);
            }
        }
    }

    /// Sends all present keys page by page, as fast as the client reads.
    fn list(self: &Rc<Self>, client: IpAddr, caller: Caller) {
        let Some(place) = self.place(client) else { return self.answer(caller, too_many_reads()) };
        let opened = self.replica.borrow_mut().reader().open_view(None);
        let mut view = opened.expect("the present can be read");
        let (sender, receiver) = stream_channel();
        self.answer(caller, Reply::List(receiver));
        let driver = Rc::clone(self);
        self.spawn(async move {
            // Sending fails if the client has disconnected.
            let send = async |versions| sender.send(Ok(versions)).await.is_ok();
            if !driver.read_pages(&mut view, send).await {
                let _ = sender.send(Err(StoreError::Compacted.into())).await;
            }
            drop(place);
        });
    }

    /// Passes the pages of a view to `each`, until that returns false, and closes the view. Returns
    /// false if the store ended the view.
    pub(super) async fn read_pages(
        &self,
        view: &mut View,
        mut each: impl AsyncFnMut(Vec<Version>) -> bool,
    ) -> bool {
        loop {
            let started = Instant::now();
            let page = self.replica.borrow_mut().reader().next_page(view, PAGE_BYTES);
            let took = started.elapsed();
            let Some(page) = page else { return false };
            let is_over = !page.versions.is_empty() && !each(page.versions).await;
            if page.is_last || is_over {
                self.replica.borrow_mut().reader().close(view);
                return true;
            }
            pause_after(took).await;
        }
    }

    /// Reads a range. A large one is read in steps, and its response is encoded in steps.
    fn range(self: &Rc<Self>, client: IpAddr, request: RangeRequest, caller: Caller) {
        let begun = self.replica().store().read(request);
        let begun = begun.and_then(|mut reading| Ok((self.read_on(&mut reading)?, reading)));
        let (is_read, mut reading) = match begun {
            Ok(begun) => begun,
            Err(error) => return self.answer(caller, Reply::Failed(error.into())),
        };
        if is_read && reading.max_encoded_bytes() <= PART_BYTES {
            let mut response = Box::new(reading.response());
            self.complete(&mut response);
            return self.answer(caller, Reply::Range(response));
        }
        let place = if is_read { None } else { self.place(client) };
        if !is_read && place.is_none() {
            self.replica.borrow_mut().reader().give_up(&mut reading);
            return self.answer(caller, too_many_reads());
        }
        let driver = Rc::clone(self);
        self.spawn(async move {
            let reply = driver.read_large(reading, is_read, &caller).await;
            driver.answer(caller, reply);
            drop(place);
        });
    }

    async fn read_large(&self, mut reading: Reading, is_read: bool, caller: &Caller) -> Reply {
        let mut read = Ok(is_read);
        while matches!(read, Ok(false)) {
            let started = Instant::now();
            read = self.read_on(&mut reading).map_err(Status::from);
            pause_after(started.elapsed()).await;
        }
        let max_bytes = if read.is_ok() { reading.max_encoded_bytes() } else { 0 };
        let permit = self.encoding_bytes.acquire_many(max_bytes as u32).await;
        if matches!(caller, Caller::Local(handle) if !handle.is_awaited()) {
            read = Err(Status::overloaded("the responses to large reads wait for each other"));
        }
        let mut range = LargeRange::new(if read.is_ok() { max_bytes } else { 0 });
        loop {
            let started = Instant::now();
            // After an error, this frees the versions that were found.
            let Some(mut part) = reading.next_part(PART_BYTES) else { break };
            if read.is_ok() {
                self.complete(&mut part);
                range.push(&part);
            }
            pause_after(started.elapsed()).await;
        }
        drop(permit);
        match read {
            Ok(_) => Reply::LargeRange(range),
            Err(status) => Reply::Failed(status),
        }
    }

    /// Visits further keys of a range. Returns whether all are visited.
    fn read_on(&self, reading: &mut Reading) -> Result<bool, StoreError> {
        self.replica.borrow_mut().reader().read_on(reading, PAGE_KEYS)
    }

    /// Adds this member to the header of a response, if it has one.
    fn complete(&self, response: &mut RangeResponse) {
        if let Some(header) = &mut response.header {
            *header = ResponseHeader { revision: header.revision, ..self.replica().header() };
        }
    }

    /// Hashes all keys, as they were at a revision or are now.
    fn hash(self: &Rc<Self>, client: IpAddr, revision: Option<Revision>, caller: Caller) {
        let Some(place) = self.place(client) else { return self.answer(caller, too_many_reads()) };
        let opened = self.replica.borrow_mut().reader().open_view(revision);
        let mut view = match opened {
            Ok(view) => view,
            Err(error) => return self.answer(caller, Reply::Failed(error.into())),
        };
        let driver = Rc::clone(self);
        self.spawn(async move {
            let mut hash = StateHash::default();
            let add = async |versions: Vec<Version>| {
                hash = hash.plus(versions.iter().map(Version::state_hash).sum());
                true
            };
            let reply = match driver.read_pages(&mut view, add).await {
                true => Reply::Hash(HashKvResponse {
                    header: Some(driver.replica().header()),
                    hash: (hash.0 ^ hash.0 >> 32) as u32,
                    compact_revision: driver.replica().store().compacted().0.cast_signed(),
                    hash_revision: view.revision().0.cast_signed(),
                }),
                false => Reply::Failed(StoreError::Compacted.into()),
            };
            driver.answer(caller, reply);
            drop(place);
        });
    }

    /// Returns a place among the large reads, if there is one.
    pub(super) fn place(&self, client: IpAddr) -> Option<Share> {
        let mut place = self.large_reads.share(client);
        place.resize(1).then_some(place)
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        runtime::spawn_at(Priority::Clients, task).detach();
    }

    /// Removes `member`, or this server if it is `None`. Gives up when the client stops waiting.
    fn remove(self: &Rc<Self>, member: Option<NodeId>, is_forced: bool, caller: Caller) {
        tracing::info!(?member, "asking for the removal of a member");
        if let Caller::Remote { executor, call, .. } = caller {
            self.awaited.borrow_mut().insert((executor, call));
        }
        self.removals.set(self.removals.get() + 1);
        let driver = Rc::clone(self);
        runtime::spawn(async move {
            let reply = driver.wait_for_removal(member, is_forced, &caller).await;
            if matches!(reply, Reply::Failed(_)) {
                driver.tell(|replica, _| replica.stay(member));
            }
            if let Caller::Remote { executor, call, .. } = caller {
                driver.awaited.borrow_mut().remove(&(executor, call));
            }
            driver.answer(caller, reply);
            driver.removals.set(driver.removals.get() - 1);
        })
        .detach();
    }

    async fn wait_for_removal(
        &self,
        member: Option<NodeId>,
        is_forced: bool,
        caller: &Caller,
    ) -> Reply {
        let mut has_begun = false;
        loop {
            let removed = self.tell(|replica, now_ms| match member {
                Some(id) => replica.remove(id, is_forced, now_ms),
                None => replica.leave(is_forced, now_ms),
            });
            match removed {
                Ok(true) => return self.servers(),
                Ok(false) if self.is_awaited(caller) => {
                    has_begun = true;
                    Timer::new(REMOVAL_INTERVAL).await;
                }
                Err(LeaveError::NotLeader) if !has_begun => return self.not_leader(),
                Err(error) if !has_begun => return refused(error.to_string()),
                // The leader may have proposed the removal already.
                Ok(false) | Err(_) => {
                    tracing::info!("removal not finished in time; it may still complete");
                    return Reply::Failed(Status::leave_unfinished());
                }
            }
        }
    }

    fn is_awaited(&self, caller: &Caller) -> bool {
        match caller {
            Caller::Local(handle) => handle.is_awaited(),
            Caller::Remote { executor, call, .. } => {
                self.awaited.borrow().contains(&(*executor, *call))
            }
            Caller::InTurn(caller, _) => self.is_awaited(caller),
        }
    }

    /// Transfers leadership, and answers once the other member leads.
    fn transfer(self: &Rc<Self>, name: &str, caller: Caller) {
        let servers = self.replica().servers();
        let to = servers.iter().find(|server| server.is_called(name)).map(|server| server.id);
        if !name.is_empty() && to.is_none() {
            return self.answer(caller, no_such_member(name));
        }
        let reply = match self.tell(|replica, now_ms| replica.request_transfer(to, now_ms)) {
            Ok(from) => {
                let driver = Rc::clone(self);
                return self.spawn(async move {
                    let reply = driver.wait_for_leader(from, to).await;
                    driver.answer(caller, reply);
                });
            }
            Err(TransferError::NotLeader { .. }) => self.not_leader(),
            Err(error) => refused(error.to_string()),
        };
        self.answer(caller, reply);
    }

    async fn wait_for_leader(&self, from: NodeId, to: Option<NodeId>) -> Reply {
        let started = Instant::now();
        while !self.replica().is_transferred(from, to) {
            if started.elapsed() > MAX_TRANSFER {
                return Reply::Failed(Status::transfer_unfinished());
            }
            Timer::new(POLL_INTERVAL).await;
        }
        Reply::Done
    }

    /// Returns the member with this name or id, and the dead one if there are two. A server that
    /// lost its disk has the name of its old member.
    fn member_to_remove(&self, name: &str) -> Option<NodeId> {
        let (replica, now_ms) = (self.replica(), self.now_ms());
        let ids = replica.servers().into_iter().filter(|server| server.is_called(name));
        ids.map(|server| server.id).min_by_key(|id| replica.is_alive(*id, now_ms))
    }

    /// Returns the error for a request that only the leader can serve, with its address if known.
    fn not_leader(&self) -> Reply {
        let servers = self.replica().servers();
        let leader = servers.into_iter().find(|server| server.is_leader);
        let addr = leader.map(|server| server.rpc_addr).unwrap_or_default();
        Reply::Failed(Status::not_leader(&addr))
    }
}

impl Call {
    fn into_caller(self) -> Caller {
        match self {
            Call::Write(_, caller)
            | Call::Get(_, caller)
            | Call::List(_, caller)
            | Call::Range(_, _, caller)
            | Call::ReadTxn(_, caller) => caller,
        }
    }
}

/// Lets the executor do other work after a part of a large read, which took so long.
async fn pause_after(took: Duration) {
    Timer::new(MAX_PAUSE.min(took * PAUSE_FACTOR)).await;
}

fn txn_of(request: &Request) -> Option<&TxnRequest> {
    match request {
        Request::ReadTxn(txn) | Request::Write(Command::Txn(txn)) => Some(txn),
        _ => None,
    }
}

/// Returns the reply to a read of one key.
pub(super) fn value(found: Option<&Version>) -> Reply {
    match found {
        Some(version) => Reply::Value {
            value: Bytes::copy_from_slice(version.value()),
            revision: version.revision().0,
        },
        None => Reply::Failed(Status::not_found()),
    }
}

fn written(header: ResponseHeader, result: Result<Effect, StoreError>) -> Reply {
    match result {
        Ok(effect) => Reply::Written { header, effect },
        Err(error) => Reply::Failed(error.into()),
    }
}

pub(super) fn too_many_reads() -> Reply {
    let why = "too many large reads are in progress, or too many of this client";
    Reply::Failed(Status::overloaded(why))
}

fn refused(why: String) -> Reply {
    Reply::Failed(Status::not_done(Code::FailedPrecondition, "REFUSED", why))
}

fn no_such_member(name: &str) -> Reply {
    let why = format!("the cluster has no member named {name:?}");
    Reply::Failed(Status::not_done(Code::NotFound, "NO_SUCH_MEMBER", why))
}
