//! Runs the bootstrap Paxos under random partitions, crashes and delays, and checks that the servers agree on one cluster.
//!
//! The simulated servers have no gossip and no Raft. Once a server has entered a cluster, it only responds to state requests as a member.
#![allow(missing_docs, reason = "the name of a search says what it checks")]

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::discovery::Discovery;
use super::electorate::Electorate;
use super::founding::{Founder, Founding, WAIT_MS};
use super::joining::{Evidence, SearchStep, next_step};
use crate::prng::Prng;
use crate::replica::action::Founded;
use crate::replica::config::Bootstrap;
use crate::replica::seeds::Seeds;
use crate::replica::waiting::Waiting;
use crate::types::{
    Acceptor, ClusterId, Configuration, CopyState, Member, MemberState, NodeId, RestoredCopy,
    ServerInfo, ServerState, StateReply, StateRequest,
};

const SEEDS: u64 = 120;
const TICK_MS: u64 = 100;
/// The length of the initial phase, in which servers start and faults are injected.
const FAULTS_MS: u64 = 30_000;
/// The time by which all servers must have a cluster.
const END_MS: u64 = FAULTS_MS + 60_000;
const ORIGIN: u64 = 7;

struct Server {
    own: ServerInfo,
    /// The state of its restored data, or `None` if it is empty.
    copy: Option<CopyState>,
    disk: Acceptor,
    /// The number of times it has started. Events for an earlier process are ignored.
    life: u32,
    search: Option<Box<(Option<Waiting>, Founding, Discovery)>>,
    found: Option<Founded>,
    /// The server's side of a network partition. Only servers with the same number reach each other.
    side: u64,
}

/// One process of a server: the server's index, and the number of times it had started.
type Process = (usize, u32);

enum Event {
    Start(usize),
    Tick(Process),
    Stored(Process, Acceptor),
    Question(Process, usize, Bytes),
    Answer(Process, usize, Option<Bytes>),
    Fault,
}

struct Run {
    bootstrap: Bootstrap,
    /// The number of seeds. Every server uses the servers with the lowest indexes as its seeds.
    seeds: usize,
    loses_disks: bool,
    /// The maximum duration of a disk write.
    disk_ms: u64,
    servers: Vec<Server>,
    events: BTreeMap<(u64, u64), Event>,
    prng: Prng,
    now_ms: u64,
}

impl Run {
    fn new(seed: u64, bootstrap: Bootstrap, count: usize, seeds: usize) -> Run {
        let mut run = Run {
            bootstrap,
            seeds,
            loses_disks: false,
            disk_ms: 1 << (seed % 12),
            servers: Vec::new(),
            events: BTreeMap::new(),
            prng: Prng::new(seed),
            now_ms: 0,
        };

        for at in 0..count {
            let node = run.prng.next_u64().max(1);
            let name = at.to_string();
            let member = Member { peer_addr: name.clone(), rpc_addr: name.clone(), name };
            let own = ServerInfo::new(NodeId(node), member);
            let disk = Acceptor::default();
            run.servers.push(Server {
                own,
                copy: None,
                disk,
                life: 0,
                search: None,
                found: None,
                side: 0,
            });
            let latest_ms = FAULTS_MS >> run.prng.below(10);
            run.plan(latest_ms, Event::Start(at));
        }

        for _ in 0..1 << run.prng.below(7) {
            run.plan(FAULTS_MS, Event::Fault);
        }
        run
    }

    /// Gives restored data to the first server and to some others. The data has one of two states, chosen at random.
    fn restored(mut self) -> Run {
        for (at, server) in self.servers.iter_mut().enumerate() {
            if at == 0 || self.prng.below(3) > 0 {
                let state = CopyState { hash: self.prng.below(2), ..CopyState::default() };
                server.copy = Some(state);
            }
        }
        self
    }

    fn plan(&mut self, most_ms: u64, event: Event) {
        self.events.insert((self.now_ms + self.prng.below(most_ms), self.prng.next_u64()), event);
    }

    fn send(&mut self, event: Event) {
        let is_slow = self.now_ms < FAULTS_MS && self.prng.below(8) == 0;
        self.plan(if is_slow { 4_000 } else { 20 }, event);
    }

    fn reaches(&mut self, from: usize, to: usize) -> bool {
        let is_open = self.servers[from].side == self.servers[to].side && self.prng.below(16) > 0;
        is_open || self.now_ms >= FAULTS_MS
    }

    /// Runs until all servers have a cluster. Returns the clusters that have a majority of their voters.
    fn run(&mut self) -> BTreeSet<ClusterId> {
        while self.servers.iter().any(|it| it.found.is_none()) && self.now_ms < END_MS {
            let ((at_ms, _), event) =
                self.events.pop_first().expect("a server that searches ticks");
            self.now_ms = at_ms;
            self.happen(event);
        }
        self.viable()
    }

    fn viable(&self) -> BTreeSet<ClusterId> {
        let found = || self.servers.iter().filter_map(|it| Some((it.own.id, it.found.as_ref()?)));
        let mut viable = BTreeSet::new();
        for (_, Founded { cluster, first, .. }) in found() {
            let Some(first) = first else { continue };
            let members = Vec::from_iter(found().filter(|(_, it)| it.cluster == *cluster));
            assert!(members.iter().all(|(_, it)| it.first.as_ref().is_none_or(|it| it == first)));
            let voters = members.iter().filter(|(node, _)| first.contains(*node)).count();
            viable.extend((voters > first.voters.len() / 2).then_some(*cluster));
        }
        viable
    }

    /// Asserts that all servers enter the same cluster, and that its initial members begin with the same state.
    fn assert_agrees(mut self, seed: u64) {
        let viable = self.run();
        let waiting = self.servers.iter().map(|it| it.search.as_ref().map(|it| &it.0));
        let clusters =
            Vec::from_iter(self.servers.iter().map(|it| it.found.as_ref().map(|it| it.cluster)));
        let agree = clusters.iter().all(|it| it.as_ref() == viable.first());
        assert!(
            viable.len() == 1 && agree,
            "seed {seed}: {clusters:?} {:?}",
            Vec::from_iter(waiting)
        );
        let holders =
            self.servers.iter().filter(|it| it.found.as_ref().is_some_and(|it| it.first.is_some()));
        let states = BTreeSet::from_iter(holders.map(|it| it.copy.map(|it| it.hash)));
        assert_eq!(states.len(), 1, "seed {seed}: the founders begin with different states");
    }

    fn happen(&mut self, event: Event) {
        let now_ms = self.now_ms;
        match event {
            Event::Start(at) => self.start(at),
            Event::Tick(process) => self.tick(process),
            Event::Stored(process @ (at, _), acceptor) => {
                if let Some((_, founding, discovery)) = self.search(process) {
                    founding.stored(discovery, now_ms);
                    self.servers[at].disk = acceptor;
                }
            }
            Event::Question(from, to, bytes) => {
                let asker = StateRequest::from_bytes(&bytes).expect("it is a question");
                let answer = self.reaches(from.0, to).then(|| self.answer(to, &asker)).flatten();
                self.send(Event::Answer(from, to, answer.map(StateReply::into_bytes)));
            }
            Event::Answer(process, from, bytes) => {
                let bytes = bytes.filter(|_| self.reaches(from, process.0));
                let answer = bytes.map(|it| StateReply::from_bytes(&it).expect("it is an answer"));
                if let Some((_, founding, discovery)) = self.search(process) {
                    founding.answered(&from.to_string(), answer.as_ref(), discovery);
                    discovery.answered(&from.to_string(), answer, now_ms);
                }
            }
            Event::Fault => self.strike(),
        }
    }

    fn start(&mut self, at: usize) {
        let cluster = ClusterId(self.prng.next_u64().max(1));
        let seed = self.prng.next_u64();
        let server = &mut self.servers[at];
        let founder = Founder {
            own: server.own.clone(),
            copy: server.copy.map(|state| RestoredCopy {
                origin: ORIGIN,
                state: Some(state),
                ..RestoredCopy::default()
            }),
            bootstrap: self.bootstrap,
            bootstrap_ban: None,
            is_non_voter: false,
            guards_copy: false,
            restores: match self.bootstrap {
                Bootstrap::Majority(count) if server.copy.is_some() => {
                    Some(Electorate::Listed(count))
                }
                Bootstrap::Together(count) if server.copy.is_some() => {
                    Some(Electorate::Expected(count))
                }
                _ => None,
            },
            seats: Vec::new(),
            cluster,
            wait_ms: WAIT_MS,
            seed,
        };

        let mut discovery = Discovery::new(server.own.id, at.to_string());
        let others = (0..self.seeds).filter(|seed| *seed != at);
        discovery.resolved(Seeds {
            resolved: others.map(|it| vec![it.to_string()]).collect(),
            ..Seeds::default()
        });

        let founding = Founding::new(founder, server.disk.clone());
        server.search = Some((None, founding, discovery).into());
        server.life += 1;
        let process = (at, server.life);
        self.plan(TICK_MS, Event::Tick(process));
    }

    fn tick(&mut self, process @ (at, _): Process) {
        let now_ms = self.now_ms;

        // Once faults have ended, simulate the leader's dial of each voter in its configuration.
        let node = self.servers[at].own.id;
        let mut founded = self.servers.iter().filter_map(|it| it.found.as_ref());
        let named = founded.find(|it| it.first.as_ref().is_some_and(|it| it.contains(node)));
        let named = named.map(|it| it.cluster).filter(|_| now_ms >= FAULTS_MS);

        let Some((waiting, founding, discovery)) = self.search(process) else { return };
        let evidence = Evidence { named_by: named, ..Evidence::default() };
        let progress = next_step(founding, discovery, &evidence, now_ms);
        if let SearchStep::Wait(reason) = &progress {
            *waiting = Some(reason.clone());
        }

        for (to, bytes) in founding.questions(discovery, &BTreeMap::new(), now_ms) {
            self.send(Event::Question(process, to.parse().expect("it is an address"), bytes));
        }
        self.plan(TICK_MS, Event::Tick(process));

        match progress {
            SearchStep::Store(acceptor) => self.store(process, acceptor),
            SearchStep::Enter(found) => {
                self.servers[at].search = None;
                self.servers[at].found = Some(found);
                self.isolate(at);
            }
            SearchStep::Wait(_) => {}
        }
    }

    fn store(&mut self, process @ (at, _): Process, acceptor: Acceptor) {
        // Randomly timed faults would rarely hit the short window in which only some servers have accepted an entry, so inject one here.
        if acceptor.accepted == acceptor.promised && self.prng.below(2) == 0 {
            self.isolate(at);
        }
        self.plan(self.disk_ms, Event::Stored(process, acceptor));
    }

    /// With probability 1/2, partitions the server `at` from the rest and crashes some of the others, so that they remember its ballot only from their disks.
    fn isolate(&mut self, at: usize) {
        if self.now_ms < FAULTS_MS && self.prng.below(2) == 0 {
            for other in 0..self.servers.len() {
                self.servers[other].side = u64::from(other == at);
                if other != at && self.prng.below(2) == 0 {
                    self.crash(other);
                }
            }
        }
    }

    fn answer(&mut self, at: usize, asker: &StateRequest) -> Option<StateReply> {
        let now_ms = self.now_ms;
        let server = &self.servers[at];
        if let Some(found) = &server.found {
            let restored = self.servers.iter().filter(|it| it.copy.is_some());
            let holders =
                restored.filter_map(|it| it.found.as_ref().filter(|it| it.first.is_some()));
            // In a real cluster, the leader replicates the restored state to all members. So all of them report the backup's hash.
            let origin = holders
                .filter(|it| it.cluster == found.cluster)
                .map(|_| ORIGIN)
                .next()
                .unwrap_or(0);
            let state = MemberState {
                origin,
                has_leader: now_ms >= FAULTS_MS && self.viable().contains(&found.cluster),
                ..MemberState::new(found.cluster, &Configuration::default())
            };
            return Some(server.own.in_state(ServerState::Member(state)).into());
        }

        let process = (at, server.life);
        let (_, founding, discovery) = self.search(process)?;
        let (answer, acceptor) = founding.answer(asker, discovery, now_ms);
        acceptor.into_iter().for_each(|acceptor| self.store(process, acceptor));
        Some(answer)
    }

    fn strike(&mut self) {
        let at = self.prng.below(self.servers.len() as u64) as usize;
        match self.prng.below(3) {
            0 => self.servers.iter_mut().for_each(|server| server.side = self.prng.below(2)),
            1 => self.servers.iter_mut().for_each(|server| server.side = 0),
            _ => self.crash(at),
        }
    }

    fn crash(&mut self, at: usize) {
        let server = &mut self.servers[at];
        if server.search.take().is_some() {
            if self.loses_disks && self.prng.below(3) == 0 {
                server.own.id = NodeId(self.prng.next_u64().max(1));
                server.disk = Acceptor::default();
            }
            let most_ms = 8_000 >> self.prng.below(8);
            self.plan(most_ms, Event::Start(at));
        }
    }

    fn search(
        &mut self,
        (at, life): Process,
    ) -> Option<&mut (Option<Waiting>, Founding, Discovery)> {
        let server = Some(&mut self.servers[at]).filter(|server| server.life == life)?;
        server.search.as_deref_mut()
    }
}

fn listed(seed: u64) -> Run {
    let count = 2 + seed as usize % 4;
    Run::new(seed, Bootstrap::Majority(count), count, count)
}

/// Returns a run that expects three servers, with up to two additional servers and at least two seeds.
fn expected(seed: u64) -> Run {
    let count = 3 + seed as usize % 3;
    Run::new(seed, Bootstrap::Together(3), count, 2 + seed as usize / 3 % (count - 1))
}

pub fn listed_servers_found_one_cluster() {
    (0..SEEDS).for_each(|seed| listed(seed).assert_agrees(seed));
}

pub fn expected_and_spare_servers_found_one_cluster() {
    (0..SEEDS).for_each(|seed| expected(seed).assert_agrees(seed));
}

pub fn restored_and_empty_servers_found_one_cluster_with_one_state() {
    for seed in 0..SEEDS {
        // The first server is restored, and is a seed of all. A majority of empty servers that never reaches it could legitimately bootstrap an empty cluster, so rule that case out.
        let mut run = if seed % 2 == 0 { listed(seed / 2) } else { expected(seed / 2) }.restored();
        let empty = run.servers.iter().filter(|it| it.copy.is_none()).count();
        if empty > run.servers.len() / 2 {
            run.servers.iter_mut().for_each(|it| it.copy = Some(CopyState::default()));
        }
        run.assert_agrees(seed);
    }
}

pub fn founders_of_three_that_lose_their_disks_never_give_two_clusters_with_a_majority() {
    for seed in 0..SEEDS {
        let bootstrap = if seed % 2 == 0 { Bootstrap::Majority(3) } else { Bootstrap::Together(3) };
        let mut run = Run { loses_disks: true, ..Run::new(seed, bootstrap, 3, 3) };
        assert!(run.run().len() <= 1, "seed {seed}");
        assert!(run.servers.iter().any(|it| it.found.is_some()), "seed {seed}: no entry is chosen");
    }
}
