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
//! Each connection begins with a handshake (`hello`), in which the acceptor may refuse. All data on
//! it is split into frames (`frame`) with a length and a checksum. The transport never resends a
//! message, because Raft and gossip tolerate loss. A link delivers messages whole and in order.
//! While it is up, only messages that `send` reported as dropped are lost.
//!
//! While a link carries many bytes, urgent messages take a second connection, because nothing
//! overtakes bytes in the kernel's buffer. Until that is up, the parts of a
//! long message count as contact.
//!
//! With TLS, connections are mutually authenticated, and packets are encrypted with a shared key
//! (`seal`). Without it there is no encryption and no authentication: only members may reach the
//! port. A server without a gossip key sends its packets over TCP (`tunnel`).
//!
//! A peer's address is the text that it advertises: `host:port` or `unix://path`. Each server resolves
//! it for itself (`names`), so a member's own view of its name decides nothing.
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
mod names;
mod outbox;
mod port;
mod push_pull;
mod retry;
mod seal;
mod transport;
mod tunnel;

pub use acceptor::{MAX_HANDSHAKES, MAX_INBOUND_LINKS, MAX_INBOUND_PUSH_PULLS};
pub use datagram::{MAX_PACKET_BYTES, MAX_QUEUED_PACKETS};
pub use events::PeerEvents;
pub use frame::MAX_FRAME_BYTES;
pub use outbox::MAX_LINK_BUFFER_BYTES;
pub use port::{is_tcp_taken, is_udp_taken};
pub use push_pull::{MAX_OUTGOING_PUSH_PULLS, MAX_PUSH_PULL_BYTES};
pub use transport::{PeerConfig, PeerError, PeerTransport};

#[cfg(test)]
mod tests;
