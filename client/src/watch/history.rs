//! Opens the watch stream of a [`History`](super::History), and chooses how to detect that all past
//! events have arrived.
//!
//! Normally the response to a progress request shows that, but not on every server. Old releases of
//! etcd send it before the past events (etcd's issue 15220), and releases with the first fix never
//! send it to a watch without events (17507). `etcd grpc-proxy` drops the request, whichever server
//! is behind it.
//!
//! The fallback relies on every revision having an event: the client watches all keys up to the
//! last revision, and filters the events itself. For a single key that would be slow, and the user
//! may not be allowed to read the other keys. So on an old etcd, the history of a single key
//! detects its end with a [`ProgressSentinel`]. Behind the proxy, it ends with the key's last put,
//! if the key has a value.

use std::hash::{BuildHasher, RandomState};

use tonic::{Code, Status};

use super::release::EtcdRelease;
use super::sentinel::ProgressSentinel;
use super::session::{HistoryEnd, WatchSession};
use crate::keys::Keys;
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::{RangeRequest, ResponseHeader, WatchCreateRequest};
use crate::proto::mvccpb::Event;
use crate::reason::ErrorReason;
use crate::request::{CallAttempt, etcd_kv_client};

/// The watch id that a history requests. `etcd grpc-proxy` ignores it and assigns another id, which
/// is how the client detects the proxy.
const WATCH_ID: i64 = 1;
/// The length of a range end that sorts after every key: one byte more than mökv's longest key.
const RANGE_END_BYTES: usize = 4097;

/// Opens the session of a history that ends at revision `last`.
pub(super) async fn open(
    member: CallAttempt,
    release: EtcdRelease,
    header: ResponseHeader,
    request: WatchCreateRequest,
    last: i64,
) -> Result<WatchSession, Status> {
    let is_one_key = request.range_end.is_empty();
    // A sentinel needs a known old release: later releases reject its watches, and an unknown one
    // may be later.
    let suits_sentinel = is_one_key && release != EtcdRelease::Unknown;
    if release.withholds_progress() && !suits_sentinel {
        return watch_all(member, release, header, &request, last).await;
    }

    let request = WatchCreateRequest { watch_id: WATCH_ID, ..request };
    let session = WatchSession::create(member.clone(), release, header, request.clone()).await?;

    let is_proxied = session.watch_id != WATCH_ID;
    if !is_proxied && release.withholds_progress() {
        let sentinel = ProgressSentinel::new(request.key, session.watch_id, header);
        return Ok(session.with_history_end(HistoryEnd::Sentinel(sentinel)));
    }
    if !is_proxied {
        return Ok(session.with_history_end(HistoryEnd::Progress));
    }

    if is_one_key && let Some(revision) = last_put(&member, &request, last).await? {
        return Ok(session.with_history_end(HistoryEnd::LastPut(revision)));
    }
    drop(session);
    watch_all(member, release, header, &request, last).await
}

/// Returns the revision of the put that set the key's value as of `last`. Returns `None` if the key
/// had no value then, `last` is compacted, or the watch filters out puts.
async fn last_put(
    member: &CallAttempt,
    request: &WatchCreateRequest,
    last: i64,
) -> Result<Option<i64>, Status> {
    if request.filters.contains(&FilterType::Noput.into()) {
        return Ok(None);
    }
    let read = RangeRequest::new(request.key.clone()).at_revision(last.cast_unsigned()).keys_only();
    match etcd_kv_client(member.channel.clone()).range(member.request(read)).await {
        Ok(response) => Ok(response.get_ref().kvs.first().map(|pair| pair.mod_revision)),
        Err(status) if ErrorReason::of(&status) == Some(ErrorReason::Compacted) => Ok(None),
        Err(status) => Err(status),
    }
}

/// Opens a watch of all keys, which is complete once it has delivered an event of revision `last`.
async fn watch_all(
    member: CallAttempt,
    release: EtcdRelease,
    header: ResponseHeader,
    request: &WatchCreateRequest,
    last: i64,
) -> Result<WatchSession, Status> {
    // Start before `last`. If `last` is the compacted revision, it may have no event left, and a
    // watch from there would wait forever. A watch from an earlier revision reports the compaction
    // instead.
    let start_revision = request.start_revision.min((last - 1).max(1));
    let all = WatchCreateRequest {
        start_revision,
        prev_kv: request.prev_kv,
        ..WatchCreateRequest::new(all_keys())
    };
    match WatchSession::create(member, release, header, all).await {
        Err(status) if status.code() == Code::PermissionDenied => Err(Status::permission_denied(
            "behind etcd's gRPC proxy, and on etcd before 3.4.31 and 3.5.13, this history needs permission to read \
             all keys; use such a user, or connect directly to a later release",
        )),
        session => Ok(session?.with_history_end(HistoryEnd::LastEvent)),
    }
}

/// Returns a range that covers all keys, with a random end so that no other watch has the same
/// range.
///
/// `etcd grpc-proxy` merges watches of the same range, and a watch that is still catching up can
/// then skip events. Old releases of the proxy also reject a range without an end.
fn all_keys() -> Keys {
    let mut end = vec![0xff; RANGE_END_BYTES];
    end.extend(RandomState::new().hash_one(()).to_be_bytes());
    Keys::between("", end)
}

/// Returns whether a server would send the event to this watch.
pub(super) fn matches(request: &WatchCreateRequest, event: &Event) -> bool {
    let key = event.key();
    let first = &request.key[..];
    let is_in_range = match &request.range_end[..] {
        [] => key == first,
        [0] => key >= first,
        end => (first..end).contains(&key),
    };
    let filter = if event.is_delete() { FilterType::Nodelete } else { FilterType::Noput };
    is_in_range && !request.filters.contains(&filter.into())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::{StreamExt, stream};
    use tonic::server::Grpc;
    use tonic::{Request, Response, Streaming};
    use tonic_prost::ProstCodec;

    use super::*;
    use crate::proto::etcdserverpb::watch_request::RequestUnion;
    use crate::proto::etcdserverpb::{RangeResponse, StatusResponse, WatchRequest, WatchResponse};
    use crate::proto::mvccpb::KeyValue;
    use crate::{Client, Options, fake};

    /// The keys of the revisions from 2 on, and whether they were deleted.
    const CHANGES: [(&str, bool); 4] =
        [("a/1", false), ("a/2", false), ("a/1", true), ("b", false)];

    fn header() -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: 5, ..<_>::default() })
    }

    /// Serves a watch as etcd 3.4.23 does: the progress response overtakes the events, and each
    /// round sends one revision.
    async fn watch(
        call: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<stream::BoxStream<'static, Result<WatchResponse, Status>>>, Status> {
        let mut requests = call.into_inner();
        let first = requests.message().await?.and_then(|it| it.request_union);
        let Some(RequestUnion::CreateRequest(request)) = first else { panic!("{first:?}") };
        let progress =
            WatchResponse { header: header(), watch_id: request.watch_id, ..<_>::default() };
        let first = [WatchResponse { created: true, ..progress.clone() }, progress.clone()];
        let mut responses = Vec::new();
        for ((key, is_delete), mod_revision) in CHANGES.into_iter().zip(2..) {
            let kv = Some(KeyValue { key: key.into(), mod_revision, ..<_>::default() });
            let event = Event { r#type: is_delete.into(), kv, prev_kv: None };
            if mod_revision >= request.start_revision && matches(&request, &event) {
                responses.push(WatchResponse { events: vec![event], ..progress.clone() });
            }
        }
        if !request.range_end.is_empty() {
            let all = stream::iter(first.into_iter().chain(responses));
            return Ok(Response::new(all.map(Ok).chain(stream::pending()).boxed()));
        }

        let mut events = responses.into_iter();
        let rounds =
            requests.zip(stream::iter(WATCH_ID + 1..)).flat_map(move |(request, watch_id)| {
                let mut round = vec![progress.clone()];
                if let Ok(WatchRequest { request_union: Some(RequestUnion::CreateRequest(_)) }) =
                    request
                {
                    let other = WatchResponse { watch_id, ..progress.clone() };
                    round.push(WatchResponse { created: true, ..other.clone() });
                    round.push(WatchResponse { canceled: true, compact_revision: -1, ..other });
                    round.extend(events.next());
                }
                stream::iter(round)
            });
        Ok(Response::new(stream::iter(first).chain(rounds).map(Ok).boxed()))
    }

    #[tokio::test]
    async fn a_history_is_whole_although_the_progress_comes_first() {
        let addr = fake::serve(|call| async move {
            match call.uri().path() {
                "/etcdserverpb.KV/Range" => {
                    fake::unary(call, |()| RangeResponse { header: header(), ..<_>::default() })
                        .await
                }
                "/etcdserverpb.Maintenance/Status" => {
                    fake::unary(call, |()| StatusResponse {
                        version: "3.4.23".into(),
                        ..<_>::default()
                    })
                    .await
                }
                "/etcdserverpb.Watch/Watch" => {
                    Grpc::new(ProstCodec::default()).streaming(tower::service_fn(watch), call).await
                }
                _ => fake::unimplemented(),
            }
        });
        let client = Client::new([addr.await], Options::default()).unwrap();
        let prefix = || WatchCreateRequest::new(Keys::prefix("a/"));
        for (request, expected) in [
            (prefix(), &[2, 3, 4][..]),
            (prefix().start_revision(3).puts_only(), &[3]),
            (prefix().deletes_only(), &[4]),
            (WatchCreateRequest::new("a/1"), &[2, 4]),
            (WatchCreateRequest::new("c"), &[]),
            (WatchCreateRequest::new(Keys::starting_at("a/2")), &[3, 5]),
            (WatchCreateRequest::new(Keys::all()).start_revision(5), &[5]),
            (WatchCreateRequest::new(Keys::all()).start_revision(6), &[]),
        ] {
            let mut history = client.history(request).await.unwrap();
            let mut response = Vec::new();
            let limit = Duration::from_secs(30);
            while let Some(events) =
                tokio::time::timeout(limit, history.next()).await.unwrap().unwrap()
            {
                response.extend(events.iter().map(Event::revision));
            }
            assert_eq!(response, expected);
        }
    }
}
