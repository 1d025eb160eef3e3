//! Scenarios in which clients renew leases at all members.

use super::cluster::TestCluster;
use crate::rpc::{CallEvent, SimCall, SimCredential};
use crate::server::ProcessInput;
use crate::workload::SimRequestId;
use mokv::proto::authpb::UserAddOptions;
use mokv::proto::etcdserverpb as pb;
use mokv::service::Request;
use mokv::store::{AuthError, ROOT};

const MEMBERS: usize = 5;
/// The number of clients that keep renewing a lease. They go round-robin, with one renewal every 5
/// ms.
const CLIENTS: usize = 200;

/// A keep-alive stream: the machine of its member, and the id of its call.
type KeepAliveCall = (usize, SimRequestId);

fn renewal() -> Request {
    Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 1 })
}

impl TestCluster {
    fn open_renewals(&mut self, client: usize, at: usize) -> KeepAliveCall {
        let stream = (at, self.world.open(at, SimCall::new(client as u8, renewal())));
        self.renew(stream);
        self.run_until("the first renewal is answered", |cluster| cluster.answers(stream) == 1);
        stream
    }

    fn renew(&mut self, (at, call): KeepAliveCall) {
        self.world.send_input(at, ProcessInput::Continue(call, Some(Box::new(renewal()))));
    }

    fn answers(&self, (_, call): KeepAliveCall) -> usize {
        self.world.sessions.scripted[&call].len()
    }
}

#[test]
fn a_fleet_shares_commits_and_a_thread_that_goes_round_five_members_waits_only_at_first() {
    let mut cluster = TestCluster::settled(MEMBERS);
    cluster.call(0, Request::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 600 }));
    let thread = Vec::from_iter((0..MEMBERS).map(|at| cluster.open_renewals(CLIENTS, at)));
    let fleet = Vec::from_iter((0..CLIENTS).map(|it| cluster.open_renewals(it, it % MEMBERS)));
    cluster.run_for(1_000);

    let mut round_robin = fleet.iter().cycle();
    let mut step = |cluster: &mut TestCluster| {
        cluster.renew(*round_robin.next().expect("a cycle has no end"));
        cluster.run_for(5);
    };
    let entries = |cluster: &TestCluster| cluster.replica(cluster.leader()).status().commit.0;
    let before = entries(&cluster);
    (0..CLIENTS).for_each(|_| step(&mut cluster));
    let logged = entries(&cluster) - before;
    assert!(logged < 70, "{logged} entries for {CLIENTS} renewals");

    let mut waits = 0;
    for stream in thread.iter().cycle().take(100) {
        let answers = cluster.answers(*stream);
        let began_us = cluster.world.now_us;
        cluster.renew(*stream);
        while cluster.answers(*stream) == answers {
            step(&mut cluster);
        }
        waits += usize::from(cluster.world.now_us - began_us > 25_000);
    }
    assert!(waits <= MEMBERS, "{waits} of its renewals have waited");
}

/// Returns a cluster with access control enabled, and with lease 1 attached to a key. The user
/// `root` may renew the lease. The user `ann` may not, because she lacks permission for that key.
fn with_guarded_lease() -> TestCluster {
    let mut cluster = TestCluster::settled(3);
    let user = |name: &str| {
        let options = Some(UserAddOptions { no_password: true });
        let name = name.into();
        Request::UserAdd(pb::AuthUserAddRequest { name, options, ..Default::default() })
    };

    for request in [
        Request::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 600 }),
        Request::Put(pb::PutRequest { key: "a".into(), lease: 1, ..Default::default() }),
        user("ann"),
        user(ROOT),
        Request::UserGrantRole(pb::AuthUserGrantRoleRequest {
            user: ROOT.into(),
            role: ROOT.into(),
        }),
        Request::AuthEnable(pb::AuthEnableRequest {}),
    ] {
        cluster.call(0, request);
    }
    cluster.run_for(1_000);
    cluster
}

/// The result of a renewal reveals only whether it was permitted. So the two followers serve users
/// with different permissions, which makes a mix-up of their results visible.
#[test]
fn the_renewals_of_two_followers_in_one_entry_get_their_own_results() {
    let mut cluster = with_guarded_lease();
    let users = Vec::from_iter(cluster.followers().into_iter().zip([ROOT, "ann"]));

    let mut calls = Vec::new();
    for client in 0..40 {
        for (at, user) in users.repeat(3) {
            let rpc =
                SimCall::new(client, renewal()).with_credential(SimCredential::Certificate(user));
            let call = cluster.world.open(at, rpc);
            cluster.renew((at, call));
            calls.push((user, call));
        }
        cluster.run_for(1);
    }
    cluster.run_for(1_000);

    for (user, call) in calls {
        match (user, &cluster.world.sessions.scripted[&call][..]) {
            (ROOT, [CallEvent::Message(_)]) => {}
            ("ann", [CallEvent::End(Err(error))]) => {
                assert_eq!(*error, AuthError::PermissionDenied.into());
            }
            (_, replies) => panic!("the renewal of {user} gets {replies:?}"),
        }
    }
}
