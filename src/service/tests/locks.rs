//! Tests of `Lock` and `Campaign` calls that are cancelled or fail.

use std::assert_matches;

use super::*;
use crate::proto::v3electionpb::CampaignRequest;
use crate::proto::v3lockpb::{LockRequest, UnlockRequest};
use crate::replica::{self, RequestFailure};
use crate::types::{Command, LockClaim};

fn lock(lease: i64) -> Request {
    Request::Lock(LockRequest { name: "a".into(), lease })
}

fn campaign(lease: i64) -> Request {
    Request::Campaign(CampaignRequest { name: "a".into(), lease, value: "value".into() })
}

fn unlock(key: &'static str) -> CallInput {
    CallInput::open(HEAD, Request::Unlock(UnlockRequest { key: key.into() }))
}

/// Returns a server with the leases 1 and 2, where lease 1 holds the lock.
fn locked() -> SoloCluster {
    let mut solo = ready(ClientLimits::default());
    (1..=2).for_each(|id| solo.grant(id, 60));
    solo.call::<()>(lock(1)).unwrap();
    solo
}

impl SoloCluster {
    fn has(&self, key: &str) -> bool {
        self.service.replica.store().get(key.as_bytes()).is_some()
    }

    /// Takes one step: executes an action of the replica, runs one time slice, or advances the
    /// replica.
    fn step(&mut self) {
        let service = &mut self.service;
        let now_ms = self.now_ms;
        match service.replica.poll() {
            Some(replica::ReplicaAction::Write { queue, .. }) => {
                service.replica_input(replica::ReplicaInput::DiskDone(queue), now_ms)
            }
            Some(_) => {}
            None if service.has_work() => service.run_next(now_ms),
            None => drop(service.advance(now_ms, |_, _| {})),
        }
    }

    /// Fails the writes in the replica's queue, as the loss of a leader does.
    fn fail_writes(&mut self, failure: RequestFailure) {
        let calls = self.service.replica.drop_queued_writes();
        assert_eq!(calls.len(), 1);
        self.service.on_failed(calls, failure, self.now_ms);
    }
}

#[test]
fn a_call_that_is_cancelled_at_any_step_leaves_the_queue() {
    for (request, unlocks_at) in [(lock(2), 0), (lock(2), 12), (campaign(2), 4)] {
        let mut was_granted = false;
        for steps in 0..40 {
            let mut solo = locked();
            solo.input(1, CallInput::open(HEAD, request.clone()));
            for step in 0..steps {
                if step == unlocks_at {
                    solo.input(2, unlock("a/1"));
                }
                solo.step();
            }
            solo.input(1, CallInput::Cancel);
            was_granted =
                solo.run(1).iter().any(|(_, output)| matches!(output, CallOutput::Last(_)));
            assert!(!solo.has("a/2") && solo.service.holds_no_resources(), "after {steps} steps");
        }
        assert!(was_granted, "the last cancellation comes after the grant");
    }
}

#[test]
fn a_granted_call_keeps_the_lock_whenever_another_one_with_its_lease_is_cancelled() {
    for (cancelled, granted) in [(1, 2), (2, 1)] {
        for steps in 0..30 {
            let mut solo = locked();
            (1..=2).for_each(|slot| solo.input(slot, CallInput::open(HEAD, lock(2))));
            solo.input(3, unlock("a/1"));
            (0..steps).for_each(|_| solo.step());
            solo.input(cancelled, CallInput::Cancel);
            let is_grant =
                |(call, output): &_| *call == id(granted) && matches!(output, CallOutput::Last(_));
            assert!(solo.run(1).iter().any(is_grant));
            solo.input(granted, CallInput::Close);
            solo.run(1);
            assert!(solo.has("a/2"), "after {steps} steps");
        }
    }
}

#[test]
fn a_withdrawal_is_repeated_until_it_is_applied() {
    let mut solo = locked();
    solo.input(1, CallInput::open(HEAD, lock(2)));
    solo.run(1);
    solo.input(1, CallInput::Cancel);
    for failure in RequestFailure::VARIANTS {
        solo.fail_writes(*failure);
        solo.now_ms += 20;
        assert!(solo.service.next_deadline_ms() <= solo.now_ms && solo.has("a/2"));
        solo.service.tick(solo.now_ms);
    }
    solo.run(1);
    assert!(!solo.has("a/2"));
}

#[test]
fn a_claim_with_an_unknown_outcome_has_no_effect_after_its_withdrawal() {
    let mut solo = locked();
    solo.input(1, CallInput::open(HEAD, lock(2)));
    solo.service.run_next(solo.now_ms);
    solo.fail_writes(RequestFailure::OutcomeUnknown);
    // This call's claim is logged after the withdrawal, which begins a new epoch. So the call has
    // to claim again.
    solo.input(2, CallInput::open(HEAD, Request::Lock(LockRequest { name: "b".into(), lease: 2 })));
    assert_matches!(solo.run(1)[..], [(_, CallOutput::End(Err(_))), (_, CallOutput::Last(_))]);
    let late = LockClaim { key: "a/2".into(), lease: 2, ..LockClaim::default() };
    solo.service.replica.request_write(id(1), Command::Claim(Box::new(late)), solo.now_ms);
    solo.run(1);
    assert!(!solo.has("a/2") && solo.has("b/2"));
}

#[test]
fn repeated_calls_of_a_holder_take_no_memory() {
    let mut solo = locked();
    let bytes = solo.service.replica.store().present_bytes();
    for _ in 0..10 {
        assert!(solo.call_all(HEAD, vec![lock(1); 10]).iter().all(Result::is_ok));
        assert!(solo.service.replica.store().present_bytes() <= bytes);
    }
    solo.input(1, CallInput::open(HEAD, lock(1)));
    solo.run(1);
    solo.input(1, CallInput::Cancel);
    solo.run(1);
    assert!(solo.has("a/1"));
}
