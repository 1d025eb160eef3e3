//! Scenarios with several candidates for one lock.

use super::cluster::Cluster;
use crate::rpc::Rpc;
use mokv::proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use mokv::proto::v3lockpb::LockRequest;
use mokv::service::Request;

#[test]
fn a_candidate_gets_the_lock_from_its_holder_and_not_from_one_that_gives_up() {
    let mut cluster = Cluster::settled(3);
    let [_, _, last] = [1, 2, 3].map(|lease| {
        cluster.call(0, Request::LeaseGrant(LeaseGrantRequest { id: lease, ttl: 600 }));
        let lock = Request::Lock(LockRequest { name: "lock".into(), lease });
        let call = cluster.world.open(lease as usize - 1, Rpc::new(0, lock));
        cluster.run_for(100);
        call
    });
    for (lease, is_granted) in [(2, false), (1, true)] {
        cluster.call(0, Request::LeaseRevoke(LeaseRevokeRequest { id: lease }));
        cluster.run_for(100);
        let is_answered = !cluster.world.sessions.scripted[&last].is_empty();
        assert_eq!(is_answered, is_granted, "the last candidate, after the end of lease {lease}");
    }
    cluster.finish(last).expect("it has the lock");
}
