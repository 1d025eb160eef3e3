//! Carries gossip packets over TCP instead of UDP. Servers that are configured with etcd's flags
//! need that: they have no shared gossip key, and their firewalls may block UDP.
//!
//! ```text
//!   dialer    --hello-->             --its own address---->  --packet-->  --packet--> ...
//!   acceptor            <--response--                  <--keepalives--
//! ```
//!
//! A tunnel is one TCP connection that carries packets in one direction, each in its own frame. The
//! hello and its response are the handshake of every peer connection. An empty frame is a
//! keepalive.
//!
//! The first packet for an address opens a tunnel to it. Like UDP, a tunnel may lose packets: those
//! that are queued when it breaks, and those that exceed its queue limit.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{BufMut, BytesMut};
use futures_lite::future::or;

use super::connection::{PeerConnection, PeerConnectionError};
use super::datagram::MAX_PACKET_BYTES;
use super::dial::dial_peer;
use super::frame;
use super::hello::ConnectionPurpose;
use super::local::{LocalNode, spawn_later};
use crate::runtime::wait::WakeSignal;

/// The most outgoing tunnels, and also the most incoming ones.
pub(super) const MAX_TUNNELS: usize = 128;
/// The most bytes that wait for one tunnel.
const MAX_QUEUED_BYTES: usize = 64 << 10;
/// The time without a packet after which a tunnel is closed.
const IDLE_TIMEOUT: Duration = Duration::from_mins(2);

/// The outgoing tunnels: one TCP connection to each address that this server sends gossip packets
/// to.
pub(super) struct GossipTunnels {
    local: Rc<LocalNode>,
    /// This server's advertised address. It is the first frame of each tunnel, so that the receiver
    /// can reply.
    sender: String,
    /// The tunnels that are connecting or connected, by their destination address.
    open: RefCell<BTreeMap<String, Rc<GossipTunnel>>>,
    /// Raised whenever a tunnel has ended.
    ended: WakeSignal,
    /// True once the shutdown has begun. No new tunnel opens then, and each ends when its queue is
    /// empty.
    is_closing: Cell<bool>,
}

/// The send queue of one outgoing tunnel.
struct GossipTunnel {
    /// The encoded frames that wait to be written.
    frames: RefCell<BytesMut>,
    /// Wakes the task that writes `frames`. It is raised by each packet and keepalive, and at
    /// shutdown.
    filled: WakeSignal,
    /// The time of the last packet, from which [`IDLE_TIMEOUT`] counts. Keepalives do not update
    /// it.
    last_packet: Cell<Instant>,
}

impl GossipTunnels {
    pub(super) fn new(local: Rc<LocalNode>, sender: String) -> Rc<GossipTunnels> {
        Rc::new(GossipTunnels {
            local,
            sender,
            open: RefCell::default(),
            ended: WakeSignal::default(),
            is_closing: Cell::new(false),
        })
    }

    /// Queues a packet, or drops it if a limit is reached.
    pub(super) fn send(self: &Rc<Self>, to: String, packet: &[u8]) {
        let known = self.open.borrow().get(&to).cloned();
        let Some(tunnel) = known.or_else(|| self.dial(to)) else { return };
        tunnel.last_packet.set(Instant::now());
        tunnel.push(packet);
    }

    /// Sends the queued packets, and waits until all tunnels have ended.
    pub(super) async fn close(&self) {
        self.is_closing.set(true);
        for tunnel in self.open.borrow().values() {
            tunnel.filled.raise();
        }

        while !self.open.borrow().is_empty() {
            self.ended.wait().await;
        }
    }

    /// Registers a tunnel to `to`, and spawns the task that connects and runs it. The tunnel can
    /// queue packets at once. Returns `None` during the shutdown, or if [`MAX_TUNNELS`] are open.
    fn dial(self: &Rc<Self>, to: String) -> Option<Rc<GossipTunnel>> {
        if self.is_closing.get() || self.open.borrow().len() >= MAX_TUNNELS {
            return None;
        }

        let tunnel = Rc::new(GossipTunnel {
            frames: RefCell::default(),
            filled: WakeSignal::default(),
            last_packet: Cell::new(Instant::now()),
        });
        self.open.borrow_mut().insert(to.clone(), Rc::clone(&tunnel));

        let tunnels = Rc::clone(self);
        let served = Rc::clone(&tunnel);
        spawn_later(async move {
            // Log at debug level only, because the Raft connection and gossip's state exchanges
            // with this address already warn about the same causes.
            if let Err(cause) = tunnels.run(&to, &served).await {
                tracing::debug!(%to, %cause, "a tunnel for gossip ended");
            }
            tunnels.open.borrow_mut().remove(&to);
            tunnels.ended.raise();
        })
        .detach();
        Some(tunnel)
    }

    /// Connects to `to`, sends this server's address, and then writes the frames that are queued in
    /// `tunnel` until the tunnel ends.
    ///
    /// Returns `Ok` once the queue is empty and either the server shuts down or no packet was
    /// queued for [`IDLE_TIMEOUT`]. Fails if the dial fails, the connection breaks, or the peer
    /// falls silent or sends anything but keepalives.
    async fn run(&self, to: &str, tunnel: &GossipTunnel) -> Result<(), PeerConnectionError> {
        let connection = dial_peer(&self.local, to, ConnectionPurpose::Tunnel, None).await?;
        connection.write_all(frame::build(|out| out.put_slice(self.sender.as_bytes()))).await?;

        let write = async {
            loop {
                let frames = tunnel.frames.take();
                if !frames.is_empty() {
                    connection.write_all(frames).await?;
                } else if self.is_closing.get() || tunnel.last_packet.get().elapsed() > IDLE_TIMEOUT
                {
                    return Ok(());
                } else {
                    tunnel.filled.wait().await;
                }
            }
        };

        // The peer may send only keepalives, which are empty frames.
        let read = async {
            while connection.next_frame().await?.is_empty() {}
            Err(PeerConnectionError::UnexpectedMessage)
        };

        // Queue keepalives like packets, so that none lands in the middle of a frame. Each also
        // wakes `write`, which then checks the idle timeout.
        let keep_alive = || {
            tunnel.push(&[]);
            Ok(())
        };

        or(or(write, read), async {
            Err(connection.monitor_liveness(&self.local.timeout, keep_alive).await)
        })
        .await
    }
}

impl GossipTunnel {
    /// Queues a packet as a frame, or drops it if the queue is full. An empty `body` queues a
    /// keepalive, which is needed only if nothing else is queued.
    fn push(&self, body: &[u8]) {
        let mut frames = self.frames.borrow_mut();
        if body.is_empty() && frames.is_empty() {
            frames.put_slice(&frame::KEEPALIVE);
        } else if !body.is_empty() && frames.len() < MAX_QUEUED_BYTES {
            frame::append(&mut frames, |out| out.put_slice(body));
        }
        drop(frames);
        self.filled.raise();
    }
}

/// Passes the packets of an accepted tunnel to the server, until the tunnel breaks.
pub(super) async fn serve(
    local: &LocalNode,
    connection: &PeerConnection,
) -> Result<(), PeerConnectionError> {
    connection.set_frame_limit(MAX_PACKET_BYTES);
    let read = async {
        // The first frame is the sender's address, to which gossip sends its replies.
        let sender = connection.next_frame().await?;
        let sender = str::from_utf8(&sender).ok().filter(|addr| !addr.contains(char::is_control));
        let sender = sender.ok_or(PeerConnectionError::UnexpectedMessage)?;
        loop {
            let packet = connection.next_frame().await?;
            if !packet.is_empty() {
                local.events.packet(sender, &packet);
            }
        }
    };
    or(read, async {
        Err(connection.monitor_liveness(&local.timeout, || connection.send_keepalive()).await)
    })
    .await
}
