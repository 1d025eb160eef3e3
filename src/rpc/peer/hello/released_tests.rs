//! Pins the bytes of the handshake that released servers expect. Never change these bytes, or this
//! release cannot connect to them.

use super::*;
use crate::rpc::peer::frame;

fn pin(code: u8, ids: &[u64]) -> Vec<u8> {
    let ids = ids.iter().flat_map(|id| id.to_le_bytes());
    b"MOKV\x01\x00".iter().copied().chain([code, 4]).chain(ids).collect()
}

#[test]
fn a_hello_has_its_released_bytes() {
    for purpose in [
        ConnectionPurpose::Link,
        ConnectionPurpose::PushPull,
        ConnectionPurpose::Tunnel,
        ConnectionPurpose::UrgentLink,
    ] {
        let code = match purpose {
            ConnectionPurpose::Link => 1,
            ConnectionPurpose::PushPull => 2,
            ConnectionPurpose::Tunnel => 3,
            ConnectionPurpose::UrgentLink => 4,
        };
        let cluster = Some(ClusterId(5));
        let from = NodeId(6);
        let to = Some(NodeId(7));
        let mut bytes = BytesMut::new();
        PeerHello { purpose, cluster, from, to, latest_format: StoreFormat(4) }.encode(&mut bytes);
        assert_eq!(bytes, pin(code, &[5, 6, 7]));
    }
}

#[test]
fn a_response_has_its_released_bytes() {
    for rejection in HandshakeRejection::VARIANTS.iter().copied().map(Some).chain([None]) {
        let code = rejection.map_or(0, |rejection| match rejection {
            HandshakeRejection::Version => 1,
            HandshakeRejection::Cluster => 2,
            HandshakeRejection::Node => 3,
            HandshakeRejection::NotMember => 4,
            HandshakeRejection::Busy => 5,
            HandshakeRejection::Certificate => 6,
            HandshakeRejection::Fenced => 7,
        });
        let cluster = Some(ClusterId(5));
        let node = NodeId(6);
        let latest = StoreFormat(4);
        let predecessor =
            (code == 7).then(|| PredecessorLog { index: 8, ..PredecessorLog::default() });
        let mut bytes = BytesMut::new();
        HelloResponse { rejection, version: 1, cluster, node, latest_format: latest, predecessor }
            .encode(&mut bytes);
        assert_eq!(
            bytes,
            [pin(code, &[5, 6]), predecessor.map_or(vec![], |_| vec![0x18, 8])].concat()
        );
    }
}

#[test]
fn a_frame_has_its_released_bytes() {
    let frame = frame::build(|out| out.put_slice(b"123456789"));
    assert_eq!(frame[..], *b"\x09\0\0\0\x26\x39\xf4\xcb123456789");
}
