//! The transport between servers: Raft messages and gossip, on one TCP and UDP port.
//!
//! ```text
//!   server A                                 server B
//!   +--------+   link A->B: TCP, frames      +--------+     A link is long-lived and carries
//!   | link   |------------------------------>|acceptor|     messages one way, so each pair of
//!   |acceptor|<------------------------------| link   |     members has two connections.
//!   |        |   link B->A                   |        |
//!   |        |                               |        |
//!   |        |   push-pull: TCP, short       |        |     Gossip's full exchange: one request,
//!   |        |- - - - - - - - - - - - - - - >|        |     one reply, closed.
//!   |        |                               |        |
//!   |        |   packets: UDP                |        |     Gossip's probes and updates.
//!   |        |<. . . . . . . . . . . . . . .>|        |
//!   +--------+                               +--------+
//! ```
//!
//! Each connection begins with a handshake (`hello`), in which the acceptor may reject the dialer.
//! All data is split into frames (`frame`) with a length and a checksum. The transport never
//! resends a message, because Raft and gossip tolerate loss. A link delivers messages whole and in
//! order. While it is up, the only lost messages are those that `send` has reported as dropped.
//!
//! While a link is busy with bulk data, urgent messages such as heartbeats use a second connection,
//! because nothing can overtake the bytes in the kernel's socket buffer. Until that connection is
//! up, the receiver counts each arriving part of a long message as contact from the sender.
//!
//! With TLS, connections are mutually authenticated, and packets are encrypted with a shared key
//! (`seal`). Without TLS there is no encryption and no authentication, so the network must keep
//! everyone but the members away from the port. A server without a gossip key sends its packets
//! over TCP (`tunnel`).
//!
//! A peer's address is the text that it advertises: `host:port` or `unix://path`. Each server
//! resolves that text itself (`resolver`), so it does not matter what a member's name resolves to
//! on that member.
//!
//! The transport runs on the executor that started it.

mod acceptor;
mod connection;
mod datagram;
mod dial;
mod events;
mod frame;
mod hello;
mod link;
mod links;
mod local;
mod port;
mod push_pull;
mod resolver;
mod retry;
mod seal;
mod send_buffer;
mod transport;
mod tunnel;

pub use acceptor::{MAX_HANDSHAKES, MAX_INBOUND_LINKS, MAX_INBOUND_PUSH_PULLS};
pub use datagram::{MAX_PACKET_BYTES, MAX_QUEUED_PACKETS};
pub use events::PeerEvents;
pub use frame::MAX_FRAME_BYTES;
pub use port::{is_tcp_taken, is_udp_taken};
pub use push_pull::{MAX_OUTGOING_PUSH_PULLS, MAX_PUSH_PULL_BYTES};
pub use send_buffer::MAX_LINK_BUFFER_BYTES;
pub use transport::{PeerConfig, PeerError, PeerTransport};

#[cfg(test)]
mod tests;
