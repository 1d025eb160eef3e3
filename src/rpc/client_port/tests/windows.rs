//! Tests the flow control of large requests, with the limits of a small server.

use bytes::Bytes;
use tokio::task::JoinSet;

use super::client::{Client, framed};
use super::with_limits;
use crate::rpc::client_port::grpc::framing::PREFIX_BYTES;
use crate::service::ClientLimits;

const VALUE_BYTES: usize = 300 << 10;

#[test]
fn an_admitted_request_may_be_sent_whole_and_a_burst_still_waits_in_its_client() {
    with_limits(ClientLimits::new(96 << 20, 1), |addr| async move {
        let client = Client::connect(addr).await;
        let value = Bytes::from(vec![7; VALUE_BYTES]);
        assert_eq!(client.set("key", value.clone()).await.grpc_status(), 0);

        let mut call = client.open("/api.KV/Set", &[]).await;
        call.body.send_data(framed(&value).slice(..PREFIX_BYTES), false).unwrap();
        call.body.reserve_capacity(VALUE_BYTES);
        while call.body.capacity() < VALUE_BYTES {
            std::future::poll_fn(|cx| call.body.poll_capacity(cx)).await;
        }
        drop(call);

        let burst = JoinSet::from_iter((0..1000).map(|_| {
            let client = client.clone();
            let value = value.slice(..20 << 10);
            async move { client.set("key", value).await }
        }));
        for answer in burst.join_all().await {
            assert_eq!(answer.grpc_status(), 0, "{answer:?}");
        }
    });
}
