//! Tests that no request does much work without yielding, or uses more memory than was reserved at
//! its admission.

use std::assert_matches;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::store::{StoreError, test_counters};

const KEYS_PER_SLICE: usize = 64;
/// The maximum number of real steps for one unit of the store's work meter. Counting keys at a past
/// revision checks 32 events per unit.
const STEPS_PER_UNIT: u64 = 40;
/// The maximum units of work between two yields. It covers the budget of apply, the trimming after
/// it, and sorting a block of events.
const MAX_UNITS: u64 = 8 << 10;
/// The maximum bytes of memory for each byte that was admitted.
const MEMORY_FACTOR: i64 = 8;
/// The extra memory that is tolerated because buffers and tables grow in steps.
const GROWTH_BYTES: i64 = 256 << 10;

const LARGE_BYTES: usize = 64 << 10;
const LARGE_KEYS: usize = 100;
const DELETED_KEYS: usize = 20_000;
const HOT_KEYS: usize = 64;
const HISTORY: usize = 12_800;

/// A server that checks, at each yield, how much work was done since the previous one.
struct MeteredServer {
    solo: SoloCluster,
    /// The store's count of real steps and of metered work at the last yield.
    last: (u64, u64),
    /// The highest number of bytes that were admitted but not yet applied.
    admitted_bytes: usize,
}

impl MeteredServer {
    fn new() -> MeteredServer {
        let limits = ClientLimits {
            keys_per_slice: KEYS_PER_SLICE,
            chunk_bytes: 16 << 10,
            ..ClientLimits::default()
        };
        let solo = SoloCluster::with_history(limits, 1 << 30, 1 << 28).ready();
        let last = (test_counters::total(), solo.service.replica.store().work());
        MeteredServer { solo, last, admitted_bytes: 0 }
    }

    /// Returns a server with many deleted keys (`d`), a long history (`h`) and large equal values
    /// (`l`).
    fn worst_case() -> MeteredServer {
        let mut server = MeteredServer::new();
        for first in (0..DELETED_KEYS).step_by(100) {
            server.write((first..first + 100).map(|number| put_of('d', number, Bytes::new())));
        }
        for first in (0..DELETED_KEYS / 2).step_by(250).chain([DELETED_KEYS / 2]) {
            let end = if first == DELETED_KEYS / 2 { DELETED_KEYS } else { first + 250 };
            let (key, range_end) = (key('d', first + 1), key('d', end));
            let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
            server.write([Operation::RequestDeleteRange(delete)]);
        }
        server.add_history(HISTORY);
        (0..LARGE_KEYS).for_each(|number| server.write([put_of('l', number, large_value())]));
        server
    }

    fn add_history(&mut self, events: usize) {
        for _ in 0..events / HOT_KEYS {
            self.write((0..HOT_KEYS).map(|number| put_of('h', number, Bytes::new())));
        }
    }

    fn write(&mut self, operations: impl IntoIterator<Item = Operation>) {
        self.call(Request::Txn(txn_of(operations))).unwrap();
    }

    fn input(&mut self, slot: usize, input: CallInput) {
        self.solo.input(slot, input);
        check_pause(&self.solo.service, &mut self.last, &mut self.admitted_bytes);
    }

    fn run(&mut self, elapsed_ms: u64) -> Vec<(CallId, CallOutput)> {
        let MeteredServer { solo, last, admitted_bytes } = self;
        solo.run_observed(elapsed_ms, &mut |service| check_pause(service, last, admitted_bytes))
    }

    /// Runs a call to its end, and drops its responses.
    fn call(&mut self, request: Request) -> Result<(), Error> {
        self.input(0, CallInput::open(HEAD, request));
        loop {
            for (_, output) in self.run(1).into_iter().filter(|(call, _)| *call == id(0)) {
                match output {
                    CallOutput::More(_) => self.input(0, CallInput::Credit),
                    CallOutput::Last(_) | CallOutput::Receive => self.input(0, CallInput::Close),
                    CallOutput::End(result) => return result.map(drop),
                }
            }
        }
    }

    /// Adds watches to the stream in slot [`STREAM`]. Returns the number of their events.
    fn watch(&mut self, watches: &[pb::WatchCreateRequest]) -> usize {
        let message = |watch: &pb::WatchCreateRequest| {
            let request_union = Some(RequestUnion::CreateRequest(watch.clone()));
            Request::Watch(pb::WatchRequest { request_union })
        };
        let events = watches.chunks(ClientLimits::MAX_BATCHED_MESSAGES).map(|watches| {
            self.input(STREAM, CallInput::Messages(watches.iter().map(message).collect()));
            self.read_events(0)
        });
        events.sum()
    }

    fn open_watches(&mut self) {
        self.input(STREAM, CallInput::open(HEAD, Request::Watch(Default::default())));
        self.run(0);
    }

    /// Reads the stream of watches until it is idle. Returns the number of events.
    fn read_events(&mut self, elapsed_ms: u64) -> usize {
        let mut events = 0;
        self.input(STREAM, CallInput::Credit);
        let mut outputs = self.run(elapsed_ms);
        while !outputs.is_empty() {
            for (_, output) in outputs {
                if let CallOutput::More(Response::Watch(parts)) = output {
                    events += parts.0.iter().map(|part| part.events.len()).sum::<usize>();
                }
            }
            self.input(STREAM, CallInput::Credit);
            outputs = self.run(0);
        }
        events
    }

    fn close_watches(&mut self) {
        self.input(STREAM, CallInput::Close);
        assert_matches!(self.run(0)[..], [(_, CallOutput::End(Ok(None)))]);
        assert!(self.solo.service.holds_no_resources());
    }
}

fn check_pause(service: &ClientService, last: &mut (u64, u64), admitted_bytes: &mut usize) {
    let now = (test_counters::total(), service.replica.store().work());
    let steps = now.0 - last.0;
    let units = now.1 - last.1;
    assert!(units <= MAX_UNITS, "{units} units of work without a pause");
    assert!(
        steps <= STEPS_PER_UNIT * (units + KEYS_PER_SLICE as u64),
        "{steps} steps as {units} units"
    );
    *last = now;
    *admitted_bytes = service.replica.pending_bytes().max(*admitted_bytes);
}

fn key(prefix: char, number: usize) -> Bytes {
    format!("{prefix}{number:05}").into()
}

fn large_value() -> Bytes {
    vec![7; LARGE_BYTES].into()
}

fn put_of(prefix: char, number: usize, value: Bytes) -> Operation {
    Operation::RequestPut(pb::PutRequest { key: key(prefix, number), value, ..Default::default() })
}

fn keep_value(number: usize) -> Operation {
    let put = pb::PutRequest { key: key('l', number), ignore_value: true, ..Default::default() };
    Operation::RequestPut(put)
}

pub(super) fn txn_of(operations: impl IntoIterator<Item = Operation>) -> pb::TxnRequest {
    let success = operations.into_iter().map(|it| pb::RequestOp { request: Some(it) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

fn any_bounds() -> impl Strategy<Value = (Bytes, Bytes)> {
    let whole = [("d", "e"), ("h", "i"), ("l", "m"), ("\0", "\0"), ("l00001", ""), ("h00001", "")];
    let whole = proptest::sample::select(whole.to_vec());
    let part = (0..DELETED_KEYS, 0..DELETED_KEYS);
    prop_oneof![
        3 => whole.prop_map(|(start, end)| (start.into(), end.into())),
        1 => part.prop_map(|(start, len)| (key('d', start), key('d', start + len))),
    ]
}

/// Returns 0, or a revision before the deletes, among them, or in the long history.
fn any_revision() -> impl Strategy<Value = i64> {
    prop_oneof![Just(0), 1i64..500]
}

fn any_range() -> impl Strategy<Value = RangeRequest> {
    let order =
        prop_oneof![Just(SortOrder::None), Just(SortOrder::Ascend), Just(SortOrder::Descend)];
    let target = prop_oneof![Just(SortTarget::Key), Just(SortTarget::Mod), Just(SortTarget::Value)];
    let limit = prop_oneof![Just(0), 1i64..4];
    let options = (any::<bool>(), proptest::bool::weighted(0.2), prop_oneof![Just(0), Just(9999)]);
    (any_bounds(), any_revision(), order, target, limit, options).prop_map(
        |((key, range_end), revision, order, target, limit, options)| RangeRequest {
            key,
            range_end,
            revision,
            limit,
            sort_order: order.into(),
            sort_target: target.into(),
            keys_only: options.0,
            count_only: options.1,
            min_mod_revision: options.2,
            ..Default::default()
        },
    )
}

/// Returns a compare that holds for most keys.
fn any_compare() -> impl Strategy<Value = pb::Compare> {
    (any_bounds(), any::<bool>()).prop_map(|((key, range_end), is_by_value)| {
        let (target, target_union) = match is_by_value {
            true => (CompareTarget::Value, TargetUnion::Value(vec![7; LARGE_BYTES + 1].into())),
            false => (CompareTarget::Mod, TargetUnion::ModRevision(i64::MAX)),
        };
        let result = CompareResult::Less.into();
        let target_union = Some(target_union);
        pb::Compare { key, range_end, result, target: target.into(), target_union }
    })
}

fn any_writes() -> impl Strategy<Value = Vec<Operation>> {
    let delete = (0..DELETED_KEYS, 0..DELETED_KEYS, any::<bool>(), 1usize..20);
    prop_oneof![
        Just(Vec::new()),
        Just(vec![put_of('x', 0, large_value())]),
        (1..LARGE_KEYS).prop_map(|keys| (0..keys).map(keep_value).collect()),
        delete.prop_map(|(start, len, prev_kv, times)| {
            let (key, range_end) = (key('d', start), key('d', start + len));
            let delete = pb::DeleteRangeRequest { key, range_end, prev_kv };
            vec![Operation::RequestDeleteRange(delete); times]
        }),
    ]
}

fn any_request() -> impl Strategy<Value = Request> {
    let compares = proptest::collection::vec(any_compare(), 0..4);
    let txn = (compares, any_writes(), any_range(), 0usize..5, any::<bool>()).prop_map(
        |(compare, mut operations, range, reads, reads_first)| {
            operations.extend(vec![Operation::RequestRange(range); reads]);
            operations.rotate_right(if reads_first { reads } else { 0 });
            let success = txn_of(operations).success;
            Request::Txn(pb::TxnRequest { compare, failure: success.clone(), success })
        },
    );
    let hash = any_revision().prop_map(|revision| Request::HashKv(pb::HashKvRequest { revision }));
    prop_oneof![
        12 => txn,
        4 => any_range().prop_map(Request::Range),
        2 => any_range().prop_map(Request::RangeStream),
        1 => hash,
    ]
}

fn any_watch() -> impl Strategy<Value = pb::WatchCreateRequest> {
    (any_bounds(), any_revision(), any::<bool>(), proptest::collection::vec(0..2, 0..3)).prop_map(
        |((key, range_end), start_revision, prev_kv, filters)| pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            prev_kv,
            filters,
            ..Default::default()
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 4,
        max_shrink_iters: 0,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn random_requests_on_a_worst_case_store_cost_what_was_metered_and_admitted(
        requests in proptest::collection::vec(any_request(), 60),
        watches in proptest::collection::vec(any_watch(), 12),
        compacted in 1i64..500,
    ) {
        let mut server = MeteredServer::worst_case();
        server.open_watches();
        server.watch(&watches);
        server.close_watches();
        let compact = Request::Compact(pb::CompactionRequest { revision: compacted, physical: false });
        let (first, later) = requests.split_at(45);
        for request in first.iter().chain([&compact]).chain(later) {
            server.admitted_bytes = 0;
            let reserved_bytes = server.solo.service.replica.store().delete_all_bytes() as i64;
            let added = allocation_counter::measure(|| drop(server.call(request.clone()))).bytes_current;
            let admitted = MEMORY_FACTOR * server.admitted_bytes as i64;
            prop_assert!(added <= admitted + reserved_bytes + GROWTH_BYTES, "{added} for {admitted}");
        }
    }
}

#[test]
fn browsing_pauses_among_deleted_keys_and_in_the_past() {
    let mut server = MeteredServer::worst_case();
    for (revision, search) in [(0, ""), (150, ""), (200, "9"), (400, "missing")] {
        let search = search.into();
        let request =
            crate::proto::mokv::v1::BrowseRequest { revision, search, ..Default::default() };
        assert_eq!(server.call(Request::Browse(request)), Ok(()));
    }
}

#[test]
fn a_read_of_the_present_passes_deleted_keys_without_loading_them() {
    let mut server = MeteredServer::worst_case();
    let range = RangeRequest { key: "d".into(), range_end: "e".into(), ..Default::default() };
    let before = test_counters::total();
    server.write([put_of('x', 0, Bytes::new()), Operation::RequestRange(range)]);
    assert!(
        test_counters::total() - before < DELETED_KEYS as u64 / 10,
        "{}",
        test_counters::total() - before
    );
}

#[test]
fn a_transaction_that_only_reads_sees_one_revision_while_writes_go_on() {
    let mut solo = ready(ClientLimits { keys_per_slice: 16, ..ClientLimits::default() });
    solo.fill(600, 10);
    let read = Request::Txn(txn_of(vec![Operation::RequestRange(all_keys()); 2]));
    let expected: pb::TxnResponse = solo.call(read.clone()).unwrap();
    let serializable = Operation::RequestRange(RangeRequest { serializable: true, ..all_keys() });
    solo.input(STREAM, CallInput::open(HEAD, Request::Txn(txn_of(vec![serializable; 2]))));
    solo.service.run_next(solo.now_ms);
    let store = solo.service.replica.tamper_with_store();
    store.replay(crate::types::Command::Delete { key: put(599, 0).key });
    store.replay(crate::types::Command::Compact(store.revision()));
    assert_eq!(solo.read::<pb::TxnResponse>(0), [expected]);
}

#[test]
fn puts_that_keep_values_are_admitted_as_if_these_had_grown() {
    const LIMIT: usize = 64 << 20;
    let mut solo = SoloCluster::new(ClientLimits::default(), LIMIT).ready();
    let write = |solo: &mut SoloCluster, value: Bytes| {
        let puts = (0..8).map(|number| txn(put_of('l', number, value.clone()))).collect();
        assert!(solo.call_all(HEAD, puts).iter().all(Result::is_ok));
    };
    write(&mut solo, Bytes::new());
    // These writes precede the later puts in the log, but are not yet applied when those puts are
    // admitted.
    for number in 0..8 {
        let value = vec![7; 512 << 10].into();
        solo.input(100 + number, CallInput::open(HEAD, txn(put_of('l', number, value))));
    }
    for slot in 0..60 {
        solo.input(slot, CallInput::open(HEAD, Request::Txn(txn_of((0..8).map(keep_value)))));
    }
    // If the leader logs all of these writes at once, it cannot insert a compaction between them.
    let mut open = 68;
    let mut most_bytes = 0;
    while open > 0 {
        let mut observe =
            |it: &ClientService| most_bytes = it.replica.store().memory_bytes().max(most_bytes);
        let outputs = solo.run_observed(1, &mut observe);
        assert!(outputs.iter().all(|(_, output)| matches!(output, CallOutput::End(Ok(_)))));
        open -= outputs.len();
    }
    assert!(most_bytes <= LIMIT / 8 * 9, "{} MiB", most_bytes >> 20);
}

#[test]
fn few_transactions_with_ranges_are_admitted_behind_writes_that_may_fill_these() {
    const TXNS: usize = 200;
    let mut solo = ready(ClientLimits::default());
    let count = Operation::RequestRange(RangeRequest { count_only: true, ..all_keys() });
    let request = Request::Txn(txn_of([count, put_of('x', 0, Bytes::new())]));
    for (ahead, expected) in [(Bytes::new(), TXNS), (large_value(), 32)] {
        solo.input(TXNS, CallInput::open(HEAD, txn(put_of('k', 0, ahead))));
        (0..TXNS).for_each(|slot| solo.input(slot, CallInput::open(HEAD, request.clone())));
        assert_eq!(solo.service.pending_writes() - 1, expected);
        let mut open = TXNS + 1;
        while open > 0 {
            let outputs = solo.run(1);
            assert!(outputs.iter().all(|(_, output)| matches!(output, CallOutput::End(Ok(_)))));
            open -= outputs.len();
        }
    }
}

#[test]
fn a_transaction_that_passes_deleted_keys_again_and_again_is_not_logged() {
    let mut server = MeteredServer::worst_case();
    let store = server.solo.service.replica.store();
    let revision = store.revision().0.cast_signed();
    let range = RangeRequest { key: "d".into(), range_end: "e".into(), revision, ..all_keys() };
    let reads = vec![Operation::RequestRange(range); 100];
    let request = txn_of(reads.into_iter().chain([put_of('x', 0, Bytes::new())]));
    server.admitted_bytes = 0;
    assert_eq!(server.call(Request::Txn(request)), Err(StoreError::LargeTxn.into()));
    assert_eq!(server.admitted_bytes, 0);
}

#[test]
fn watchers_that_resume_share_the_work_of_passing_other_events() {
    const WATCHERS: usize = 500;
    const EVENTS: usize = 200_000;
    let mut server = MeteredServer::new();
    (0..10).for_each(|it| server.write((0..100).map(|n| put_of('q', it * 100 + n, Bytes::new()))));
    let start_revision = server.solo.service.replica.store().revision().0.cast_signed() + 1;
    for number in 0..4 {
        server.add_history(EVENTS / 4);
        server.write([put_of('q', number, Bytes::new())]);
    }
    let quiet = pb::WatchCreateRequest {
        key: "q".into(),
        range_end: "r".into(),
        start_revision,
        ..Default::default()
    };
    let deletes = pb::WatchCreateRequest { key: "h".into(), filters: vec![0], ..quiet.clone() };
    server.open_watches();
    for (watch, events) in [(quiet, 4), (deletes, 0)] {
        let before = test_counters::total();
        assert_eq!(server.watch(&vec![watch; WATCHERS]), WATCHERS * events);
        let steps = (test_counters::total() - before) as usize;
        assert!(steps < WATCHERS * EVENTS / 10, "{steps} steps");
    }
}

#[test]
fn watchers_with_a_prefix_each_do_not_scan_the_newest_events_of_the_others() {
    const WATCHERS: usize = 3_000;
    let mut server = MeteredServer::new();
    let watches = |start_revision| {
        Vec::from_iter((0..WATCHERS).map(|number| pb::WatchCreateRequest {
            key: key('p', number),
            range_end: key('p', number + 1),
            start_revision,
            ..Default::default()
        }))
    };
    let work_of = |server: &mut MeteredServer, read: &dyn Fn(&mut MeteredServer) -> usize| {
        let before = server.solo.service.replica.store().work();
        assert_eq!(read(server), WATCHERS);
        (server.solo.service.replica.store().work() - before) as usize / WATCHERS
    };
    let start_revision = server.solo.service.replica.store().revision().0.cast_signed() + 1;
    for first in (0..WATCHERS).step_by(100) {
        server.write((first..first + 100).map(|number| put_of('p', number, Bytes::new())));
    }
    server.open_watches();

    let resumed = work_of(&mut server, &|server| server.watch(&watches(start_revision)));
    let live = work_of(&mut server, &|server| {
        let delete =
            pb::DeleteRangeRequest { key: "p".into(), range_end: "q".into(), prev_kv: false };
        server.solo.input(0, CallInput::open(HEAD, Request::DeleteRange(delete)));
        // Apply pauses within the delete.
        let responses = (0..100).flat_map(|_| server.solo.read::<pb::WatchResponse>(1));
        responses.map(|response| response.events.len()).sum()
    });
    assert!(resumed < 100 && live < 100, "{resumed} and {live} units of work for an event");
}

#[test]
fn a_stream_with_many_watches_wakes_notifies_checks_and_ends_them_in_time_slices() {
    const WATCHERS: usize = 10_000;
    let mut server = MeteredServer::new();
    let watch =
        pb::WatchCreateRequest { key: key('k', 0), progress_notify: true, ..Default::default() };
    server.open_watches();
    server.watch(&vec![watch; WATCHERS]);
    server.read_events(ClientLimits::default().progress_interval_ms);
    server.call(Request::RoleAdd(pb::AuthRoleAddRequest { name: "role".into() })).unwrap();
    let request_union = Some(RequestUnion::ProgressRequest(Default::default()));
    server.input(
        STREAM,
        CallInput::Messages(vec![Request::Watch(pb::WatchRequest { request_union })]),
    );
    server.read_events(0);
    server.input(0, CallInput::open(HEAD, txn(put_of('k', 0, Bytes::new()))));
    assert_eq!(server.read_events(1), WATCHERS);
    server.close_watches();
}

#[test]
fn a_request_is_decoded_within_the_memory_that_it_was_admitted_with() {
    let nested = |inner: pb::TxnRequest| txn_of(vec![Operation::RequestTxn(inner); 30]);
    let empty =
        |count| pb::TxnRequest { success: vec![Default::default(); count], ..Default::default() };
    let watch = |filters| {
        let watch = pb::WatchCreateRequest { filters: vec![0; filters], ..Default::default() };
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) }.encode_to_vec()
    };
    // A protobuf group that contains a malformed transaction. The decoder skips groups.
    let group =
        [&[0x23, 0x12, 0x02, 0x22, 0x7f, 0x24][..], &empty(100_000).encode_to_vec()].concat();
    let too_many = Err(StoreError::TooManyOperations.into());
    let limits = TxnLimits::DEFAULT;
    let urls = |count| {
        pb::MemberAddRequest { peer_urls: vec![String::new(); count], is_learner: false }
            .encode_to_vec()
    };
    let ids =
        |count| crate::proto::mokv::v1::LeaseTtlsRequest { ids: vec![7; count] }.encode_to_vec();
    for (method, message, expected) in [
        (Method::Txn, empty(limits.max_total_operations()).encode_to_vec(), Ok(())),
        (Method::Txn, nested(empty(1)).encode_to_vec(), Ok(())),
        (Method::Txn, nested(empty(33)).encode_to_vec(), Ok(())),
        (Method::Txn, empty(100_000).encode_to_vec(), too_many.clone()),
        (Method::Txn, nested(nested(empty(30))).encode_to_vec(), too_many.clone()),
        (Method::ExtendedTxn, empty(100_000).encode_to_vec(), too_many.clone()),
        (Method::Txn, group, too_many),
        (Method::LeaseTtls, ids(10_000), Ok(())),
        (Method::LeaseTtls, ids(10_001), Err(Error::TooManyLeaseIds)),
        (Method::MemberAdd, urls(1000), Ok(())),
        (
            Method::MemberAdd,
            urls(100_000),
            Err(crate::types::MemberChangeError::InvalidUrls.into()),
        ),
        (Method::Watch, watch(1000), Ok(())),
        (Method::Watch, watch(1_000_000), Err(Error::RequestTooLarge)),
    ] {
        let admitted = method.decoded_bytes(message.len(), Some(&message), limits);
        assert!(admitted <= method.decoded_bytes(message.len(), None, limits));
        let message = Bytes::from(message);
        let mut result = Ok(());
        let used =
            allocation_counter::measure(|| result = method.decode(message, limits).map(drop));
        assert_eq!(result, expected);
        assert!(used.bytes_max as usize <= 2 * admitted, "{} for {admitted}", used.bytes_max);
    }
}

#[test]
fn only_the_requests_whose_elements_are_counted_have_repeated_fields() {
    fn has_repeated(message: &prost_reflect::MessageDescriptor) -> bool {
        message.fields().any(|it| it.is_list() || it.is_map())
            || message.fields().any(|it| it.kind().as_message().is_some_and(has_repeated))
    }
    let pool = prost_reflect::DescriptorPool::decode(crate::proto::DESCRIPTORS).unwrap();
    for service in pool.services() {
        for declared in service.methods() {
            let method = Method::by_path(&format!("/{}/{}", service.full_name(), declared.name()));
            // A pipeline is exempt, because its calls are decoded one at a time.
            if let Some(method) = method.filter(|it| *it != Method::Pipeline) {
                assert_eq!(
                    has_repeated(&declared.input()),
                    method.repeated_fields().is_some(),
                    "{method:?}"
                );
            }
        }
    }
}
