//! Tests of leases, locks and elections.

use super::*;
use crate::proto::v3electionpb::{CampaignRequest, LeaderRequest, LeaderResponse};
use crate::proto::v3lockpb::{LockRequest, LockResponse};

impl Solo {
    pub(super) fn grant(&mut self, id: i64, ttl: i64) {
        self.call::<()>(Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl })).unwrap();
    }

    /// Lets time pass until there is no lease. Returns how long that took.
    fn expire_all(&mut self) -> u64 {
        let began_ms = self.now_ms;
        while self.service.replica.store().leases().len() > 0 && self.now_ms < began_ms + 60_000 {
            self.run(25);
        }
        self.now_ms - began_ms
    }
}

fn revoke(id: i64) -> Input {
    Input::Open(HEAD, Request::LeaseRevoke(pb::LeaseRevokeRequest { id }))
}

#[test]
fn a_lease_deletes_its_keys_at_one_revision_soon_after_its_time_to_live() {
    let mut solo = ready(Limits::default());
    solo.grant(1, 20);
    let puts = (0..3000).map(|key| Request::Put(pb::PutRequest { lease: 1, ..put(key, 1) }));
    solo.call_all(HEAD, puts.collect());
    solo.fill(1, 1);
    (0..100).for_each(|_| drop(solo.run(100)));
    solo.input(STREAM, Input::Open(HEAD, Request::LeaseKeepAlive(Default::default())));
    solo.run(0);
    solo.input(
        STREAM,
        Input::Messages(
            [1, 2].map(|id| Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id })).into(),
        ),
    );
    assert!(solo.read::<pb::LeaseKeepAliveResponse>(0).iter().map(|it| it.ttl).eq([20, 0]));
    let took_ms = solo.expire_all();
    assert!((20_000..20_400).contains(&took_ms), "{took_ms}");
    let store = solo.service.replica.store();
    assert_eq!((store.len(), store.revision().0), (1, 3003));
}

#[test]
fn a_jump_of_the_clock_expires_no_lease() {
    let mut solo = ready(Limits::default());
    solo.grant(1, 5);
    solo.run(300);
    solo.run(3_600_000);
    assert!((4_000..5_000).contains(&solo.expire_all()));
}

#[test]
fn a_lock_passes_over_waiters_that_were_cancelled_or_lost_their_lease() {
    let mut solo = ready(Limits::default());
    (1..=4).for_each(|id| solo.grant(id, 60));
    for (lease, slot) in (1..).zip([1, 2, 3, STREAM]) {
        solo.input(slot, Input::Open(HEAD, Request::Lock(LockRequest { name: "a".into(), lease })));
    }
    assert!(matches!(solo.run(1)[..], [(call, Output::Last(_))] if call == id(1)));
    solo.input(1, Input::Close);
    solo.run(0);
    solo.input(0, revoke(3));
    assert!(matches!(solo.run(1)[..], [_, (_, Output::End(Err(Error::SessionExpired)))]));
    solo.input(2, Input::Close);
    assert_eq!(solo.read::<LockResponse>(1), []);
    solo.input(0, revoke(1));
    assert_eq!(solo.read::<LockResponse>(1)[0].key, "a/4");
    solo.input(STREAM, Input::Close);
    assert!(solo.service.is_at_rest());
}

#[test]
fn an_observer_gets_each_value_of_each_leader() {
    let mut solo = ready(Limits::default());
    (1..=2).for_each(|id| solo.grant(id, 60));
    let request = LeaderRequest { name: "a".into() };
    assert_eq!(solo.call::<()>(Request::Leader(request.clone())), Err(Error::NoElectedLeader));
    solo.input(STREAM, Input::Open(HEAD, Request::Observe(request)));
    let campaign = |lease, value: &'static str| {
        Input::Open(
            HEAD,
            Request::Campaign(CampaignRequest { name: "a".into(), lease, value: value.into() }),
        )
    };
    let mut seen = Vec::new();
    for (slot, input) in
        [campaign(1, "x"), campaign(2, "z"), campaign(1, "y"), revoke(1)].into_iter().enumerate()
    {
        solo.input(slot, input);
        seen.extend(solo.read::<LeaderResponse>(1).into_iter().map(|it| it.kv.unwrap().value));
    }
    assert_eq!(seen, ["x", "y", "z"]);
}

#[test]
fn a_retried_lock_survives_the_cancellation_of_its_first_call() {
    let mut solo = ready(Limits::default());
    (1..=2).for_each(|id| solo.grant(id, 60));
    for (lease, slot) in [(1, 1), (2, 2), (2, STREAM)] {
        solo.input(slot, Input::Open(HEAD, Request::Lock(LockRequest { name: "a".into(), lease })));
    }
    solo.run(1);
    solo.input(2, Input::Close);
    solo.input(0, revoke(1));
    assert_eq!(solo.read::<LockResponse>(1)[0].key, "a/2");
}
