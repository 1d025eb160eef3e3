//! An outgoing link: the TCP connection that carries this server's Raft messages to one peer. It is
//! redialed until the link is removed. A busy link gets a second one beside it, for urgent messages
//! such as heartbeats.
//!
//! ```text
//!            +------------ after the backoff, or earlier on request ---------+
//!            v                                                               |
//!        [dialing] --resolve, connect, hello, accepted--> [up] --broken--> [down]
//!            |                                                               ^
//!            +---------------------------- failed ---------------------------+
//! ```
//!
//! A change of the peer's address interrupts the current step. A removed link first sends its
//! queued messages, for at most a second, because the last one may inform the peer that it was
//! removed.

use std::cell::RefCell;
use std::future::Future;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use futures_lite::future::or;

use super::connection::{PeerConnection, PeerConnectionError};
use super::dial::dial_peer;
use super::hello::ConnectionPurpose;
use super::local::LocalNode;
use super::retry::DialBackoff;
use super::send_buffer::{LinkSendBuffer, PushOutcome};
use crate::rpc::failure_log::FailureLogLimiter;
use crate::runtime::wait::{WakeSignal, within};
use crate::types::{Entry, NodeId};

/// The time that a removed link has to send its queued messages.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A link that stayed up for this long resets its backoff, so it is redialed immediately when it
/// breaks.
const MIN_STABLE_UPTIME: Duration = Duration::from_millis(200);

/// The outgoing link to one peer. A dedicated task executes [`run`](PeerLink::run).
pub(super) struct PeerLink {
    local: Rc<LocalNode>,
    /// Says whether this is the main connection for Raft messages to the peer
    /// ([`ConnectionPurpose::Link`]), or the extra one on which urgent messages bypass a backlog.
    /// Only the main one reports through `PeerEvents` when it goes up or down.
    purpose: ConnectionPurpose,
    peer: NodeId,
    /// The `host:port` of the peer, or `None` once the link is removed.
    target: RefCell<Option<String>>,
    /// Raised when `target` changes.
    retargeted: WakeSignal,
    /// Raised to end the current backoff and dial immediately.
    reconnect_requested: WakeSignal,
    send_buffer: LinkSendBuffer,
}

impl PeerLink {
    /// Creates a link to `peer` at `target`, a `host:port`.
    pub(super) fn new(
        local: Rc<LocalNode>,
        purpose: ConnectionPurpose,
        peer: NodeId,
        target: String,
    ) -> Rc<PeerLink> {
        Rc::new(PeerLink {
            local,
            purpose,
            peer,
            target: RefCell::new(Some(target)),
            retargeted: WakeSignal::default(),
            reconnect_requested: WakeSignal::default(),
            send_buffer: LinkSendBuffer::default(),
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
        self.send_buffer.is_busy()
    }

    /// Ends the current backoff, so that a link which is down dials again immediately.
    pub(super) fn reconnect_now(&self) {
        self.reconnect_requested.raise();
    }

    /// Queues the message that `write` appends. Returns false if it was dropped.
    pub(super) fn send<'a>(&self, write: impl FnOnce(&mut BytesMut) -> &'a [Entry]) -> bool {
        match self.send_buffer.push(write) {
            PushOutcome::Queued => true,
            PushOutcome::Down | PushOutcome::Dropped => false,
            PushOutcome::DroppedFirst => {
                tracing::warn!(peer = %self.peer, "a peer reads too slowly; messages are dropped");
                false
            }
        }
    }

    /// Dials and redials the peer until the link is removed.
    pub(super) async fn run(&self) {
        let mut backoff = DialBackoff::new(self.local.seed ^ self.peer.0);
        let mut failures = FailureLogLimiter::default();
        loop {
            let Some(target) = self.target() else { return };
            // Dial, and use the connection until it ends. `ended` is `Some` if the dial or the
            // connection has failed, which calls for a backoff before the next dial. It is `None`
            // if the peer's address has changed or the peer was removed.
            let ended = match self.until_retargeted(self.dial(&target)).await {
                None => None,
                Some(Err(_)) if self.purpose == ConnectionPurpose::UrgentLink => Some(()),
                Some(Err(error)) => {
                    let events = &self.local.events;
                    match error {
                        PeerConnectionError::Fenced(successor) => {
                            events.fenced(self.peer, successor)
                        }
                        _ if error.is_connection_refused() => events.dial_refused(self.peer),
                        _ => events.dial_failed(self.peer),
                    }

                    let peer = self.peer;
                    let cause = error.to_string();
                    if failures.should_log(&cause, Instant::now()) {
                        tracing::warn!(%peer, addr = %target, %cause, "cannot reach a peer; retrying");
                    }
                    Some(())
                }
                Some(Ok(connection)) => {
                    failures.clear();
                    let since = Instant::now();
                    let ended = self.serve(&connection).await;
                    if since.elapsed() >= MIN_STABLE_UPTIME {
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
    async fn dial(&self, target: &str) -> Result<Rc<PeerConnection>, PeerConnectionError> {
        if self.local.cluster.get().is_none() {
            return Err(PeerConnectionError::NoCluster);
        }
        dial_peer(&self.local, target, self.purpose, Some(self.peer)).await
    }

    /// Serves the link while it is up. Returns `None` if it ended because the peer's address
    /// changed or the link was removed.
    async fn serve(&self, connection: &PeerConnection) -> Option<()> {
        self.send_buffer.open();
        if self.purpose == ConnectionPurpose::UrgentLink {
            let ended = self.until_retargeted(self.exchange(connection)).await;
            self.send_buffer.clear();
            return ended.map(drop);
        }

        tracing::info!(peer = %self.peer, remote = %connection.remote(), "a link to a peer is up");
        self.local.events.link_up(self.peer);
        let ended = self.until_retargeted(self.exchange(connection)).await;

        self.send_buffer.close();
        // Report the link as down before sending its remaining messages below. That takes time, in
        // which a new link to the same peer could come up, and a late `link_down` would contradict
        // its `link_up`.
        self.local.events.link_down(self.peer);
        match &ended {
            Some(cause) => tracing::warn!(peer = %self.peer, %cause, "a link to a peer is down"),
            None => self.flush_if_removed(connection).await,
        }
        self.send_buffer.clear();
        ended.map(drop)
    }

    /// Sends the queued messages if the link was removed, for at most [`FLUSH_TIMEOUT`].
    async fn flush_if_removed(&self, connection: &PeerConnection) {
        if self.target.borrow().is_some() {
            tracing::info!(peer = %self.peer, "a peer has a new address");
            return;
        }
        let flushed = within(FLUSH_TIMEOUT, self.send_buffer.flush(connection)).await;
        let all_sent = matches!(flushed, Some(Ok(())));
        tracing::info!(peer = %self.peer, all_sent, "a link to a peer is closed");
    }

    /// Writes messages and reads keepalives until either fails.
    async fn exchange(&self, connection: &PeerConnection) -> PeerConnectionError {
        let keep_alive = || {
            self.send_buffer.keep_alive();
            Ok(())
        };
        let read = or(
            read_keepalives(connection),
            connection.monitor_liveness(&self.local.timeout, keep_alive),
        );
        or(self.send_buffer.write_to(connection), read).await
    }

    /// Waits for `pause`, or until a reconnect is requested or the peer's address changes.
    async fn pause(&self, pause: Duration) {
        // A request to reconnect may be left over from before the last failure. Discard it, or it
        // would skip this backoff.
        self.reconnect_requested.lower();
        self.until_retargeted(within(pause, self.reconnect_requested.wait())).await;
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
async fn read_keepalives(connection: &PeerConnection) -> PeerConnectionError {
    loop {
        match connection.next_frame().await {
            Ok(body) if body.is_empty() => {}
            Ok(_) => return PeerConnectionError::UnexpectedMessage,
            Err(error) => return error,
        }
    }
}
