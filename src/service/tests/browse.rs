//! Tests the `Browse` call. `auth.rs` tests its permissions, and `cost.rs` its work per time slice.

use std::assert_matches;
use std::collections::BTreeMap;

use super::*;
use crate::prng::Prng;
use crate::proto::mokv::v1::browse_request::Grouping;
use crate::proto::mokv::v1::{BrowseRequest, BrowseResponse};
use crate::store::StoreError;

/// The number of keys and their size, by the name of their entry.
type Sums = BTreeMap<Bytes, (u64, u64)>;

impl SoloCluster {
    fn put_key(&mut self, key: &[u8], value: &'static str, lease: i64) -> i64 {
        let key = Bytes::copy_from_slice(key);
        let value = value.into();
        let put = Request::Put(pb::PutRequest { key, value, lease, ..Default::default() });
        self.call::<pb::PutResponse>(put).unwrap().header.unwrap().revision
    }

    fn browse(&mut self, request: &BrowseRequest) -> Result<BrowseResponse, Error> {
        self.call(Request::Browse(request.clone()))
    }

    /// Requests all pages by following `next`. Returns the totals of each entry, and the number of
    /// calls.
    fn browse_all(&mut self, mut request: BrowseRequest) -> (Sums, usize) {
        let mut sums = Sums::new();
        let mut calls = 0;
        while calls == 0 || !request.from.is_empty() {
            let response = self.browse(&request).unwrap();
            assert!(request.limit == 0 || response.entries.len() <= request.limit as usize);
            for entry in response.entries {
                let sum = sums.entry(entry.name).or_default();
                *sum = (sum.0 + entry.keys, sum.1 + entry.size_bytes);
            }
            request.from = response.next;
            calls += 1;
        }
        (sums, calls)
    }
}

fn any_text(prng: &mut Prng, max_bytes: u64) -> Bytes {
    let len = prng.next_u64() % (max_bytes + 1);
    (0..len).map(|_| b"aAb/\0\xff"[prng.next_u64() as usize % 6]).collect()
}

fn expected(keys: &BTreeMap<Bytes, u64>, request: &BrowseRequest) -> Sums {
    let mut sums = Sums::new();
    let search = request.search.to_ascii_lowercase();
    for (key, size_bytes) in keys.range(request.from.clone()..) {
        let Some(rest) = key.strip_prefix(&request.prefix[..]) else { continue };
        let is_inside = matches!(request.end[..], [] | [0]) || *key < request.end;
        if is_inside
            && (0..=rest.len()).any(|at| rest[at..].to_ascii_lowercase().starts_with(&search))
        {
            let separator =
                if request.separator.is_empty() { &b"/"[..] } else { &request.separator };
            let first = (0..=rest.len())
                .map(|len| &rest[..len])
                .find(|it| it.ends_with(separator))
                .unwrap_or(rest);
            let name = if request.grouping() == Grouping::Keys { rest } else { first };
            let sum = sums.entry([&request.prefix, name].concat().into()).or_default();
            *sum = (sum.0 + 1, sum.1 + size_bytes);
        }
    }
    sums
}

#[test]
fn folders_and_searches_match_a_model_now_and_in_the_past() {
    let mut solo = ready(ClientLimits { keys_per_slice: 3, ..ClientLimits::default() });
    let prng = &mut Prng::new(1);
    let mut keys = BTreeMap::new();
    let mut past = (0, BTreeMap::new());
    for round in 0..600 {
        let key = any_text(prng, 4);
        let value = &"value"[round % 5..];
        if key.is_empty() {
            continue;
        } else if round % 4 == 3 {
            keys.remove(&key);
            let delete = Request::DeleteRange(pb::DeleteRangeRequest { key, ..Default::default() });
            solo.call::<pb::DeleteRangeResponse>(delete).unwrap();
        } else {
            let revision = solo.put_key(&key, value, 0);
            keys.insert(key.clone(), (key.len() + value.len()) as u64);
            past = if round < 300 { (revision, keys.clone()) } else { past };
        }
    }
    for round in 0..400u32 {
        let (revision, keys) = if round % 2 == 0 { (0, &keys) } else { (past.0, &past.1) };
        let request = BrowseRequest {
            with_quotas: false,
            prefix: any_text(prng, 2),
            from: any_text(prng, 1),
            end: any_text(prng, u64::from(round % 3)),
            search: any_text(prng, u64::from(round % 5 / 2)),
            grouping: (round % 7 % 2) as i32,
            limit: round % 11,
            revision,
            stale: false,
            separator: any_text(prng, u64::from(round % 13 % 3)),
        };
        assert_eq!(solo.browse_all(request.clone()).0, expected(keys, &request), "{request:?}");
    }
}

#[test]
fn a_call_visits_and_returns_a_limited_number_of_keys() {
    let mut solo = ready(ClientLimits { keys_per_slice: 2, ..ClientLimits::default() });
    (0..1200).for_each(|key| _ = solo.put_key(format!("f/{key:04}").as_bytes(), "v", 0));
    let folder = Sums::from([("f/".into(), (1200, 1200 * 7))]);
    assert_eq!(solo.browse_all(BrowseRequest::default()), (folder, 3));
    let inside = BrowseRequest { prefix: "f/".into(), ..Default::default() };
    assert_eq!(solo.browse(&inside).unwrap().next, "f/0200");

    (0..20).for_each(|byte| _ = solo.put_key(&[b'g' + byte; MAX_KEY_BYTES], "", 0));
    let long = BrowseRequest { from: "g".into(), ..Default::default() };
    assert_eq!(solo.browse(&long).unwrap().entries.len(), 8);
}

#[test]
fn a_high_limit_is_honoured_up_to_a_number_of_entries_and_a_size_of_names() {
    let mut solo = ready(ClientLimits::default());
    (0..8200).for_each(|key| _ = solo.put_key(format!("f/{key:04}").as_bytes(), "v", 0));
    (0..300).for_each(|key| _ = solo.put_key(format!("g/{key:04094}").as_bytes(), "", 0));

    for (prefix, limit, entries) in
        [("f/", 1000, 1000), ("f/", u32::MAX, 8192), ("g/", u32::MAX, 256)]
    {
        let request = BrowseRequest { prefix: prefix.into(), limit, ..Default::default() };
        assert_eq!(solo.browse(&request).unwrap().entries.len(), entries, "{prefix} {limit}");
    }
}

#[test]
fn a_queue_has_its_length_and_its_oldest_key() {
    let mut solo = ready(ClientLimits::default());
    for id in [0xb, 0xa, -0xc] {
        let grant = Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 600 });
        solo.call::<pb::LeaseGrantResponse>(grant).unwrap();
    }
    let created = solo.put_key(b"jobs/lock/b", "first", 0xb);
    for (key, lease) in
        [("jobs/lock/a", 0xa), ("jobs/lock/-c", -0xc), ("other/a", 0xb), ("plain/0", 0)]
    {
        solo.put_key(key.as_bytes(), "later", lease);
    }
    solo.put_key(b"jobs/lock/b", "proclaimed", 0xb);
    let queues = BrowseRequest { grouping: Grouping::Queues.into(), ..Default::default() };
    let [queue] = &solo.browse(&queues).unwrap().entries[..] else { panic!("one queue") };
    assert_eq!((&queue.name[..], &queue.value[..]), (&b"jobs/lock/"[..], &b"proclaimed"[..]));
    assert_eq!((queue.keys, queue.lease, queue.create_revision), (3, 0xb, created as u64));
}

#[test]
fn missing_revisions_and_malformed_requests_are_rejected() {
    let mut solo = ready(ClientLimits::default());
    solo.fill(3, 1);
    let compact = Request::Compact(pb::CompactionRequest { revision: 3, physical: false });
    solo.call::<pb::CompactionResponse>(compact).unwrap();
    for (revision, error) in [(2, StoreError::Compacted), (9, StoreError::FutureRevision)] {
        let request = BrowseRequest { revision, ..Default::default() };
        assert_eq!(solo.browse(&request), Err(error.into()));
    }
    for request in [
        BrowseRequest { search: vec![b'a'; 257].into(), ..Default::default() },
        BrowseRequest { separator: vec![b'a'; 17].into(), ..Default::default() },
        BrowseRequest { grouping: 3, ..Default::default() },
    ] {
        assert_matches!(solo.browse(&request), Err(Error::MalformedMessage(_)));
    }
}

#[test]
fn a_key_has_the_start_of_its_value_and_a_folder_has_none() {
    let mut solo = ready(ClientLimits::default());
    solo.put_key(b"a", "on", 0);
    solo.put_key(b"b/c", "off", 0);
    solo.fill(1, 1_000);

    let entries = solo.browse(&BrowseRequest::default()).unwrap().entries;
    assert_eq!(Vec::from_iter(entries.iter().map(|entry| entry.value.len())), [2, 0, 128]);
    assert_eq!(entries[0].value, "on");
}
