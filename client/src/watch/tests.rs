//! Tests watches in three situations: a proxy that routes probes to any member, streams that break
//! within a revision, and compactions.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use prost::Message;
use tonic::server::Grpc;
use tonic::{Request, Response, Streaming};
use tonic_prost::ProstCodec;

use super::parts::PART_BYTES;
use super::session::PROBE_INTERVAL;
use super::*;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{RangeResponse, StatusResponse, WatchRequest};
use crate::proto::mvccpb::KeyValue;
use crate::{Options, fake};

const COMPACTED: i64 = 3;

fn header(member_id: u64) -> Option<ResponseHeader> {
    Some(ResponseHeader { member_id, revision: 5, ..<_>::default() })
}

#[tokio::test]
async fn a_silent_stream_is_abandoned_only_if_other_members_show_that_progress_is_due() {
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
                let status = |()| StatusResponse { version: "3.6.0".into(), ..<_>::default() };
                match call.uri().path() {
                    "/etcdserverpb.KV/Range" => fake::unary(call, range).await,
                    "/etcdserverpb.Maintenance/Status" => fake::unary(call, status).await,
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
            fake::advance_clock(PROBE_INTERVAL).await;
            client.range(RangeRequest::new("k")).await.unwrap();
        }
        assert_eq!(streams.load(Relaxed) > 1, is_left, "member {probed_member}, start {start}");
    }
}

/// Parses a text such as `3a 3b 4a` into delete events. Each word is a revision followed by a key.
fn deletes(text: &str) -> Vec<Event> {
    let delete = |word: &str| {
        let (revision, key) = word.split_at(1);
        let mod_revision = revision.parse().unwrap();
        let kv = KeyValue { key: key.to_owned().into(), mod_revision, ..<_>::default() };
        Event { r#type: 1, kv: Some(kv), prev_kv: None }
    };
    text.split_whitespace().map(delete).collect()
}

/// Returns a client of a fake member that serves these streams. Each has its expected start
/// revision, and its responses, separated by `|`. A trailing `+` marks a fragment, and `<3` ends
/// the watch as compacted at 3. All streams but the last break after their responses. Revisions
/// before [`COMPACTED`] cannot be read.
async fn scripted(streams: &[(i64, &str)]) -> Client {
    let response = |text: &str| match text.strip_prefix('<') {
        Some(first) => WatchResponse { compact_revision: first.parse().unwrap(), ..<_>::default() },
        None => WatchResponse {
            header: header(1),
            events: deletes(text.trim_end_matches('+')),
            fragment: text.ends_with('+'),
            ..<_>::default()
        },
    };
    let script =
        |(start, text): &(i64, &str)| (*start, Vec::from_iter(text.split('|').map(response)));
    let streams = Arc::new(std::sync::Mutex::new(Vec::from_iter(streams.iter().rev().map(script))));

    let watch = tower::service_fn(move |call: Request<Streaming<WatchRequest>>| {
        let mut streams = streams.lock().unwrap();
        let (start, responses) = streams.pop().unwrap();
        let is_last = streams.is_empty();
        async move {
            let first = call.into_inner().message().await?.and_then(|it| it.request_union);
            let Some(RequestUnion::CreateRequest(request)) = first else { panic!("{first:?}") };
            assert_eq!(request.start_revision, start);
            assert!(!request.fragment, "the fragments of a range cost etcd too much");

            let watch_id = request.watch_id;
            let created =
                WatchResponse { header: header(1), created: true, watch_id, ..<_>::default() };
            let responses = stream::iter([created].into_iter().chain(responses)).map(Ok);
            let end = if is_last { stream::pending().boxed() } else { stream::empty().boxed() };
            Ok::<_, Status>(Response::new(responses.chain(end).boxed()))
        }
    });
    let addr = fake::serve(move |call| {
        let watch = watch.clone();
        async move {
            let range = tower::service_fn(async |call: Request<RangeRequest>| {
                if (1..COMPACTED).contains(&call.get_ref().revision) {
                    let compacted = "etcdserver: mvcc: required revision has been compacted";
                    return Err(Status::out_of_range(compacted));
                }
                Ok(Response::new(RangeResponse { header: header(1), ..<_>::default() }))
            });
            let status = |()| StatusResponse { version: "3.6.0".into(), ..<_>::default() };
            match call.uri().path() {
                "/etcdserverpb.KV/Range" => {
                    Grpc::new(ProstCodec::default()).unary(range, call).await
                }
                "/etcdserverpb.Maintenance/Status" => fake::unary(call, status).await,
                "/etcdserverpb.Watch/Watch" => {
                    Grpc::new(ProstCodec::<WatchResponse, WatchRequest>::default())
                        .streaming(watch, call)
                        .await
                }
                _ => fake::unimplemented(),
            }
        }
    });
    let timeout = 100 * PROBE_INTERVAL;
    Client::new([addr.await], Options { timeout, try_timeout: timeout, ..<_>::default() }).unwrap()
}

/// Reads a history from revision 2 to 5, whole or in parts. Returns its batches, and the error that
/// ends it.
async fn read(streams: &[(i64, &str)], in_parts: bool) -> (Vec<Vec<Event>>, Option<WatchError>) {
    let request = WatchCreateRequest::new(Keys::all()).start_revision(2);
    let mut history = scripted(streams).await.history(request).await.unwrap();
    let mut batches = Vec::new();
    loop {
        match if in_parts { history.next_part().await } else { history.next().await } {
            Ok(Some(events)) => batches.push(events),
            end => return (batches, end.err()),
        }
    }
}

#[tokio::test]
async fn a_stream_that_breaks_within_a_revision_repeats_and_loses_nothing() {
    let streams = [
        (2, "2a 3a+|3b 3c+"),
        // The next streams split the revision differently, and break both before and after the
        // events that were already delivered.
        (3, "3a+"),
        (3, "3a 3b+|3c 3d+"),
        (3, "3a 3b 3c 3d|4a+"),
        (4, "4a 4b 5a+|5b 6a+"),
    ];
    let parts = ["2a 3a", "3b 3c", "3d", "4a", "4b 5a", "5b"];
    assert_eq!(read(&streams, true).await, (parts.map(deletes).into(), None));

    let whole = ["2a 3a 3b 3c 3d", "4a 4b 5a 5b"];
    assert_eq!(read(&streams, false).await, (whole.map(deletes).into(), None));
}

#[tokio::test]
async fn a_revision_that_has_changed_since_its_first_part_ends_the_watch_as_compacted() {
    let compacted = Some(WatchError::Compacted { revision: 4 });
    for again in ["", "3a", "3a 3x 3y", "3b 3a+", "4a+", "4a 4b 5a"] {
        let streams = [(2, "3a 3b+"), (3, again)];
        assert_eq!(read(&streams, true).await, (vec![deletes("3a 3b")], compacted.clone()));
        assert_eq!(read(&streams, false).await, (vec![], compacted.clone()));
    }
}

#[tokio::test]
async fn kept_events_continue_after_the_compacted_revision_whichever_one_a_member_names() {
    let request = WatchCreateRequest::new(Keys::all()).start_revision(2);
    let compacted = Past::Compacted { base: 3 };
    let rest = Past::Events(deletes("4a 5a"));
    for (first_stream, before) in [("<3", None), ("<4", None), ("2a+|<3", Some("2a"))] {
        let client = scripted(&[(2, first_stream), (4, "4a 5a")]).await;
        let mut history = client.history(request.clone()).await.unwrap();
        let mut steps = Vec::new();
        while let Some(past) = history.next_kept().await.unwrap() {
            steps.push(past);
        }

        let before = before.map(|text| Past::Events(deletes(text)));
        let expected = Vec::from_iter(before.into_iter().chain([compacted.clone(), rest.clone()]));
        assert_eq!(steps, expected, "{first_stream}");
    }
}

#[tokio::test]
async fn the_other_calls_of_a_history_end_at_a_compaction_for_good() {
    let request = WatchCreateRequest::new(Keys::all()).start_revision(2);
    let mut history = scripted(&[(2, "<4")]).await.history(request).await.unwrap();
    let compacted = Err(WatchError::Compacted { revision: 4 });

    assert_eq!(history.next().await, compacted);
    assert_eq!(history.next_part().await, compacted);
}

#[tokio::test]
async fn a_long_message_is_decoded_in_parts() {
    let text = String::from_iter((0..3000).map(|number| format!("5{number:0400} ")));
    let (parts, end) = read(&[(2, &text)], true).await;
    let bytes = |part: &Vec<Event>| part.iter().map(Message::encoded_len).sum::<usize>();

    assert!(end.is_none() && parts.concat() == deletes(&text));
    assert!(parts.iter().all(|part| bytes(part) < PART_BYTES + 500));
    assert!(read(&[(2, &text)], false).await == (vec![deletes(&text)], None));
}
