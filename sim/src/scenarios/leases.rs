//! Scenarios in which clients renew leases at all members.

use super::cluster::Cluster;
use crate::rpc::{Reply, Rpc};
use crate::server::Input;
use crate::workload::RequestId;
use mokv::proto::etcdserverpb as pb;
use mokv::service::Request;
use prost::Message;

const MEMBERS: usize = 5;
/// The clients of the fleet. One of them renews every 5 ms.
const CLIENTS: usize = 200;

/// A stream of renewals, and its member.
type Stream = (usize, RequestId);

fn renewal() -> Request {
    Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 1 })
}

impl Cluster {
    fn open_renewals(&mut self, client: usize, at: usize) -> Stream {
        let stream = (at, self.world.open(at, Rpc::new(client as u8, renewal())));
        self.renew(stream);
        self.run_until("the first renewal is answered", |cluster| cluster.answers(stream) == 1);
        stream
    }

    fn renew(&mut self, (at, call): Stream) {
        self.world.tell(at, Input::Continue(call, Some(Box::new(renewal()))));
    }

    fn answers(&self, (_, call): Stream) -> usize {
        self.world.sessions.scripted[&call].len()
    }
}

#[test]
fn a_fleet_shares_commits_and_a_thread_that_goes_round_five_members_waits_only_at_first() {
    let mut cluster = Cluster::settled(MEMBERS);
    cluster.call(0, Request::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 600 }));
    let thread = Vec::from_iter((0..MEMBERS).map(|at| cluster.open_renewals(CLIENTS, at)));
    let fleet = Vec::from_iter((0..CLIENTS).map(|it| cluster.open_renewals(it, it % MEMBERS)));
    cluster.run_for(1_000);

    let mut turns = fleet.iter().cycle();
    let mut step = |cluster: &mut Cluster| {
        cluster.renew(*turns.next().expect("a cycle has no end"));
        cluster.run_for(5);
    };
    let entries = |cluster: &Cluster| cluster.replica(cluster.leader()).status().commit.0;
    let before = entries(&cluster);
    (0..CLIENTS).for_each(|_| step(&mut cluster));
    let logged = entries(&cluster) - before;
    assert!(logged < 70, "{logged} entries for {CLIENTS} renewals");

    let mut waits = 0;
    for stream in thread.iter().cycle().take(100) {
        let (answers, began_us) = (cluster.answers(*stream), cluster.world.now_us);
        cluster.renew(*stream);
        while cluster.answers(*stream) == answers {
            step(&mut cluster);
        }
        waits += usize::from(cluster.world.now_us - began_us > 25_000);
    }
    assert!(waits <= MEMBERS, "{waits} of its renewals have waited");
}

#[test]
fn the_renewals_of_two_followers_in_one_entry_get_their_own_results() {
    let mut cluster = Cluster::settled(3);
    let followers = cluster.followers();

    // Lease N lives for N hundred seconds.
    let renewal = |id| Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id });
    let mut streams = Vec::new();
    for (id, at) in (1..=6).zip(followers.repeat(3)) {
        cluster.call(at, Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 100 * id }));
        streams.push((id, (at, cluster.world.open(at, Rpc::new(id as u8, renewal(id))))));
    }

    for round in 1..=20 {
        for &(id, (at, call)) in &streams {
            cluster.world.tell(at, Input::Continue(call, Some(Box::new(renewal(id)))));
        }
        cluster.run_until("all are answered", |cluster| {
            streams.iter().all(|(_, stream)| cluster.answers(*stream) == round)
        });
    }
    for (id, (_, call)) in streams {
        for response in &cluster.world.sessions.scripted[&call] {
            let Reply::Message(message) = response else { panic!("the stream has ended") };
            let renewed = pb::LeaseKeepAliveResponse::decode(message.clone()).expect("it decodes");
            assert_eq!((renewed.id, renewed.ttl), (id, 100 * id));
        }
    }
}
