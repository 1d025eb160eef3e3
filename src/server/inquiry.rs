//! Asks other servers before this one starts: whether it may heal, whose restored data counts, or whether
//! a cluster that it is to replace has a leader.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::shared::{Phase, Shared};
use super::{ServeError, Settings, names};
use crate::replica::Seeds;
use crate::rpc::lookup;
use crate::rpc::peer::{PeerConfig, PeerEvents, PeerTransport};
use crate::runtime::{self, Io, Timer, wait};
use crate::types::{ClusterId, Format, NodeId};

/// The longest wait for the addresses of the others.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The least time between two lookups.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(200);

/// An exchange of push-pulls that leads to a decision.
pub(super) trait Inquiry: 'static {
    type Outcome;

    /// The pause between two rounds of requests.
    const INTERVAL_MS: u64;

    /// Returns the servers to ask beside the seeds.
    fn names(&self) -> Vec<String>;

    /// Returns the requests that are due, given the addresses of the seeds and of these servers.
    fn requests(&mut self, found: &Seeds, now_ms: u64) -> Vec<(String, Bytes)>;

    /// Handles the reply of the server at `from`, or `None` if it gave none.
    fn replied(&mut self, from: &str, reply: Option<Bytes>, now_ms: u64);

    /// Returns the decision, once there is one.
    fn outcome(&mut self, now_ms: u64) -> Option<Self::Outcome>;

    /// Returns the reply to the request of another server, or `None` to decline.
    fn asked(&mut self, _request: &[u8], _now_ms: u64) -> Option<Bytes> {
        None
    }

    /// Notes a packet from this address.
    fn heard_from(&mut self, _addr: &str) {}
}

/// A signal has ended an inquiry.
#[derive(Debug, thiserror::Error)]
#[error("this server was told to stop")]
pub(super) struct Stopped;

/// A server that has not started.
pub(super) struct Inquirer<'a> {
    pub(super) settings: &'a Settings,
    pub(super) shared: &'a Shared,
    /// Its node is replaced by that of an inquiry.
    pub(super) peers: &'a PeerConfig,
}

impl Inquirer<'_> {
    /// Opens the peer port as the server `node`, and blocks until the inquiry has an outcome.
    pub(super) fn run<I: Inquiry>(
        &self,
        node: NodeId,
        inquiry: I,
    ) -> Result<I::Outcome, ServeError> {
        let asking = Rc::new(Asking { inquiry: RefCell::new(inquiry), started: Instant::now() });
        runtime::block_on(Io::Epoll, async {
            let peers = PeerConfig { node, ..self.peers.clone() };
            let transport = PeerTransport::start(peers, Rc::clone(&asking) as _)?;
            let outcome = self.ask(&asking, &transport).await;
            transport.shutdown().await;
            Ok(outcome?)
        })?
    }

    async fn ask<I: Inquiry>(
        &self,
        asking: &Asking<I>,
        transport: &PeerTransport,
    ) -> Result<I::Outcome, Stopped> {
        let (mut found, mut unresolved) =
            (Seeds { unresolved: 1, ..Seeds::default() }, BTreeSet::new());
        let mut looked_up: Option<Instant> = None;
        while !self.shared.has_reached(Phase::Draining) {
            // A liveness probe must not end the wait.
            self.shared.note_running();
            if looked_up.is_none_or(|at| at.elapsed() >= LOOKUP_INTERVAL) {
                let mut names =
                    [self.settings.start_join_addrs.clone(), asking.inquiry.borrow().names()]
                        .concat();
                names.retain(|name| *name != self.settings.bind_addr);
                let reported = unresolved.clone();
                let lookup = lookup::on_a_thread(move || names::resolve_seeds(&names, &reported));
                if let Some(result) = wait::within(LOOKUP_TIMEOUT, lookup).await.flatten() {
                    (found, unresolved) = result;
                }
                looked_up = Some(Instant::now());
            }
            let requests = asking.inquiry.borrow_mut().requests(&found, asking.now_ms());
            requests.into_iter().for_each(|(to, bytes)| transport.push_pull(to, bytes));
            Timer::new(Duration::from_millis(I::INTERVAL_MS)).await;
            if let Some(outcome) = asking.inquiry.borrow_mut().outcome(asking.now_ms()) {
                return Ok(outcome);
            }
        }
        Err(Stopped)
    }
}

/// Passes the events of the transport to an inquiry.
struct Asking<I> {
    inquiry: RefCell<I>,
    started: Instant,
}

impl<I> Asking<I> {
    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

/// A server without a cluster has no links.
impl<I: Inquiry> PeerEvents for Asking<I> {
    fn message(&self, _: NodeId, _: Bytes) {}

    fn receiving(&self, _: NodeId, _: Duration) {}

    fn dial_refused(&self, _: NodeId) {}

    fn link_up(&self, _: NodeId) {}

    fn link_down(&self, _: NodeId) {}

    fn peer_linked(&self, _: NodeId, _: Format) {}

    fn named_by(&self, _: ClusterId) {}

    fn packet(&self, from: &str, _: &[u8]) {
        self.inquiry.borrow_mut().heard_from(from);
    }

    fn push_pull_request(&self, _: &str, request: Bytes) -> Option<Bytes> {
        self.inquiry.borrow_mut().asked(&request, self.now_ms())
    }

    fn push_pull_reply(&self, to: &str, result: Result<Bytes, String>) {
        self.inquiry.borrow_mut().replied(to, result.ok(), self.now_ms());
    }
}
