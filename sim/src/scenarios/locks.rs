//! Scenarios in which clients wait for a lock, or stop waiting for it.

use super::cluster::TestCluster;
use crate::rpc::SimCall;
use crate::values::lock_key;
use mokv::proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use mokv::proto::v3lockpb::LockRequest;
use mokv::service::{Error, Request};

#[test]
fn a_candidate_gets_the_lock_from_its_holder_and_not_from_one_that_gives_up() {
    let mut cluster = TestCluster::settled(3);
    let [_, _, last] = [1, 2, 3].map(|lease| {
        cluster.call(0, Request::LeaseGrant(LeaseGrantRequest { id: lease, ttl: 600 }));
        let lock = Request::Lock(LockRequest { name: "lock".into(), lease });
        let call = cluster.world.open(lease as usize - 1, SimCall::new(0, lock));
        cluster.run_for(100);
        call
    });
    for (lease, is_granted) in [(2, false), (1, true)] {
        cluster.call(0, Request::LeaseRevoke(LeaseRevokeRequest { id: lease }));
        cluster.run_for(100);
        let is_answered = !cluster.world.sessions.scripted[&last].is_empty();
        assert_eq!(is_answered, is_granted, "the last candidate, after the end of lease {lease}");
    }
    cluster.await_call(last).expect("it has the lock");
}

#[test]
fn a_call_with_an_unknown_outcome_leaves_no_lock_behind() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let followers = cluster.followers();
    cluster.call(leader, Request::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 600 }));

    // Without its followers, the leader appends the lock request to its log, but cannot commit it
    // before the call ends.
    followers.iter().for_each(|at| cluster.stop(*at));
    let lock = Request::Lock(LockRequest { name: "lock".into(), lease: 1 });
    let call = cluster.world.open(leader, SimCall::new(0, lock));
    assert_eq!(cluster.await_call(call), Err(Error::OutcomeUnknown));

    // The former leader has the longer log, so it wins the election and commits the lock request
    // after all.
    let before = cluster.world.invariants.model().revision();
    cluster.start(followers[0]);
    cluster.run_until("the key is created and deleted", |it| {
        it.world.invariants.model().revision() == before + 2
    });
    assert_eq!(cluster.world.invariants.model().get(&lock_key(b"lock", 1), i64::MAX), None);
}
