//! An outgoing link: dials a peer until the link is removed, and writes the messages for it.
//!
//! ```text
//!            +------------ after the backoff, or earlier on request ---------+
//!            v                                                               |
//!        [dialing] --resolve, connect, hello, accepted--> [up] --broken--> [down]
//!            |                                                               ^
//!            +---------------------------- failed ---------------------------+
//! ```
//!
//! A change of the peer's address interrupts the current step. A removed link first sends its queued messages, for at most a second, because the last one may inform the peer that it was removed.

use std::cell::RefCell;
use std::future::Future;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use futures_lite::future::or;

use super::connection::{Broken, PeerConnection};
use super::dial::call;
use super::hello::Purpose;
use super::local::LocalNode;
use super::outbox::{Outbox, Pushed};
use super::retry::Backoff;
use crate::rpc::failure_log::FailureLog;
use crate::runtime::wait::{Signal, within};
use crate::types::{Entry, NodeId};

/// The time that a removed link has to send its queued messages.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A link that stayed up for this long resets its backoff, so it is redialed immediately when it breaks.
const PROVEN: Duration = Duration::from_millis(200);

/// The outgoing link to one peer. A dedicated task executes [`run`](Link::run).
pub(super) struct Link {
    local: Rc<LocalNode>,
    /// Only a [`Purpose::Link`] reports to the server when it goes up or down. The second link for urgent messages does not.
    purpose: Purpose,
    peer: NodeId,
    /// The `host:port` of the peer, or `None` once the link is removed.
    target: RefCell<Option<String>>,
    /// Raised when `target` changes.
    retargeted: Signal,
    /// Raised to end the current backoff and dial immediately.
    nudged: Signal,
    outbox: Outbox,
}

impl Link {
    /// Creates a link to `peer` at `target`, a `host:port`.
    pub(super) fn new(
        local: Rc<LocalNode>,
        purpose: Purpose,
        peer: NodeId,
        target: String,
    ) -> Rc<Link> {
        Rc::new(Link {
            local,
            purpose,
            peer,
            target: RefCell::new(Some(target)),
            retargeted: Signal::default(),
            nudged: Signal::default(),
            outbox: Outbox::default(),
        })
    }

    /// Sets the peer's address. `None` ends the link permanently.
    pub(super) fn retarget(&self, target: Option<String>) {
        if *self.target.borrow() != target {
            *self.target.borrow_mut() = target;
            self.retargeted.raise();
        }
    }

    pub(super) fn target(&self) -> Option<String> {
        self.target.borrow().clone()
    }

    pub(super) fn is_busy(&self) -> bool {
        self.outbox.is_busy()
    }

    /// Ends the current backoff, so that a link which is down dials again immediately.
    pub(super) fn nudge(&self) {
        self.nudged.raise();
    }

    /// Queues the message that `write` appends. Returns false if it was dropped.
    pub(super) fn send<'a>(&self, write: impl FnOnce(&mut BytesMut) -> &'a [Entry]) -> bool {
        match self.outbox.push(write) {
            Pushed::Queued => true,
            Pushed::Down | Pushed::Dropped => false,
            Pushed::DroppedFirst => {
                tracing::warn!(peer = %self.peer, "a peer reads too slowly; messages are dropped");
                false
            }
        }
    }

    /// Dials and redials the peer until the link is removed.
    pub(super) async fn run(&self) {
        let mut backoff = Backoff::new(self.local.seed ^ self.peer.0);
        let mut failures = FailureLog::default();
        loop {
            let Some(target) = self.target() else { return };
            // `ended` is `None` if the peer's address has changed, in which case the next dial needs no backoff.
            let ended = match self.until_retargeted(self.dial(&target)).await {
                None => None,
                Some(Err(_)) if self.purpose == Purpose::Express => Some(()),
                Some(Err(broken)) => {
                    let events = &self.local.events;
                    match broken {
                        Broken::Superseded(successor) => events.superseded(self.peer, successor),
                        _ if broken.is_refused_dial() => events.dial_refused(self.peer),
                        _ => events.dial_failed(self.peer),
                    }

                    let peer = self.peer;
                    let cause = broken.to_string();
                    if failures.is_news(&cause, Instant::now()) {
                        tracing::warn!(%peer, addr = %target, %cause, "cannot reach a peer; retrying");
                    }
                    Some(())
                }
                Some(Ok(connection)) => {
                    failures.clear();
                    let since = Instant::now();
                    let ended = self.serve(&connection).await;
                    if since.elapsed() >= PROVEN {
                        backoff.reset();
                    }
                    ended
                }
            };

            if ended.is_some() {
                self.pause(backoff.next_pause()).await;
            }
        }
    }

    /// Resolves the name, connects, and performs the handshake.
    async fn dial(&self, target: &str) -> Result<Rc<PeerConnection>, Broken> {
        if self.local.cluster.get().is_none() {
            return Err(Broken::NoCluster);
        }
        call(&self.local, target, self.purpose, Some(self.peer)).await
    }

    /// Serves the link while it is up. Returns `None` if it ended because the peer's address changed or the link was removed.
    async fn serve(&self, connection: &PeerConnection) -> Option<()> {
        self.outbox.open();
        if self.purpose == Purpose::Express {
            let ended = self.until_retargeted(self.exchange(connection)).await;
            self.outbox.clear();
            return ended.map(drop);
        }

        tracing::info!(peer = %self.peer, remote = %connection.remote(), "a link to a peer is up");
        self.local.events.link_up(self.peer);
        let ended = self.until_retargeted(self.exchange(connection)).await;

        self.outbox.close();
        // Report this before the flush. During the flush, a new link to the same peer could come up, and a late `link_down` would contradict its `link_up`.
        self.local.events.link_down(self.peer);
        match &ended {
            Some(cause) => tracing::warn!(peer = %self.peer, %cause, "a link to a peer is down"),
            None => self.take_leave(connection).await,
        }
        self.outbox.clear();
        ended.map(drop)
    }

    /// Sends the queued messages if the link was removed, for at most [`FLUSH_TIMEOUT`].
    async fn take_leave(&self, connection: &PeerConnection) {
        if self.target.borrow().is_some() {
            tracing::info!(peer = %self.peer, "a peer has a new address");
            return;
        }
        let flushed = within(FLUSH_TIMEOUT, self.outbox.flush(connection)).await;
        let all_sent = matches!(flushed, Some(Ok(())));
        tracing::info!(peer = %self.peer, all_sent, "a link to a peer is closed");
    }

    /// Writes messages and reads keepalives until either fails.
    async fn exchange(&self, connection: &PeerConnection) -> Broken {
        let keep_alive = || {
            self.outbox.keep_alive();
            Ok(())
        };
        let read =
            or(read_keepalives(connection), connection.watch(&self.local.timeout, keep_alive));
        or(self.outbox.write_to(connection), read).await
    }

    async fn pause(&self, pause: Duration) {
        // Discard an earlier request to reconnect, so that only a new one shortens this pause.
        self.nudged.lower();
        self.until_retargeted(within(pause, self.nudged.wait())).await;
    }

    /// Returns the result of `work`, or `None` if the target changed first.
    async fn until_retargeted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let retargeted = async {
            self.retargeted.wait().await;
            None
        };
        or(retargeted, async { Some(work.await) }).await
    }
}

/// Reads from an outgoing link until it breaks. The acceptor may send only keepalives on it.
async fn read_keepalives(connection: &PeerConnection) -> Broken {
    loop {
        match connection.next_frame().await {
            Ok(body) if body.is_empty() => {}
            Ok(_) => return Broken::WrongWay,
            Err(broken) => return broken,
        }
    }
}
