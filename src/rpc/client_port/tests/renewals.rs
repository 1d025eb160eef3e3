//! Tests that lease renewals are served even while other requests exhaust the budgets or are
//! invalid.

use std::io::Write;

use bytes::Bytes;
use flate2::write::GzEncoder;
use prost::Message;

use super::client::{Client, framed};
use super::{with_limits, with_server};
use crate::proto::etcdserverpb::LeaseKeepAliveRequest;
use crate::service::ClientLimits;

const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const RENEWAL: LeaseKeepAliveRequest = LeaseKeepAliveRequest { id: 1 };

fn prefix(is_compressed: bool, len: usize) -> Vec<u8> {
    [&[is_compressed.into()], &(len as u32).to_be_bytes()[..]].concat()
}

#[test]
fn a_renewal_is_answered_while_the_writes_of_its_client_hold_both_budgets() {
    let limits =
        ClientLimits { request_bytes: 9_000, buffer_bytes: 64 << 10, ..ClientLimits::default() };
    with_limits(limits, |addr| async move {
        let client = Client::connect(addr).await;
        let mut writes = Vec::new();
        for _ in 0..16 {
            writes.push(client.open("/api.KV/Set", &[]).await);
        }
        writes[0].body.send_data(prefix(false, 5_000).into(), false).unwrap();
        assert!(client.set("key", "value").await.grpc_message().contains("too many calls"));
        let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&RENEWAL.encode_to_vec()).unwrap();
        let gzip = encoder.finish().unwrap();
        for body in [framed(&RENEWAL), [prefix(true, gzip.len()), gzip].concat().into()] {
            let call = client.open(KEEP_ALIVE, &[("grpc-encoding", "gzip")]).await;
            let answer = call.finish(body).await;
            assert_eq!((answer.grpc_status(), answer.messages.len()), (0, 1));
        }
    });
}

#[test]
fn an_invalid_message_ends_a_stream_after_the_renewals_before_it() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let malformed = [prefix(false, 1), vec![0xff]].concat();
        for (invalid, status) in
            [(malformed, 3), (prefix(false, ClientLimits::MAX_MESSAGE_BYTES + 1), 8)]
        {
            let body = [framed(&RENEWAL), framed(&RENEWAL), Bytes::from(invalid)].concat();
            let answer = client.open(KEEP_ALIVE, &[]).await.finish(body.into()).await;
            assert_eq!((answer.grpc_status(), answer.messages.len()), (status, 2));
        }
    });
}
