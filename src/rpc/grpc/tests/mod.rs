//! Tests of the server over a real socket, with a plain HTTP/2 client.

mod backend;
mod census;
mod client;
mod clients;
mod drain;
mod errors;
mod hostile;
mod kv;
mod observe;
mod renewals;
mod streams;
mod tls;

use std::future::Future;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures_lite::future::yield_now;
use tokio::sync::oneshot;

use super::{Offer, Security, serve};
use crate::service::Limits;
use backend::TestBackend;
use census::{Census, Told};
use client::Client;

use crate::rpc::credentials::Credentials;
use crate::runtime::{self, Io, TcpListener};

/// The time after which a test counts as hung.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// A server on its own executor.
pub(crate) struct Server {
    pub(crate) addr: SocketAddr,
    stop: oneshot::Sender<()>,
    executor: JoinHandle<(Told, u64)>,
}

impl Server {
    pub(crate) fn start(limits: Limits) -> Server {
        Server::start_with(limits, 0, None)
    }

    /// Starts a server whose task is woken `wakes` times before it waits for [`Server::stop`].
    pub(crate) fn start_with(
        limits: Limits,
        wakes: usize,
        credentials: Option<Arc<Credentials>>,
    ) -> Server {
        let (stop, stopped) = oneshot::channel();
        let (bound, addr) = std::sync::mpsc::channel();
        let main = async move || {
            let listener = TcpListener::bind(([127, 0, 0, 1], 0).into()).expect("a free port");
            bound.send(listener.local_addr().unwrap()).unwrap();
            let stopped = async {
                for _ in 0..wakes {
                    yield_now().await;
                }
                let _ = stopped.await;
            };
            let (backend, census) = (TestBackend::start(limits), Rc::new(Census::default()));
            let hosts = vec!["kv.example:8400".to_owned()];
            let security = Security { credentials, hosts, has_console: true };
            let listeners = vec![(listener, Offer::default())];
            serve(listeners, backend, Rc::clone(&census) as _, security, limits, stopped).await;
            census.close()
        };
        let executor = thread::spawn(|| {
            let mut told = None;
            let counted =
                allocation_counter::measure(|| told = runtime::block_on(Io::Auto, main()).ok());
            (told.expect("an executor"), counted.count_total)
        });
        Server { addr: addr.recv().unwrap(), stop, executor }
    }

    /// Stops the server and returns the records of its observer.
    pub(crate) fn stop(self) -> Told {
        self.stop_counting().0
    }

    /// Does the same, and also returns the number of the server's allocations.
    fn stop_counting(self) -> (Told, u64) {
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

/// Polls `counter` until its value is `wanted`.
async fn eventually(client: &Client, counter: &str, wanted: u64) {
    while client.counter(counter).await != wanted {
        tokio::task::yield_now().await;
    }
}
