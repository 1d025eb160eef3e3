//! Sends the input to the port for clients, as the bytes of a connection.

#![no_main]

mod port;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::LazyLock;
use std::sync::mpsc::Sender;
use std::time::Duration;

use mokv::runtime::TcpListener;
use libfuzzer_sys::fuzz_target;
use mokv::proto::etcdserverpb::{HashKvResponse, ResponseHeader};
use mokv::rpc::grpc::{
    Backend, CallEnd, HealthService, Limits, Method, Observer, Reply, ReplyHandle, Request, Status,
    serve, stream_channel,
};
use mokv::store::{Effect, Store, StoreError};
use mokv::types::{Command, Format};

fuzz_target!(|input: &[u8]| {
    static ADDR: LazyLock<SocketAddr> = LazyLock::new(|| port::start(run));
    port::send(*ADDR, input);
});

async fn run(started: Sender<SocketAddr>) {
    let listener = TcpListener::bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    started.send(listener.local_addr().expect("it is bound")).expect("the fuzzer waits");
    let observer = Rc::new(Ignored);
    serve(
        listener,
        Rc::new(Member(new_store().into())),
        observer,
        None,
        Limits::default(),
        port::tick(),
    )
    .await;
}

/// Answers every request at once, from a store without a log.
struct Member(RefCell<Store>);

/// The number of keys at which the store is emptied.
const MAX_KEYS: usize = 1000;

impl Member {
    fn execute(&self, request: Request) -> Result<Reply, StoreError> {
        let mut store = self.0.borrow_mut();
        if store.len() > MAX_KEYS {
            *store = new_store();
        }
        let header = ResponseHeader::default();
        Ok(match request {
            Request::Get { key, .. } => match store.get(&key) {
                Some(_) => Reply::Value { value: key, revision: 1 },
                None => Reply::Failed(Status::not_found()),
            },
            Request::Write(command) => {
                Reply::Written { header, effect: store.apply(&command).result? }
            }
            Request::ReadTxn(request) => {
                let effect = Effect::Txn(Box::new(store.txn(&request)?));
                Reply::Written { header, effect }
            }
            Request::Range { request, .. } => {
                let mut reading = store.read(*request)?;
                while !store.read_on(&mut reading, MAX_KEYS)? {}
                Reply::Range(Box::new(reading.response()))
            }
            Request::List { .. } => {
                let (sender, receiver) = stream_channel();
                let mut view = store.open_view(None)?;
                let page = store.next_page(&mut view, 1 << 20).expect("the view is open");
                store.close(&view);
                sender.try_send(Ok(page.versions)).expect("the channel is empty");
                Reply::List(receiver)
            }
            Request::Hash { .. } => Reply::Hash(HashKvResponse::default()),
            Request::Servers | Request::Leave { .. } | Request::Remove { .. } => {
                Reply::Servers(header, Vec::new(), "http")
            }
            Request::Status | Request::Backup { .. } => Reply::Failed(Status::no_leader()),
            Request::TransferLeadership { .. } => Reply::Done,
        })
    }
}

fn new_store() -> Store {
    let mut store = Store::new(0, false, MAX_KEYS);
    store.apply(&Command::Upgrade(Format::LATEST));
    store.apply(&Command::Set { key: "key".into(), value: "value".into() });
    store
}

impl Backend for Member {
    fn submit(self: &Rc<Self>, request: Request, reply: ReplyHandle) {
        reply.send(self.execute(request).unwrap_or_else(|error| Reply::Failed(error.into())));
    }

    fn health(&self, _service: HealthService) -> bool {
        true
    }
}

/// Counts nothing.
struct Ignored;

impl Observer for Ignored {
    fn connections_changed(&self, _change: i64) {}
    fn call_began(&self) {}
    fn call_ended(&self, _method: Method, _end: CallEnd, _took: Duration) {}
    fn call_refused(&self) {}
}
