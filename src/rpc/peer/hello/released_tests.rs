//! Pins the bytes of the handshake that released servers expect. Never change these bytes, or this release cannot connect to them.

use super::*;
use crate::rpc::peer::frame;

fn pin(code: u8, ids: &[u64]) -> Vec<u8> {
    let ids = ids.iter().flat_map(|id| id.to_le_bytes());
    b"MOKV\x01\x00".iter().copied().chain([code, 4]).chain(ids).collect()
}

#[test]
fn a_hello_has_its_released_bytes() {
    for purpose in [Purpose::Link, Purpose::PushPull, Purpose::Tunnel, Purpose::Express] {
        let code = match purpose {
            Purpose::Link => 1,
            Purpose::PushPull => 2,
            Purpose::Tunnel => 3,
            Purpose::Express => 4,
        };
        let cluster = Some(ClusterId(5));
        let from = NodeId(6);
        let to = Some(NodeId(7));
        let mut bytes = BytesMut::new();
        Hello { purpose, cluster, from, to, latest: Format(4) }.encode(&mut bytes);
        assert_eq!(bytes, pin(code, &[5, 6, 7]));
    }
}

#[test]
fn an_answer_has_its_released_bytes() {
    for refusal in Refusal::VARIANTS.iter().copied().map(Some).chain([None]) {
        let code = refusal.map_or(0, |refusal| match refusal {
            Refusal::Version => 1,
            Refusal::Cluster => 2,
            Refusal::Node => 3,
            Refusal::NotMember => 4,
            Refusal::Busy => 5,
            Refusal::Certificate => 6,
            Refusal::Superseded => 7,
        });
        let cluster = Some(ClusterId(5));
        let node = NodeId(6);
        let latest = Format(4);
        let predecessor = (code == 7).then(|| Predecessor { index: 8, ..Predecessor::default() });
        let mut bytes = BytesMut::new();
        Answer { refusal, version: 1, cluster, node, latest, predecessor }.encode(&mut bytes);
        assert_eq!(
            bytes,
            [pin(code, &[5, 6]), predecessor.map_or(vec![], |_| vec![0x18, 8])].concat()
        );
    }
}

#[test]
fn a_frame_has_its_released_bytes() {
    let frame = frame::built(|out| out.put_slice(b"123456789"));
    assert_eq!(frame[..], *b"\x09\0\0\0\x26\x39\xf4\xcb123456789");
}
