//! One simulated machine: its disk, its clocks, its address, its settings, and its process, if one runs.
//!
//! ```text
//!          start           decision           repairs are durable
//!    down ───────> querying ──────> starting ─────────────────────> running
//!     ^              |                 |                               |
//!     +─ start error +── kill, power ──+─ disk error, corruption, exit +
//! ```
//!
//! A process stays in the querying state only while its start-up waits for responses from other servers (`world/start.rs`).

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;

use bytes::Bytes;

use super::clock::Clock;
use super::disk::{Answer, Holding, SimDisk};
use super::plan::{Fault, Founding, MIN_VOTERS, Plan};
use super::server::Server;
use super::workload::RequestId;
use mokv::prng::Prng;
use mokv::raft;
use mokv::replica::startup::{
    EffectiveSettings, HistoryPolicy, Home, Intent, Launch, MemberSettings, PeerSettings, Refusal,
    Rejoin, Startup,
};
use mokv::replica::{self, Action, DiskQueue, Replica};
use mokv::service::Limits;
use mokv::storage::{Disk, DiskOp, RecoveryError};
use mokv::types::{Format, NodeId, Profile, Revision, Seat, SnapshotMeta, Timing};

/// The time for which a server with corrupt data waits for a leader, in ms.
const HEAL_TIMEOUT_MS: u64 = 10_000;

/// One simulated machine. It outlives the server processes that run on it.
#[derive(Debug)]
pub(super) struct Host {
    /// The machine's position in `World::hosts`.
    pub(super) number: usize,
    pub(super) disk: SimDisk,
    pub(super) clock: Clock,
    pub(super) process: Process,
    /// Identifies the current process. It grows at each start and exit, so that events for an earlier process can be dropped.
    pub(super) life: u32,
    /// True if the process may bootstrap a cluster, alone or with a majority, when none of its seeds belongs to a cluster.
    pub(super) may_bootstrap: bool,
    /// The number of machines in its `--initial-cluster`, if the run uses etcd's flags. They are the machines with the lowest ids.
    pub(super) listed: usize,
    /// The other machines in its `--initial-cluster`, with the addresses that they had when its process started.
    pub(super) list: Vec<Seat>,
    /// The machines that its settings name as seeds. `None` means all machines.
    pub(super) seeded: Option<Vec<usize>>,
    /// The addresses that its seeds had when its process started.
    pub(super) join_addrs: Vec<String>,
    /// The server's setting `restore-expect`.
    pub(super) restore_expect: usize,
    /// The server's settings `heartbeat-interval` and `election-timeout`.
    pub(super) timing: Timing,
    /// The plan for rejoining the cluster. It is set when the server is removed as dead, and the next start takes it.
    pub(super) rejoin: Option<Rejoin>,
    /// The request of `mokv recover` for which the process is draining. The next start executes it.
    pub(super) order: Option<replica::RecoveryOrder>,
    /// The outcome of the `mokv recover` request that the last start executed, if there was one.
    pub(super) outcome: Option<Result<Revision, String>>,
    /// The server's setting `non-voter`.
    pub(super) is_non_voter: bool,
    /// The server's setting `leader-priority`.
    pub(super) leader_priority: u64,
    /// The generation of the installed release. Peers compare it to detect releases that are too old.
    pub(super) generation: u32,
    /// The server's setting `cluster-name`.
    pub(super) cluster_name: &'static str,
    /// True if member lists and reserved member entries name this machine by an alias (ending in `.lan`) instead of the address that it advertises.
    pub(super) has_second_spelling: bool,
    /// Another machine whose name this machine uses, without having its data.
    pub(super) named_after: Option<usize>,
    /// The number of times that this machine was replaced by a new one with another name.
    predecessors: u32,
    /// The latest store format that the release of the current process supports.
    pub(super) latest_format: Format,
    /// The latest store format of the release that a scripted scenario has installed. It overrides the random choice of a release.
    pub(super) pinned_format: Option<Format>,
    /// The storage quota of the server, if a scripted scenario has set one.
    pub(super) quota_bytes: Option<usize>,
    /// The memory limit of the server, if it differs from the limit in the run's plan.
    pub(super) max_memory_bytes: Option<usize>,
    /// True if its process starts with the flag `force-new-cluster`.
    pub(super) is_forced: bool,
    /// True once a start with `force-new-cluster` was rejected while no operator was watching. The flag must never take effect after that.
    pub(super) is_force_refused: bool,
    /// The machine whose data directory and name this machine has copied. Copies use only other copies as seeds.
    pub(super) copy_of: Option<usize>,
    /// The reason why the last start failed. It is cleared when the data directory changes or a replica runs.
    pub(super) refusal: Option<Refusal>,
    /// The reply to state requests from other servers, from the time that start-up decides on a forced recovery until the replica runs.
    pub(super) announcement: Option<Bytes>,
    /// The extra seeds that the last start-up returned for the replica.
    pub(super) seeds: Vec<String>,
    /// Identifies the last restore on this machine, by its number among the run's bootstraps, restores and forced recoveries.
    pub(super) restore: Option<usize>,
    /// True from a restore on this machine until its server starts as a member of the restored cluster.
    pub(super) owes_restore: bool,
    /// The number of times that this machine has lost its data directory.
    pub(super) lost_disks: u32,
    /// Simulates a DNS outage: until this time, the machine cannot resolve its seeds, and other machines cannot resolve it as a seed.
    pub(super) unresolved_until_us: u64,
    /// True if the server left the cluster for good.
    pub(super) is_retired: bool,
    /// The number of crashes left in a crash loop. The process crashes each time that it sends a peer message other than Raft's own, such as a forwarded write.
    pub(super) crashes: u64,
    /// The process is paused until this time.
    pub(super) stalled_until_us: u64,
    /// The process is busy with the work of its last event-loop iteration until this time.
    pub(super) busy_until_us: u64,
    /// True if the process's next event-loop iteration handles expired timers before any input, as it may after a pause.
    pub(super) wakes_by_timer: bool,
    /// The disk completes nothing until this time.
    pub(super) hung_until_us: u64,
    /// The disk completes no write to the log until this time. Other writes, such as snapshots, still complete and overtake the log.
    pub(super) log_hung_until_us: u64,
    /// The time of the next scheduled timer event, or `u64::MAX` if there is none.
    pub(super) timer_at_us: u64,
    pub(super) is_turn_planned: bool,
    /// The result that recovery must give because of an injected corruption. `None` if no corruption is outstanding.
    pub(super) lied: Option<Answer>,
    /// False if the machine's own name resolves to a loopback address on this machine, as on Debian.
    pub(super) sees_own_address: bool,
    /// Whether the peer URL in its settings is current, outdated, behind NAT or missing.
    pub(super) peer_flags: PeerFlags,
    /// The client requests that were sent to its process and have no response yet.
    pub(super) asked: BTreeSet<RequestId>,
    /// The node id that is stored on its disk.
    pub(super) identity: Option<NodeId>,
    /// The number of times that its address has changed. The address is derived from this count.
    moves: u8,
    prng: Prng,
}

/// The state of a machine's process.
#[derive(Debug)]
pub(super) enum Process {
    Down,
    Asking(Box<Asking>),
    Starting(Box<Start>),
    Running(Box<Server>),
}

/// The state of a process whose start-up has not reached a decision yet, because it may have to query other servers first.
#[derive(Debug)]
pub(super) struct Asking {
    pub(super) startup: Startup,
    /// True if `mokv recover` has ordered this start.
    pub(super) is_recovery: bool,
    /// The highest revision that any cluster had used before this start.
    pub(super) used: Revision,
    /// True if the previous process detected corruption and passed it on to this start.
    pub(super) has_damage: bool,
    /// True if this start-up has sent requests to other servers.
    pub(super) has_asked: bool,
    /// The number of committed entries when the server began to request permission to heal.
    pub(super) committed: u64,
    /// True if the server may safely discard its corrupt data: when a member responded to it, a majority without this server held an entry that was committed after the request to heal.
    pub(super) is_dispensable: bool,
}

/// A process that has recovered its state from disk, and is writing its repairs. It sends nothing before they are durable.
#[derive(Debug)]
pub(super) struct Start {
    /// The remaining disk operations. The first one is in flight.
    pub(super) ops: VecDeque<DiskOp>,
    pub(super) launch: Launch,
}

/// The state of the peer URL in a machine's settings. etcd needs that URL only at its first start, so a migrated member may have a wrong URL or none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(test), allow(dead_code, reason = "only scenarios change it"))]
pub(super) enum PeerFlags {
    Current,
    Outdated,
    /// The settings have an address that reaches the machine through NAT, so it is not an address of a local interface.
    Translated,
    Missing,
}

impl Host {
    /// Returns the time until which the disk completes no write of `queue`.
    pub(super) fn resumes_at_us(&self, queue: DiskQueue) -> u64 {
        let log_us = if queue == DiskQueue::Log { self.log_hung_until_us } else { 0 };
        self.hung_until_us.max(log_us)
    }

    /// Creates a machine without data.
    pub(super) fn new(number: usize, disk: SimDisk, clock: Clock, plan: &Plan) -> Host {
        Host {
            number,
            disk,
            clock,
            process: Process::Down,
            life: 0,
            may_bootstrap: plan.is_founder(number),
            listed: plan.servers,
            seeded: None,
            join_addrs: Vec::new(),
            restore_expect: 0,
            timing: Timing::default(),
            rejoin: None,
            order: None,
            outcome: None,
            is_non_voter: plan.non_voter_hosts().contains(&number),
            leader_priority: if plan.has_priorities { number as u64 % 3 } else { 0 },
            generation: Profile::GENERATION,
            cluster_name: if plan.seed % 11 == 3 { "sim" } else { "" },
            has_second_spelling: plan.seed % 11 > 8,
            named_after: None,
            predecessors: 0,
            latest_format: Format::LATEST,
            pinned_format: None,
            quota_bytes: None,
            max_memory_bytes: None,
            is_forced: false,
            is_force_refused: false,
            copy_of: None,
            list: Vec::new(),
            refusal: None,
            announcement: None,
            seeds: Vec::new(),
            restore: None,
            owes_restore: false,
            lost_disks: 0,
            unresolved_until_us: 0,
            is_retired: false,
            crashes: 0,
            stalled_until_us: 0,
            busy_until_us: 0,
            wakes_by_timer: false,
            hung_until_us: 0,
            log_hung_until_us: 0,
            timer_at_us: u64::MAX,
            is_turn_planned: false,
            lied: None,
            asked: BTreeSet::new(),
            identity: None,
            moves: 0,
            peer_flags: PeerFlags::Current,
            sees_own_address: plan.seed % 7 > 1,
            prng: Prng::new(plan.seed ^ (0x686f_7374 + ((number as u64) << 40))),
        }
    }

    /// Returns the name of the machine's server, which stays the same when the disk is lost.
    pub(super) fn name(&self) -> String {
        let number = self.copy_of.or(self.named_after).unwrap_or(self.number) + 1;
        match self.predecessors {
            0 => format!("n{number}"),
            count => format!("n{number}.{count}"),
        }
    }

    /// Simulates the replacement of this machine by another one, with a new name and a new address.
    pub(super) fn renew(&mut self) {
        self.predecessors += 1;
        self.moves = self.moves.wrapping_add(2);
    }

    /// Returns whether `addr` (`host:port`) is this machine's current peer address, or its `.lan` alias.
    pub(super) fn is_called(&self, addr: &str) -> bool {
        addr.replace(".lan:", ":") == self.peer_addr()
    }

    /// Returns the current socket address. Machines with an odd id have an IPv6 address.
    pub(super) fn addr(&self) -> SocketAddr {
        let at = self.number as u8 + 1;
        if self.number.is_multiple_of(2) {
            ([10, 0, self.moves, at], 8401).into()
        } else {
            ([0xfd00, 0, 0, 0, 0, 0, self.moves.into(), at.into()], 8401).into()
        }
    }

    /// Returns the `host:port` that the machine advertises to peers. Every second address change also changes this host name.
    pub(super) fn peer_addr(&self) -> String {
        format!("n{}.v{}:8401", self.number + 1, self.moves / 2)
    }

    pub(super) fn peer_url(&self) -> String {
        format!("http://{}", self.peer_addr())
    }

    /// Returns the id of the machine that has or had this address.
    pub(super) fn number_at(addr: SocketAddr) -> Option<usize> {
        let at = match addr {
            SocketAddr::V4(addr) => addr.ip().octets()[3].into(),
            SocketAddr::V6(addr) => addr.ip().segments()[7],
        };
        usize::from(at).checked_sub(1)
    }

    /// Gives the machine a new IP address.
    pub(super) fn move_away(&mut self) {
        self.moves = self.moves.wrapping_add(1);
    }

    /// Returns the machine's server, if one is running.
    pub(super) fn server(&self) -> Option<&Server> {
        match &self.process {
            Process::Running(server) => Some(server),
            Process::Down | Process::Asking(_) | Process::Starting(_) => None,
        }
    }

    /// Returns the cluster and the last entry of the log on this machine's disk, or `None` if the disk has no data.
    pub(super) fn holding(&self) -> Option<Holding> {
        // A data directory that was copied here may keep its files in another folder than the last server did, so all folders are tried.
        [self.disk.home(), Home::Member, Home::Top]
            .iter()
            .find_map(|it| self.disk.holding(it.dir()))
    }

    pub(super) fn is_down(&self) -> bool {
        matches!(self.process, Process::Down)
    }

    /// Ends the machine's process, whatever its state, and invalidates the events that are scheduled for it.
    pub(super) fn end(&mut self) {
        self.process = Process::Down;
        self.life += 1;
        self.announcement = None;
        self.order = None;
        self.is_turn_planned = false;
        self.timer_at_us = u64::MAX;
        self.busy_until_us = 0;
    }

    /// Starts a process. `damage` is the corruption that the previous process detected, if any. `used` is the highest revision that any cluster has used so far.
    pub(super) fn start(
        &mut self,
        plan: &Plan,
        damage: Option<String>,
        used: Revision,
        now_us: u64,
    ) {
        assert!(self.is_down(), "one process at a time");
        self.life += 1;

        let has_damage = damage.is_some();
        let recovery = self.order.take();
        let intent = Intent { damage, recovery, rejoin: self.rejoin.take(), ..self.intent(plan) };
        let startup = Startup::new(intent, self.prng.next_u64(), self.clock.wall_ms(now_us));

        let asking = Asking {
            startup,
            is_recovery: recovery.is_some(),
            used,
            has_damage,
            has_asked: false,
            committed: 0,
            is_dispensable: false,
        };
        self.process = Process::Asking(Box::new(asking));
    }

    /// Returns the start options that follow from the machine's settings.
    pub(super) fn intent(&self, plan: &Plan) -> Intent {
        Intent {
            addr: self.own_addr(),
            segment_bytes: plan.segment_bytes,
            ..self.settings(plan).intent()
        }
    }

    /// Returns the settings of this machine's server. In a managed run, the server has etcd's flags, so it keeps its data in the folder `member`.
    fn settings(&self, plan: &Plan) -> EffectiveSettings {
        let (bootstrap, bootstrap_expect) = match plan.founding {
            _ if self.is_non_voter => (false, 0),
            Founding::Together => (false, plan.servers),
            Founding::Majority if self.may_bootstrap && self.listed > 1 => (false, self.listed),
            Founding::One | Founding::Majority => (self.may_bootstrap, 0),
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
            finish_upgrade_after_ms: plan.finish_after_ms,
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
            listed: self.list.clone(),
            peers: self.peer_settings(),
            client_urls: vec![format!("http://{}:8400", self.name())],
            tunnels_gossip: false,
            timing: self.timing,
            max_memory_bytes: self.max_memory_bytes.unwrap_or(plan.max_memory_bytes),
            executors: plan.executors,
        }
    }

    fn peer_settings(&self) -> PeerSettings {
        let addr = match self.peer_flags {
            PeerFlags::Current | PeerFlags::Translated => self.peer_addr(),
            PeerFlags::Outdated => format!("{}.old:8401", self.name()),
            PeerFlags::Missing => "127.0.0.1:8401".to_owned(),
        };
        PeerSettings {
            urls: vec![format!("http://{addr}")],
            addr,
            is_implied: self.peer_flags == PeerFlags::Missing,
            socket_files: Vec::new(),
            listeners: vec![([0; 4], 8401).into()],
        }
    }

    /// Loads the snapshot, begins to run, and returns the snapshot's header. The repairs must be durable.
    ///
    /// # Errors
    /// When the snapshot is corrupt or cannot be read.
    pub(super) fn run(&mut self, plan: &Plan, now_us: u64) -> Result<SnapshotMeta, RecoveryError> {
        let Process::Starting(start) = std::mem::replace(&mut self.process, Process::Down) else {
            panic!("only what is starting begins to run");
        };

        let config = self.config(&start.launch, plan, now_us);
        let Launch { storage, recovered, seeds, facts, .. } = start.launch;
        let replica::StartFacts { is_healing, restored, .. } = facts;
        let id = storage.identity().node;
        let snapshot = recovered.snapshot.clone();
        self.seeds = seeds;

        let now_ms = self.clock.steady_ms(now_us);
        let mut replica = Replica::new(config, storage, recovered, now_ms);
        let free_bytes = if plan.has_long_logs { u64::MAX } else { 0 };
        let disk_use =
            replica::DiskUse { free_bytes, disk_bytes: free_bytes, ..Default::default() };
        replica.input(replica::Input::DiskUse(disk_use), now_ms);

        // Loads the snapshot into the store. The reads take no simulated time.
        let disk = self.disk.view();
        while let Some(action) = replica.poll() {
            match action {
                Action::Read(read) => {
                    let result = disk.read_at(read.file, read.offset, read.max_bytes);
                    replica.input(
                        replica::Input::FileRead(Box::new(read), result.map(Bytes::from)),
                        now_ms,
                    );
                }
                Action::Free(garbage) => drop(garbage),
                Action::Event(replica::Event::Oversized { .. }) => {}
                Action::Fail(error) => return Err(error),
                other => panic!("a server that starts only fills its store: {other:?}"),
            }
        }

        let mut server = Server::new(id, replica, limits(plan), plan);
        server.is_healing = is_healing;
        server.is_restored = restored.is_some();
        self.process = Process::Running(Box::new(server));
        Ok(snapshot)
    }

    /// Returns the value of the setting `confirm_moves`. With it, a member that changes its address while it has corrupt data or no seeds waits for `member update`. Only managed runs have a tool that sends this update, so other runs in which such a move can happen turn the setting off.
    fn confirms_moves(&self, plan: &Plan) -> bool {
        let damage = [Fault::BitRot, Fault::LostWrite, Fault::MisdirectedWrite];
        let may_wait = damage.into_iter().any(|it| plan.has(it)) || !plan.procedures.is_empty();
        plan.is_managed() || self.copy_of.is_some() || !(plan.has(Fault::Move) && may_wait)
    }

    /// Returns this machine's entry in the `--initial-cluster` of other machines.
    pub(super) fn seat(&self) -> Seat {
        let domain = if self.has_second_spelling { ".lan:8401" } else { ":8401" };
        Seat {
            name: self.name(),
            peer_urls: vec![self.peer_url().replace(":8401", domain)],
            ..Seat::default()
        }
    }

    /// Returns the address to which the machine's own name resolves on this machine. It may be a loopback address.
    fn own_addr(&self) -> SocketAddr {
        if self.sees_own_address { self.addr() } else { ([127, 0, 1, 1], 8401).into() }
    }

    /// Returns the replica's configuration. It is derived as in the real server, and then gets the plan's small sizes and this machine's release.
    fn config(&mut self, launch: &Launch, plan: &Plan, now_us: u64) -> replica::Config {
        let addr = self.own_addr();
        let unix_ms = self.clock.wall_ms(now_us);
        let derived = self.settings(plan).config(launch, addr, unix_ms, || self.prng.next_u64());

        if plan.has_real_limits {
            let tuning = replica::Tuning { traces: true, ..derived.tuning };
            return replica::Config { hash_seed: 1, tuning, ..derived };
        }

        // A tiny window for uncommitted writes is used only on fast machines, because the real window grows with the commit latency.
        let is_narrow = plan.seed % 13 > 8 && plan.speeds.patience() == 1;
        let tuning = replica::Tuning {
            max_share_bytes: if is_narrow { 256 } else { derived.tuning.max_share_bytes },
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

        replica::Config {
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

/// Returns the limits of the client service. They are so low that a few small keys already need several time slices and response chunks, and exhaust the budgets.
fn limits(plan: &Plan) -> Limits {
    if plan.has_real_limits {
        return Limits::new(plan.max_memory_bytes, plan.executors);
    }

    let part_bytes = plan.part_bytes;
    Limits {
        part_bytes,
        turn_keys: part_bytes.div_ceil(128),
        small_response_bytes: part_bytes / 4,
        response_bytes: 3 * part_bytes,
        // Each watch response counts as one byte here, so one or two streams exhaust the event budget.
        event_bytes: 1 + plan.servers % 2,
        // Only the larger of these budgets lets a watch stream that is offloaded to a worker queue a burst of events.
        shard_bytes: part_bytes * if plan.seed.is_multiple_of(3) { 64 } else { 16 },
        small_group_gets: usize::from(plan.seed.is_multiple_of(5)),
        waiting_group_bytes: 16 * part_bytes,
        watched_history_bytes: 4 * part_bytes,
        txn_keys: part_bytes.div_ceil(8),
        small_txn_keys: part_bytes / 64,
        // Half of the seeds have almost no progress notifications, because their timer would wake a stream and hide a lost wake-up.
        progress_interval_ms: if plan.seed.is_multiple_of(2) { 1_500 } else { 3_600_000 },
        max_wait_ms: (6_000 * plan.speeds.patience()).min(Limits::default().max_wait_ms),
        max_unread_contended_ms: 1_000,
        bcrypt_cost: 4,
        token_ttl_ms: u64::MAX,
        audits: plan.seed % 8 == 5,
        ..Limits::default()
    }
}
