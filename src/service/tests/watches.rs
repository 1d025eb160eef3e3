//! Tests of watches. The simulator checks their events under faults.

use std::assert_matches;

use super::*;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{WatchCreateRequest, WatchResponse};

fn all_from(start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        start_revision,
        prev_kv: true,
        ..Default::default()
    }
}

pub(super) fn create(request: WatchCreateRequest) -> Request {
    Request::Watch(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) })
}

pub(super) fn cancel(watch_id: i64) -> Request {
    let request = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
    Request::Watch(pb::WatchRequest { request_union: Some(request) })
}

impl SoloCluster {
    fn watch(
        &mut self,
        requests: impl IntoIterator<Item = WatchCreateRequest>,
    ) -> Vec<WatchResponse> {
        self.watch_in(STREAM, requests);
        self.read(0)
    }

    fn watch_in(&mut self, slot: usize, requests: impl IntoIterator<Item = WatchCreateRequest>) {
        self.input(slot, CallInput::open(HEAD, Request::Watch(Default::default())));
        self.run(0);
        self.input(slot, CallInput::Messages(requests.into_iter().map(create).collect()));
    }

    /// Sends requests on the watch stream. Returns the responses, including the delayed ones that
    /// end compacted watches.
    fn request(&mut self, requests: impl IntoIterator<Item = Request>) -> Vec<WatchResponse> {
        self.input(STREAM, CallInput::Messages(requests.into_iter().collect()));
        let mut responses = self.read(0);
        responses.extend(self.read::<WatchResponse>(100));
        responses
    }

    fn write(&mut self, request: Request) -> Vec<WatchResponse> {
        self.input(0, CallInput::open(HEAD, request));
        self.read(1)
    }
}

#[test]
fn an_event_wakes_exactly_the_ranges_that_have_its_key() {
    let keys: [&[u8]; 9] = [b"\0", b"a", b"a\0", b"ab", b"abc", b"ac", b"a\xff", b"b", b"\xff\xff"];
    let ends = |key| keys.into_iter().filter(move |end| *end > key).chain([&b""[..], b"\0"]);
    let ranges: Vec<_> =
        keys.into_iter().flat_map(|key| ends(key).map(move |end| (key, end))).collect();
    let mut solo = ready(ClientLimits::default());
    solo.watch(ranges.iter().map(|&(key, end)| WatchCreateRequest {
        key: key.into(),
        range_end: end.into(),
        ..all_from(0)
    }));
    for key in keys {
        let responses = solo.write(Request::Put(pb::PutRequest { key: key.into(), ..put(0, 0) }));
        let mut woken: Vec<_> = responses.iter().map(|it| it.watch_id as usize).collect();
        woken.sort_unstable();
        let has_key = |id: &usize| match ranges[*id] {
            (start, b"") => start == key,
            (start, end) => start <= key && (end == b"\0" || key < end),
        };
        assert_eq!(woken, (0..ranges.len()).filter(has_key).collect::<Vec<_>>(), "{key:?}");
    }
}

#[test]
fn a_large_revision_is_one_response_unless_the_watch_takes_fragments() {
    let mut solo = ready(ClientLimits::default());
    solo.fill(200, 10_000);
    solo.watch([all_from(0), WatchCreateRequest { fragment: true, ..all_from(0) }]);
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    let responses = solo.write(Request::DeleteRange(delete));
    let (whole, fragments): (Vec<_>, Vec<_>) = responses.iter().partition(|it| it.watch_id == 0);
    assert_eq!((whole.len(), whole[0].events.len(), whole[0].fragment), (1, 200, false));
    assert!(fragments.iter().flat_map(|it| &it.events).eq(&whole[0].events));
    assert!(fragments.len() > 1);
    assert_eq!(fragments.iter().position(|it| !it.fragment), Some(fragments.len() - 1));
}

#[test]
fn a_compaction_overtakes_a_slow_watcher_only_beyond_the_history_that_is_kept_for_it() {
    for (watched_history_bytes, expected) in [(1 << 20, (49, 0)), (0, (0, 51))] {
        let mut solo = ready(ClientLimits { watched_history_bytes, ..ClientLimits::default() });
        solo.watch([all_from(0)]);
        let compact = Request::Compact(pb::CompactionRequest { revision: 51, physical: false });
        // The client leaves the first event unread.
        for request in vec![Request::Put(put(0, 100)); 50].into_iter().chain([compact]) {
            solo.input(0, CallInput::open(HEAD, request));
            solo.run(1);
        }
        solo.run(10);
        solo.input(STREAM, CallInput::Credit);
        let response = solo.read::<WatchResponse>(0).remove(0);
        assert_eq!((response.events.len(), response.compact_revision), expected);
        assert!(response.events.iter().all(|event| event.prev_kv.is_some()));
    }
}

/// Returns a server where watch 0 starts at a compacted revision, and watch 1 at the current
/// revision.
fn with_expiring_watch() -> SoloCluster {
    let mut solo = ready(ClientLimits::default());
    let compact = Request::Compact(pb::CompactionRequest { revision: 4, physical: false });
    for request in vec![Request::Put(put(0, 1)); 3].into_iter().chain([compact]) {
        solo.input(0, CallInput::open(HEAD, request));
        solo.run(1);
    }
    solo.run(100 - solo.now_ms % 100);
    let created = solo.watch([all_from(2), all_from(0)]);
    assert!(created.iter().map(|it| (it.created, it.canceled)).eq([(true, false); 2]));
    solo
}

#[test]
fn a_watch_from_a_compacted_revision_ends_after_a_pause_that_delays_no_other() {
    let mut solo = with_expiring_watch();
    let events = solo.write(Request::Put(put(0, 1)));
    assert!(events.iter().map(|it| (it.watch_id, it.events.len())).eq([(1, 1)]));
    assert_eq!(solo.read::<WatchResponse>(80), []);
    let ended = solo.read::<WatchResponse>(30);
    assert!(
        ended.iter().map(|it| (it.watch_id, it.canceled, it.compact_revision)).eq([(0, true, 4)])
    );
}

#[test]
fn a_watch_from_a_compacted_revision_ends_before_progress_is_reported() {
    let mut solo = with_expiring_watch();
    let request_union = Some(RequestUnion::ProgressRequest(Default::default()));
    solo.input(
        STREAM,
        CallInput::Messages(vec![Request::Watch(pb::WatchRequest { request_union })]),
    );
    let responses = solo.read::<WatchResponse>(0);
    assert!(responses.iter().map(|it| (it.watch_id, it.compact_revision)).eq([(0, 4), (-1, 0)]));
}

/// Returns a server that is compacted at revision 4.
fn compacted(mut solo: SoloCluster) -> SoloCluster {
    solo.fill(3, 1);
    solo.call::<()>(Request::Compact(pb::CompactionRequest { revision: 4, physical: false }))
        .unwrap();
    solo
}

/// Returns a server that is compacted at revision 4, and has an open watch stream without watches.
fn compacted_with_stream(limits: ClientLimits) -> SoloCluster {
    let mut solo = compacted(ready(limits));
    solo.input(STREAM, CallInput::open(HEAD, Request::Watch(Default::default())));
    solo.run(0);
    solo
}

fn ids(responses: &[WatchResponse]) -> Vec<i64> {
    responses.iter().map(|response| response.watch_id).collect()
}

#[test]
fn the_cancellation_of_a_compacted_watch_is_answered_once() {
    let mut solo = compacted_with_stream(ClientLimits::default());
    assert_eq!(solo.request([create(all_from(2))])[1].compact_revision, 4);

    let responses = solo.request([cancel(0), cancel(0), cancel(7)]);
    let header = Some(solo.service.replica().header());
    assert_eq!(responses, [WatchResponse { header, canceled: true, ..Default::default() }]);

    // A watch that is cancelled first does not end as compacted.
    let responses = solo.request([create(all_from(2)), cancel(1), cancel(1)]);
    let ends = responses.iter().map(|it| (it.canceled, it.compact_revision));
    assert_eq!(Vec::from_iter(ends), [(false, 0), (true, 0)]);
}

#[test]
fn only_the_client_reuses_the_id_of_a_compacted_watch() {
    let mut solo = compacted_with_stream(ClientLimits::default());
    let with_id = |watch_id, start| create(WatchCreateRequest { watch_id, ..all_from(start) });
    solo.request([with_id(1, 2), with_id(2, 0), with_id(3, 2)]);

    assert_eq!(ids(&solo.request([with_id(0, 0), with_id(0, 0), with_id(3, 0)])), [0, 4, 3]);
    assert_eq!(ids(&solo.request([cancel(3), cancel(3), cancel(1)])), [3, 1]);
    assert_eq!(solo.service.watch_counts().open, 3);
}

#[test]
fn a_stream_remembers_as_many_compacted_watches_as_it_has_had_at_once() {
    let mut solo = compacted_with_stream(ClientLimits::default());
    solo.request(vec![create(all_from(2)); 100]);
    for _ in 0..10 {
        solo.request([create(all_from(2))]);
    }

    assert_eq!(ids(&solo.request((0..110).map(cancel))), Vec::from_iter(10..110));
}

#[test]
fn compacted_watches_that_are_never_cancelled_leave_memory_for_new_ones() {
    let mut solo =
        compacted_with_stream(ClientLimits { watcher_bytes: 2000, ..ClientLimits::default() });
    for id in 0..80 {
        assert_eq!(ids(&solo.request([create(all_from(2))])), [id, id]);
    }
    assert_eq!(ids(&solo.request([cancel(79)])), [79]);

    // Cancelling the watches releases all memory that their kept ids held.
    solo.request((0..80).map(cancel));
    assert_eq!(ids(&solo.request(vec![create(all_from(0)); 6])), [80, 81, 82, 83, 84, -1]);
}

#[test]
fn the_log_names_compacted_watches_and_no_client_hides_those_of_another() {
    let (mut solo, alice) = super::auth::enable_auth(compacted(ready(ClientLimits {
        bcrypt_cost: 4,
        ..ClientLimits::default()
    })));
    solo.logged.clear();

    let mut slots = 0..;
    let mut lines_for = |solo: &mut SoloCluster, host: u8, port: u16, watches: usize| {
        let addr = std::net::SocketAddr::from(([10, 0, 0, host], port));
        let source = Some(ClientIdentity { addr: Some(addr), ..ClientIdentity::default() }.into());
        let head =
            CallHead { client: addr.ip(), identity: source, credential: alice.clone(), ..HEAD };
        let slot = slots.next().unwrap();
        solo.input(slot, CallInput::open(head, Request::Watch(Default::default())));
        solo.run(0);

        let mut requests = vec![create(all_from(2)); watches];
        requests.extend([create(all_from(0)), cancel(watches as i64)]);
        requests.push(Request::Watch(pb::WatchRequest {
            request_union: Some(RequestUnion::ProgressRequest(Default::default())),
        }));
        solo.input(slot, CallInput::Messages(requests));
        solo.run(1);
        std::mem::take(&mut solo.logged)
    };

    let [(LogReason::CompactedWatch(0), record)] = &lines_for(&mut solo, 1, 1, 1)[..] else {
        panic!("only the compacted watch has a line")
    };
    assert_eq!(record.user.as_deref(), Some("alice"));
    assert_eq!(record.identity.as_ref().unwrap().address(), "10.0.0.1:1");
    let spans = record.subject.spans.iter().map(|span| (&*span.key, &*span.range_end));
    assert_eq!(Vec::from_iter(spans), [(&b"k"[..], &b"l"[..])]);

    assert_eq!(lines_for(&mut solo, 2, 1, 10).len(), 3);
    let of_address: usize = (1..=10).map(|port| lines_for(&mut solo, 3, port, 3).len()).sum();
    assert_eq!(of_address, 20);
    let of_crowd: usize = (4..74).map(|host| lines_for(&mut solo, host, 1, 3).len()).sum();
    assert_eq!(of_crowd, 200 - 24);

    // Of 251 watches, 200 were logged at once. One more gets the final line, which counts the rest.
    solo.run(60_000);
    assert_matches!(solo.logged[..], [(LogReason::CompactedWatch(50), _)]);
}

#[test]
fn watches_beyond_the_budget_are_rejected_and_a_closed_stream_returns_it() {
    let mut solo = ready(ClientLimits { watcher_bytes: 2000, ..ClientLimits::default() });
    let responses = solo.watch(vec![all_from(0); 6]);
    assert!(responses.iter().map(|it| it.watch_id).eq([0, 1, 2, 3, 4, -1]));
    assert!(responses[5].canceled && responses[5].cancel_reason.starts_with("too many watches"));
    solo.input(STREAM, CallInput::Close);
    assert!(solo.service.holds_no_resources());
}

#[test]
fn only_idle_watches_that_have_started_get_progress_notifications() {
    let mut solo = ready(ClientLimits { progress_interval_ms: 200, ..ClientLimits::default() });
    let notified = |key: &'static str, start| WatchCreateRequest {
        key: key.into(),
        progress_notify: true,
        ..all_from(start)
    };
    solo.watch([notified("k", 0), notified("kz", 0), notified("kz", 9), all_from(0)]);
    solo.write(Request::Put(put(0, 0)));
    let responses = solo.read::<WatchResponse>(200);
    assert!(responses.iter().map(|it| (it.watch_id, it.header.unwrap().revision)).eq([(1, 2)]));
}

#[test]
fn watchers_that_do_not_read_delay_no_other_of_their_client() {
    for (keys, value_bytes) in [(3, 1 << 20), (100, 3000)] {
        let mut solo = ready(ClientLimits::new(0, 1));
        solo.fill(keys, value_bytes);
        (0..100).for_each(|slot| solo.watch_in(slot, [all_from(1)]));
        let events = solo.watch([all_from(1)]).into_iter().flat_map(|response| response.events);
        assert!(
            events.map(|event| event.kv.unwrap().value).eq(vec![put(0, value_bytes).value; keys])
        );
    }
}

fn of_key(key: usize) -> WatchCreateRequest {
    WatchCreateRequest { key: put(key, 0).key, ..Default::default() }
}

impl SoloCluster {
    fn compact_all(&mut self) {
        let revision = self.service.replica().store().revision().0.cast_signed();
        self.write(Request::Compact(pb::CompactionRequest { revision, physical: false }));
    }

    /// Ends the stream as a shutdown does. Returns the id and the revision of each further
    /// response.
    fn drain_stream(&mut self) -> Vec<(i64, i64)> {
        self.input(STREAM, CallInput::Drain);
        let mut responses = Vec::new();
        loop {
            match self.run(1).pop().expect("the stream ends without a wait").1 {
                CallOutput::More(Response::Watch(parts)) => {
                    for part in parts.0 {
                        let mut bytes = BytesMut::new();
                        part.put(&mut bytes, |_, _| {});
                        let response = WatchResponse::decode(bytes).unwrap();
                        responses.push((response.watch_id, response.header.unwrap().revision));
                    }
                    self.input(STREAM, CallInput::Credit);
                }
                CallOutput::End(Err(Error::ShuttingDown)) => break,
                other => panic!("{other:?}"),
            }
        }
        assert!(self.service.holds_no_resources());
        responses
    }
}

#[test]
fn a_watch_far_ahead_of_the_store_ends_as_compacted_if_its_range_has_a_key() {
    let mut solo = ready(ClientLimits::default());
    solo.write(Request::Put(put(0, 1)));
    solo.write(Request::Put(put(1, 1)));
    let delete = pb::DeleteRangeRequest { key: put(1, 0).key, ..Default::default() };
    solo.write(Request::DeleteRange(delete));

    let far = 4 + 1_000_000_000 + 1;
    let from = |start_revision, request| WatchCreateRequest { start_revision, ..request };
    let rolled_back = [all_from(far), from(far, of_key(0)), all_from((1 << 53) - 1)];
    let deleted_range = WatchCreateRequest { range_end: "l".into(), ..of_key(1) };
    let staying = [
        all_from(far - 1),
        all_from(1 << 53),
        all_from(i64::MAX),
        from(far, of_key(1)),
        from(far, of_key(2)),
        from(far, deleted_range),
    ];
    let mut responses = solo.watch(rolled_back.into_iter().chain(staying));
    responses.extend(solo.read::<WatchResponse>(200));

    responses.retain(|response| response.canceled);
    let ended = Vec::from_iter(responses.iter().map(|it| (it.watch_id, it.compact_revision)));
    assert_eq!(ended, [(0, 1), (1, 1), (2, 1)]);
}

#[test]
fn a_shutdown_reports_progress_only_to_watches_that_could_not_resume() {
    for compacts in [false, true] {
        let mut solo = ready(ClientLimits { keys_per_slice: 8, ..ClientLimits::default() });
        let future = WatchCreateRequest { start_revision: 99, ..of_key(0) };
        solo.watch([of_key(0), of_key(1), of_key(2), future, of_key(3)]);
        for key in [1, 9, 2, 9] {
            solo.write(Request::Put(put(key, 1)));
        }
        if compacts {
            solo.compact_all();
        }
        solo.write(Request::Put(put(3, 1)));

        let expected: &[_] = if compacts { &[(0, 6), (1, 6)] } else { &[] };
        assert_eq!(solo.drain_stream(), expected);
    }
}

#[test]
fn a_shutdown_foresees_a_compaction_that_is_nearly_due() {
    for (writes, expected) in [(50, 0), (95, 1)] {
        let mut solo =
            SoloCluster::with_history(ClientLimits::default(), 1 << 30, 1_000_000).ready();
        solo.watch([of_key(0)]);
        (0..writes).for_each(|_| drop(solo.write(Request::Put(put(1, 10_000)))));

        assert_eq!(solo.service.replica().store().compacted().0, 0);
        assert_eq!(solo.drain_stream().len(), expected, "after {writes} writes");
    }
}

#[test]
fn a_client_that_does_not_read_delays_a_shutdown_for_one_second() {
    let mut solo = ready(ClientLimits::default());
    solo.watch([of_key(0)]);
    (0..3).for_each(|_| drop(solo.write(Request::Put(put(1, 1)))));
    solo.compact_all();

    solo.input(STREAM, CallInput::Drain);
    assert_matches!(solo.run(999)[..], [(_, CallOutput::More(_))]);
    assert_matches!(solo.run(1)[..], [(_, CallOutput::End(Err(Error::ShuttingDown)))]);
    assert!(solo.service.holds_no_resources());
}
