//! Runs the executors other than the replica's. Each one serves connections and has a copy of a
//! part of the store, so that reads use all cores.
//!
//! ```text
//!   client ──> shard ── Request ──> replica's executor
//!                ^                        |  changes in log order; a read follows
//!                |                        v  the changes that it must see
//!                +──── Answer ────── owner of the key
//! ```

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;

use super::clients::value;
use super::driver::free;
use super::mesh::{Mesh, Message, REPLICA_EXECUTOR};
use super::shared::Shared;
use crate::rpc::grpc::{Backend, HealthService, Reply, ReplyHandle, Request, Status};
use crate::runtime::{self, Timer};
use crate::store::{Table, Version};

/// The pause between two checks whether a client still waits for a removal.
const CLIENT_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The connections and the part of the store of one executor.
pub(super) struct Shard {
    mesh: Rc<Mesh>,
    keys: RefCell<Table<Version>>,
    /// Requests without a reply. The limit of open calls per connection bounds their number.
    calls: RefCell<HashMap<u64, ReplyHandle, foldhash::fast::RandomState>>,
    last_call: Cell<u64>,
    /// True if the store may answer stale reads.
    has_caught_up: Cell<bool>,
    shared: Arc<Shared>,
}

impl Shard {
    pub(super) fn new(mesh: &Rc<Mesh>, shared: &Arc<Shared>, hash_seed: u64) -> Rc<Shard> {
        let number = |n: usize| u16::try_from(n).expect("there are fewer executors than slots");
        Rc::new(Shard {
            keys: RefCell::new(Table::new(number(mesh.local), number(mesh.executors()), hash_seed)),
            mesh: Rc::clone(mesh),
            calls: RefCell::default(),
            last_call: Cell::new(0),
            has_caught_up: Cell::new(false),
            shared: Arc::clone(shared),
        })
    }

    /// Handles a message from another executor.
    pub(super) fn receive(&self, message: Message) {
        match message {
            Message::Change(version) => self.keys.borrow_mut().copy(version),
            Message::Clear => free(self.keys.borrow_mut().clear()),
            Message::Get { key, executor, call, is_stale } => {
                let reply = self.get(&key, is_stale);
                if executor == self.mesh.local {
                    self.answer(call, reply);
                } else {
                    self.mesh.send(executor, Message::Answer { call, reply });
                }
            }
            Message::Answer { call, reply } => self.answer(call, reply),
            Message::CaughtUp(has_caught_up) => self.has_caught_up.set(has_caught_up),
            Message::Request { .. } | Message::Abandoned { .. } => {
                unreachable!("requests go to the replica's executor")
            }
        }
    }

    /// Tells the replica's executor when the client of a request stops waiting for the reply.
    fn watch_client(self: &Rc<Self>, call: u64) {
        let shard = Rc::clone(self);
        runtime::spawn(async move {
            let is_awaited =
                || shard.calls.borrow().get(&call).is_some_and(ReplyHandle::is_awaited);
            while is_awaited() {
                Timer::new(CLIENT_CHECK_INTERVAL).await;
            }
            let executor = shard.mesh.local;
            shard.mesh.send(REPLICA_EXECUTOR, Message::Abandoned { executor, call });
        })
        .detach();
    }

    fn get(&self, key: &[u8], is_stale: bool) -> Reply {
        if is_stale && !self.has_caught_up.get() {
            return Reply::Failed(Status::not_caught_up());
        }
        value(self.keys.borrow().get(key))
    }

    fn answer(&self, call: u64, reply: Reply) {
        let handle = self.calls.borrow_mut().remove(&call);
        handle.expect("a request is answered once").send(reply);
    }
}

impl Backend for Shard {
    fn submit(self: &Rc<Self>, request: Request, reply: ReplyHandle) {
        let call = self.last_call.get() + 1;
        self.last_call.set(call);
        let answer_by = reply.answer_by();
        self.calls.borrow_mut().insert(call, reply);
        let executor = self.mesh.local;
        match request {
            Request::Get { key, stale: true } if self.mesh.owner(&key) != REPLICA_EXECUTOR => {
                let owner = self.mesh.owner(&key);
                let get = Message::Get { key, executor, call, is_stale: true };
                if owner == executor { self.receive(get) } else { self.mesh.send(owner, get) }
            }
            request => {
                let is_removal = matches!(request, Request::Leave { .. } | Request::Remove { .. });
                let request = Message::Request { request, executor, call, answer_by };
                self.mesh.send(REPLICA_EXECUTOR, request);
                if is_removal {
                    self.watch_client(call);
                }
            }
        }
    }

    fn health(&self, service: HealthService) -> bool {
        self.shared.health(service)
    }
}
