//! Tests of leases, locks and elections.

use std::assert_matches;

use super::*;
use crate::proto::v3electionpb::{CampaignRequest, LeaderRequest, LeaderResponse};
use crate::proto::v3lockpb::{LockRequest, LockResponse};
use crate::store::LEASE_BYTES;
use crate::types::{Command, LeaseCommand};

impl SoloCluster {
    pub(super) fn grant(&mut self, id: i64, ttl: i64) {
        self.call::<()>(Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl })).unwrap();
    }

    /// Advances the clock until all leases have expired. Returns how long that took.
    pub(super) fn expire_all(&mut self) -> u64 {
        let began_ms = self.now_ms;
        while self.service.replica.store().lease_count() > 0 && self.now_ms < began_ms + 60_000 {
            self.run(25);
        }
        self.now_ms - began_ms
    }
}

fn revoke(id: i64) -> CallInput {
    CallInput::open(HEAD, Request::LeaseRevoke(pb::LeaseRevokeRequest { id }))
}

#[test]
fn a_lease_deletes_its_keys_at_one_revision_soon_after_its_time_to_live() {
    let mut solo = ready(ClientLimits::default());
    solo.grant(1, 20);
    let puts = (0..3000).map(|key| Request::Put(pb::PutRequest { lease: 1, ..put(key, 1) }));
    solo.call_all(HEAD, puts.collect());
    solo.fill(1, 1);
    (0..100).for_each(|_| drop(solo.run(100)));
    solo.input(STREAM, CallInput::open(HEAD, Request::LeaseKeepAlive(Default::default())));
    solo.run(0);
    solo.input(
        STREAM,
        CallInput::Messages(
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
    let mut solo = ready(ClientLimits::default());
    solo.grant(1, 5);
    solo.run(300);
    solo.run(3_600_000);
    assert!((4_000..5_000).contains(&solo.expire_all()));
}

#[test]
fn a_lock_passes_over_waiters_that_were_cancelled_or_lost_their_lease() {
    let mut solo = ready(ClientLimits::default());
    (1..=4).for_each(|id| solo.grant(id, 60));
    for (lease, slot) in (1..).zip([1, 2, 3, STREAM]) {
        solo.input(
            slot,
            CallInput::open(HEAD, Request::Lock(LockRequest { name: "a".into(), lease })),
        );
    }
    assert_matches!(solo.run(1)[..], [(call, CallOutput::Last(_))] if call == id(1));
    solo.input(1, CallInput::Close);
    solo.run(0);
    solo.input(0, revoke(3));
    assert_matches!(solo.run(1)[..], [_, (_, CallOutput::End(Err(Error::SessionExpired)))]);
    solo.input(2, CallInput::Close);
    assert_eq!(solo.read::<LockResponse>(1), []);
    solo.input(0, revoke(1));
    assert_eq!(solo.read::<LockResponse>(1)[0].key, "a/4");
    solo.input(STREAM, CallInput::Close);
    assert!(solo.service.holds_no_resources());
}

#[test]
fn an_observer_gets_each_value_of_each_leader() {
    let mut solo = ready(ClientLimits::default());
    (1..=2).for_each(|id| solo.grant(id, 60));
    let request = LeaderRequest { name: "a".into() };
    assert_eq!(solo.call::<()>(Request::Leader(request.clone())), Err(Error::NoElectedLeader));
    solo.input(STREAM, CallInput::open(HEAD, Request::Observe(request)));
    let campaign = |lease, value: &'static str| {
        CallInput::open(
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
    let mut solo = ready(ClientLimits::default());
    (1..=2).for_each(|id| solo.grant(id, 60));
    for (lease, slot) in [(1, 1), (2, 2), (2, STREAM)] {
        solo.input(
            slot,
            CallInput::open(HEAD, Request::Lock(LockRequest { name: "a".into(), lease })),
        );
    }
    solo.run(1);
    solo.input(2, CallInput::Close);
    solo.input(0, revoke(1));
    assert_eq!(solo.read::<LockResponse>(1)[0].key, "a/2");
}

/// Opens a call in slot [`STREAM`], and runs `between` after each of its time slices. Returns the
/// response and the number of time slices.
fn in_time_slices(
    solo: &mut SoloCluster,
    request: Request,
    mut between: impl FnMut(&mut SoloCluster, usize),
) -> (Response, usize) {
    solo.input(STREAM, CallInput::open(HEAD, request));
    solo.service.serve_reads(vec![id(STREAM)], solo.now_ms);
    for slices in 1.. {
        assert!(solo.service.has_work());
        solo.service.run_next(solo.now_ms);
        if let Some(ServiceAction::Output(_, CallOutput::End(result))) = solo.service.poll() {
            return (result.unwrap().unwrap(), slices);
        }
        between(solo, slices);
    }
    unreachable!()
}

#[test]
fn the_keys_of_a_lease_are_listed_in_time_slices_and_at_one_revision() {
    let mut solo = ready(ClientLimits { keys_per_slice: 4, ..ClientLimits::default() });
    solo.grant(1, 60);
    let leased = |key| pb::PutRequest { lease: 1, ..put(key, 1) };
    solo.call_all(HEAD, (0..40).map(|key| Request::Put(leased(key))).collect());
    let request = Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: 1, keys: true });
    let (response, slices) = in_time_slices(&mut solo, request, |solo, slice| {
        let store = solo.service.replica.tamper_with_store();
        let Request::Txn(attach) = txn(Operation::RequestPut(leased(39 + slice % 2 * slice)))
        else {
            panic!()
        };
        store.apply(&Command::Delete { key: put(slice * 7 % 40, 0).key });
        store.apply(&Command::Txn(Box::new(attach)));
        store.replay(Command::Compact(store.revision()));
    });
    let Response::LeaseTimeToLive(response) = response else { panic!("{response:?}") };
    assert_eq!(response.keys, (0..40).map(|key| put(key, 0).key).collect::<Vec<_>>());
    assert!(response.header.unwrap().revision == 41 && slices >= 19, "{slices}");
}

#[test]
fn leases_are_listed_in_time_slices_and_once_while_they_are_renewed() {
    let mut solo = ready(ClientLimits { keys_per_slice: 4, ..ClientLimits::default() });
    let ids: Vec<i64> = (-20..=20).rev().filter(|id| *id != 0).collect();
    ids.iter().for_each(|id| solo.grant(*id, 100 - id));
    solo.run(500);
    let list = || Request::LeaseLeases(pb::LeaseLeasesRequest {});
    let by_expiry: pb::LeaseLeasesResponse = solo.call(list()).unwrap();
    assert!(by_expiry.leases.iter().map(|it| it.id).eq(ids.iter().copied()));
    let (response, slices) = in_time_slices(&mut solo, list(), |solo, slice| {
        let renewal = LeaseCommand::Renew(vec![ids[slice], ids[39 - slice]]);
        solo.service.replica.tamper_with_store().apply(&Command::Lease(renewal));
    });
    let Response::LeaseLeases(mut response) = response else { panic!("{response:?}") };
    response.leases.sort_by_key(|it| -it.id);
    assert_eq!((response.leases, slices), (by_expiry.leases, 19));
}

#[test]
fn a_renewal_that_the_leader_has_received_goes_before_the_tick_and_queued_writes() {
    let mut solo = ready(ClientLimits::default());
    solo.grant(1, 3);
    solo.input(STREAM, CallInput::open(HEAD, Request::LeaseKeepAlive(Default::default())));
    let left_ms = |solo: &SoloCluster| {
        let replica = &solo.service.replica;
        replica.lease_left_ms(replica.store().lease(1).expect("the lease lives"))
    };
    while left_ms(&solo) >= 25 {
        solo.run(25);
    }
    // Fill the write queue, and run no time slice before the tick that would expire the lease.
    let delete =
        pb::DeleteRangeRequest { key: vec![1; MAX_KEY_BYTES].into(), ..Default::default() };
    for slot in STREAM + 1..STREAM + 17_000 {
        solo.input(slot, CallInput::open(HEAD, Request::DeleteRange(delete.clone())));
    }
    let renewal = Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 1 });
    solo.input(STREAM, CallInput::Messages(vec![renewal]));
    let outputs = solo.run(50);
    assert_matches!(outputs[..], [(_, CallOutput::Receive), (_, CallOutput::More(_)), ..]);
    assert!(left_ms(&solo) > 2_900);
}

#[test]
fn leases_without_keys_stop_neither_the_puts_nor_the_locks_of_others() {
    let solo =
        SoloCluster::new(ClientLimits { bcrypt_cost: 4, ..ClientLimits::default() }, 4 << 20)
            .ready();
    let (mut solo, alice) = super::auth::enable_auth(solo);
    let root = solo.login("root", "secret").unwrap();
    let grant = || Request::LeaseGrant(pb::LeaseGrantRequest { id: 0, ttl: 3_600 });

    let head = CallHead { credential: alice.clone(), ..HEAD };
    for _ in 0..200 {
        if solo.call_all(head.clone(), vec![grant(); 100]).iter().any(Result::is_err) {
            break;
        }
    }
    assert_eq!(solo.call_as(alice.clone(), grant()), Err(Error::TooManyEmptyLeases));

    assert_eq!(solo.call_as(alice.clone(), Request::Put(put(0, 100))), Ok(()));
    assert_eq!(
        solo.call_as(root, Request::Lock(LockRequest { name: "l".into(), lease: 0 })),
        Ok(())
    );
    let store = solo.service.replica.store();
    let owned_by =
        |name| store.lease_ids().filter(|id| store.lease_owner(*id) == Some(name)).count();
    assert_eq!((owned_by("root"), owned_by("alice")), (1, store.lease_count() - 1));

    let expiring = super::plain_keys::plain(KeyVerb::Put, "k?ttl=60");
    assert_eq!(solo.call_as(alice, expiring), Ok(()), "a key lease has no such limit");
}

#[test]
fn without_access_control_leases_are_rejected_only_before_they_would_stop_puts() {
    const LIMIT_BYTES: usize = 4 << 20;
    let lock = || Request::Lock(LockRequest { name: "l".into(), lease: 0 });

    for (key_percent, lease_percent, process_percent, expected) in [
        (0, 70, 0, Ok(())),
        (0, 76, 0, Err(Error::TooManyEmptyLeases)),
        (50, 28, 0, Err(Error::TooManyEmptyLeases)),
        (60, 18, 0, Ok(())),
        // The process itself and its buffers take most of a small memory limit.
        (0, 28, 80, Err(Error::TooManyEmptyLeases)),
    ] {
        let mut solo = SoloCluster::new(ClientLimits::default(), LIMIT_BYTES).ready();
        let store = solo.service.replica.tamper_with_store();
        for key in 0.. {
            if store.present_bytes() >= LIMIT_BYTES * key_percent / 100 {
                break;
            }
            let pb::PutRequest { key, value, .. } = put(key, 10_000);
            store.replay(Command::Set { key, value });
        }
        for id in 1..=LIMIT_BYTES * lease_percent / 100 / LEASE_BYTES {
            // Negative ids cannot collide with those that the server chooses, which are positive.
            let id = -(id as i64);
            store.replay(Command::Lease(LeaseCommand::Grant { id, ttl_s: 3_600 }));
        }

        let resident =
            crate::replica::ReplicaInput::ResidentMemory(LIMIT_BYTES * process_percent / 100);
        solo.service.replica_input(resident, solo.now_ms);

        let case = format!("{key_percent}% keys, {lease_percent}% leases");
        assert_eq!(solo.call::<()>(lock()), expected, "{case}");
        assert_eq!(solo.call::<()>(Request::Put(put(999, 100))), Ok(()), "{case}");
    }
}
