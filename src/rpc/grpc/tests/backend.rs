//! An in-memory backend. Tests control it by writing and reading special keys.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use tokio::sync::mpsc::Sender;

use super::super::{
    Backend, HealthService, ListChunk, Reply, ReplyHandle, Request, Status, stream_channel,
};
use crate::proto::etcdserverpb::ResponseHeader;
use crate::replica::{self, Role, ServerView};
use crate::runtime;
use crate::store::{Effect, Item, Version};
use crate::types::{ClusterId, Command, Index, NodeId, Revision, Term};

/// Requests for this key are held until [`RELEASE`] is set.
pub(super) const HELD: &str = "held";
/// Setting this key replies to all held requests.
pub(super) const RELEASE: &str = "release";
/// The backend drops the reply handle of requests for this key.
pub(super) const FORGOTTEN: &str = "forgotten";
/// Setting this key to "up" or "down" changes the health.
pub(super) const HEALTH: &str = "health";
/// While this key has a value, a list never ends.
pub(super) const ENDLESS: &str = "endless";
/// While this key has a value, a list fails after its first chunk.
pub(super) const BROKEN: &str = "broken";

/// Reading one of these keys returns a counter, as text.
pub(super) const HELD_CALLS: &str = "counter/held";
pub(super) const CHUNKS_SENT: &str = "counter/chunks";
pub(super) const LISTS_CANCELLED: &str = "counter/cancelled";

#[derive(Default)]
pub(super) struct TestBackend {
    map: RefCell<BTreeMap<Bytes, (Bytes, u64)>>,
    revision: Cell<u64>,
    down: Cell<bool>,
    held: RefCell<Vec<(Request, ReplyHandle)>>,
    counters: Rc<Counters>,
}

#[derive(Default)]
struct Counters {
    chunks_sent: Cell<u64>,
    lists_cancelled: Cell<u64>,
}

impl Backend for TestBackend {
    fn submit(self: &Rc<Self>, request: Request, reply: ReplyHandle) {
        let key = match &request {
            Request::Get { key, .. } => key,
            Request::Write(Command::Set { key, .. } | Command::Delete { key }) => key,
            _ => return reply.send(self.answer(request)),
        };
        match str::from_utf8(key).unwrap() {
            HELD => self.held.borrow_mut().push((request, reply)),
            FORGOTTEN => drop(reply),
            RELEASE => {
                for (request, held) in self.held.take() {
                    held.send(self.answer(request));
                }
                reply.send(self.answer(request));
            }
            _ => reply.send(self.answer(request)),
        }
    }

    fn health(&self, service: HealthService) -> bool {
        service == HealthService::Liveness || !self.down.get()
    }
}

impl TestBackend {
    fn answer(&self, request: Request) -> Reply {
        match request {
            Request::Get { key, .. } => self.get(&key),
            Request::Write(Command::Set { key, value }) => {
                if key == HEALTH {
                    self.down.set(value == "down");
                }
                let revision = self.next_revision();
                self.map.borrow_mut().insert(key, (value, revision));
                written(revision, Effect::Changed)
            }
            Request::Write(Command::Delete { key }) => match self.map.borrow_mut().remove(&key) {
                Some(_) => written(self.next_revision(), Effect::Changed),
                None => written(self.revision.get(), Effect::Unchanged),
            },
            Request::List { .. } => self.list(),
            Request::Servers | Request::Leave { .. } => servers(),
            Request::Status => Reply::Status(Box::new(status())),
            Request::Remove { name, is_forced } => {
                assert_eq!((name.as_str(), is_forced), ("two", true));
                servers()
            }
            Request::TransferLeadership { to, .. } if to == "one" => Reply::Done,
            Request::TransferLeadership { .. } => Reply::Failed(Status::not_leader("two:8400")),
            other => unreachable!("no test sends {other:?}"),
        }
    }

    fn get(&self, key: &Bytes) -> Reply {
        let counter = match str::from_utf8(key).unwrap() {
            HELD_CALLS => Some(self.held.borrow().len() as u64),
            CHUNKS_SENT => Some(self.counters.chunks_sent.get()),
            LISTS_CANCELLED => Some(self.counters.lists_cancelled.get()),
            _ => None,
        };
        if let Some(number) = counter {
            return Reply::Value { value: number.to_string().into(), revision: 0 };
        }
        match self.map.borrow().get(key) {
            Some((value, revision)) => Reply::Value { value: value.clone(), revision: *revision },
            None => Reply::Failed(Status::not_found()),
        }
    }

    fn list(&self) -> Reply {
        let version = |(key, (value, revision)): (&Bytes, &(Bytes, u64))| {
            let revision = Revision(*revision);
            let (value, created) = (Some(&value[..]), revision);
            Version::new(&Item { key, value, revision, created, writes: 1, lease: 0 })
        };
        let items: Vec<Version> = self.map.borrow().iter().map(version).collect();
        let has = |key: &str| self.map.borrow().contains_key(key.as_bytes());
        let (endless, broken) = (has(ENDLESS), has(BROKEN));
        let (sender, receiver) = stream_channel();
        let counters = Rc::clone(&self.counters);
        runtime::spawn(async move {
            if produce(&sender, &items, endless, broken, &counters).await.is_none() {
                counters.lists_cancelled.set(counters.lists_cancelled.get() + 1);
            }
        })
        .detach();
        Reply::List(receiver)
    }

    fn next_revision(&self) -> u64 {
        self.revision.set(self.revision.get() + 1);
        self.revision.get()
    }
}

/// Sends the items one by one. Returns `None` if the receiver is dropped.
async fn produce(
    sender: &Sender<ListChunk>,
    items: &[Version],
    endless: bool,
    broken: bool,
    counters: &Counters,
) -> Option<()> {
    loop {
        for item in items {
            sender.send(Ok(vec![item.clone()])).await.ok()?;
            counters.chunks_sent.set(counters.chunks_sent.get() + 1);
            if broken {
                return sender.send(Err(Status::no_leader())).await.ok();
            }
        }
        if !endless {
            return Some(());
        }
    }
}

fn written(revision: u64, effect: Effect) -> Reply {
    let revision = revision.cast_signed();
    Reply::Written { header: ResponseHeader { revision, ..ResponseHeader::default() }, effect }
}

fn servers() -> Reply {
    let one = ServerView {
        name: "one".to_owned(),
        peer_addr: "127.0.0.1:8401".to_owned(),
        rpc_addr: "127.0.0.1:8400".to_owned(),
        id: NodeId(1),
        is_leader: true,
        is_voter: true,
        is_alive: true,
    };
    Reply::Servers(ResponseHeader::default(), vec![one], "http")
}

fn status() -> replica::Status {
    replica::Status {
        name: "one".to_owned(),
        id: NodeId(1),
        cluster: Some(ClusterId(2)),
        role: Role::Leader,
        leader: Some(NodeId(1)),
        leader_name: "one".to_owned(),
        term: Term(3),
        commit: Index(4),
        applied: Index(4),
        last_index: Index(5),
        snapshot_index: Index(0),
        revision: Revision(6),
        keys: 7,
        payload_bytes: 70,
        serving: true,
    }
}
