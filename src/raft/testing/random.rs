//! Runs a Raft cluster through random actions and faults while checking its safety properties. Then
//! ends the faults, and checks that the cluster recovers.
//!
//! Each seed gives one history. `RAFT_SEEDS=from..to make scenarios TESTS=raft::` selects other
//! seeds.

use super::cluster::{Cluster, batch, configuration, default_config};
use crate::prng::Prng;
use crate::raft::{ApplyLimit, Config, Raft, RoleName};
use crate::types::{Index, NodeId};

/// The number of actions before the failures end.
const ACTIONS: usize = 800;
/// The maximum number of rounds of ticks and deliveries that the cluster may take to recover.
const RECOVERY_ROUNDS: usize = 4_000;
const MAX_SERVERS: u64 = 5;

pub fn random_histories_are_safe_and_recover() {
    let (first, last) = match std::env::var("RAFT_SEEDS") {
        Ok(range) => {
            let (first, last) = range.split_once("..").expect("RAFT_SEEDS is from..to");
            (first.parse().expect("a number"), last.parse().expect("a number"))
        }
        Err(_) => (0, 200),
    };
    for seed in first..last {
        let outcome = std::panic::catch_unwind(|| RandomHistory::new(seed).run());
        if let Err(panic) = outcome {
            eprintln!("the history of seed {seed} went wrong");
            std::panic::resume_unwind(panic);
        }
    }
}

struct RandomHistory {
    prng: Prng,
    cluster: Cluster,
    /// The number of servers. Their ids start at 1. Some may join the cluster later.
    server_count: u64,
    /// The percentage of actions that are failures. It differs between histories.
    fault_percent: u64,
    /// The context number of the latest read request.
    last_read_context: u64,
}

impl RandomHistory {
    fn new(seed: u64) -> RandomHistory {
        let mut prng = Prng::new(seed);
        let config = Config {
            max_inflight_appends: 1 + prng.below(4) as usize,
            max_append_bytes: 40 + prng.below(200) as usize,
            max_inflight_bytes: 100 + prng.below(1000) as usize,
            ..default_config()
        };
        let mut cluster = Cluster::new(config, seed);
        let server_count = 3 + prng.below(MAX_SERVERS - 2);
        let voters: Vec<u64> = (1..=1 + prng.below(server_count)).collect();
        for id in 1..=server_count {
            let initial = if voters.contains(&id) {
                configuration(&voters, &[])
            } else {
                configuration(&[], &[])
            };
            cluster.add(NodeId(id), initial, &[], 0);
        }
        RandomHistory {
            server_count,
            fault_percent: prng.below(15),
            prng,
            cluster,
            last_read_context: 0,
        }
    }

    fn run(mut self) {
        for _ in 0..ACTIONS {
            self.act();
            self.cluster.trace.clear();
        }
        self.heal();
    }

    fn act(&mut self) {
        if self.prng.below(100) < self.fault_percent {
            self.inject_fault();
        } else {
            self.work();
        }
    }

    /// Performs a random action of normal operation.
    fn work(&mut self) {
        let id = NodeId(1 + self.prng.below(self.server_count));
        match self.prng.below(100) {
            0..60 => {
                for _ in 0..self.prng.below(10) {
                    self.deliver();
                }
            }
            60..70 => self.pass_time(),
            70..81 => {
                let bytes = self.prng.below(60) as usize;
                self.cluster.with_raft(self.leader_or(id), |raft, _| raft.propose(batch(bytes)));
            }
            81..89 => self.read(id),
            89..96 => {
                let count = 1 + self.prng.below(3) as usize;
                self.cluster.persist(id, count);
            }
            96..98 => self.change_members(id),
            _ => {
                let kept = self.prng.below(4);
                self.cluster.compact(id, kept);
            }
        }
    }

    /// Causes a random failure.
    fn inject_fault(&mut self) {
        let id = NodeId(1 + self.prng.below(self.server_count));
        let leader = self.leader_or(id);
        match self.prng.below(10) {
            0..2 => self.toggle_disk(id),
            2..4 => self.crash_or_start(id),
            4..6 => self.toggle_partition(id),
            6 => self.cluster.break_link(leader, id),
            7 => {
                self.cluster.with_raft(leader, |raft, now_ms| {
                    raft.transfer_leadership(None, crate::raft::LeaderHealth::Degraded, now_ms)
                });
            }
            8 => self.cluster.corrupt_next_snapshot(id),
            _ => self.cluster.network.clear(),
        }
    }

    /// Delivers a random message of the queue. The message may be lost, or delivered again later.
    fn deliver(&mut self) {
        let waiting = self.cluster.network.len() as u64;
        if waiting == 0 {
            return;
        }
        let position = if self.prng.below(8) == 0 { self.prng.below(waiting) } else { 0 } as usize;
        let roll = self.prng.below(40);
        let envelope = if roll == 0 {
            self.cluster.network.get(position).cloned()
        } else {
            self.cluster.network.remove(position)
        };
        if let Some(envelope) = envelope
            && roll != 1
        {
            self.cluster.deliver(envelope);
        }
    }

    fn pass_time(&mut self) {
        let stall_ms = if self.prng.below(40) == 0 { 500 } else { 16 };
        self.cluster.now_ms += self.prng.below(stall_ms);
        for id in 1..=self.server_count {
            if self.prng.below(5) > 0 {
                self.cluster.tick(NodeId(id));
            }
        }
    }

    fn read(&mut self, id: NodeId) {
        self.last_read_context += 1;
        self.cluster.read(id, self.last_read_context);
    }

    /// Delays the writes of this server's disk if fewer than two disks are delayed. Otherwise lets
    /// all delayed disks finish.
    fn toggle_disk(&mut self, id: NodeId) {
        let held: Vec<NodeId> = self.cluster.held_disks().collect();
        if held.len() < 2 {
            let limit = [ApplyLimit::Durable, ApplyLimit::Committed][self.prng.below(2) as usize];
            self.cluster.with_raft(id, |raft, _| raft.set_apply_limit(limit));
            self.cluster.hold_disk(id);
        } else {
            held.into_iter().for_each(|id| self.cluster.release_disk(id));
        }
    }

    fn crash_or_start(&mut self, id: NodeId) {
        let down = self.cluster.servers.keys().copied().find(|&id| self.cluster.raft(id).is_none());
        if let Some(id) = down {
            self.cluster.start(id);
        } else {
            let kept = self.prng.below(4) as usize;
            let torn = self.prng.below(3) as usize;
            self.cluster.crash(id, kept, torn);
        }
    }

    fn toggle_partition(&mut self, id: NodeId) {
        if self.cluster.isolated.is_empty() {
            self.cluster.isolated.insert(id);
            self.cluster.isolated.insert(NodeId(1 + self.prng.below(self.server_count)));
        } else {
            self.cluster.isolated.clear();
        }
    }

    fn change_members(&mut self, id: NodeId) {
        let mut voters = Vec::new();
        let mut learners = Vec::new();
        for id in 1..=self.server_count {
            match self.prng.below(5) {
                0..3 => voters.push(id),
                3 => learners.push(id),
                _ => {}
            }
        }
        let target = configuration(&voters, &learners);
        self.cluster.with_raft(self.leader_or(id), |raft, _| raft.propose_configuration(target));
    }

    fn leader_or(&self, other: NodeId) -> NodeId {
        let mut ids = self.cluster.servers.keys().copied();
        ids.find(|&id| self.role(id) == Some(RoleName::Leader)).unwrap_or(other)
    }

    fn role(&self, id: NodeId) -> Option<RoleName> {
        Some(self.cluster.raft(id)?.status().role)
    }

    /// Ends all failures. Checks that a leader is elected and that its proposals commit.
    fn heal(&mut self) {
        self.cluster.isolated.clear();
        for id in 1..=self.server_count {
            let server = self.cluster.servers.get_mut(&NodeId(id)).expect("a known server");
            server.is_snapshot_corrupt = false;
            if server.raft.is_none() {
                self.cluster.start(NodeId(id));
            }
            self.cluster.release_disk(NodeId(id));
        }
        let mut proposed = None;
        for _ in 0..RECOVERY_ROUNDS {
            self.cluster.now_ms += 5;
            for id in 1..=self.server_count {
                self.cluster.tick(NodeId(id));
            }
            for _ in 0..self.cluster.network.len() {
                let envelope = self.cluster.network.pop_front().expect("it was counted");
                self.cluster.deliver(envelope);
            }
            self.cluster.trace.clear();
            if let Some(index) = proposed
                && self.has_recovered(index)
            {
                return;
            }
            let leader = self.leader_or(NodeId(1));
            if proposed.is_none_or(|index: Index| self.is_behind(leader, index)) {
                proposed = self
                    .cluster
                    .with_raft(leader, |raft, _| raft.propose(batch(1)))
                    .and_then(Result::ok);
            }
        }
        for (id, server) in &self.cluster.servers {
            let status = server.raft.as_ref().map(Raft::status);
            eprintln!("{} has applied {} and says {status:?}", id.0, server.state.applied);
        }
        panic!("the cluster has not recovered; entry {proposed:?}");
    }

    /// Returns whether the leader's log ends before `index`, which means that the proposal of an
    /// earlier leader at that index was lost.
    fn is_behind(&self, leader: NodeId, index: Index) -> bool {
        self.cluster.raft(leader).is_some_and(|raft| raft.status().last_index < index)
    }

    /// Returns whether all members have applied `index` and no change is pending.
    fn has_recovered(&self, index: Index) -> bool {
        let leader = self.leader_or(NodeId(1));
        let Some(raft) = self.cluster.raft(leader) else { return false };
        let status = raft.status();
        let mut members = status.configuration.members.keys();
        status.role == RoleName::Leader
            && !status.has_pending_change
            && members.all(|id| self.cluster.servers[id].state.applied >= index)
    }
}
