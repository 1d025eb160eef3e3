//! Tests of the client port over a real socket, with low-level HTTP/2 and HTTP/1 clients.

mod backend;
mod census;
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

use super::{ALPN, PortConfig, Services, serve};
use crate::service::Limits;
use backend::TestBackend;
use census::{Census, Records};
use client::Client;

use crate::rpc::Scheme;
use crate::rpc::tls::{Tls, TlsConfig};
use crate::runtime::{self, Address, Io, Listener};

/// The time after which a test counts as hung.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// A server on its own executor.
pub(crate) struct Server {
    pub(crate) addr: SocketAddr,
    stop: oneshot::Sender<()>,
    executor: JoinHandle<(Records, u64)>,
}

impl Server {
    pub(crate) fn start(limits: Limits) -> Server {
        Server::start_with(limits, None)
    }

    pub(crate) fn start_with(limits: Limits, tls: Option<(TlsConfig, Scheme)>) -> Server {
        let (stop, stopped) = oneshot::channel();
        let (bound, addr) = std::sync::mpsc::channel();
        let main = async move || {
            let listener =
                Listener::bind(&Address::Ip(([127, 0, 0, 1], 0).into())).expect("a free port");
            bound.send(listener.addr().as_ip().unwrap()).unwrap();
            let stopped = async {
                let _ = stopped.await;
            };
            let backend = TestBackend::start(limits);
            let census = Rc::new(Census::default());
            let hosts = vec!["kv.example:8400".to_owned()];
            let listeners =
                vec![(listener, Services::api(tls.as_ref().map_or(Scheme::Plaintext, |it| it.1)))];
            let tls = tls.map(|(config, _)| Arc::new(Tls::load(config, ALPN).unwrap()));
            let config = PortConfig { tls, hosts, has_console: true, ..PortConfig::default() };
            let mut acceptor = super::ClientAcceptor::new(limits.max_connections, Vec::new());
            let incoming = acceptor.add_executor();
            runtime::spawn(acceptor.run(listeners, Default::default(), stopped)).detach();
            serve(incoming, backend, Rc::clone(&census) as _, config, limits).await;
            census.close()
        };
        let executor = thread::spawn(|| {
            let mut records = None;
            let counted =
                allocation_counter::measure(|| records = runtime::block_on(Io::Auto, main()).ok());
            (records.expect("an executor"), counted.count_total)
        });
        Server { addr: addr.recv().unwrap(), stop, executor }
    }

    /// Stops the server and returns the records of its observer.
    pub(crate) fn stop(self) -> Records {
        self.stop_counting().0
    }

    /// Stops the server, and returns the records of its observer and the number of allocations that the server made.
    fn stop_counting(self) -> (Records, u64) {
        drop(self.stop);
        self.executor.join().unwrap()
    }
}

/// Runs `story` against a new server, then stops the server.
fn with_server<S: Future<Output = ()>>(story: impl FnOnce(SocketAddr) -> S) {
    with_limits(Limits::default(), story);
}

fn with_limits<S: Future<Output = ()>>(limits: Limits, story: impl FnOnce(SocketAddr) -> S) {
    let server = Server::start(limits);
    run(story(server.addr));
    server.stop();
}

pub(crate) fn run<T>(story: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(async { tokio::time::timeout(PATIENCE, story).await.expect("the test hangs") })
}

/// Polls the test backend's counter with the key `counter` until its value is `wanted`.
async fn eventually(client: &Client, counter: &str, wanted: u64) {
    while client.counter(counter).await != wanted {
        tokio::task::yield_now().await;
    }
}
