//! Runs the bootstrap Paxos under random partitions, crashes and delays, and checks that the
//! servers agree on one cluster.
//!
//! The simulated servers have no gossip and no Raft. Once a server has entered a cluster, it only
//! responds to state requests as a member.
//!
//! "Seed" has two meanings here. `seed` is the number from which a run derives its random choices.
//! `seeds` are the servers that each server contacts first. A server's index, `at`, also serves as
//! its name and its address.
#![allow(missing_docs, reason = "the name of a search says what it checks")]

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::bootstrap_participants::BootstrapSettings;
use super::bootstrap_paxos::{ABSENT_SERVERS_WAIT_MS, BootstrapPaxos};
use super::bootstrap_quorum::BootstrapQuorum;
use super::discovery::SeedDiscovery;
use super::join_decision::{JoinEvidence, SearchStep, next_step};
use crate::prng::Prng;
use crate::replica::action::BootstrappedCluster;
use crate::replica::config::BootstrapPolicy;
use crate::replica::seeds::ResolvedSeeds;
use crate::replica::wait_reason::ClusterWaitReason;
use crate::types::{
    AcceptorState, ClusterId, ClusterMember, Configuration, DiscoveryReply, DiscoveryRequest,
    JoinedState, LifecycleState, NodeId, RestoredCopy, RestoredState, ServerDescription,
};

/// The number of random runs of each search.
const RANDOM_SEEDS: u64 = 120;
const TICK_MS: u64 = 100;
/// The length of the initial phase, in which servers start and faults are injected.
const FAULTS_MS: u64 = 30_000;
/// The time by which all servers must have a cluster.
const END_MS: u64 = FAULTS_MS + 60_000;
/// An arbitrary nonzero hash that identifies the backup from which all restored servers in this
/// simulation come.
const ORIGIN: u64 = 7;

/// One simulated server.
struct SimulatedJoiner {
    own: ServerDescription,
    /// The state of its restored data, or `None` if it is empty.
    copy: Option<RestoredState>,
    /// The Paxos acceptor state that survives a crash.
    disk: AcceptorState,
    /// The number of times it has started. Events for an earlier process are ignored.
    incarnation: u32,
    /// The state of its running process: the last reason for waiting, the Paxos state, and the
    /// responses of other servers. `None` while the server is down, and once it has a cluster.
    search: Option<Box<(Option<ClusterWaitReason>, BootstrapPaxos, SeedDiscovery)>>,
    /// The cluster that it has entered.
    cluster_choice: Option<BootstrappedCluster>,
    /// The server's side of a network partition. Only servers with the same number reach each
    /// other.
    partition: u64,
}

/// One process of a server: the server's index, and the number of times it had started.
type JoinerProcess = (usize, u32);

enum BootstrapEvent {
    /// The server with this index starts a new process.
    Start(usize),
    Tick(JoinerProcess),
    /// The process's write of this acceptor state becomes durable.
    Stored(JoinerProcess, AcceptorState),
    /// A request from the process arrives at the server with this index.
    Request(JoinerProcess, usize, Bytes),
    /// The process receives the response of the server with this index, or `None` if the exchange
    /// failed.
    Response(JoinerProcess, usize, Option<Bytes>),
    Fault,
}

/// One simulation of a bootstrap.
struct BootstrapRun {
    bootstrap: BootstrapPolicy,
    /// The number of seeds. Every server uses the servers with the lowest indexes as its seeds.
    seeds: usize,
    loses_disks: bool,
    /// The maximum duration of a disk write.
    disk_ms: u64,
    servers: Vec<SimulatedJoiner>,
    /// The pending events, by due time and a random number that breaks ties.
    events: BTreeMap<(u64, u64), BootstrapEvent>,
    prng: Prng,
    now_ms: u64,
}

impl BootstrapRun {
    fn new(seed: u64, bootstrap: BootstrapPolicy, count: usize, seeds: usize) -> BootstrapRun {
        let mut run = BootstrapRun {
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
            let member = ClusterMember { peer_addr: name.clone(), rpc_addr: name.clone(), name };
            let own = ServerDescription::new(NodeId(node), member);
            let disk = AcceptorState::default();
            run.servers.push(SimulatedJoiner {
                own,
                copy: None,
                disk,
                incarnation: 0,
                search: None,
                cluster_choice: None,
                partition: 0,
            });
            let latest_ms = FAULTS_MS >> run.prng.below(10);
            run.schedule(latest_ms, BootstrapEvent::Start(at));
        }

        for _ in 0..1 << run.prng.below(7) {
            run.schedule(FAULTS_MS, BootstrapEvent::Fault);
        }
        run
    }

    /// Gives restored data to the first server and to some others. The data has one of two states,
    /// chosen at random.
    fn restored(mut self) -> BootstrapRun {
        for (at, server) in self.servers.iter_mut().enumerate() {
            if at == 0 || self.prng.below(3) > 0 {
                let state = RestoredState { hash: self.prng.below(2), ..RestoredState::default() };
                server.copy = Some(state);
            }
        }
        self
    }

    fn schedule(&mut self, max_delay_ms: u64, event: BootstrapEvent) {
        self.events
            .insert((self.now_ms + self.prng.below(max_delay_ms), self.prng.next_u64()), event);
    }

    fn send(&mut self, event: BootstrapEvent) {
        let is_slow = self.now_ms < FAULTS_MS && self.prng.below(8) == 0;
        self.schedule(if is_slow { 4_000 } else { 20 }, event);
    }

    fn reaches(&mut self, from: usize, to: usize) -> bool {
        let is_open =
            self.servers[from].partition == self.servers[to].partition && self.prng.below(16) > 0;
        is_open || self.now_ms >= FAULTS_MS
    }

    /// Runs until all servers have a cluster. Returns the clusters that have a majority of their
    /// voters.
    fn run(&mut self) -> BTreeSet<ClusterId> {
        while self.servers.iter().any(|server| server.cluster_choice.is_none())
            && self.now_ms < END_MS
        {
            let ((at_ms, _), event) =
                self.events.pop_first().expect("a server that searches ticks");
            self.now_ms = at_ms;
            self.handle(event);
        }
        self.viable()
    }

    /// Returns the clusters that a majority of their voters has entered. Asserts that the members
    /// of each cluster have the same first configuration.
    fn viable(&self) -> BTreeSet<ClusterId> {
        let found = || {
            self.servers
                .iter()
                .filter_map(|server| Some((server.own.id, server.cluster_choice.as_ref()?)))
        };
        let mut viable = BTreeSet::new();
        for (_, BootstrappedCluster { cluster, initial_configuration: first, .. }) in found() {
            let Some(first) = first else { continue };
            let members = Vec::from_iter(found().filter(|(_, choice)| choice.cluster == *cluster));
            assert!(members.iter().all(|(_, choice)| {
                choice
                    .initial_configuration
                    .as_ref()
                    .is_none_or(|configuration| configuration == first)
            }));
            let voters = members.iter().filter(|(node, _)| first.contains(*node)).count();
            viable.extend((voters > first.voters.len() / 2).then_some(*cluster));
        }
        viable
    }

    /// Asserts that all servers enter the same cluster, and that its initial members begin with the
    /// same state.
    fn assert_agrees(mut self, seed: u64) {
        let viable = self.run();
        let waiting =
            self.servers.iter().map(|server| server.search.as_ref().map(|search| &search.0));
        let clusters = Vec::from_iter(
            self.servers
                .iter()
                .map(|server| server.cluster_choice.as_ref().map(|choice| choice.cluster)),
        );
        let agree = clusters.iter().all(|cluster| cluster.as_ref() == viable.first());
        assert!(
            viable.len() == 1 && agree,
            "seed {seed}: {clusters:?} {:?}",
            Vec::from_iter(waiting)
        );
        let holders = self.servers.iter().filter(|server| {
            server
                .cluster_choice
                .as_ref()
                .is_some_and(|choice| choice.initial_configuration.is_some())
        });
        let states = BTreeSet::from_iter(holders.map(|server| server.copy.map(|copy| copy.hash)));
        assert_eq!(states.len(), 1, "seed {seed}: the founders begin with different states");
    }

    fn handle(&mut self, event: BootstrapEvent) {
        let now_ms = self.now_ms;
        match event {
            BootstrapEvent::Start(at) => self.start(at),
            BootstrapEvent::Tick(process) => self.tick(process),
            BootstrapEvent::Stored(process @ (at, _), acceptor) => {
                if let Some((_, paxos, discovery)) = self.search(process) {
                    paxos.stored(discovery, now_ms);
                    self.servers[at].disk = acceptor;
                }
            }
            BootstrapEvent::Request(from, to, bytes) => {
                let requester = DiscoveryRequest::from_bytes(&bytes).expect("it is a question");
                let answer =
                    self.reaches(from.0, to).then(|| self.answer(to, &requester)).flatten();
                self.send(BootstrapEvent::Response(
                    from,
                    to,
                    answer.map(DiscoveryReply::into_bytes),
                ));
            }
            BootstrapEvent::Response(process, from, bytes) => {
                let bytes = bytes.filter(|_| self.reaches(from, process.0));
                let answer = bytes
                    .map(|encoded| DiscoveryReply::from_bytes(&encoded).expect("it is an answer"));
                if let Some((_, paxos, discovery)) = self.search(process) {
                    paxos.handle_response(&from.to_string(), answer.as_ref(), discovery);
                    discovery.record_response(&from.to_string(), answer, now_ms);
                }
            }
            BootstrapEvent::Fault => self.inject_fault(),
        }
    }

    fn start(&mut self, at: usize) {
        let cluster = ClusterId(self.prng.next_u64().max(1));
        let seed = self.prng.next_u64();
        let server = &mut self.servers[at];
        let settings = BootstrapSettings {
            own: server.own.clone(),
            copy: server.copy.map(|state| RestoredCopy {
                origin: ORIGIN,
                state: Some(state),
                ..RestoredCopy::default()
            }),
            bootstrap: self.bootstrap,
            bootstrap_ban: None,
            is_non_voter: false,
            admits_only_seeds: false,
            restore_quorum: match self.bootstrap {
                BootstrapPolicy::Majority(count) if server.copy.is_some() => {
                    Some(BootstrapQuorum::Listed(count))
                }
                BootstrapPolicy::Together(count) if server.copy.is_some() => {
                    Some(BootstrapQuorum::Expected(count))
                }
                _ => None,
            },
            reservations: Vec::new(),
            cluster,
            wait_ms: ABSENT_SERVERS_WAIT_MS,
            seed,
        };

        let mut discovery = SeedDiscovery::new(server.own.id, at.to_string());
        let others = (0..self.seeds).filter(|seed| *seed != at);
        discovery.set_seeds(ResolvedSeeds {
            resolved: others.map(|other| vec![other.to_string()]).collect(),
            ..ResolvedSeeds::default()
        });

        let paxos = BootstrapPaxos::new(settings, server.disk.clone());
        server.search = Some((None, paxos, discovery).into());
        server.incarnation += 1;
        let process = (at, server.incarnation);
        self.schedule(TICK_MS, BootstrapEvent::Tick(process));
    }

    fn tick(&mut self, process @ (at, _): JoinerProcess) {
        let now_ms = self.now_ms;

        // Once faults have ended, simulate the leader's dial of each voter in its configuration.
        let node = self.servers[at].own.id;
        let mut choices = self.servers.iter().filter_map(|server| server.cluster_choice.as_ref());
        let named = choices.find(|choice| {
            choice.initial_configuration.as_ref().is_some_and(|first| first.contains(node))
        });
        let named = named.map(|choice| choice.cluster).filter(|_| now_ms >= FAULTS_MS);

        let Some((waiting, paxos, discovery)) = self.search(process) else { return };
        let evidence = JoinEvidence { dialed_by: named, ..JoinEvidence::default() };
        let progress = next_step(paxos, discovery, &evidence, now_ms);
        if let SearchStep::Wait(reason) = &progress {
            *waiting = Some(reason.clone());
        }

        for (to, bytes) in paxos.due_requests(discovery, &BTreeMap::new(), now_ms) {
            self.send(BootstrapEvent::Request(
                process,
                to.parse().expect("it is an address"),
                bytes,
            ));
        }
        self.schedule(TICK_MS, BootstrapEvent::Tick(process));

        match progress {
            SearchStep::Store(acceptor) => self.store(process, acceptor),
            SearchStep::Enter(found) => {
                self.servers[at].search = None;
                self.servers[at].cluster_choice = Some(found);
                self.isolate(at);
            }
            SearchStep::Wait(_) => {}
        }
    }

    fn store(&mut self, process @ (at, _): JoinerProcess, acceptor: AcceptorState) {
        // Paxos is most at risk while only some servers have accepted a proposal. Randomly timed
        // faults would rarely hit that short window, so inject a partition when a server accepts.
        if acceptor.accepted == acceptor.promised && self.prng.below(2) == 0 {
            self.isolate(at);
        }
        self.schedule(self.disk_ms, BootstrapEvent::Stored(process, acceptor));
    }

    /// With probability 1/2, partitions the server `at` from the rest and crashes some of the
    /// others, so that they remember its ballot only from their disks.
    fn isolate(&mut self, at: usize) {
        if self.now_ms < FAULTS_MS && self.prng.below(2) == 0 {
            for other in 0..self.servers.len() {
                self.servers[other].partition = u64::from(other == at);
                if other != at && self.prng.below(2) == 0 {
                    self.crash(other);
                }
            }
        }
    }

    /// Returns the response of the server `at` to a state request, or `None` if it is down.
    fn answer(&mut self, at: usize, requester: &DiscoveryRequest) -> Option<DiscoveryReply> {
        let now_ms = self.now_ms;
        let server = &self.servers[at];
        if let Some(found) = &server.cluster_choice {
            let restored = self.servers.iter().filter(|other| other.copy.is_some());
            let holders = restored.filter_map(|other| {
                other
                    .cluster_choice
                    .as_ref()
                    .filter(|choice| choice.initial_configuration.is_some())
            });
            // Report the backup's hash if the cluster was created from the backup, even if this
            // server started empty. The simulation has no Raft, but a real leader would have
            // replicated the restored data to it.
            let origin = holders
                .filter(|choice| choice.cluster == found.cluster)
                .map(|_| ORIGIN)
                .next()
                .unwrap_or(0);
            let state = JoinedState {
                origin,
                has_leader: now_ms >= FAULTS_MS && self.viable().contains(&found.cluster),
                ..JoinedState::new(found.cluster, &Configuration::default())
            };
            return Some(server.own.in_state(LifecycleState::Member(state)).into());
        }

        let process = (at, server.incarnation);
        let (_, paxos, discovery) = self.search(process)?;
        let (answer, acceptor) = paxos.handle_request(requester, discovery, now_ms);
        if let Some(acceptor) = acceptor {
            self.store(process, acceptor);
        }
        Some(answer)
    }

    fn inject_fault(&mut self) {
        let at = self.prng.below(self.servers.len() as u64) as usize;
        match self.prng.below(3) {
            0 => self.servers.iter_mut().for_each(|server| server.partition = self.prng.below(2)),
            1 => self.servers.iter_mut().for_each(|server| server.partition = 0),
            _ => self.crash(at),
        }
    }

    fn crash(&mut self, at: usize) {
        let server = &mut self.servers[at];
        if server.search.take().is_some() {
            if self.loses_disks && self.prng.below(3) == 0 {
                server.own.id = NodeId(self.prng.next_u64().max(1));
                server.disk = AcceptorState::default();
            }
            let max_delay_ms = 8_000 >> self.prng.below(8);
            self.schedule(max_delay_ms, BootstrapEvent::Start(at));
        }
    }

    /// Returns the state of a process, or `None` if it has crashed or has entered a cluster.
    fn search(
        &mut self,
        (at, incarnation): JoinerProcess,
    ) -> Option<&mut (Option<ClusterWaitReason>, BootstrapPaxos, SeedDiscovery)> {
        let server = &mut self.servers[at];
        if server.incarnation != incarnation {
            return None;
        }
        server.search.as_deref_mut()
    }
}

/// Returns a run of two to five servers that all have the same initial member list.
fn listed(seed: u64) -> BootstrapRun {
    let count = 2 + seed as usize % 4;
    BootstrapRun::new(seed, BootstrapPolicy::Majority(count), count, count)
}

/// Returns a run that expects three servers, with up to two additional servers and at least two
/// seeds.
fn expected(seed: u64) -> BootstrapRun {
    let count = 3 + seed as usize % 3;
    BootstrapRun::new(
        seed,
        BootstrapPolicy::Together(3),
        count,
        2 + seed as usize / 3 % (count - 1),
    )
}

pub fn listed_servers_bootstrap_one_cluster() {
    (0..RANDOM_SEEDS).for_each(|seed| listed(seed).assert_agrees(seed));
}

pub fn expected_and_spare_servers_bootstrap_one_cluster() {
    (0..RANDOM_SEEDS).for_each(|seed| expected(seed).assert_agrees(seed));
}

pub fn restored_and_empty_servers_bootstrap_one_cluster_with_one_state() {
    for seed in 0..RANDOM_SEEDS {
        // The first server is restored from a backup, and every other server has it as a seed. If
        // most servers are empty and never reach it, they may rightly create an empty cluster,
        // which would fail this test. So in that case restore all servers.
        let mut run = if seed % 2 == 0 { listed(seed / 2) } else { expected(seed / 2) }.restored();
        let empty = run.servers.iter().filter(|server| server.copy.is_none()).count();
        if empty > run.servers.len() / 2 {
            run.servers.iter_mut().for_each(|server| server.copy = Some(RestoredState::default()));
        }
        run.assert_agrees(seed);
    }
}

pub fn three_initial_members_that_lose_their_disks_never_create_two_viable_clusters() {
    for seed in 0..RANDOM_SEEDS {
        let bootstrap =
            if seed % 2 == 0 { BootstrapPolicy::Majority(3) } else { BootstrapPolicy::Together(3) };
        let mut run =
            BootstrapRun { loses_disks: true, ..BootstrapRun::new(seed, bootstrap, 3, 3) };
        assert!(run.run().len() <= 1, "seed {seed}");
        assert!(
            run.servers.iter().any(|server| server.cluster_choice.is_some()),
            "seed {seed}: no entry is chosen"
        );
    }
}
