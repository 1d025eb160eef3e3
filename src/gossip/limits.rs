//! Defines the size limits of gossip. The member table, the settings and the wire format share
//! them, so that every valid update can be encoded.
//!
//! An *update* reports the state of one member. A *suspicion* is an update that says that a member
//! has failed a probe; each further member whose own probe fails *confirms* it, which shortens the
//! time until the suspect is declared dead. A *push-pull* exchanges whole member tables over a
//! stream.

/// The maximum number of members in the table, including this node. When the table is full, a new
/// live member evicts the dead or left member that is closest to expiry. If there is no such
/// member, the new member is rejected.
pub(super) const MAX_MEMBERS: usize = 256;

/// The maximum number of confirmations that a suspicion needs to reach its shortest timeout (K of
/// Lifeguard §IV-B).
pub(super) const MAX_CONFIRMATIONS: usize = 3;

/// The maximum number of member ids that are stored and sent with one suspicion: the member that
/// first raised the suspicion, and those that confirmed it.
pub(super) const MAX_CONFIRMERS: usize = MAX_CONFIRMATIONS + 1;

/// The maximum length of a member's name or address, in bytes.
pub(super) const MAX_LABEL_BYTES: usize = u8::MAX as usize;

// The maximum encoded sizes of the parts of a message. The `wire` module documents the layout.
const HEADER_BYTES: usize = 22;
pub(super) const COUNT_BYTES: usize = 2;
const ADDR_BYTES: usize = 1 + 16 + 2;
const BODY_BYTES: usize = 4 + 8 + ADDR_BYTES;
const UPDATE_BYTES: usize =
    8 + 8 + (1 + 1 + 8 * MAX_CONFIRMERS) + 8 + ADDR_BYTES + 3 * (1 + MAX_LABEL_BYTES);

/// The smallest allowed packet size: the largest probe message plus the largest update, so that any
/// single update fits into a packet.
pub(super) const MIN_PACKET_BYTES: usize = HEADER_BYTES + BODY_BYTES + COUNT_BYTES + UPDATE_BYTES;

/// The maximum size of a datagram, sent or received: the limit of UDP over IPv4.
pub(super) const MAX_PACKET_BYTES: usize = 65_507;

/// The maximum size of a push-pull request or reply, in bytes. The driver must not read more than
/// this from a stream.
pub const MAX_PUSH_PULL_BYTES: usize = HEADER_BYTES + COUNT_BYTES + MAX_MEMBERS * UPDATE_BYTES;
