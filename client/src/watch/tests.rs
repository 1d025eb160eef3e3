//! Tests a watch behind a proxy, whose probes reach any member.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tonic::server::Grpc;
use tonic::{Request, Response};
use tonic_prost::ProstCodec;

use super::*;
use crate::proto::etcdserverpb::RangeResponse;
use crate::{Options, fake};

fn header(member_id: u64) -> Option<ResponseHeader> {
    Some(ResponseHeader { member_id, revision: 5, ..<_>::default() })
}

#[tokio::test]
async fn a_silent_stream_is_left_only_if_other_members_show_that_it_owes_progress() {
    for (probed_member, start, is_left) in [(2, 5, true), (1, 5, false), (2, 6, false)] {
        let streams = Arc::<AtomicUsize>::default();
        let counted = Arc::clone(&streams);
        let hang = tower::service_fn(move |call: Request<Streaming<WatchRequest>>| {
            counted.fetch_add(1, Relaxed);
            let created = WatchResponse { header: header(1), created: true, ..<_>::default() };
            let silence = call.into_inner().filter_map(|_| std::future::ready(None));
            std::future::ready(Ok::<_, Status>(Response::new(
                stream::iter([Ok(created)]).chain(silence).boxed(),
            )))
        });
        let addr = fake::serve(move |call| {
            let hang = hang.clone();
            async move {
                let range = |()| RangeResponse { header: header(probed_member), ..<_>::default() };
                match call.uri().path() {
                    "/etcdserverpb.KV/Range" => fake::unary(call, range).await,
                    "/etcdserverpb.Watch/Watch" => {
                        Grpc::new(ProstCodec::<WatchResponse, WatchRequest>::default())
                            .streaming(hang, call)
                            .await
                    }
                    _ => fake::unimplemented(),
                }
            }
        });
        let timeout = 100 * PROBE_INTERVAL;
        let options =
            Options { timeout, try_timeout: timeout, keepalive_timeout: timeout, ..<_>::default() };
        let client = Client::new([addr.await], options).unwrap();
        let _watch =
            client.watch(WatchCreateRequest::new("k").start_revision(start)).await.unwrap();
        for _ in 0..20 {
            fake::skip(PROBE_INTERVAL).await;
            client.range(RangeRequest::new("k")).await.unwrap();
        }
        assert_eq!(streams.load(Relaxed) > 1, is_left, "member {probed_member}, start {start}");
    }
}
