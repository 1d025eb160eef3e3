//! Encodes and decodes gossip messages. Datagrams and push-pull streams use the same format.
//!
//! ```text
//!  0         4    5    6           14          22
//!  +---------+----+----+-----------+-----------+-----------------+-------+--------------------+
//!  | crc32   | v1 |kind| sender    | cluster   | fields of kind  | count | update ... x count |
//!  +---------+----+----+-----------+-----------+-----------------+-------+--------------------+
//!     u32      u8   u8    u64         u64                           u16
//!
//!  kind  1 Ping      seq u32, target u64                5 Gossip              -
//!        2 PingReq   seq u32, target u64, address       6 push-pull request   -
//!        3 Ack       seq u32                            7 push-pull reply     -
//!        4 Nack      seq u32
//!
//!  update   id u64, incarnation u64, state u8, fields of state, cluster u64, address,
//!           then name, peer address and client address, each as length u8 and UTF-8
//!  state  0 Alive     -                                 2 Dead                forget_in_ms u32
//!         1 Suspect   count u8, confirmer u64 x count   3 Left                forget_in_ms u32
//!  address  family u8 (4 or 6), 4 or 16 bytes, port u16
//! ```
//!
//! Integers are little-endian. A cluster of 0 means none. The CRC-32 covers all bytes after itself.
//!
//! Kinds 1 to 4 are SWIM's probe messages, and kind 5 carries only updates. A *push-pull* exchanges
//! whole member tables over a stream. An *update* reports the state of one member; a *confirmer* is
//! a member whose own probe of a suspect has failed.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use bytes::{BufMut, Bytes, BytesMut};

use crate::types::{ClusterId, NodeId};

use super::limits::{
    COUNT_BYTES, MAX_CONFIRMERS, MAX_MEMBERS, MAX_PACKET_BYTES, MAX_PUSH_PULL_BYTES,
};
use super::member::{MemberMetadata, MemberUpdate, ReportedStatus};
use super::message::{
    GossipPacket, PacketBody, PacketError, PushPullDirection, PushPullMessage, SenderIdentity,
};

const VERSION: u8 = 1;

const PING: u8 = 1;
const PING_REQ: u8 = 2;
const ACK: u8 = 3;
const NACK: u8 = 4;
const GOSSIP: u8 = 5;
const PUSH_PULL_REQUEST: u8 = 6;
const PUSH_PULL_REPLY: u8 = 7;

const ALIVE: u8 = 0;
const SUSPECT: u8 = 1;
const DEAD: u8 = 2;
const LEFT: u8 = 3;

/// Writes a message, one update at a time, up to a size limit.
#[derive(Debug)]
pub(super) struct GossipEncoder {
    bytes: BytesMut,
    count_offset: usize,
    count: u16,
    limit_bytes: usize,
}

impl GossipEncoder {
    /// Starts a datagram of at most `limit_bytes`.
    pub(super) fn packet(
        sender: SenderIdentity,
        body: PacketBody,
        limit_bytes: usize,
    ) -> GossipEncoder {
        let kind = match body {
            PacketBody::Ping { .. } => PING,
            PacketBody::PingReq { .. } => PING_REQ,
            PacketBody::Ack { .. } => ACK,
            PacketBody::Nack { .. } => NACK,
            PacketBody::Gossip => GOSSIP,
        };

        let mut bytes = encode_header(sender, kind, limit_bytes);
        match body {
            PacketBody::Ping { seq, target } => {
                bytes.put_u32_le(seq);
                bytes.put_u64_le(target.0);
            }
            PacketBody::PingReq { seq, target, addr } => {
                bytes.put_u32_le(seq);
                bytes.put_u64_le(target.0);
                put_addr(&mut bytes, addr);
            }
            PacketBody::Ack { seq } | PacketBody::Nack { seq } => bytes.put_u32_le(seq),
            PacketBody::Gossip => {}
        }

        GossipEncoder::begin_updates(bytes, limit_bytes)
    }

    /// Starts a push-pull request or reply.
    pub(super) fn push_pull(sender: SenderIdentity, direction: PushPullDirection) -> GossipEncoder {
        let kind = match direction {
            PushPullDirection::Request => PUSH_PULL_REQUEST,
            PushPullDirection::Reply => PUSH_PULL_REPLY,
        };
        GossipEncoder::begin_updates(encode_header(sender, kind, 1024), MAX_PUSH_PULL_BYTES)
    }

    /// Appends an update if it fits. Returns false if it does not.
    pub(super) fn push(&mut self, update: &MemberUpdate) -> bool {
        let before = self.bytes.len();
        put_update(&mut self.bytes, update);
        let fits = self.bytes.len() <= self.limit_bytes && usize::from(self.count) < MAX_MEMBERS;
        if fits {
            self.count += 1;
        } else {
            self.bytes.truncate(before);
        }
        fits
    }

    /// Fills in the update count and the checksum, and returns the message.
    pub(super) fn finish(mut self) -> Bytes {
        let count = self.count.to_le_bytes();
        self.bytes[self.count_offset..self.count_offset + COUNT_BYTES].copy_from_slice(&count);
        let crc = crc32fast::hash(&self.bytes[4..]);
        self.bytes[..4].copy_from_slice(&crc.to_le_bytes());
        self.bytes.freeze()
    }

    /// Reserves space for the update count, which is only known when the message is finished.
    fn begin_updates(mut bytes: BytesMut, limit_bytes: usize) -> GossipEncoder {
        let count_offset = bytes.len();
        bytes.put_u16_le(0);
        GossipEncoder { bytes, count_offset, count: 0, limit_bytes }
    }
}

/// Decodes a datagram.
///
/// # Errors
/// When the bytes are not exactly one valid message of a datagram's kind.
pub(super) fn decode_packet(bytes: &[u8]) -> Result<GossipPacket, PacketError> {
    let (kind, sender, mut rest) = decode_header(bytes, MAX_PACKET_BYTES)?;
    let body = match kind {
        PING => PacketBody::Ping { seq: read_u32(&mut rest)?, target: read_node_id(&mut rest)? },
        PING_REQ => PacketBody::PingReq {
            seq: read_u32(&mut rest)?,
            target: read_node_id(&mut rest)?,
            addr: read_addr(&mut rest)?,
        },
        ACK => PacketBody::Ack { seq: read_u32(&mut rest)? },
        NACK => PacketBody::Nack { seq: read_u32(&mut rest)? },
        GOSSIP => PacketBody::Gossip,
        other => return Err(PacketError::Kind(other)),
    };
    Ok(GossipPacket { sender, body, updates: read_updates(rest)? })
}

/// Decodes a stream message.
///
/// # Errors
/// When the bytes are not exactly one valid push-pull message.
pub(super) fn decode_push_pull(bytes: &[u8]) -> Result<PushPullMessage, PacketError> {
    let (kind, sender, rest) = decode_header(bytes, MAX_PUSH_PULL_BYTES)?;
    let direction = match kind {
        PUSH_PULL_REQUEST => PushPullDirection::Request,
        PUSH_PULL_REPLY => PushPullDirection::Reply,
        other => return Err(PacketError::Kind(other)),
    };
    Ok(PushPullMessage { direction, sender, updates: read_updates(rest)? })
}

fn encode_header(sender: SenderIdentity, kind: u8, capacity_bytes: usize) -> BytesMut {
    let mut bytes = BytesMut::with_capacity(capacity_bytes);
    bytes.put_u32_le(0);
    bytes.put_u8(VERSION);
    bytes.put_u8(kind);
    bytes.put_u64_le(sender.id.0);
    bytes.put_u64_le(sender.cluster.map_or(0, |cluster| cluster.0));
    bytes
}

fn put_update(bytes: &mut BytesMut, update: &MemberUpdate) {
    bytes.put_u64_le(update.id.0);
    bytes.put_u64_le(update.incarnation);
    match &update.status {
        ReportedStatus::Alive => bytes.put_u8(ALIVE),
        ReportedStatus::Suspect { confirmers } => {
            bytes.put_u8(SUSPECT);
            bytes.put_u8(confirmers.len() as u8);
            for confirmer in confirmers {
                bytes.put_u64_le(confirmer.0);
            }
        }
        ReportedStatus::Dead { forget_in_ms } => {
            bytes.put_u8(DEAD);
            bytes.put_u32_le(*forget_in_ms);
        }
        ReportedStatus::Left { forget_in_ms } => {
            bytes.put_u8(LEFT);
            bytes.put_u32_le(*forget_in_ms);
        }
    }
    let MemberMetadata { name, cluster, addr, peer_addr, rpc_addr } = &update.metadata;
    bytes.put_u64_le(cluster.map_or(0, |cluster| cluster.0));
    put_addr(bytes, *addr);
    for label in [name, peer_addr, rpc_addr] {
        bytes.put_u8(label.len() as u8);
        bytes.put_slice(label.as_bytes());
    }
}

fn put_addr(bytes: &mut BytesMut, addr: SocketAddr) {
    match addr.ip() {
        IpAddr::V4(ip) => {
            bytes.put_u8(4);
            bytes.put_slice(&ip.octets());
        }
        IpAddr::V6(ip) => {
            bytes.put_u8(6);
            bytes.put_slice(&ip.octets());
        }
    }
    bytes.put_u16_le(addr.port());
}

/// Checks the size, checksum and version of a message. Returns its kind, its sender and the bytes
/// after the header.
fn decode_header(bytes: &[u8], limit: usize) -> Result<(u8, SenderIdentity, &[u8]), PacketError> {
    if bytes.len() > limit {
        return Err(PacketError::TooLong { bytes: bytes.len(), limit });
    }

    let mut rest = bytes;
    let found = read_u32(&mut rest)?;
    let computed = crc32fast::hash(rest);
    if found != computed {
        return Err(PacketError::Checksum { found, computed });
    }

    let version = read_u8(&mut rest)?;
    if version != VERSION {
        return Err(PacketError::Version(version));
    }

    let kind = read_u8(&mut rest)?;
    let sender = SenderIdentity { id: read_node_id(&mut rest)?, cluster: read_cluster(&mut rest)? };
    Ok((kind, sender, rest))
}

fn read_updates(mut rest: &[u8]) -> Result<Vec<MemberUpdate>, PacketError> {
    let count = usize::from(u16::from_le_bytes(read_array(&mut rest)?));
    if count > MAX_MEMBERS {
        return Err(PacketError::Field("number of updates"));
    }

    let mut updates = Vec::with_capacity(count);
    for _ in 0..count {
        updates.push(read_update(&mut rest)?);
    }
    if rest.is_empty() { Ok(updates) } else { Err(PacketError::Field("length")) }
}

fn read_update(rest: &mut &[u8]) -> Result<MemberUpdate, PacketError> {
    let id = read_node_id(rest)?;
    let incarnation = read_u64(rest)?;
    let status = match read_u8(rest)? {
        ALIVE => ReportedStatus::Alive,
        SUSPECT => ReportedStatus::Suspect { confirmers: read_confirmers(rest)? },
        DEAD => ReportedStatus::Dead { forget_in_ms: read_u32(rest)? },
        LEFT => ReportedStatus::Left { forget_in_ms: read_u32(rest)? },
        _ => return Err(PacketError::Field("state of a member")),
    };

    let metadata = MemberMetadata {
        cluster: read_cluster(rest)?,
        addr: read_addr(rest)?,
        name: read_label(rest)?,
        peer_addr: read_label(rest)?,
        rpc_addr: read_label(rest)?,
    };
    Ok(MemberUpdate { id, incarnation, status, metadata })
}

fn read_confirmers(rest: &mut &[u8]) -> Result<BTreeSet<NodeId>, PacketError> {
    let count = usize::from(read_u8(rest)?);
    if !(1..=MAX_CONFIRMERS).contains(&count) {
        return Err(PacketError::Field("number of accusers"));
    }
    (0..count).map(|_| read_node_id(rest)).collect()
}

fn read_addr(rest: &mut &[u8]) -> Result<SocketAddr, PacketError> {
    let ip = match read_u8(rest)? {
        4 => IpAddr::from(read_array::<4>(rest)?),
        6 => IpAddr::from(read_array::<16>(rest)?),
        _ => return Err(PacketError::Field("address family")),
    };
    Ok(SocketAddr::new(ip, u16::from_le_bytes(read_array::<2>(rest)?)))
}

fn read_label(rest: &mut &[u8]) -> Result<String, PacketError> {
    let len = usize::from(read_u8(rest)?);
    let (label, after) = rest.split_at_checked(len).ok_or(PacketError::Short)?;
    *rest = after;
    let text = str::from_utf8(label).map_err(|_| PacketError::Field("name or address"))?;
    Ok(text.to_owned())
}

fn read_node_id(rest: &mut &[u8]) -> Result<NodeId, PacketError> {
    match read_u64(rest)? {
        0 => Err(PacketError::Field("node id")),
        id => Ok(NodeId(id)),
    }
}

fn read_cluster(rest: &mut &[u8]) -> Result<Option<ClusterId>, PacketError> {
    Ok(match read_u64(rest)? {
        0 => None,
        id => Some(ClusterId(id)),
    })
}

fn read_u8(rest: &mut &[u8]) -> Result<u8, PacketError> {
    Ok(read_array::<1>(rest)?[0])
}

fn read_u32(rest: &mut &[u8]) -> Result<u32, PacketError> {
    Ok(u32::from_le_bytes(read_array(rest)?))
}

fn read_u64(rest: &mut &[u8]) -> Result<u64, PacketError> {
    Ok(u64::from_le_bytes(read_array(rest)?))
}

fn read_array<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], PacketError> {
    let (array, after) = rest.split_first_chunk::<N>().ok_or(PacketError::Short)?;
    *rest = after;
    Ok(*array)
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::option;
    use proptest::prelude::*;

    use super::super::limits::{MAX_LABEL_BYTES, MIN_PACKET_BYTES};
    use super::super::testing::addr;
    use super::*;

    fn arb_node() -> impl Strategy<Value = NodeId> {
        (1..=u64::MAX).prop_map(NodeId)
    }

    fn arb_cluster() -> impl Strategy<Value = Option<ClusterId>> {
        option::of((1..=u64::MAX).prop_map(ClusterId))
    }

    fn arb_addr() -> impl Strategy<Value = SocketAddr> {
        let ip = prop_oneof![
            any::<[u8; 4]>().prop_map(IpAddr::from),
            any::<[u8; 16]>().prop_map(IpAddr::from)
        ];
        (ip, any::<u16>()).prop_map(|(ip, port)| SocketAddr::new(ip, port))
    }

    fn arb_status() -> impl Strategy<Value = ReportedStatus> {
        prop_oneof![
            Just(ReportedStatus::Alive),
            btree_set(arb_node(), 1..=MAX_CONFIRMERS)
                .prop_map(|confirmers| ReportedStatus::Suspect { confirmers }),
            any::<u32>().prop_map(|forget_in_ms| ReportedStatus::Dead { forget_in_ms }),
            any::<u32>().prop_map(|forget_in_ms| ReportedStatus::Left { forget_in_ms }),
        ]
    }

    prop_compose! {
        fn arb_update()(
            id in arb_node(),
            incarnation in any::<u64>(),
            status in arb_status(),
            cluster in arb_cluster(),
            addr in arb_addr(),
            [name, peer_addr, rpc_addr] in [".{0,60}", "[a-z.:0-9]{0,255}", "[a-z.:0-9]{0,255}"],
        ) -> MemberUpdate {
            let metadata = MemberMetadata { name, cluster, addr, peer_addr, rpc_addr };
            MemberUpdate { id, incarnation, status, metadata }
        }
    }

    prop_compose! {
        fn arb_sender()(id in arb_node(), cluster in arb_cluster()) -> SenderIdentity {
            SenderIdentity { id, cluster }
        }
    }

    fn arb_body() -> impl Strategy<Value = PacketBody> {
        prop_oneof![
            (any::<u32>(), arb_node()).prop_map(|(seq, target)| PacketBody::Ping { seq, target }),
            (any::<u32>(), arb_node(), arb_addr())
                .prop_map(|(seq, target, addr)| PacketBody::PingReq { seq, target, addr }),
            any::<u32>().prop_map(|seq| PacketBody::Ack { seq }),
            any::<u32>().prop_map(|seq| PacketBody::Nack { seq }),
            Just(PacketBody::Gossip),
        ]
    }

    fn largest_update() -> MemberUpdate {
        let label = "x".repeat(MAX_LABEL_BYTES);
        MemberUpdate {
            id: NodeId(1),
            incarnation: 1,
            status: ReportedStatus::Suspect {
                confirmers: (1..=MAX_CONFIRMERS as u64).map(NodeId).collect(),
            },
            metadata: MemberMetadata {
                name: label.clone(),
                cluster: None,
                addr: "[::1]:1".parse().expect("an address"),
                peer_addr: label.clone(),
                rpc_addr: label,
            },
        }
    }

    #[test]
    fn the_largest_update_fits_into_the_smallest_packet_and_a_full_table_into_a_stream_message() {
        let sender = SenderIdentity { id: NodeId(1), cluster: None };
        let addr = "[::1]:1".parse().expect("an address");
        let body = PacketBody::PingReq { seq: 1, target: NodeId(1), addr };
        let mut packet = GossipEncoder::packet(sender, body, MIN_PACKET_BYTES);
        assert!(packet.push(&largest_update()));
        assert!(!packet.push(&largest_update()), "there is room for one only");
        assert_eq!(packet.finish().len(), MIN_PACKET_BYTES);

        let mut table = GossipEncoder::push_pull(sender, PushPullDirection::Request);
        for _ in 0..MAX_MEMBERS {
            assert!(table.push(&largest_update()));
        }
        assert!(!table.push(&largest_update()), "the table has no more than that");
        let bytes = table.finish();
        assert_eq!(bytes.len(), MAX_PUSH_PULL_BYTES);
        assert_eq!(decode_push_pull(&bytes).map(|message| message.updates.len()), Ok(MAX_MEMBERS));
    }

    #[test]
    fn another_version_is_rejected() {
        let mut bytes = GossipEncoder::packet(
            SenderIdentity { id: NodeId(1), cluster: None },
            PacketBody::Gossip,
            1400,
        )
        .finish()
        .to_vec();
        bytes[4] = 2;
        let crc = crc32fast::hash(&bytes[4..]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(decode_packet(&bytes), Err(PacketError::Version(2)));
    }

    #[test]
    fn datagrams_and_stream_messages_are_not_confused() {
        let sender = SenderIdentity { id: NodeId(1), cluster: None };
        let packet = GossipEncoder::packet(sender, PacketBody::Gossip, 1400).finish();
        assert_eq!(decode_push_pull(&packet), Err(PacketError::Kind(GOSSIP)));
        let request = GossipEncoder::push_pull(sender, PushPullDirection::Request).finish();
        assert_eq!(decode_packet(&request), Err(PacketError::Kind(PUSH_PULL_REQUEST)));
    }

    #[test]
    fn the_encoding_matches_the_documented_layout() {
        let sender = SenderIdentity { id: NodeId(2), cluster: Some(ClusterId(3)) };
        let mut writer = GossipEncoder::packet(sender, PacketBody::Ack { seq: 7 }, 1400);
        let metadata = MemberMetadata {
            name: "n".into(),
            cluster: None,
            addr: addr(9),
            peer_addr: "p".into(),
            rpc_addr: String::new(),
        };
        let status = ReportedStatus::Dead { forget_in_ms: 5 };
        assert!(writer.push(&MemberUpdate { id: NodeId(4), incarnation: 6, status, metadata }));
        let expected = [
            &[1, 3][..],                   // version, kind
            &[2, 0, 0, 0, 0, 0, 0, 0],     // sender
            &[3, 0, 0, 0, 0, 0, 0, 0],     // cluster
            &[7, 0, 0, 0],                 // seq
            &[1, 0],                       // count
            &[4, 0, 0, 0, 0, 0, 0, 0],     // id
            &[6, 0, 0, 0, 0, 0, 0, 0],     // incarnation
            &[2, 5, 0, 0, 0],              // dead, forget in 5 ms
            &[0, 0, 0, 0, 0, 0, 0, 0],     // no cluster
            &[4, 10, 0, 0, 9, 0xd1, 0x20], // 10.0.0.9:8401
            &[1, b'n', 1, b'p', 0],        // labels
        ]
        .concat();
        assert_eq!(writer.finish()[4..], expected);
    }

    proptest! {
        #[test]
        fn packets_decode_to_their_input(
            sender in arb_sender(),
            body in arb_body(),
            updates in vec(arb_update(), 0..8),
        ) {
            let mut writer = GossipEncoder::packet(sender, body, MAX_PACKET_BYTES);
            for update in &updates {
                prop_assert!(writer.push(update));
            }
            prop_assert_eq!(decode_packet(&writer.finish()), Ok(GossipPacket { sender, body, updates }));
        }

        #[test]
        fn a_packet_keeps_its_limit_and_omits_only_what_does_not_fit(
            sender in arb_sender(),
            updates in vec(arb_update(), 0..8),
            limit_bytes in MIN_PACKET_BYTES..2000,
        ) {
            let mut writer = GossipEncoder::packet(sender, PacketBody::Gossip, limit_bytes);
            let written: Vec<MemberUpdate> =
                updates.into_iter().filter(|update| writer.push(update)).collect();
            let bytes = writer.finish();
            prop_assert!(bytes.len() <= limit_bytes);
            prop_assert_eq!(decode_packet(&bytes).map(|packet| packet.updates), Ok(written));
        }

        #[test]
        fn any_flipped_bit_is_detected(update in arb_update(), bit in any::<prop::sample::Index>()) {
            let sender = SenderIdentity { id: NodeId(1), cluster: None };
            let mut writer = GossipEncoder::push_pull(sender, PushPullDirection::Reply);
            prop_assert!(writer.push(&update));
            let mut corrupt = writer.finish().to_vec();
            let bit = bit.index(corrupt.len() * 8);
            corrupt[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(decode_push_pull(&corrupt).is_err());
        }

        #[test]
        fn garbage_never_panics(bytes in vec(any::<u8>(), 0..256)) {
            prop_assert!(decode_packet(&bytes).is_err());
            prop_assert!(decode_push_pull(&bytes).is_err());
        }

        // Corrects the checksum of a corrupted message, to test the checks that follow it.
        #[test]
        fn garbage_with_a_valid_checksum_never_panics(
            body in arb_body(),
            update in arb_update(),
            at in any::<prop::sample::Index>(),
            junk in vec(any::<u8>(), 1..16),
            cut in any::<prop::sample::Index>(),
        ) {
            let sender = SenderIdentity { id: NodeId(1), cluster: None };
            let mut writer = GossipEncoder::packet(sender, body, MAX_PACKET_BYTES);
            prop_assert!(writer.push(&update));
            let mut bytes = writer.finish().to_vec();
            let at = at.index(bytes.len() - 4) + 4;
            for (offset, junk) in junk.iter().enumerate().take(bytes.len() - at) {
                bytes[at + offset] = *junk;
            }
            bytes.truncate(cut.index(bytes.len() - 5) + 6);
            let crc = crc32fast::hash(&bytes[4..]);
            bytes[..4].copy_from_slice(&crc.to_le_bytes());
            let _ = decode_packet(&bytes);
            bytes[5] = PUSH_PULL_REQUEST;
            let crc = crc32fast::hash(&bytes[4..]);
            bytes[..4].copy_from_slice(&crc.to_le_bytes());
            let _ = decode_push_pull(&bytes);
        }
    }
}
