//! One simulated machine: its disk, its clocks, its address, its settings, and its process, if one
//! runs.
//!
//! ```text
//!          start           decision           repairs are durable
//!    down ───────> querying ──────> starting ─────────────────────> running
//!     ^              |                 |                               |
//!     +─ start error +── kill, power ──+─ disk error, corruption, exit +
//! ```
//!
//! A process stays in the querying state only while its start-up waits for responses from other
//! servers (`world/start.rs`).

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;

use bytes::Bytes;

use super::clock::SimClock;
use super::disk::{ExpectedRecovery, LogTip, SimDisk};
use super::plan::{BootstrapMode, FaultKind, MIN_VOTERS, RunPlan};
use super::server::SimServer;
use super::workload::SimRequestId;
use mokv::prng::Prng;
use mokv::raft;
use mokv::replica::lifecycle::startup::{
    EffectiveSettings, HistoryPolicy, MemberDir, MemberSettings, PeerSettings, RejoinPlan,
    ReplicaStart, StartError, StartOptions, StartSequence,
};
use mokv::replica::{self, DiskQueue, Replica, ReplicaAction};
use mokv::service::ClientLimits;
use mokv::storage::{DiskOp, DiskReader, RecoveryError};
use mokv::types::{
    AdaptiveTiming, MemberEntry, NodeId, PeerInfo, Revision, SnapshotMeta, StoreFormat,
};

/// The time for which a server with corrupt data waits for a leader, in ms.
const HEAL_TIMEOUT_MS: u64 = 10_000;

/// One simulated machine. It outlives the server processes that run on it.
#[derive(Debug)]
pub(super) struct SimHost {
    /// The machine's position in `SimWorld::hosts`.
    pub(super) id: usize,
    pub(super) disk: SimDisk,
    pub(super) clock: SimClock,
    pub(super) process: ProcessState,
    /// Identifies the current process. It grows at each start and exit, so that events for an
    /// earlier process can be dropped.
    pub(super) process_id: u32,
    /// True if the process may bootstrap a cluster, alone or with a majority, when none of its
    /// seeds belongs to a cluster.
    pub(super) may_bootstrap: bool,
    /// The number of machines in its `--initial-cluster`, if the run uses etcd's flags. They are
    /// the machines with the lowest ids.
    pub(super) initial_cluster_size: usize,
    /// The other machines in its `--initial-cluster`, with the addresses that they had when its
    /// process started.
    pub(super) initial_cluster: Vec<MemberEntry>,
    /// The machines that its settings name as seeds. `None` means all machines.
    pub(super) seed_hosts: Option<Vec<usize>>,
    /// The addresses that its seeds had when its process started.
    pub(super) join_addrs: Vec<String>,
    /// The server's setting `restore-expect`.
    pub(super) restore_expect: usize,
    /// The server's settings `heartbeat-interval` and `election-timeout`.
    pub(super) timing: AdaptiveTiming,
    /// The plan for rejoining the cluster. It is set when the server is removed as dead, and the
    /// next start takes it.
    pub(super) rejoin: Option<RejoinPlan>,
    /// The request of `mokv recover` for which the process is draining. The next start executes it.
    pub(super) recovery_order: Option<replica::RecoveryOrder>,
    /// The outcome of the `mokv recover` request that the last start executed, if there was one.
    pub(super) recovery_outcome: Option<Result<Revision, String>>,
    /// The server's setting `non-voter`.
    pub(super) is_non_voter: bool,
    /// The server's setting `leader-priority`.
    pub(super) leader_priority: u64,
    /// The generation of the installed release. Peers compare it to detect releases that are too
    /// old.
    pub(super) generation: u32,
    /// The server's setting `cluster-name`.
    pub(super) cluster_name: &'static str,
    /// True if member lists and reserved member entries name this machine by an alias (ending in
    /// `.lan`) instead of the address that it advertises.
    pub(super) has_address_alias: bool,
    /// Another machine whose name this machine uses, without having its data.
    pub(super) named_after: Option<usize>,
    /// The number of times that this machine was replaced by a new one with another name.
    replacement_count: u32,
    /// The latest store format that the release of the current process supports.
    pub(super) latest_format: StoreFormat,
    /// The latest store format of the release that a scripted scenario has installed. It overrides
    /// the random choice of a release.
    pub(super) pinned_format: Option<StoreFormat>,
    /// The storage quota of the server, if a scripted scenario has set one.
    pub(super) quota_bytes: Option<usize>,
    /// The memory limit of the server, if it differs from the limit in the run's plan.
    pub(super) max_memory_bytes: Option<usize>,
    /// True if its process starts with the flag `force-new-cluster`.
    pub(super) is_forced: bool,
    /// True once a start with `force-new-cluster` was rejected while no operator was watching. The
    /// flag must never take effect after that.
    pub(super) is_force_rejected: bool,
    /// The machine whose data directory and name this machine has copied. Copies use only other
    /// copies as seeds.
    pub(super) copy_of: Option<usize>,
    /// The reason why the last start failed. It is cleared when the data directory changes or a
    /// replica runs.
    pub(super) start_error: Option<StartError>,
    /// The reply to state requests from other servers, from the time that start-up decides on a
    /// forced recovery until the replica runs.
    pub(super) announcement: Option<Bytes>,
    /// The extra seeds that the last start-up returned for the replica.
    pub(super) seeds: Vec<String>,
    /// Identifies the last restore on this machine, by its number among the run's bootstraps,
    /// restores and forced recoveries.
    pub(super) restore_origin: Option<usize>,
    /// True from a restore on this machine until its server starts as a member of the restored
    /// cluster.
    pub(super) has_pending_restore: bool,
    /// The number of times that this machine has lost its data directory.
    pub(super) lost_disk_count: u32,
    /// Simulates a DNS outage: until this time, the machine cannot resolve its seeds, and other
    /// machines cannot resolve it as a seed.
    pub(super) unresolved_until_us: u64,
    /// True if the server left the cluster for good.
    pub(super) is_retired: bool,
    /// The number of crashes left in a crash loop. The process crashes each time that it sends a
    /// peer message other than Raft's own, such as a forwarded write.
    pub(super) crashes_left: u64,
    /// The process is paused until this time.
    pub(super) paused_until_us: u64,
    /// The process is busy with the work of its last event-loop iteration until this time.
    pub(super) busy_until_us: u64,
    /// True if the process's next event-loop iteration handles expired timers before any input, as
    /// it may after a pause.
    pub(super) handles_timers_first: bool,
    /// The disk completes nothing until this time.
    pub(super) hung_until_us: u64,
    /// The disk completes no write to the log until this time. Other writes, such as snapshots,
    /// still complete and overtake the log.
    pub(super) log_hung_until_us: u64,
    /// The time of the next scheduled timer event, or `u64::MAX` if there is none.
    pub(super) timer_at_us: u64,
    pub(super) is_iteration_scheduled: bool,
    /// The result that recovery must give because of an injected corruption. `None` if no
    /// corruption is outstanding.
    pub(super) expected_recovery: Option<ExpectedRecovery>,
    /// False if the machine's own name resolves to a loopback address on this machine, as on
    /// Debian.
    pub(super) sees_own_address: bool,
    /// Whether the peer URL in its settings is current, outdated, behind NAT or missing.
    pub(super) peer_url_setting: PeerUrlSetting,
    /// The client requests that were sent to its process and have no response yet.
    pub(super) open_requests: BTreeSet<SimRequestId>,
    /// The node id that is stored on its disk.
    pub(super) node_id: Option<NodeId>,
    /// The number of times that its address has changed. The address is derived from this count.
    move_count: u8,
    prng: Prng,
}

/// The state of a machine's process.
#[derive(Debug)]
pub(super) enum ProcessState {
    Down,
    Querying(Box<StartupProgress>),
    Starting(Box<PendingReplicaStart>),
    Running(Box<SimServer>),
}

/// The state of a process whose start-up has not reached a decision yet, because it may have to
/// query other servers first.
#[derive(Debug)]
pub(super) struct StartupProgress {
    pub(super) startup: StartSequence,
    /// True if `mokv recover` has ordered this start.
    pub(super) is_recovery: bool,
    /// The highest revision that any cluster had used before this start.
    pub(super) highest_used_revision: Revision,
    /// True if the previous process detected corruption and passed it on to this start.
    pub(super) has_known_corruption: bool,
    /// True if this start-up has sent requests to other servers.
    pub(super) has_sent_requests: bool,
    /// The number of committed entries when the server began to request permission to heal.
    pub(super) committed_at_heal_request: u64,
    /// True if the server may safely discard its corrupt data: when a member responded to it, a
    /// majority without this server held an entry that was committed after the request to heal.
    pub(super) is_dispensable: bool,
}

/// A process that has recovered its state from disk, and is writing its repairs. It sends nothing
/// before they are durable.
#[derive(Debug)]
pub(super) struct PendingReplicaStart {
    /// The remaining disk operations. The first one is in flight.
    pub(super) ops: VecDeque<DiskOp>,
    pub(super) replica_start: ReplicaStart,
}

/// The state of the peer URL in a machine's settings. etcd needs that URL only at its first start,
/// so a migrated member may have a wrong URL or none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(test), allow(dead_code, reason = "only scenarios change it"))]
pub(super) enum PeerUrlSetting {
    Current,
    Outdated,
    /// The settings have an address that reaches the machine through NAT, so it is not an address
    /// of a local interface.
    Translated,
    Missing,
}

impl SimHost {
    /// Returns the time until which the disk completes no write of `queue`.
    pub(super) fn resumes_at_us(&self, queue: DiskQueue) -> u64 {
        let log_us = if queue == DiskQueue::Log { self.log_hung_until_us } else { 0 };
        self.hung_until_us.max(log_us)
    }

    /// Creates a machine without data.
    pub(super) fn new(host_id: usize, disk: SimDisk, clock: SimClock, plan: &RunPlan) -> SimHost {
        SimHost {
            id: host_id,
            disk,
            clock,
            process: ProcessState::Down,
            process_id: 0,
            may_bootstrap: plan.may_bootstrap(host_id),
            initial_cluster_size: plan.servers,
            seed_hosts: None,
            join_addrs: Vec::new(),
            restore_expect: 0,
            timing: AdaptiveTiming::default(),
            rejoin: None,
            recovery_order: None,
            recovery_outcome: None,
            is_non_voter: plan.non_voter_hosts().contains(&host_id),
            leader_priority: if plan.has_priorities { host_id as u64 % 3 } else { 0 },
            generation: PeerInfo::GENERATION,
            cluster_name: if plan.seed % 11 == 3 { "sim" } else { "" },
            has_address_alias: plan.seed % 11 > 8,
            named_after: None,
            replacement_count: 0,
            latest_format: StoreFormat::LATEST,
            pinned_format: None,
            quota_bytes: None,
            max_memory_bytes: None,
            is_forced: false,
            is_force_rejected: false,
            copy_of: None,
            initial_cluster: Vec::new(),
            start_error: None,
            announcement: None,
            seeds: Vec::new(),
            restore_origin: None,
            has_pending_restore: false,
            lost_disk_count: 0,
            unresolved_until_us: 0,
            is_retired: false,
            crashes_left: 0,
            paused_until_us: 0,
            busy_until_us: 0,
            handles_timers_first: false,
            hung_until_us: 0,
            log_hung_until_us: 0,
            timer_at_us: u64::MAX,
            is_iteration_scheduled: false,
            expected_recovery: None,
            open_requests: BTreeSet::new(),
            node_id: None,
            move_count: 0,
            peer_url_setting: PeerUrlSetting::Current,
            sees_own_address: plan.seed % 7 > 1,
            prng: Prng::new(plan.seed ^ (0x686f_7374 + ((host_id as u64) << 40))),
        }
    }

    /// Returns the name of the machine's server, which stays the same when the disk is lost.
    pub(super) fn name(&self) -> String {
        let number = self.copy_of.or(self.named_after).unwrap_or(self.id) + 1;
        match self.replacement_count {
            0 => format!("n{number}"),
            count => format!("n{number}.{count}"),
        }
    }

    /// Simulates the replacement of this machine by another one, with a new name and a new address.
    pub(super) fn replace_machine(&mut self) {
        self.replacement_count += 1;
        self.move_count = self.move_count.wrapping_add(2);
    }

    /// Returns whether `addr` (`host:port`) is this machine's current peer address, or its `.lan`
    /// alias.
    pub(super) fn has_peer_addr(&self, addr: &str) -> bool {
        addr.replace(".lan:", ":") == self.peer_addr()
    }

    /// Returns the current socket address. Machines with an odd id have an IPv6 address.
    pub(super) fn addr(&self) -> SocketAddr {
        let last_part = self.id as u8 + 1;
        if self.id.is_multiple_of(2) {
            ([10, 0, self.move_count, last_part], 8401).into()
        } else {
            ([0xfd00, 0, 0, 0, 0, 0, self.move_count.into(), last_part.into()], 8401).into()
        }
    }

    /// Returns the `host:port` that the machine advertises to peers. Every second address change
    /// also changes this host name.
    pub(super) fn peer_addr(&self) -> String {
        format!("n{}.v{}:8401", self.id + 1, self.move_count / 2)
    }

    pub(super) fn peer_url(&self) -> String {
        format!("http://{}", self.peer_addr())
    }

    /// Returns the id of the machine that has or had this address.
    pub(super) fn id_at(addr: SocketAddr) -> Option<usize> {
        let last_part = match addr {
            SocketAddr::V4(addr) => addr.ip().octets()[3].into(),
            SocketAddr::V6(addr) => addr.ip().segments()[7],
        };
        usize::from(last_part).checked_sub(1)
    }

    /// Gives the machine a new IP address.
    pub(super) fn change_address(&mut self) {
        self.move_count = self.move_count.wrapping_add(1);
    }

    /// Returns the machine's server, if one is running.
    pub(super) fn server(&self) -> Option<&SimServer> {
        match &self.process {
            ProcessState::Running(server) => Some(server),
            ProcessState::Down | ProcessState::Querying(_) | ProcessState::Starting(_) => None,
        }
    }

    /// Returns the cluster and the last entry of the log on this machine's disk, or `None` if the
    /// disk has no data.
    pub(super) fn log_tip(&self) -> Option<LogTip> {
        // A data directory that was copied here may keep its files in another folder than the last
        // server did, so all folders are tried.
        [self.disk.member_dir(), MemberDir::EtcdSubdir, MemberDir::DataDir]
            .iter()
            .find_map(|member_dir| self.disk.log_tip(member_dir.relative_path()))
    }

    pub(super) fn is_down(&self) -> bool {
        matches!(self.process, ProcessState::Down)
    }

    /// Ends the machine's process, whatever its state, and invalidates the events that are
    /// scheduled for it.
    pub(super) fn end_process(&mut self) {
        self.process = ProcessState::Down;
        self.process_id += 1;
        self.announcement = None;
        self.recovery_order = None;
        self.is_iteration_scheduled = false;
        self.timer_at_us = u64::MAX;
        self.busy_until_us = 0;
    }

    /// Starts a process. `corruption` is the corruption that the previous process detected, if any.
    /// `highest_used_revision` is the highest revision that any cluster has used so far.
    pub(super) fn start(
        &mut self,
        plan: &RunPlan,
        corruption: Option<String>,
        highest_used_revision: Revision,
        now_us: u64,
    ) {
        assert!(self.is_down(), "one process at a time");
        self.process_id += 1;

        let has_known_corruption = corruption.is_some();
        let recovery = self.recovery_order.take();
        let options = StartOptions {
            corruption,
            recovery,
            rejoin: self.rejoin.take(),
            ..self.start_options(plan)
        };
        let startup = StartSequence::new(options, self.prng.next_u64(), self.clock.wall_ms(now_us));

        let progress = StartupProgress {
            startup,
            is_recovery: recovery.is_some(),
            highest_used_revision,
            has_known_corruption,
            has_sent_requests: false,
            committed_at_heal_request: 0,
            is_dispensable: false,
        };
        self.process = ProcessState::Querying(Box::new(progress));
    }

    /// Returns the start options that follow from the machine's settings.
    pub(super) fn start_options(&self, plan: &RunPlan) -> StartOptions {
        StartOptions {
            addr: self.own_addr(),
            segment_bytes: plan.segment_bytes,
            ..self.settings(plan).start_options()
        }
    }

    /// Returns the settings of this machine's server. In a managed run, the server has etcd's
    /// flags, so it keeps its data in the folder `member`.
    fn settings(&self, plan: &RunPlan) -> EffectiveSettings {
        let (bootstrap, bootstrap_expect) = match plan.bootstrap_mode {
            _ if self.is_non_voter => (false, 0),
            BootstrapMode::Together => (false, plan.servers),
            BootstrapMode::Majority if self.may_bootstrap && self.initial_cluster_size > 1 => {
                (false, self.initial_cluster_size)
            }
            BootstrapMode::One | BootstrapMode::Majority => (self.may_bootstrap, 0),
        };

        let member = MemberSettings {
            cluster_name: self.cluster_name.to_owned(),
            advertise_rpc_addr: format!("{}:8400", self.name()),
            start_join_addrs: self.join_addrs.clone(),
            has_data_in_member: plan.is_managed(),
            bootstrap,
            bootstrap_expect,
            restore_expect: self.restore_expect,
            is_managed: plan.is_managed(),
            force_new_cluster: self.is_forced,
            non_voter: self.is_non_voter,
            leader_priority: self.leader_priority as usize,
            heal_timeout_ms: HEAL_TIMEOUT_MS,
            corrupt_check_ms: plan.check_interval_ms,
            finish_upgrade_after_ms: plan.finalize_after_ms,
            quota_bytes: self.quota_bytes.unwrap_or(0),
            retention: HistoryPolicy {
                ms: plan.history_ms,
                revisions: None,
                min_bytes: plan.snapshot_log_bytes as usize / 8,
                spare_bytes: if plan.is_managed() { usize::MAX } else { 0 },
            },
            membership: replica::MembershipPolicy {
                dead_server_timeout_ms: plan.dead_after_ms,
                min_voters: MIN_VOTERS,
                confirm_moves: self.confirms_moves(plan),
                confirm_joins: plan.is_managed(),
                ..Default::default()
            },
            ..MemberSettings::named(self.name())
        };

        EffectiveSettings {
            member,
            data_dir: "DATA".to_owned(),
            listed: self.initial_cluster.clone(),
            peers: self.peer_settings(),
            client_urls: vec![format!("http://{}:8400", self.name())],
            tunnels_gossip: false,
            timing: self.timing,
            max_memory_bytes: self.max_memory_bytes.unwrap_or(plan.max_memory_bytes),
            executors: plan.executors,
        }
    }

    fn peer_settings(&self) -> PeerSettings {
        let addr = match self.peer_url_setting {
            PeerUrlSetting::Current | PeerUrlSetting::Translated => self.peer_addr(),
            PeerUrlSetting::Outdated => format!("{}.old:8401", self.name()),
            PeerUrlSetting::Missing => "127.0.0.1:8401".to_owned(),
        };
        PeerSettings {
            urls: vec![format!("http://{addr}")],
            addr,
            is_derived: self.peer_url_setting == PeerUrlSetting::Missing,
            socket_files: Vec::new(),
            listeners: vec![([0; 4], 8401).into()],
        }
    }

    /// Loads the snapshot, begins to run, and returns the snapshot's header. The repairs must be
    /// durable.
    ///
    /// # Errors
    /// When the snapshot is corrupt or cannot be read.
    pub(super) fn run_replica(
        &mut self,
        plan: &RunPlan,
        now_us: u64,
    ) -> Result<SnapshotMeta, RecoveryError> {
        let ProcessState::Starting(start) =
            std::mem::replace(&mut self.process, ProcessState::Down)
        else {
            panic!("only what is starting begins to run");
        };

        let config = self.config(&start.replica_start, plan, now_us);
        let ReplicaStart { storage, recovered, seeds, facts, .. } = start.replica_start;
        let replica::StartFacts { is_healing, restored, .. } = facts;
        let id = storage.identity().node;
        let snapshot = recovered.snapshot.clone();
        self.seeds = seeds;

        let now_ms = self.clock.monotonic_ms(now_us);
        let mut replica = Replica::new(config, storage, recovered, now_ms);
        let free_bytes = if plan.has_long_logs { u64::MAX } else { 0 };
        let disk_use =
            replica::DiskUse { free_bytes, disk_bytes: free_bytes, ..Default::default() };
        replica.input(replica::ReplicaInput::DiskUse(disk_use), now_ms);

        // Loads the snapshot into the store. The reads take no simulated time.
        let disk = self.disk.view();
        while let Some(action) = replica.poll() {
            match action {
                ReplicaAction::Read(read) => {
                    let result = disk.read_at(read.file, read.offset, read.max_bytes);
                    replica.input(
                        replica::ReplicaInput::FileRead(Box::new(read), result.map(Bytes::from)),
                        now_ms,
                    );
                }
                ReplicaAction::Free(garbage) => drop(garbage),
                ReplicaAction::Event(replica::ReplicaEvent::Oversized { .. }) => {}
                ReplicaAction::Fail(error) => return Err(error),
                other => panic!("a server that starts only fills its store: {other:?}"),
            }
        }

        let mut server = SimServer::new(id, replica, limits(plan), plan);
        server.is_healing = is_healing;
        server.is_restored = restored.is_some();
        self.process = ProcessState::Running(Box::new(server));
        Ok(snapshot)
    }

    /// Returns the value of the setting `confirm_moves`. With it, a member that changes its address
    /// while it has corrupt data or no seeds waits for `member update`. Only managed runs have a
    /// tool that sends this update, so other runs in which such a move can happen turn the setting
    /// off.
    fn confirms_moves(&self, plan: &RunPlan) -> bool {
        let corruption = [FaultKind::BitRot, FaultKind::LostWrite, FaultKind::MisdirectedWrite];
        let may_wait_for_update =
            corruption.into_iter().any(|fault| plan.has(fault)) || !plan.procedures.is_empty();
        plan.is_managed()
            || self.copy_of.is_some()
            || !(plan.has(FaultKind::Move) && may_wait_for_update)
    }

    /// Returns this machine's entry in the `--initial-cluster` of other machines.
    pub(super) fn member_entry(&self) -> MemberEntry {
        let domain = if self.has_address_alias { ".lan:8401" } else { ":8401" };
        MemberEntry {
            name: self.name(),
            peer_urls: vec![self.peer_url().replace(":8401", domain)],
            ..MemberEntry::default()
        }
    }

    /// Returns the address to which the machine's own name resolves on this machine. It may be a
    /// loopback address.
    fn own_addr(&self) -> SocketAddr {
        if self.sees_own_address { self.addr() } else { ([127, 0, 1, 1], 8401).into() }
    }

    /// Returns the replica's configuration. It is derived as in the real server, and then gets the
    /// plan's small sizes and this machine's release.
    fn config(
        &mut self,
        replica_start: &ReplicaStart,
        plan: &RunPlan,
        now_us: u64,
    ) -> replica::ReplicaConfig {
        let addr = self.own_addr();
        let unix_ms = self.clock.wall_ms(now_us);
        let derived =
            self.settings(plan).config(replica_start, addr, unix_ms, || self.prng.next_u64());

        if plan.has_production_limits {
            let tuning = replica::ReplicaTuning { traces: true, ..derived.tuning };
            return replica::ReplicaConfig { hash_seed: 1, tuning, ..derived };
        }

        // A tiny window for uncommitted writes is used only on fast machines, because the real
        // window grows with the commit latency.
        let has_small_window = plan.seed % 13 > 8 && plan.speeds.timeout_factor() == 1;
        let tuning = replica::ReplicaTuning {
            max_share_bytes: if has_small_window { 256 } else { derived.tuning.max_share_bytes },
            snapshots: replica::SnapshotPolicy {
                min_log_bytes: plan.snapshot_log_bytes,
                short_log_bytes: plan.snapshot_log_bytes * 8,
                retained_bytes: plan.retained_log_bytes,
                max_chunk_bytes: plan.chunk_bytes,
            },
            apply_work: 1 << (derived.hash_seed >> 61),
            trim_steps: 1 + self.prng.below(8) as usize,
            generation: self.generation,
            latest_format: self.latest_format,
            summary_ranges: 3 << (derived.hash_seed & 3),
            traces: true,
        };

        replica::ReplicaConfig {
            raft: raft::Config {
                max_append_bytes: plan.append_bytes,
                max_inflight_appends: plan.appends,
                ..derived.raft
            },
            tuning,
            hash_seed: 1,
            ..derived
        }
        .scaled_to_memory()
    }
}

/// Returns the limits of the client service. They are so low that a few small keys already need
/// several time slices and response chunks, and exhaust the budgets.
fn limits(plan: &RunPlan) -> ClientLimits {
    if plan.has_production_limits {
        return ClientLimits::new(plan.max_memory_bytes, plan.executors);
    }

    let part_bytes = plan.part_bytes;
    ClientLimits {
        chunk_bytes: part_bytes,
        keys_per_slice: part_bytes.div_ceil(128),
        small_response_bytes: part_bytes / 4,
        response_bytes: 3 * part_bytes,
        // Each watch response counts as one byte here, so one or two streams exhaust the event
        // budget.
        event_bytes: 1 + plan.servers % 2,
        // Only the larger of these budgets lets a watch stream that is offloaded to a worker queue
        // a burst of events.
        shard_bytes: part_bytes * if plan.seed.is_multiple_of(3) { 64 } else { 16 },
        small_group_gets: usize::from(plan.seed.is_multiple_of(5)),
        waiting_group_bytes: 16 * part_bytes,
        watched_history_bytes: 4 * part_bytes,
        txn_keys: part_bytes.div_ceil(8),
        small_txn_keys: part_bytes / 64,
        // Half of the seeds have almost no progress notifications, because their timer would wake a
        // stream and hide a lost wake-up.
        progress_interval_ms: if plan.seed.is_multiple_of(2) { 1_500 } else { 3_600_000 },
        max_wait_ms: (6_000 * plan.speeds.timeout_factor())
            .min(ClientLimits::default().max_wait_ms),
        max_unread_contended_ms: 1_000,
        bcrypt_cost: 4,
        token_ttl_ms: u64::MAX,
        audit_enabled: plan.seed % 8 == 5,
        ..ClientLimits::default()
    }
}
