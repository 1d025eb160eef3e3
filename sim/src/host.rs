//! One machine: its disk, its clocks, its address, and its process, if one runs.
//!
//! ```text
//!          start           launch             repairs are durable
//!    down ───────> asking ────────> starting ─────────────────────> running
//!     ^              |                 |                               |
//!     +── refusal ───+── kill, power ──+── disk error, damage, ending ─+
//! ```
//!
//! A process stays in the second state only while its start asks other servers (`world/start.rs`).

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

/// The time for which a server with damaged data waits for a leader, in ms.
const HEAL_TIMEOUT_MS: u64 = 10_000;

/// One machine.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) number: usize,
    pub(super) disk: SimDisk,
    pub(super) clock: Clock,
    pub(super) process: Process,
    /// The number of its current process. Events for an earlier process are dropped.
    pub(super) life: u32,
    /// True if the process may create a cluster, alone or with a majority, when no seed belongs to one.
    pub(super) may_bootstrap: bool,
    /// The number of machines in its list under etcd's flags.
    pub(super) listed: usize,
    /// The others of these, with their addresses at its start.
    pub(super) list: Vec<Seat>,
    /// The machines that its settings name as seeds, unless they name all.
    pub(super) seeded: Option<Vec<usize>>,
    /// Their addresses at its start.
    pub(super) join_addrs: Vec<String>,
    /// Its setting `restore-expect`.
    pub(super) restore_expect: usize,
    /// Its settings `heartbeat-interval` and `election-timeout`.
    pub(super) timing: Timing,
    /// Set between its removal by the timeout and the start that joins again.
    pub(super) rejoin: Option<Rejoin>,
    /// The order of `mokv recover` for which its process drains.
    pub(super) order: Option<replica::RecoveryOrder>,
    /// The outcome of that order in its last start.
    pub(super) outcome: Option<Result<Revision, String>>,
    /// Its setting `non-voter`.
    pub(super) is_non_voter: bool,
    /// Its setting `leader-priority`.
    pub(super) leader_priority: u64,
    /// The generation of its release.
    pub(super) generation: u32,
    /// Its setting `cluster-name`.
    pub(super) cluster_name: &'static str,
    /// True if lists and reservations spell its address differently than it does.
    pub(super) has_second_spelling: bool,
    /// The machine whose name it has, without its data.
    pub(super) named_after: Option<usize>,
    /// The number of machines that have had its place, under other names.
    predecessors: u32,
    /// The latest format that the release of its process knows.
    pub(super) latest_format: Format,
    /// The format of the release that a scenario has installed.
    pub(super) pinned_format: Option<Format>,
    /// The quota that a scenario has set.
    pub(super) quota_bytes: Option<usize>,
    /// Its memory limit, if that is not the plan's.
    pub(super) max_memory_bytes: Option<usize>,
    /// True if its process has `force-new-cluster`.
    pub(super) is_forced: bool,
    /// True once an unattended start with that flag was refused.
    pub(super) is_force_refused: bool,
    /// The machine whose directory and name it has copied. Its seeds are the other such machines.
    pub(super) copy_of: Option<usize>,
    /// The reason why its last start was refused, until its directory changes or a replica runs.
    pub(super) refusal: Option<Refusal>,
    /// Its answer to other servers from the decision on a force until its replica runs.
    pub(super) announcement: Option<Bytes>,
    /// The seeds that its start has found.
    pub(super) seeds: Vec<String>,
    /// The genesis of the last restore on this machine.
    pub(super) restore: Option<usize>,
    /// True from that restore until its server starts as a member.
    pub(super) owes_restore: bool,
    /// The number of disks that it has lost.
    pub(super) lost_disks: u32,
    /// It resolves no seeds until this time, and its own name as a seed has no address.
    pub(super) unresolved_until_us: u64,
    /// True if the server left the cluster for good.
    pub(super) is_retired: bool,
    /// The number of crashes still to come, each after it has sent a message on behalf of clients.
    pub(super) crashes: u64,
    /// The process is paused until this time.
    pub(super) stalled_until_us: u64,
    /// The process works on its last turn until this time.
    pub(super) busy_until_us: u64,
    /// True if its process handles timers first when it resumes.
    pub(super) wakes_by_timer: bool,
    /// The disk completes nothing until this time.
    pub(super) hung_until_us: u64,
    /// The same for the writes of the log alone, which snapshots then overtake.
    pub(super) log_hung_until_us: u64,
    /// The time of the next planned timer event.
    pub(super) timer_at_us: u64,
    pub(super) is_turn_planned: bool,
    /// The required result of recovery after a corruption of its disk.
    pub(super) lied: Option<Answer>,
    /// False if its own name resolves to a loopback address, as on Debian.
    pub(super) sees_own_address: bool,
    /// The peer URL in its settings.
    pub(super) peer_flags: PeerFlags,
    /// Requests that were sent to its process and are not answered.
    pub(super) asked: BTreeSet<RequestId>,
    /// The identity on its disk.
    pub(super) identity: Option<NodeId>,
    /// The number of its address changes.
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

/// A process whose start is not over.
#[derive(Debug)]
pub(super) struct Asking {
    pub(super) startup: Startup,
    /// True if `mokv recover` has ordered this start.
    pub(super) is_recovery: bool,
    /// The highest revision that was used before this start.
    pub(super) used: Revision,
    /// True if an earlier process has found damage.
    pub(super) has_damage: bool,
    /// True if it has sent requests.
    pub(super) has_asked: bool,
    /// The number of committed entries when it began to ask for permission to heal.
    pub(super) committed: u64,
    /// True if a majority without it held a later entry when a member answered it.
    pub(super) is_dispensable: bool,
}

/// A process that has read its disk. It sends nothing before its repairs are durable.
#[derive(Debug)]
pub(super) struct Start {
    /// The op in flight, and the following ones.
    pub(super) ops: VecDeque<DiskOp>,
    pub(super) launch: Launch,
}

/// The peer URL in the settings of a machine. etcd needs it only at the first start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(test), allow(dead_code, reason = "only scenarios change it"))]
pub(super) enum PeerFlags {
    Current,
    Outdated,
    /// They have an address that leads to it through NAT.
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

    /// Returns its name, which survives the loss of its disk.
    pub(super) fn name(&self) -> String {
        let number = self.copy_of.or(self.named_after).unwrap_or(self.number) + 1;
        match self.predecessors {
            0 => format!("n{number}"),
            count => format!("n{number}.{count}"),
        }
    }

    /// Becomes another machine, with a new name and a new address.
    pub(super) fn renew(&mut self) {
        self.predecessors += 1;
        self.moves = self.moves.wrapping_add(2);
    }

    /// Returns whether `host:port` is its present address for peers, in either spelling.
    pub(super) fn is_called(&self, addr: &str) -> bool {
        addr.replace(".lan:", ":") == self.peer_addr()
    }

    /// Returns its current address. Every other machine has an IPv6 address.
    pub(super) fn addr(&self) -> SocketAddr {
        let at = self.number as u8 + 1;
        if self.number.is_multiple_of(2) {
            ([10, 0, self.moves, at], 8401).into()
        } else {
            ([0xfd00, 0, 0, 0, 0, 0, self.moves.into(), at.into()], 8401).into()
        }
    }

    /// Returns the address that it announces to peers. Every other move changes the host name too.
    pub(super) fn peer_addr(&self) -> String {
        format!("n{}.v{}:8401", self.number + 1, self.moves / 2)
    }

    pub(super) fn peer_url(&self) -> String {
        format!("http://{}", self.peer_addr())
    }

    /// Returns the number of the machine that has or had this address.
    pub(super) fn number_at(addr: SocketAddr) -> Option<usize> {
        let at = match addr {
            SocketAddr::V4(addr) => addr.ip().octets()[3].into(),
            SocketAddr::V6(addr) => addr.ip().segments()[7],
        };
        usize::from(at).checked_sub(1)
    }

    /// Changes its address.
    pub(super) fn move_away(&mut self) {
        self.moves = self.moves.wrapping_add(1);
    }

    /// Returns its server, if one runs.
    pub(super) fn server(&self) -> Option<&Server> {
        match &self.process {
            Process::Running(server) => Some(server),
            Process::Down | Process::Asking(_) | Process::Starting(_) => None,
        }
    }

    /// Returns the log of its member, unless that has no data.
    pub(super) fn holding(&self) -> Option<Holding> {
        // A directory that was copied here may have another home than the last server.
        [self.disk.home(), Home::Member, Home::Top]
            .iter()
            .find_map(|it| self.disk.holding(it.dir()))
    }

    pub(super) fn is_down(&self) -> bool {
        matches!(self.process, Process::Down)
    }

    /// Ends its process in any state.
    pub(super) fn end(&mut self) {
        self.process = Process::Down;
        self.life += 1;
        self.announcement = None;
        self.order = None;
        self.is_turn_planned = false;
        self.timer_at_us = u64::MAX;
        self.busy_until_us = 0;
    }

    /// Starts a process, after the clusters have `used` this revision.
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

    /// Returns the intent of a start.
    pub(super) fn intent(&self, plan: &Plan) -> Intent {
        Intent {
            addr: self.own_addr(),
            segment_bytes: plan.segment_bytes,
            ..self.settings(plan).intent()
        }
    }

    /// Returns its settings. A managed server has etcd's flags, with which only this release keeps a member in `member`.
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
    /// When the snapshot is damaged.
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

    /// Returns the setting. A member that moves with damage, or without seeds, waits for `member update`. Only etcd's
    /// flags come with a tool that runs it, so other plans with such moves turn the setting off.
    fn confirms_moves(&self, plan: &Plan) -> bool {
        let damage = [Fault::BitRot, Fault::LostWrite, Fault::MisdirectedWrite];
        let may_wait = damage.into_iter().any(|it| plan.has(it)) || !plan.procedures.is_empty();
        plan.is_managed() || self.copy_of.is_some() || !(plan.has(Fault::Move) && may_wait)
    }

    /// Returns its entry in the list of other machines.
    pub(super) fn seat(&self) -> Seat {
        let domain = if self.has_second_spelling { ".lan:8401" } else { ":8401" };
        Seat {
            name: self.name(),
            peer_urls: vec![self.peer_url().replace(":8401", domain)],
            ..Seat::default()
        }
    }

    /// Returns the address that its own name has for it.
    fn own_addr(&self) -> SocketAddr {
        if self.sees_own_address { self.addr() } else { ([127, 0, 1, 1], 8401).into() }
    }

    /// Returns the configuration that a server derives, with small sizes and the release of this machine.
    fn config(&mut self, launch: &Launch, plan: &Plan, now_us: u64) -> replica::Config {
        let addr = self.own_addr();
        let unix_ms = self.clock.wall_ms(now_us);
        let derived = self.settings(plan).config(launch, addr, unix_ms, || self.prng.next_u64());
        if plan.has_real_limits {
            let tuning = replica::Tuning { traces: true, ..derived.tuning };
            return replica::Config { hash_seed: 1, tuning, ..derived };
        }

        // A real window widens with the time of a commit.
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

/// Returns limits at which a few small keys need several turns and parts, and exhaust the budgets.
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
        // Each response counts as one byte, so one or two streams exhaust it.
        event_bytes: 1 + plan.servers % 2,
        // Only the larger budget lets a lent stream queue a burst.
        shard_bytes: part_bytes * if plan.seed.is_multiple_of(3) { 64 } else { 16 },
        small_group_gets: usize::from(plan.seed.is_multiple_of(5)),
        waiting_group_bytes: 16 * part_bytes,
        watched_history_bytes: 4 * part_bytes,
        txn_keys: part_bytes.div_ceil(8),
        small_txn_keys: part_bytes / 64,
        // The timer of frequent notifications would hide a lost wake-up.
        progress_interval_ms: if plan.seed.is_multiple_of(2) { 1_500 } else { 3_600_000 },
        max_wait_ms: (6_000 * plan.speeds.patience()).min(Limits::default().max_wait_ms),
        max_unread_contended_ms: 1_000,
        bcrypt_cost: 4,
        token_ttl_ms: u64::MAX,
        audits: plan.seed % 8 == 5,
        ..Limits::default()
    }
}
