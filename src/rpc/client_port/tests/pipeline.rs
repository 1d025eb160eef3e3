//! Tests of `mokv.v1.Pipeline`, the stream that carries many calls per message.

use std::assert_matches;
use std::collections::BTreeMap;

use bytes::Bytes;
use h2::SendStream;
use prost::Message;

use super::backend::{HELD, HELD_CALLS, RELEASE};
use super::client::{Client, Messages, framed, get_request};
use super::{Server, eventually, run, with_limits, with_server};
use crate::proto::api::{DeleteRequest, SetRequest};
use crate::proto::etcdserverpb as pb;
use crate::proto::mokv::v1::pipeline_call::Request;
use crate::proto::mokv::v1::pipeline_result::Response;
use crate::proto::mokv::v1::{PipelineCall, PipelineLimits, PipelineRequest, PipelineResponse};
use crate::service::ClientLimits;

struct TestPipeline {
    body: SendStream<Bytes>,
    messages: Messages,
    limits: PipelineLimits,
}

impl TestPipeline {
    async fn open(client: &Client) -> TestPipeline {
        let call = client.open("/mokv.v1.Pipeline/Run", &[]).await;
        let mut messages = Messages::new(call.response.await.unwrap().into_body());
        let first = PipelineResponse::decode(messages.next().await.unwrap()).unwrap();
        TestPipeline { body: call.body, messages, limits: first.limits.unwrap() }
    }

    /// Sends one message with a call for each request. The calls get consecutive ids, starting at
    /// `first`.
    fn send(&mut self, first: u64, timeout_ms: u32, requests: impl IntoIterator<Item = Request>) {
        let call = |(id, request)| PipelineCall { id, timeout_ms, request: Some(request) };
        let calls = (first..).zip(requests).map(call).collect();
        self.body.send_data(framed(&PipelineRequest { calls }), false).unwrap();
    }

    async fn next(&mut self) -> PipelineResponse {
        PipelineResponse::decode(self.messages.next().await.expect("a message")).unwrap()
    }

    /// Returns the next `count` results with their ids, in the order of arrival.
    async fn results(&mut self, count: usize) -> Vec<(u64, Response)> {
        let mut all = Vec::new();
        while all.len() < count {
            all.extend(
                self.next().await.results.into_iter().map(|it| (it.id, it.response.unwrap())),
            );
        }
        all
    }

    /// Returns the ids and the status codes of the next `count` results, sorted by id.
    async fn codes(&mut self, count: usize) -> Vec<(u64, i32)> {
        let code = |it| if let Response::Status(status) = it { status.code } else { 0 };
        let codes = self.results(count).await.into_iter().map(|(id, it)| (id, code(it)));
        BTreeMap::from_iter(codes).into_iter().collect()
    }

    /// Reads the server's final message, and returns the gRPC status of the stream.
    async fn end(mut self) -> u16 {
        assert_eq!(self.next().await, PipelineResponse { is_last: true, ..<_>::default() });
        let _has_ended = self.body.send_data(Bytes::new(), true);
        assert_eq!(self.messages.next().await, None);
        self.messages.grpc_status().await
    }
}

fn get(key: &str) -> Request {
    Request::Get(get_request(key))
}

fn set(key: &str, bytes: usize) -> Request {
    Request::Set(SetRequest { key: key.to_owned(), value: vec![7; bytes].into() })
}

fn range(limit: i64) -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), limit, ..<_>::default() }
}

#[test]
fn each_method_is_served_and_a_bad_call_fails_alone() {
    with_server(async |addr| {
        let mut pipe = TestPipeline::open(&Client::connect(addr).await).await;
        let requests = [
            set("k1", 3),
            Request::Put(pb::PutRequest { key: "k2".into(), ..<_>::default() }),
            get("k1"),
            Request::Range(range(0)),
            Request::Delete(DeleteRequest { key: "k1".into() }),
            Request::DeleteRange(pb::DeleteRangeRequest { key: "k2".into(), ..<_>::default() }),
            Request::Txn(pb::TxnRequest::default()),
        ];
        for (id, request) in (0..).zip(requests) {
            pipe.send(id, 0, [request]);
            let is_expected = match pipe.results(1).await.remove(0) {
                (0, Response::Set(it)) => it.ok,
                (1, Response::Put(it)) => it.header.is_some(),
                (2, Response::Get(it)) => it.value == [7; 3][..],
                (3, Response::Range(it)) => it.kvs.len() == 2,
                (4, Response::Delete(it)) => it.deleted,
                (5, Response::DeleteRange(it)) => it.deleted == 1,
                (6, Response::Txn(it)) => it.succeeded,
                _ => false,
            };
            assert!(is_expected, "{id}");
        }
        // Three invalid calls: one without a request, one whose key is not UTF-8, and one whose
        // request is truncated.
        let bad =
            b"\0\0\0\0\x13\n\x02\x08\x01\n\x07\x08\x02\x1a\x03\n\x01\xff\n\x04\x08\x03\x1a\x09";
        pipe.body.send_data(Bytes::from_static(bad), false).unwrap();
        pipe.send(4, 0, [get("missing"), set("", 1), set("k", 1)]);
        pipe.body.send_data(Bytes::new(), true).unwrap();
        assert_eq!(pipe.codes(6).await, [(1, 12), (2, 3), (3, 3), (4, 5), (5, 3), (6, 0)]);
        assert_eq!(pipe.end().await, 0);
    });
}

#[test]
fn only_an_extended_transaction_takes_an_extension() {
    with_server(async |addr| {
        let mut pipe = TestPipeline::open(&Client::connect(addr).await).await;
        let put = pb::PutRequest { key: "k".into(), ttl: Some(60), ..<_>::default() };
        let request = Some(pb::request_op::Request::RequestPut(put.clone()));
        let txn = pb::TxnRequest { success: vec![pb::RequestOp { request }], ..<_>::default() };

        pipe.send(0, 0, [Request::Put(put), Request::Txn(txn.clone())]);
        assert_eq!(pipe.codes(2).await, [(0, 3), (1, 3)]);

        pipe.send(2, 0, [Request::ExtendedTxn(txn)]);
        let (2, Response::ExtendedTxn(response)) = pipe.results(1).await.remove(0) else {
            panic!("the result has the field of its call");
        };
        assert_eq!(response.header.unwrap().revision, 2);
    });
}

#[test]
fn calls_that_wait_for_the_service_or_for_admission_delay_no_other_and_expire_alone() {
    with_limits(ClientLimits { request_bytes: 30_000, ..ClientLimits::default() }, async |addr| {
        let client = Client::connect(addr).await;
        let mut pipe = TestPipeline::open(&client).await;
        pipe.send(0, 0, [set(HELD, 10_000), set("second", 10_000)]);
        pipe.send(2, 1, [set("expired", 10_000), set(HELD, 1)]);
        let expired = BTreeMap::from_iter(pipe.results(2).await);
        for (id, text) in [(2, "nothing was changed"), (3, "may or may not")] {
            assert_matches!(&expired[&id], Response::Status(it) if it.message.contains(text));
        }
        pipe.send(4, 0, [get("second")]);
        assert_eq!(pipe.codes(1).await, [(4, 5)]);
        pipe.send(5, 0, [set(RELEASE, 1)]);
        assert_eq!(pipe.codes(3).await, [(0, 0), (1, 0), (5, 0)]);
        assert_eq!(client.get("expired").await.grpc_status(), 5);
    });
}

#[test]
fn small_results_pass_large_ones_and_a_range_past_the_limit_fails_alone() {
    with_server(async |addr| {
        let client = Client::connect(addr).await;
        let mut pipe = TestPipeline::open(&client).await;
        (0..5).for_each(|id| pipe.send(id, 0, [set(&format!("k{id}"), 500_000)]));
        pipe.results(5).await;
        pipe.send(0, 0, vec![get("k0"); 10].into_iter().chain([get("small")]));
        assert!(pipe.results(11).await[..2].iter().any(|(id, _)| *id == 10));
        pipe.send(0, 0, [4, 5].map(range).map(Request::Range));
        let results = BTreeMap::from_iter(pipe.results(2).await);
        let unary = client.call("/etcdserverpb.KV/Range", &range(4)).await.only();
        assert!(results[&0] == Response::Range(unary));
        assert_matches!(&results[&1], Response::Status(it) if it.message.contains("unary"));
    });
}

#[test]
fn a_transaction_or_delete_past_the_limit_fails_without_effect_and_passes_as_a_unary_call() {
    with_server(async |addr| {
        let client = Client::connect(addr).await;
        for key in 0..40 {
            client.set(&format!("k{key}"), vec![7; 1_000_000]).await;
        }
        let read = |limit| {
            let request = Some(pb::request_op::Request::RequestRange(range(limit)));
            Request::Txn(pb::TxnRequest {
                success: vec![pb::RequestOp { request }],
                ..<_>::default()
            })
        };
        let delete =
            pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
        let mut pipe = TestPipeline::open(&client).await;
        pipe.send(0, 0, [read(5), read(40), Request::DeleteRange(delete.clone())]);
        assert_eq!(pipe.codes(3).await, [(0, 0), (1, 8), (2, 8)]);
        let unary: pb::DeleteRangeResponse =
            client.call("/etcdserverpb.KV/DeleteRange", &delete).await.only();
        assert_eq!((unary.deleted, unary.prev_kvs.len()), (40, 40));
    });
}

#[test]
fn no_more_calls_start_while_the_client_reads_nothing() {
    with_limits(ClientLimits { max_streams: 128, ..ClientLimits::default() }, async |addr| {
        let client = Client::connect(addr).await;
        client.set("k", vec![0; 4000]).await;
        let mut pipe = TestPipeline::open(&client).await;
        assert_eq!(pipe.limits.max_calls, 16);
        pipe.send(0, 0, vec![get("k"); 100].into_iter().chain([set("late", 1)]));
        for _ in 0..20 {
            assert_eq!(client.get("late").await.grpc_status(), 5);
        }
        assert_eq!(pipe.codes(101).await, Vec::from_iter((0..=100).map(|id| (id, 0))));
        pipe.send(0, 0, [get(HELD)]);
        eventually(&client, HELD_CALLS, 1).await;
    });
}

#[test]
fn a_malformed_message_ends_the_stream_after_the_started_calls() {
    with_server(async |addr| {
        let client = Client::connect(addr).await;
        for (message, status) in [(&b"\0\x7f\0\0\0"[..], 8), (b"\0\0\0\0\x02\n\x09", 3)] {
            let mut pipe = TestPipeline::open(&client).await;
            pipe.send(0, 0, [set(HELD, 1)]);
            pipe.body.send_data(Bytes::from_static(message), false).unwrap();
            pipe.send(1, 0, [set("late", 1)]);
            eventually(&client, HELD_CALLS, 1).await;
            client.set(RELEASE, "").await;
            assert_eq!((pipe.codes(1).await, pipe.end().await), (vec![(0, 0)], status));
            assert_eq!(client.get("late").await.grpc_status(), 5);
        }
    });
}

#[test]
fn a_drain_completes_the_started_calls_and_reports_that_no_other_started() {
    let Server { addr, stop, executor } = Server::start(ClientLimits::default());
    run(async move {
        let client = Client::connect(addr).await;
        let mut busy = TestPipeline::open(&client).await;
        let mut idle = TestPipeline::open(&client).await;
        let release = client.open("/api.KV/Set", &[]).await;
        busy.send(0, 0, [set(HELD, 1)]);
        eventually(&client, HELD_CALLS, 1).await;
        drop(stop);
        assert!(idle.next().await.is_last);
        busy.send(1, 0, [set("late", 1)]);
        release.finish(framed(&SetRequest { key: RELEASE.into(), ..<_>::default() })).await;
        assert_eq!((busy.codes(1).await, busy.end().await), (vec![(0, 0)], 0));
        // The idle client never ends its side of the stream, and must still get a successful
        // status.
        assert_eq!((idle.messages.next().await, idle.messages.grpc_status().await), (None, 0));
    });
    executor.join().unwrap();
}

#[test]
fn the_calls_of_a_large_message_do_not_wait_for_the_budget_that_it_holds() {
    let limits =
        ClientLimits { request_bytes: 600_000, max_streams: 64, ..ClientLimits::default() };
    with_limits(limits, async |addr| {
        let client = Client::connect(addr).await;
        let mut pipes = [TestPipeline::open(&client).await, TestPipeline::open(&client).await];
        pipes.iter_mut().for_each(|it| it.send(0, 0, vec![set("k", 3000); 100]));
        for mut pipe in pipes {
            assert!(pipe.codes(100).await.into_iter().eq((0..100).map(|id| (id, 0))));
        }
    });
}
