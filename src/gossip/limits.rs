//! Defines the limits on which the table, the settings and the message format must agree.

/// The maximum number of members in the table, including this node. When the table is full, a new
/// live member replaces the dead or departed member that would be forgotten next. Otherwise the new
/// member is refused.
pub(super) const MAX_MEMBERS: usize = 256;

/// The maximum number of expected confirmations (K of Lifeguard §IV-B).
pub(super) const MAX_CONFIRMATIONS: usize = 3;

/// The maximum number of accusers that are stored and sent for one suspect: the first accuser and
/// the confirmations.
pub(super) const MAX_ACCUSERS: usize = MAX_CONFIRMATIONS + 1;

/// The maximum length of a member's name or address, in bytes.
pub(super) const MAX_LABEL_BYTES: usize = u8::MAX as usize;

// The greatest sizes of the parts that `wire` draws.
const HEADER_BYTES: usize = 22;
pub(super) const COUNT_BYTES: usize = 2;
const ADDR_BYTES: usize = 1 + 16 + 2;
const BODY_BYTES: usize = 4 + 8 + ADDR_BYTES;
const UPDATE_BYTES: usize =
    8 + 8 + (1 + 1 + 8 * MAX_ACCUSERS) + 8 + ADDR_BYTES + 3 * (1 + MAX_LABEL_BYTES);

/// The size of the largest probe message with the largest update, so that every update fits.
pub(super) const MIN_PACKET_BYTES: usize = HEADER_BYTES + BODY_BYTES + COUNT_BYTES + UPDATE_BYTES;

/// The maximum size of a datagram, sent or received: the limit of UDP over IPv4.
pub(super) const MAX_PACKET_BYTES: usize = 65_507;

/// The maximum size of a push-pull request or reply, in bytes. Do not read more from a stream.
pub const MAX_PUSH_PULL_BYTES: usize = HEADER_BYTES + COUNT_BYTES + MAX_MEMBERS * UPDATE_BYTES;
