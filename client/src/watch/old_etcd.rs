//! Reads a history from an etcd whose progress responses cannot end it.
//!
//! Old releases send a requested progress before the past events (etcd's issue 15220). The first fix never
//! sends it to a watch without events (17507). But each revision has an event. So on these releases the
//! client watches all keys up to the last revision, and filters the events itself.
//!
//! That would be slow for one key, and its user may not read the others. Such a history ends with a [`Sentinel`].

use tonic::{Code, Status};

use super::sentinel::Sentinel;
use super::session::{Ending, Session};
use crate::keys::Keys;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::{ResponseHeader, StatusRequest, WatchCreateRequest};
use crate::proto::mvccpb::Event;
use crate::reason::Reason;
use crate::request::Try;

/// The release of a member, as far as a history depends on it.
enum Release {
    Fixed,
    Old,
    /// A proxy hides the version.
    Unknown,
}

async fn release_of(member: &Try) -> Result<Release, Status> {
    if member.is_mokv() {
        return Ok(Release::Fixed);
    }
    let request = member.request(StatusRequest {});
    match MaintenanceClient::new(member.channel.clone()).status(request).await {
        Ok(status) if has_both_fixes(&status.get_ref().version) => Ok(Release::Fixed),
        Ok(_) => Ok(Release::Old),
        // The affected releases of 3.4 and 3.5 give their status to any user.
        Err(status) if Reason::of(&status) == Some(Reason::PermissionDenied) => Ok(Release::Fixed),
        Err(status) if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) => {
            Ok(Release::Unknown)
        }
        Err(status) => Err(status),
    }
}

fn has_both_fixes(version: &str) -> bool {
    let numbers = Vec::from_iter(version.split(['.', '-']).map_while(|it| it.parse::<u32>().ok()));
    matches!(numbers[..], [3, 4, (31..), ..] | [3, 5, (13..), ..] | [3, (6..), ..] | [(4..), ..])
}

/// Opens the session of a history that ends at revision `last`, on any release.
pub(super) async fn open_history(
    member: Try,
    header: ResponseHeader,
    request: &WatchCreateRequest,
    last: i64,
) -> Result<Session, Status> {
    match release_of(&member).await? {
        Release::Fixed => {
            let session = Session::create(member, header, request.clone()).await?;
            Ok(session.ending_with(Ending::Progress))
        }
        Release::Old if request.range_end.is_empty() => {
            let session = Session::create(member, header, request.clone()).await?;
            let sentinel = Sentinel::new(request.key.clone(), session.watch_id, header);
            Ok(session.ending_with(Ending::Sentinel(sentinel)))
        }
        Release::Old | Release::Unknown => watch_all(member, header, request, last).await,
    }
}

async fn watch_all(
    member: Try,
    header: ResponseHeader,
    request: &WatchCreateRequest,
    last: i64,
) -> Result<Session, Status> {
    // A compacted revision may have no event left. A watch from there would wait; an earlier one is refused.
    let start_revision = request.start_revision.min((last - 1).max(1));
    let all = WatchCreateRequest {
        start_revision,
        prev_kv: request.prev_kv,
        ..WatchCreateRequest::new(Keys::all())
    };
    match Session::create(member, header, all).await {
        Err(status) if status.code() == Code::PermissionDenied => Err(Status::permission_denied(
            "a history on this etcd needs permission to read all keys; use such a user, or upgrade to etcd 3.4.31 or 3.5.13",
        )),
        session => Ok(session?.ending_with(Ending::LastEvent)),
    }
}

/// Returns whether a server would send the event to this watch.
pub(super) fn matches(request: &WatchCreateRequest, event: &Event) -> bool {
    let (key, first) = (event.key(), &request.key[..]);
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

    /// Answers as etcd 3.4.23 does: the progress overtakes the events, and each round sends one revision.
    async fn watch(
        call: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<stream::BoxStream<'static, Result<WatchResponse, Status>>>, Status> {
        let mut requests = call.into_inner();
        let first = requests.message().await?.and_then(|it| it.request_union);
        let Some(RequestUnion::CreateRequest(request)) = first else { panic!("{first:?}") };
        let progress = WatchResponse { header: header(), ..<_>::default() };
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
        let rounds = requests.zip(stream::iter(1..)).flat_map(move |(request, watch_id)| {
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
            let (mut history, mut found) = (client.history(request).await.unwrap(), Vec::new());
            let limit = Duration::from_secs(30);
            while let Some(events) =
                tokio::time::timeout(limit, history.next()).await.unwrap().unwrap()
            {
                found.extend(events.iter().map(Event::revision));
            }
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn only_releases_with_both_fixes_are_trusted() {
        assert!(
            ["3.4.31", "3.5.13", "3.6.0-rc.1", "3.10.0", "4.0.0"].into_iter().all(has_both_fixes)
        );
        assert!(
            !["3.3.27", "3.4.30", "3.5.0", "3.5.12", "3.5", ""].into_iter().any(has_both_fixes)
        );
    }
}
