//! Sends the input to the client port, as the bytes of a connection.

#![no_main]

mod port;
#[path = "../../src/service/testing.rs"]
mod testing;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::LazyLock;
use std::sync::mpsc::Sender;
use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use mokv::rpc::ListenerScheme;
use mokv::rpc::client_port::{
    CallEnd, CallObserver, ClientAcceptor, ListenerServices, OutputRouter, PortConfig,
    ServiceBackend, serve,
};
use mokv::runtime::{StreamAddress, StreamListener};
use mokv::service::{CallId, CallInput, ClientLimits, Method};
use mokv::{gossip, raft, replica, service, storage, store, types};

use testing::SoloCluster;

/// The memory limit of the member.
const MEMORY_BYTES: usize = 64 << 20;

fuzz_target!(|input: &[u8]| {
    static ADDR: LazyLock<SocketAddr> = LazyLock::new(|| port::start(run));
    port::send(*ADDR, input);
});

async fn run(started: Sender<SocketAddr>) {
    let listener =
        StreamListener::bind(&StreamAddress::Ip(([127, 0, 0, 1], 0).into())).expect("a free port");
    started.send(listener.addr().as_ip().expect("it is bound")).expect("the fuzzer waits");
    let limits = ClientLimits::new(MEMORY_BYTES, 1);
    let solo = RefCell::new(SoloCluster::new(limits, MEMORY_BYTES).ready());
    let member = Rc::new(Member { solo, router: OutputRouter::new(0) });
    let listeners = vec![(listener, ListenerServices::api(ListenerScheme::Plaintext))];
    let mut acceptor = ClientAcceptor::new(limits.max_connections, Vec::new());
    let serving =
        serve(acceptor.add_executor(), member, Rc::new(Ignored), PortConfig::default(), limits);
    let accepting = acceptor.run(listeners, Default::default(), std::future::pending());
    futures_lite::future::zip(accepting, serving).await;
}

/// The real service, on a single-member cluster without a disk.
struct Member {
    solo: RefCell<SoloCluster>,
    router: OutputRouter,
}

impl ServiceBackend for Member {
    fn send(&self, call: CallId, input: CallInput) {
        let now_ms = self.solo.borrow().now_ms;
        self.solo.borrow_mut().service.input(call, input, now_ms);
        let outputs = self.solo.borrow_mut().run(1);
        outputs.into_iter().for_each(|(call, output)| self.deliver(call, output));
    }

    fn router(&self) -> &OutputRouter {
        &self.router
    }
}

/// An observer that discards all metrics.
struct Ignored;

impl CallObserver for Ignored {
    fn connections_changed(&self, _change: i64) {}
    fn call_began(&self, _: Method) {}
    fn call_ended(&self, _method: Method, _end: CallEnd, _took: Duration) {}
    fn call_rejected(&self) {}
}
