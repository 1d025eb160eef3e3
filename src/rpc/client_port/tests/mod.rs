//! Tests of the client port over a real socket, with low-level HTTP/2 and HTTP/1 clients.

mod backend;
mod client;
mod clients;
mod dialects;
mod drain;
mod errors;
mod gateway;
mod hostile;
mod kv;
mod observe;
mod pipeline;
mod recording_observer;
mod renewals;
mod rules;
mod streams;
mod tls;
mod windows;

use std::future::Future;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::sync::oneshot;

use super::{ALPN, ListenerServices, PortConfig, serve};
use crate::service::ClientLimits;
use backend::TestBackend;
use client::Client;
use recording_observer::{RecordedCalls, RecordingObserver};

use crate::rpc::ListenerScheme;
use crate::rpc::tls::{TlsConfig, TlsContext};
use crate::runtime::{self, IoBackend, StreamAddress, StreamListener};

/// The time after which a test counts as hung.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A server on its own executor.
pub(crate) struct Server {
    pub(crate) addr: SocketAddr,
    stop: oneshot::Sender<()>,
    executor: JoinHandle<(RecordedCalls, u64)>,
}

impl Server {
    pub(crate) fn start(limits: ClientLimits) -> Server {
        Server::start_with(limits, None)
    }

    pub(crate) fn start_with(
        limits: ClientLimits,
        tls: Option<(TlsConfig, ListenerScheme)>,
    ) -> Server {
        let (stop, stopped) = oneshot::channel();
        let (bound, addr) = std::sync::mpsc::channel();
        let main = async move || {
            let listener = StreamListener::bind(&StreamAddress::Ip(([127, 0, 0, 1], 0).into()))
                .expect("a free port");
            bound.send(listener.addr().as_ip().unwrap()).unwrap();
            let stopped = async {
                let _ = stopped.await;
            };
            let backend = TestBackend::start(limits);
            let observer = Rc::new(RecordingObserver::default());
            let hosts = vec!["kv.example:8400".to_owned()];
            let listeners = vec![(
                listener,
                ListenerServices::api(tls.as_ref().map_or(ListenerScheme::Plaintext, |it| it.1)),
            )];
            let tls = tls.map(|(config, _)| Arc::new(TlsContext::load(config, ALPN).unwrap()));
            let config = PortConfig {
                tls,
                allowed_hosts: hosts,
                has_console: true,
                ..PortConfig::default()
            };
            let mut acceptor = super::ClientAcceptor::new(limits.max_connections, Vec::new());
            let incoming = acceptor.add_executor();
            runtime::spawn(acceptor.run(listeners, Default::default(), stopped)).detach();
            serve(incoming, backend, Rc::clone(&observer) as _, config, limits).await;
            observer.close()
        };
        let executor = thread::spawn(|| {
            let mut records = None;
            let counted = allocation_counter::measure(|| {
                records = runtime::block_on(IoBackend::Auto, main()).ok()
            });
            (records.expect("an executor"), counted.count_total)
        });
        Server { addr: addr.recv().unwrap(), stop, executor }
    }

    /// Stops the server and returns the records of its observer.
    pub(crate) fn stop(self) -> RecordedCalls {
        self.stop_counting().0
    }

    /// Stops the server, and returns the records of its observer and the number of allocations that
    /// the server made.
    fn stop_counting(self) -> (RecordedCalls, u64) {
        drop(self.stop);
        self.executor.join().unwrap()
    }
}

/// Runs `test` against a new server, then stops the server.
fn with_server<S: Future<Output = ()>>(test: impl FnOnce(SocketAddr) -> S) {
    with_limits(ClientLimits::default(), test);
}

fn with_limits<S: Future<Output = ()>>(limits: ClientLimits, test: impl FnOnce(SocketAddr) -> S) {
    let server = Server::start(limits);
    run(test(server.addr));
    server.stop();
}

pub(crate) fn run<T>(test: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(async { tokio::time::timeout(TEST_TIMEOUT, test).await.expect("the test hangs") })
}

/// Polls the test backend's counter with the key `counter` until its value is `wanted`.
async fn eventually(client: &Client, counter: &str, wanted: u64) {
    while client.counter(counter).await != wanted {
        tokio::task::yield_now().await;
    }
}
