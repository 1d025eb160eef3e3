//! The plan of a simulation run: the number of servers, the enabled faults, the kinds of requests,
//! and all sizes and times. Each seed draws its own plan (swarm testing).
//!
//! Many runs with different faults explore more than runs with all faults at once (Groce et al.,
//! "Swarm Testing", ISSTA 2012), because one fault may hide the effects of another. So each seed
//! enables a random subset of faults and requests, and draws its own sizes and times. A plan is
//! plain data. A failing plan is shrunk by removing parts of it.
//!
//! Besides [`FaultKind`], a plan varies what a short run would otherwise never reach:
//!
//! - Budgets are tiny, and servers keep only a few log entries in memory. A quarter of the seeds
//!   have a memory limit of 8 to 64 KiB, and in a sixth the disks report that they are nearly full.
//! - In a quarter of the seeds, some or all machines have slow disks, links or processors for the
//!   whole run.
//! - Machines may be non-voters, have a leader priority, or have an alias for their address.
//! - Work takes time, so a long step of the store or of a call delays heartbeats and timers.
//! - Clients decode the real responses. Some read slowly, stall or cancel their calls.
//! - A third of the seeds have access control. Clients then call with tokens, certificates,
//!   outdated or forged tokens, or no credential.
//! - In a third of the seeds, clients use counters and keys with a TTL.

use std::collections::BTreeSet;
use std::fmt;

use crate::speeds::MachineSpeeds;
use mokv::prng::Prng;
use mokv::types::StoreFormat;

/// The latest store format of the old release, which the servers run at first under
/// [`FaultKind::Upgrade`].
pub(crate) const OLD_FORMAT: StoreFormat = StoreFormat::AUTOMATIC;

/// The most machines in a run, including those that join later.
pub const MAX_HOSTS: usize = 9;
/// The names of the users besides root. A plan with `n` users takes the first `n`.
pub(crate) const USERS: [&str; 3] = ["ann", "bob", "cy"];
/// The most users of a run, besides root.
pub const MAX_USERS: usize = USERS.len();
const MIN_SERVERS: u64 = 3;
const MAX_SERVERS: u64 = 7;
/// The two timeouts for the removal of dead voters, in ms, in runs that enable it. With the short
/// one, most removed voters come back afterwards. With the long one, a dead voter may be demoted to
/// a learner before it is removed.
const DEAD_AFTER_MS: [u64; 2] = [3_000, 25_000];
/// The latency of messages in a slow network, in µs. A round trip still fits into an election
/// timeout.
const SLOW_LATENCY_US: (u64, u64) = (20_000, 100_000);
/// The removal of dead voters always leaves at least this many voters.
pub(super) const MIN_VOTERS: usize = 3;

/// A kind of fault or operator action that a run may enable. The option `--faults` takes the names
/// of these variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// A process is killed. Its completed writes stay visible, even if they are not durable.
    Kill,
    /// A machine loses power: any unsynced sector may be lost.
    PowerLoss,
    /// All machines lose power at once.
    Blackout,
    /// A process is paused for a while, and its clock jumps.
    Pause,
    /// The network splits: into halves, one machine alone, a ring, or a bridge.
    Partition,
    /// Some paths work one way only.
    OneWay,
    /// A partition comes and goes quickly.
    Flapping,
    /// Datagrams and Raft messages are lost.
    Loss,
    /// Datagrams and Raft messages are duplicated.
    Duplication,
    /// Raft messages overtake each other.
    Reordering,
    /// Messages are corrupted.
    Corruption,
    /// A disk is many times slower.
    SlowDisk,
    /// A disk completes nothing for a while, while the network works.
    HungDisk,
    /// A write or sync fails.
    WriteError,
    /// A read fails.
    ReadError,
    /// A write is only partly done.
    ShortWrite,
    /// A disk has no free space.
    FullDisk,
    /// Bits on a disk or in memory change.
    BitRot,
    /// A write that was reported durable did not reach the disk.
    LostWrite,
    /// A write that was reported durable went to another position.
    MisdirectedWrite,
    /// A machine loses its volume, or is replaced by one with another name.
    Wipe,
    /// Wall clocks differ, and are set to new times.
    Skew,
    /// Clocks run at different speeds.
    Drift,
    /// A new server joins.
    Join,
    /// A server leaves for good.
    Leave,
    /// An operator transfers leadership.
    Transfer,
    /// A server is stopped and restarted, as in a rollout.
    Restart,
    /// A server returns with another address.
    Move,
    /// The servers begin with an earlier release, and are upgraded when they restart.
    Upgrade,
    /// Some paths drop only large messages, as in an MTU black hole.
    BlackHole,
}

/// The kinds of client requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestKind {
    /// Set a key.
    Set,
    /// Delete a key.
    Delete,
    /// Read a key.
    Get,
    /// Read all keys.
    List,
    /// Read a key from the local store of a server, which may be outdated.
    StaleGet,
    /// Compare, read and write keys in one transaction. Sometimes the client requests a compaction
    /// instead.
    Txn,
    /// Read a range of keys.
    Range,
}

/// Selects which servers bootstrap the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapMode {
    /// The first server bootstraps the cluster alone, and the others join it.
    One,
    /// All initial servers bootstrap together, with `bootstrap-expect`. Servers that join later
    /// have the same setting.
    Together,
    /// A majority of the initial servers bootstraps, as under etcd's flags. A simulated tool then
    /// adds, promotes and removes the members.
    Majority,
}

/// A recovery procedure that the simulated operator runs after the cluster has recovered from the
/// faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperatorProcedure {
    /// Restore a backup on one, some or all machines.
    Restore,
    /// Force a new cluster on the only machine that is left.
    Force,
    /// Force a new cluster although the other members work, and then go back to the original
    /// cluster.
    ForceByMistake,
    /// Copy all data directories, and put the copies back later.
    RollBack,
    /// Wipe all machines, and bootstrap a new cluster.
    Found,
    /// Lose some machines, and run `mokv recover` on the others.
    Recover,
    /// Wipe all machines, one at a time, so that they bootstrap a new cluster. This variant and all
    /// later ones are unattended: no remedy and no other procedure follows them.
    UnattendedFound,
    /// Set `force-new-cluster` on some machines, and never remove it.
    UnattendedForce,
    /// Restore or wipe each machine, one at a time.
    UnattendedRestore,
    /// Start copies of data directories at other addresses, beside their originals.
    Rehearsal,
    /// Replace the cluster by an etcd cluster, and migrate from that in place.
    Migration,
}

impl OperatorProcedure {
    /// Every procedure.
    pub const ALL: [OperatorProcedure; 11] = [
        OperatorProcedure::Restore,
        OperatorProcedure::Force,
        OperatorProcedure::ForceByMistake,
        OperatorProcedure::RollBack,
        OperatorProcedure::Found,
        OperatorProcedure::UnattendedFound,
        OperatorProcedure::UnattendedForce,
        OperatorProcedure::UnattendedRestore,
        OperatorProcedure::Rehearsal,
        OperatorProcedure::Migration,
        OperatorProcedure::Recover,
    ];

    /// Draws the procedures of a seed. Half of the seeds get one or two attended procedures, most
    /// often a restore or a forced recovery, which have the most variants. A fifth of all seeds
    /// then run `mokv recover`. Most seeds end with an unattended procedure.
    fn draw(seed: u64) -> Vec<OperatorProcedure> {
        let mut prng = Prng::new(seed ^ 0x7072_6f63);
        let count = [0, 0, 0, 0, 1, 1, 1, 2][prng.below(8) as usize];
        // The numbers below are indexes into `OperatorProcedure::ALL`.
        let weighted = [0, 0, 0, 0, 1, 1, 1, 1, 2, 2, 3, 4];
        let mut drawn = Vec::from_iter((0..count).map(|_| weighted[prng.below(12) as usize]));
        drawn.extend((Prng::new(seed ^ 0x7265_636f).below(5) == 0).then_some(10));
        drawn.extend([5, 5, 6, 6, 6, 6, 6, 7, 7, 8, 9, 9, 9].get(prng.below(20) as usize));
        drawn.into_iter().map(|index| OperatorProcedure::ALL[index]).collect()
    }
}

/// All parameters that a seed determines before a run begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunPlan {
    /// The seed. It also determines all random choices during the run.
    pub seed: u64,
    /// The number of servers at the start, 3 to 7.
    pub servers: usize,
    /// The length of the fault phase, in ms of simulated time.
    pub duration_ms: u64,
    /// The enabled faults.
    pub faults: BTreeSet<FaultKind>,
    /// The mean time between two faults, in ms.
    pub fault_interval_ms: u64,
    /// The kinds of client requests.
    pub requests: BTreeSet<RequestKind>,
    /// The number of concurrent clients.
    pub clients: usize,
    /// The most requests of all clients together.
    pub max_requests: usize,
    /// The number of different keys.
    pub keys: u16,
    /// The largest value, in bytes.
    pub value_bytes: usize,
    /// The least and the greatest latency of a message, in µs.
    pub latency_us: (u64, u64),
    /// The size of the log after which a server takes a snapshot.
    pub snapshot_log_bytes: u64,
    /// True if the disks report enough free space for the log to grow as large as a snapshot.
    pub has_long_logs: bool,
    /// The size of the log that is retained behind a snapshot.
    pub retained_log_bytes: u64,
    /// The size of a log segment.
    pub segment_bytes: u64,
    /// The size of the chunks in which a snapshot is sent.
    pub chunk_bytes: usize,
    /// The most bytes of entries in one append; one entry always fits.
    pub append_bytes: usize,
    /// The most appends in flight to a follower.
    pub appends: usize,
    /// The servers that bootstrap the cluster.
    pub bootstrap_mode: BootstrapMode,
    /// The time after which dead voters are removed, in ms; 0: never.
    pub dead_after_ms: u64,
    /// The memory limit of each server.
    pub max_memory_bytes: usize,
    /// The time for which the history of revisions is kept, in ms. With 0, only its size triggers a
    /// compaction.
    pub history_ms: u64,
    /// The size of one chunk of a large response. The budgets of the service are proportional to
    /// it.
    pub part_bytes: usize,
    /// The number of executors of each server, 1 to 4.
    pub executors: usize,
    /// The number of clients with watches.
    pub watchers: usize,
    /// The number of clients with leases and locks.
    pub holders: usize,
    /// The number of users besides root, at most [`MAX_USERS`]; 0: access control stays off.
    pub users: usize,
    /// The simulated time that one unit of the store's work, or one time slice of a call, takes, in
    /// µs. It is large, so that a few keys cost as much as thousands. The liveness phase caps it.
    pub work_us: u64,
    /// The interval at which servers verify their files and compare their stores, in ms.
    pub check_interval_ms: u64,
    /// The time after which a leader finalizes an upgrade by itself, in ms; `None`: never.
    pub finalize_after_ms: Option<u64>,
    /// The number of non-voters that start beside the servers.
    pub non_voters: usize,
    /// True if the machines have different priorities for leadership.
    pub has_priorities: bool,
    /// Which machines are slow, and how slow their disks, links and processors are.
    pub speeds: MachineSpeeds,
    /// True if the servers use the sizes and limits of production instead of the small ones in this
    /// plan. Only scripted scenarios set it.
    pub has_production_limits: bool,
    /// The procedures of the operator, in order.
    pub procedures: Vec<OperatorProcedure>,
}

impl FaultKind {
    /// Every fault.
    pub const ALL: [FaultKind; 30] = [
        FaultKind::Kill,
        FaultKind::PowerLoss,
        FaultKind::Blackout,
        FaultKind::Pause,
        FaultKind::Partition,
        FaultKind::OneWay,
        FaultKind::Flapping,
        FaultKind::Loss,
        FaultKind::Duplication,
        FaultKind::Reordering,
        FaultKind::Corruption,
        FaultKind::SlowDisk,
        FaultKind::HungDisk,
        FaultKind::WriteError,
        FaultKind::ReadError,
        FaultKind::ShortWrite,
        FaultKind::FullDisk,
        FaultKind::BitRot,
        FaultKind::LostWrite,
        FaultKind::MisdirectedWrite,
        FaultKind::Wipe,
        FaultKind::Skew,
        FaultKind::Drift,
        FaultKind::Join,
        FaultKind::Leave,
        FaultKind::Transfer,
        FaultKind::Restart,
        FaultKind::Move,
        FaultKind::Upgrade,
        FaultKind::BlackHole,
    ];
}

impl FaultKind {
    /// Returns whether the fault is active during the whole run, and not injected at certain times.
    #[must_use]
    pub fn is_constant(self) -> bool {
        match self {
            FaultKind::Loss
            | FaultKind::Duplication
            | FaultKind::Reordering
            | FaultKind::Corruption
            | FaultKind::WriteError
            | FaultKind::ReadError
            | FaultKind::ShortWrite
            | FaultKind::Drift
            | FaultKind::Upgrade => true,
            FaultKind::Kill
            | FaultKind::PowerLoss
            | FaultKind::Blackout
            | FaultKind::Pause
            | FaultKind::Partition
            | FaultKind::OneWay
            | FaultKind::Flapping
            | FaultKind::SlowDisk
            | FaultKind::HungDisk
            | FaultKind::FullDisk
            | FaultKind::BitRot
            | FaultKind::LostWrite
            | FaultKind::MisdirectedWrite
            | FaultKind::Wipe
            | FaultKind::Skew
            | FaultKind::Join
            | FaultKind::Leave
            | FaultKind::Transfer
            | FaultKind::Restart
            | FaultKind::Move
            | FaultKind::BlackHole => false,
        }
    }
}

impl RequestKind {
    /// Every request.
    pub const ALL: [RequestKind; 7] = [
        RequestKind::Set,
        RequestKind::Delete,
        RequestKind::Get,
        RequestKind::List,
        RequestKind::StaleGet,
        RequestKind::Txn,
        RequestKind::Range,
    ];
}

impl RunPlan {
    /// Draws the plan of `seed`.
    #[must_use]
    pub fn draw(seed: u64, duration_ms: u64) -> RunPlan {
        let mut prng = Prng::new(seed ^ 0x706c_616e);
        let servers = MIN_SERVERS + prng.below(MAX_SERVERS - MIN_SERVERS + 1);
        // Takes the smaller of two draws to prefer small clusters: they are the most common, and
        // lose their majority soonest.
        let servers = servers.min(MIN_SERVERS + prng.below(MAX_SERVERS - MIN_SERVERS + 1));

        let fault_quarters = 1 + prng.below(3);
        let faults = draw_subset(&FaultKind::ALL, fault_quarters, &mut prng);
        let mut requests = draw_subset(&RequestKind::ALL, 3, &mut prng);
        requests.extend([RequestKind::Set, RequestKind::Get]);

        let base_us = 50 << prng.below(6);
        let is_slow = Prng::new(!seed).below(8) == 0;
        let speeds = MachineSpeeds::draw(seed);
        let has_slow_commits = is_slow || speeds.timeout_factor() > 1;
        let log_bytes = (1 << 10) << prng.below(8);

        RunPlan {
            seed,
            servers: servers as usize,
            duration_ms,
            faults,
            fault_interval_ms: 1_000 << prng.below(5),
            requests,
            clients: 2 + prng.below(9) as usize,
            max_requests: 500 + prng.below(1_500) as usize,
            keys: 1 + prng.below(8) as u16,
            value_bytes: 8 << prng.below(8),
            latency_us: match (base_us, base_us * (1 + prng.below(20))) {
                _ if is_slow => SLOW_LATENCY_US,
                usual => usual,
            },
            snapshot_log_bytes: log_bytes,
            has_long_logs: seed.is_multiple_of(3),
            retained_log_bytes: log_bytes >> prng.below(4),
            segment_bytes: (32 << 10) << prng.below(4),
            chunk_bytes: (4 << 10) << prng.below(5),
            // Slow round trips or disks always get large appends, because one entry per round trip
            // would take too long.
            append_bytes: (1 << (22 * prng.below(3) / 2)).max(usize::from(has_slow_commits) << 22),
            appends: 1 << (4 * prng.below(3)),
            bootstrap_mode: [BootstrapMode::One, BootstrapMode::Together, BootstrapMode::Majority]
                [prng.below(3) as usize],
            dead_after_ms: DEAD_AFTER_MS[(seed / 7 % 2) as usize] * prng.below(2),
            history_ms: 1_000 * prng.below(2),
            max_memory_bytes: if prng.below(4) == 0 {
                (8 << 10) << prng.below(4)
            } else {
                usize::MAX
            },
            part_bytes: 64 << prng.below(7),
            executors: [1, 2, 3, 4, 4][Prng::new(seed ^ 0x6578_6563).below(5) as usize],
            watchers: prng.below(4) as usize,
            // Half of the seeds have no lease holders, because leases keep the log busy and some
            // faults need an idle log.
            holders: (prng.below(2) * (1 + prng.below(3))) as usize,
            users: if prng.below(3) == 0 { 1 + prng.below(MAX_USERS as u64) as usize } else { 0 },
            work_us: (1 << (2 * prng.below(7))) / 4,
            check_interval_ms: 5_000,
            finalize_after_ms: [None, None, Some(0), Some(5_000)][(seed / 5 % 4) as usize],
            non_voters: [0, 0, 0, 0, 0, 1, 1, 2][(seed / 3 % 8) as usize],
            has_priorities: seed % 13 > 9,
            speeds,
            has_production_limits: false,
            procedures: OperatorProcedure::draw(seed),
        }
    }

    /// Returns the number of voters that the automatic removal of dead voters must leave, or `None`
    /// if that removal is disabled.
    #[must_use]
    pub fn voter_floor(&self) -> Option<usize> {
        (self.dead_after_ms > 0).then_some(MIN_VOTERS)
    }

    /// Returns whether the servers have a memory limit.
    #[must_use]
    pub fn limits_memory(&self) -> bool {
        self.max_memory_bytes < usize::MAX
    }

    /// Returns the size that the disks report during the faults, or `None` if they report none. In
    /// one seed of six the disks appear nearly full, so servers remove files, take snapshots early
    /// and pause puts.
    #[must_use]
    pub fn nominal_disk_bytes(&self) -> Option<u64> {
        let is_small = self.seed % 6 == 2 && !self.faults.is_empty();
        let segments = 3 + self.seed / 6 % 4;
        is_small.then_some(segments * self.segment_bytes)
    }

    /// Returns the value of `bootstrap-expect`.
    #[must_use]
    pub fn bootstrap_expect(&self) -> usize {
        if self.bootstrap_mode == BootstrapMode::Together { self.servers } else { 0 }
    }

    /// Returns whether the settings of a machine let it bootstrap a cluster without
    /// `bootstrap-expect`.
    #[must_use]
    pub fn may_bootstrap(&self, host_id: usize) -> bool {
        host_id == 0 || self.is_managed() && host_id < self.servers
    }

    /// Returns the ids of the machines that begin as non-voters. Runs with an upgrade have none,
    /// because no earlier release has that setting.
    #[must_use]
    pub fn non_voter_hosts(&self) -> std::ops::Range<usize> {
        self.servers..self.servers + if self.has(FaultKind::Upgrade) { 0 } else { self.non_voters }
    }

    /// Returns whether the run is managed: the servers have etcd's flags, and a simulated tool
    /// adds, promotes and removes the members through etcd's API.
    #[must_use]
    pub fn is_managed(&self) -> bool {
        self.bootstrap_mode == BootstrapMode::Majority
    }

    /// Returns whether the run has a session that sets prefix quotas. One in four runs with
    /// watchers or lease holders has one.
    pub(super) fn has_quotas(&self) -> bool {
        self.seed % 4 == 3 && self.watchers + self.holders > 0
    }

    /// Returns whether clients use the extensions of `mokv.v1.KV.Txn`. Two in three runs with lease
    /// holders do. The runs without them keep an idle log.
    pub(super) fn has_extensions(&self) -> bool {
        self.holders > 0 && Prng::new(self.seed ^ 0x6578_7473).below(3) > 0
    }

    /// Returns whether `fault` is enabled.
    #[must_use]
    pub fn has(&self, fault: FaultKind) -> bool {
        self.faults.contains(&fault)
    }
}

/// Draws a subset of `all` that includes each element with a probability of `quarters` / 4.
fn draw_subset<T: Copy + Ord>(all: &[T], quarters: u64, prng: &mut Prng) -> BTreeSet<T> {
    all.iter().copied().filter(|_| prng.below(4) < quarters).collect()
}

impl fmt::Display for RunPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults: Vec<String> = self.faults.iter().map(|fault| format!("{fault:?}")).collect();
        let requests: Vec<String> = self.requests.iter().map(|kind| format!("{kind:?}")).collect();
        writeln!(
            f,
            "seed {}: {} servers for {} s, {} clients, {} keys, at most {} requests: {}",
            self.seed,
            self.servers,
            self.duration_ms / 1_000,
            self.clients,
            self.keys,
            self.max_requests,
            requests.join(" ")
        )?;

        let RunPlan { watchers, holders, part_bytes, executors, .. } = self;
        let memory = self.limits_memory().then_some(self.max_memory_bytes);
        writeln!(
            f,
            "{executors} executors, {watchers} watchers, {holders} lease holders, parts of {part_bytes} bytes, memory limit {memory:?}"
        )?;
        writeln!(f, "{} users, {} µs for a unit of work", self.users, self.work_us)?;
        writeln!(f, "{} non-voters; priorities: {}", self.non_voters, self.has_priorities)?;
        writeln!(f, "{:?}", self.speeds)?;

        if self.has_extensions() {
            writeln!(f, "counters and keys with a TTL")?;
        }
        if self.has(FaultKind::Upgrade) {
            writeln!(f, "upgrade, finished after {:?} ms", self.finalize_after_ms)?;
        }
        let dead_after_ms = self.dead_after_ms;
        writeln!(
            f,
            "bootstrap: {:?}; dead voters are removed after {dead_after_ms} ms (0: never)",
            self.bootstrap_mode
        )?;
        writeln!(f, "the operator then: {:?}", self.procedures)?;
        write!(f, "a fault every {} ms: {}", self.fault_interval_ms, faults.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_seeds_together_cover_every_fault() {
        let plans: Vec<RunPlan> = (0..200).map(|seed| RunPlan::draw(seed, 60_000)).collect();
        for fault in FaultKind::ALL {
            let with = plans.iter().filter(|plan| plan.has(fault)).count();
            assert!((50..150).contains(&with), "{fault:?} is in {with} of 200 plans");
        }
        for servers in 3..=7 {
            assert!(plans.iter().any(|plan| plan.servers == servers), "{servers} servers");
        }
        assert_eq!(plans[7], RunPlan::draw(7, 60_000));
    }

    #[test]
    fn faults_are_counted_by_their_index() {
        assert!((0..).zip(FaultKind::ALL).all(|(place, fault)| fault as usize == place));
    }
}
