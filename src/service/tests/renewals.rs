//! Tests deferred lease renewals. Stream `n` uses call slot `n`, and has its own client address.

use super::*;

/// Two leases that will not expire during a test.
const LEASE: i64 = 1;
const OTHER_LEASE: i64 = 2;
/// A lease that has under a second left when a test begins.
const SHORT_LEASE: i64 = 3;

impl SoloCluster {
    /// Opens a keep-alive stream, and completes its first renewal, which is never deferred.
    fn open_renewals(&mut self, slot: usize) {
        let client = (slot as u32).to_be_bytes().into();
        let request = Request::LeaseKeepAlive(Default::default());
        self.input(slot, CallInput::open(CallHead { client, ..HEAD }, request));
        self.renew(slot, LEASE);
        assert_eq!(self.answered(0), [slot]);
    }

    fn renew(&mut self, slot: usize, id: i64) {
        let request = Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id });
        self.input(slot, CallInput::Messages(vec![request]));
    }

    /// Advances the clock, and returns the slot of each renewal that got a response.
    fn answered(&mut self, elapsed_ms: u64) -> Vec<usize> {
        let mut slots = Vec::new();
        for (call, output) in self.run(elapsed_ms) {
            if let CallOutput::More(Response::LeaseKeepAlive(responses)) = output {
                slots.extend(responses.0.iter().map(|_| call.slot as usize));
                self.input(call.slot as usize, CallInput::Credit);
            }
        }
        slots
    }

    fn pass(&mut self, duration_ms: u64) {
        (0..duration_ms / 10).for_each(|_| assert!(self.answered(10).is_empty()));
    }

    fn left_ms(&self, id: i64) -> u64 {
        let replica = &self.service.replica;
        replica.lease_left_ms(replica.store().lease(id).expect("the lease lives"))
    }
}

/// Returns a server with this many keep-alive streams, whose next renewals can be deferred.
fn with_streams(streams: usize) -> SoloCluster {
    let mut solo = ready(ClientLimits::default());
    solo.grant(LEASE, 60);
    solo.grant(OTHER_LEASE, 60);
    solo.grant(SHORT_LEASE, 3);
    (0..streams).for_each(|slot| solo.open_renewals(slot));
    solo.pass(2_500);
    solo
}

/// Returns a server that has just proposed a renewal of stream 0, and has deferred one of stream 1.
/// Stream 2 is idle.
fn with_deferred() -> SoloCluster {
    let mut solo = with_streams(3);
    solo.renew(0, LEASE);
    assert_eq!(solo.answered(0), [0], "a lone renewal leaves at once");
    solo.renew(1, LEASE);
    assert!(solo.answered(1).is_empty());
    solo
}

#[test]
fn the_renewals_of_a_fleet_share_their_commits() {
    const STREAMS: usize = 500;
    let mut solo = with_streams(STREAMS);
    let mut answers = Vec::new();
    for slot in 0..STREAMS {
        solo.renew(slot, LEASE);
        answers.push(solo.answered(2).len());
    }
    answers.push(solo.answered(100).len());

    answers.retain(|count| *count > 0);
    assert_eq!(answers.iter().sum::<usize>(), STREAMS);
    assert_eq!(answers.len(), 11, "{answers:?}");
}

#[test]
fn a_deferred_renewal_leaves_at_the_deadline_that_the_service_names() {
    let mut solo = with_deferred();
    let due_ms = solo.now_ms + 99;
    while solo.answered(solo.service.next_deadline_ms() - solo.now_ms).is_empty() {}
    assert_eq!(solo.now_ms, due_ms);
}

#[test]
fn a_deferred_renewal_leaves_with_a_write_and_when_its_member_stops() {
    let mut solo = with_deferred();
    solo.input(STREAM, CallInput::open(HEAD, Request::Put(put(0, 1))));
    assert_eq!(solo.answered(0), [1]);

    solo.renew(2, LEASE);
    assert!(solo.answered(0).is_empty());
    solo.service.drain(solo.now_ms);
    assert_eq!(solo.answered(0), [2]);
}

#[test]
fn no_renewal_waits_on_a_new_stream_or_soon_after_an_answer_to_its_address() {
    let mut solo = with_deferred();
    solo.renew(0, LEASE);
    assert_eq!(solo.answered(0), [0, 1]);
    solo.open_renewals(3);

    solo.renew(3, LEASE);
    assert!(solo.answered(0).is_empty(), "the first answer of a stream does not count");
}

#[test]
fn no_renewal_waits_if_its_lease_ends_soon_even_behind_a_deferred_one() {
    for (slot, lease, expected) in
        [(2, SHORT_LEASE, [2, 1]), (1, SHORT_LEASE, [1, 1]), (2, 404, [2, 1])]
    {
        let mut solo = with_deferred();
        assert!(solo.left_ms(SHORT_LEASE) < 1_000);
        solo.renew(slot, lease);
        assert_eq!(solo.answered(0), expected);
    }
}

#[test]
fn a_deferred_renewal_counts_although_its_stream_ends() {
    for end in [CallInput::Close, CallInput::Cancel, CallInput::Messages(Vec::new())] {
        let mut solo = with_streams(2);
        solo.renew(0, OTHER_LEASE);
        assert_eq!(solo.answered(0), [0]);
        solo.renew(1, LEASE);
        solo.answered(0);
        assert!(solo.left_ms(LEASE) < 58_000);

        solo.input(1, end);
        solo.answered(0);
        assert!(solo.left_ms(LEASE) > 59_900);
    }
}

#[test]
fn a_request_that_arrives_during_the_commit_of_deferred_ones_gets_its_own() {
    let mut solo = with_deferred();
    solo.now_ms += 99;
    solo.service.tick(solo.now_ms);
    solo.renew(1, SHORT_LEASE);

    assert_eq!(solo.answered(0), [1]);
    assert!(solo.left_ms(SHORT_LEASE) < 1_000);
    assert_eq!(solo.answered(0), [1]);
    assert!(solo.left_ms(SHORT_LEASE) > 2_900);
}
