//! Counts the allocations of the hot paths, from the envelope of a request to the response.

use super::*;

const CALLS: usize = 500;
/// The allocations that are allowed for a whole batch of calls, whose few vectors grow by doubling.
const BATCH_ALLOCATIONS: u64 = 80;

/// Returns the number of allocations for a batch of calls, after warming the server up with the
/// same calls.
fn allocations(solo: &mut SoloCluster, request: impl Fn(usize) -> Request) -> u64 {
    let mut count = 0;
    // A key's list of older versions grows by doubling. Only the last round is counted: it adds the
    // sixth older version, which needs no growth.
    for _ in 0..7 {
        let requests: Vec<_> = (0..CALLS).map(|key| CallInput::open(HEAD, request(key))).collect();
        let counted = allocation_counter::measure(|| {
            for (slot, request) in requests.into_iter().enumerate() {
                solo.input(slot, request);
            }
            let outputs = solo.run(1);
            let succeeded = outputs.iter().filter(|(_, it)| matches!(it, CallOutput::End(Ok(_))));
            assert_eq!(succeeded.count(), CALLS);
        });
        count = counted.count_total;
    }
    count
}

#[test]
fn a_put_allocates_only_its_version() {
    // The requests are cloned from these, so their buffers are already shared, as they are after
    // decoding.
    let puts: Vec<_> = (0..CALLS).map(|key| put(key, 64)).collect();
    let count =
        allocations(&mut ready(ClientLimits::default()), |key| Request::Put(puts[key].clone()));
    assert!(count <= CALLS as u64 + BATCH_ALLOCATIONS, "{count}");
}

#[test]
fn a_get_allocates_nothing() {
    let mut solo = ready(ClientLimits::default());
    solo.fill(CALLS, 64);
    let range = |key| RangeRequest { key: put(key, 0).key, ..Default::default() };
    let count = allocations(&mut solo, |key| Request::Range(range(key)));
    assert!(count <= BATCH_ALLOCATIONS, "{count}");
    let get = |key| api::GetRequest { key: format!("k{key:05}"), stale: false };
    let count = allocations(&mut solo, |key| Request::Get(get(key)));
    assert!(count <= BATCH_ALLOCATIONS, "{count}");
}
