//! Tests watches and histories against a model of etcd's releases, and of its gRPC proxy.

use std::assert_matches;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio::time::timeout;
use tonic::server::Grpc;
use tonic::{Request, Response, Streaming};
use tonic_prost::ProstCodec;

use super::lag::CHECK_INTERVAL;
use super::session::PROBE_INTERVAL;
use super::*;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{RangeResponse, StatusResponse, WatchRequest};
use crate::proto::mvccpb::KeyValue;
use crate::{Options, fake};

/// Pseudo versions, for a server behind a proxy that blocks the `Status` call.
const HIDDEN_ETCD: &str = "hidden etcd";
const HIDDEN_MOKV: &str = "hidden mokv";
/// The timeout after which a test counts as hung.
const LIMIT: Duration = Duration::from_mins(10);

#[derive(Default)]
struct Model {
    version: &'static str,
    /// The events of the revisions from 2 on.
    events: Vec<Event>,
    compacted: i64,
    /// If set, the first stream sends exactly these responses, regardless of the compaction.
    first_stream: Option<Vec<Vec<Event>>>,
    is_proxied: bool,
    /// The user may only watch single keys.
    rejects_ranges: bool,
    /// Reads come from another member than the watch, as behind a load balancer.
    is_balanced: bool,
    streams: AtomicUsize,
}

/// Parses a text such as `a b -a` into events. This example puts `a` and `b`, and then deletes `a`.
fn events(text: &str) -> Vec<Event> {
    let event = |(word, mod_revision): (&str, i64)| {
        let key = word.trim_start_matches('-').to_owned().into();
        let kv = Some(KeyValue { key, mod_revision, ..<_>::default() });
        Event { r#type: word.starts_with('-').into(), kv, prev_kv: None }
    };
    text.split_whitespace().zip(2..).map(event).collect()
}

impl Model {
    fn new(version: &'static str, text: &str) -> Model {
        Model { version, events: events(text), ..Model::default() }
    }

    fn header(&self, member_id: u64) -> ResponseHeader {
        let revision = self.events.last().map_or(1, Event::revision).cast_signed();
        ResponseHeader { member_id, revision, ..<_>::default() }
    }

    fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Status> {
        if request.key.is_empty() && self.version == HIDDEN_MOKV {
            return Err(fake::detailed(Code::InvalidArgument, "EMPTY_KEY", "not_done", "no key"));
        }
        if request.key.is_empty() {
            return Err(Status::invalid_argument("etcdserver: key is not provided"));
        }
        if (1..self.compacted).contains(&request.revision) {
            return Err(Status::out_of_range(
                "etcdserver: mvcc: required revision has been compacted",
            ));
        }

        let is_visible = |event: &&Event| {
            event.key() == request.key && event.revision().cast_signed() <= request.revision
        };
        let put = self.events.iter().rfind(is_visible).filter(|event| !event.is_delete());
        let kvs = Vec::from_iter(put.and_then(|event| event.kv.clone()));
        let header = Some(self.header(1 + u64::from(self.is_balanced)));
        Ok(RangeResponse { header, kvs, ..<_>::default() })
    }

    fn respond(&self, request: RequestUnion) -> Vec<WatchResponse> {
        let empty = WatchResponse { header: Some(self.header(1)), ..<_>::default() };
        let RequestUnion::CreateRequest(watch) = request else {
            return if self.is_proxied { Vec::new() } else { vec![empty] };
        };
        let empty =
            WatchResponse { watch_id: if self.is_proxied { 0 } else { watch.watch_id }, ..empty };
        let created = WatchResponse { created: true, ..empty.clone() };

        if watch.key == watch.range_end || self.rejects_ranges && !watch.range_end.is_empty() {
            let cancel_reason = "etcdserver: permission denied".to_owned();
            return vec![WatchResponse { canceled: true, cancel_reason, ..created }];
        }
        let batches = match &self.first_stream {
            Some(batches) if self.streams.load(Relaxed) == 1 => batches.clone(),
            _ if watch.start_revision < self.compacted => {
                let compact_revision = self.compacted;
                return vec![created, WatchResponse { canceled: true, compact_revision, ..empty }];
            }
            _ => {
                let is_due = |event: &&Event| {
                    event.revision().cast_signed() >= watch.start_revision
                        && history::matches(&watch, event)
                };
                self.events.iter().filter(is_due).map(|event| vec![event.clone()]).collect()
            }
        };
        let responses = batches.into_iter().map(|events| WatchResponse { events, ..empty.clone() });
        [created].into_iter().chain(responses).collect()
    }

    async fn serve(self) -> (Client, Arc<Model>) {
        let model = Arc::new(self);
        let served = Arc::clone(&model);
        let addr = fake::serve(move |call| Arc::clone(&served).answer(call)).await;
        let options = Options {
            timeout: LIMIT,
            try_timeout: LIMIT,
            keepalive_timeout: LIMIT,
            ..<_>::default()
        };
        (Client::new([addr], options).unwrap(), model)
    }

    async fn answer(
        self: Arc<Model>,
        call: http::Request<tonic::body::Body>,
    ) -> http::Response<tonic::body::Body> {
        match call.uri().path() {
            "/etcdserverpb.KV/Range" => {
                let range = |call: Request<RangeRequest>| {
                    ready(self.range(call.get_ref()).map(Response::new))
                };
                Grpc::new(ProstCodec::default()).unary(tower::service_fn(range), call).await
            }
            "/etcdserverpb.Maintenance/Status"
                if ![HIDDEN_ETCD, HIDDEN_MOKV].contains(&self.version) =>
            {
                fake::unary(call, |()| StatusResponse {
                    version: self.version.into(),
                    ..<_>::default()
                })
                .await
            }
            "/etcdserverpb.Watch/Watch" => {
                self.streams.fetch_add(1, Relaxed);
                let watch = move |call: Request<Streaming<WatchRequest>>| {
                    let model = Arc::clone(&self);
                    let responses = call.into_inner().flat_map(move |request| {
                        let request = request.ok().and_then(|request| request.request_union);
                        stream::iter(request.map_or_default(|request| model.respond(request)))
                    });
                    ready(Ok::<_, Status>(Response::new(responses.map(Ok::<_, Status>).boxed())))
                };
                Grpc::new(ProstCodec::<WatchResponse, WatchRequest>::default())
                    .streaming(tower::service_fn(watch), call)
                    .await
            }
            _ => fake::unimplemented(),
        }
    }
}

/// Returns the revisions that a watch delivers up to `last`, or the error that ends it earlier.
async fn revisions(watch: &mut Watch, last: u64) -> Result<Vec<u64>, WatchError> {
    let mut found = Vec::new();
    while found.last().is_none_or(|revision| *revision < last) {
        found.extend(timeout(LIMIT, watch.next()).await.unwrap()?.iter().map(Event::revision));
    }
    Ok(found)
}

async fn read_history(client: &Client, request: WatchCreateRequest) -> Vec<u64> {
    let mut history = client.history(request).await.unwrap();
    let mut found = Vec::new();
    while let Some(events) = timeout(LIMIT, history.next()).await.unwrap().unwrap() {
        found.extend(events.iter().map(Event::revision));
    }
    found
}

/// Lets the probes of a quiet watch run.
async fn idle(client: &Client, watch: &mut Watch) {
    for _ in 0..20 {
        fake::advance_clock(PROBE_INTERVAL).await;
        tokio::select! {
            read = client.range(RangeRequest::new("k")) => drop(read.unwrap()),
            next = watch.next() => panic!("{next:?}"),
        }
    }
}

#[tokio::test]
async fn a_watch_has_no_progress_from_a_release_that_may_send_it_early() {
    for (version, progress) in
        [("3.5.7", None), (HIDDEN_ETCD, None), ("3.5.8", Some(4)), (HIDDEN_MOKV, Some(4))]
    {
        let (client, _) = Model::new(version, "a b c").serve().await;
        let mut watch = client.watch(WatchCreateRequest::new("k").start_revision(2)).await.unwrap();
        idle(&client, &mut watch).await;
        assert_eq!(watch.progress(), progress, "{version}");
    }
}

#[tokio::test]
async fn a_quiet_watch_on_an_old_release_keeps_its_stream_behind_a_load_balancer() {
    let (client, model) = Model { is_balanced: true, ..Model::new("3.5.7", "a b c") }.serve().await;
    let mut watch = client.watch(WatchCreateRequest::new("k").start_revision(2)).await.unwrap();
    idle(&client, &mut watch).await;
    assert_eq!((model.streams.load(Relaxed), watch.progress()), (1, None));
}

#[tokio::test]
async fn a_watch_ends_at_the_compacted_revision_only_where_that_may_lack_deletes() {
    for (version, start, expected) in [
        ("3.5.17", 3, Err(WatchError::Compacted { revision: 4 })),
        (HIDDEN_ETCD, 3, Err(WatchError::Compacted { revision: 4 })),
        // The stream starts one revision early, at 3, but the caller does not get that revision.
        ("3.5.17", 4, Ok(vec![4, 5])),
        ("3.5.18", 3, Ok(vec![3, 4, 5])),
        (HIDDEN_MOKV, 3, Ok(vec![3, 4, 5])),
    ] {
        let (client, _) = Model { compacted: 3, ..Model::new(version, "a -a b c") }.serve().await;
        let request = WatchCreateRequest::new(Keys::starting_at("a")).start_revision(start);
        let mut watch = client.watch(request).await.unwrap();
        assert_eq!(revisions(&mut watch, 5).await, expected, "{version} from {start}");
    }
}

#[tokio::test]
async fn a_history_without_a_start_begins_at_the_compacted_revision_on_old_releases_too() {
    let (client, _) = Model { compacted: 3, ..Model::new("3.4.23", "a b c") }.serve().await;
    assert_eq!(
        read_history(&client, WatchCreateRequest::new(Keys::starting_at("a"))).await,
        [3, 4]
    );
}

#[tokio::test]
async fn a_full_queue_of_compacted_events_ends_a_watch_only_where_a_gap_may_follow() {
    const QUEUE: usize = 128;
    let all = events(&"k ".repeat(200));
    for (version, compacted, is_ended) in [
        ("3.5.12", 200, true),
        // Only one of the periodic lag checks finds its revision compacted, which does not end the
        // watch.
        ("3.5.12", 2 + i64::from(CHECK_INTERVAL), false),
        ("3.5.13", 200, false),
    ] {
        let queued = all.iter().take(QUEUE);
        let first_stream =
            Some(queued.chain(all.last()).map(|event| vec![event.clone()]).collect());
        let model =
            Model { version, events: all.clone(), compacted, first_stream, ..<_>::default() };
        let (client, _) = model.serve().await;

        let mut watch = client.watch(WatchCreateRequest::new("k").start_revision(2)).await.unwrap();
        let end = revisions(&mut watch, 201).await.err();
        let expected =
            is_ended.then_some(WatchError::Compacted { revision: compacted.cast_unsigned() + 1 });
        assert_eq!(end, expected, "{version}, compacted at {compacted}");
    }
}

#[tokio::test]
async fn a_history_ends_behind_the_proxy() {
    for version in ["3.4.23", "3.7.0"] {
        let model = Model { is_proxied: true, ..Model::new(version, "a b a -b other") };
        let (client, _) = model.serve().await;
        for (request, expected) in [
            (WatchCreateRequest::new("a"), &[2, 4][..]),
            (WatchCreateRequest::new("a").start_revision(5), &[]),
            (WatchCreateRequest::new("a").deletes_only(), &[]),
            (WatchCreateRequest::new("b"), &[3, 5]),
            (WatchCreateRequest::new("c"), &[]),
            (WatchCreateRequest::new(Keys::between("a", "c")), &[2, 3, 4, 5]),
        ] {
            assert_eq!(
                read_history(&client, request.clone()).await,
                expected,
                "{version}: {request:?}"
            );
        }
    }
}

#[tokio::test]
async fn only_behind_the_proxy_the_history_of_a_deleted_key_needs_all_keys() {
    let model =
        |is_proxied| Model { is_proxied, rejects_ranges: true, ..Model::new("3.7.0", "a b -b c") };
    let (direct, _) = model(false).serve().await;
    assert_eq!(read_history(&direct, WatchCreateRequest::new("b")).await, [3, 4]);

    let (proxied, _) = model(true).serve().await;
    assert_eq!(read_history(&proxied, WatchCreateRequest::new("a")).await, [2]);
    let refused = proxied.history(WatchCreateRequest::new("b")).await;
    assert_matches!(refused, Err(error) if error.is_permission_denied() && error.to_string().contains("proxy"));
}

#[tokio::test]
async fn a_history_resumes_if_the_proxy_skips_its_last_put() {
    let all = events("a a a");
    let later = events("a a a a").split_off(3);
    let first_stream = Some(vec![all[..1].to_vec(), later]);
    let model = Model { is_proxied: true, first_stream, ..Model::new("3.7.0", "a a a") };
    let (client, _) = model.serve().await;
    assert_eq!(read_history(&client, WatchCreateRequest::new("a")).await, [2, 3, 4]);
}
