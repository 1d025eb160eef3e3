//! One machine: its disk, its clocks, its address, and its process, if one runs.
//!
//! ```text
//!             start                 repairs are durable
//!    down ───────────> starting ───────────────────────> running
//!     ^                   |                                 |
//!     +─── kill, power ───+─ kill, power, disk error, left ─+
//! ```
//!
//! A process that finds damage at its start, or in its store, asks to heal (`world/healing.rs`).

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;

use bytes::Bytes;

use super::clock::Clock;
use super::disk::{Answer, SimDisk};
use super::plan::{Founding, MIN_VOTERS, Plan};
use super::server::Server;
use super::workload::RequestId;
use mokv::gossip;
use mokv::prng::Prng;
use mokv::raft;
use mokv::replica::startup::HealRequester;
use mokv::replica::{self, Action, Replica};
use mokv::service::Limits;
use mokv::storage::{Disk, DiskOp, Identity, RecoveryError, Storage};
use mokv::store::Table;
use mokv::types::{
    ClusterId, Entry, Format, HardState, Index, NodeId, Profile, Seat, SnapshotMeta,
};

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
    /// The latest format that the release of its process knows.
    pub(super) latest_format: Format,
    /// The format of the release that a scenario has installed.
    pub(super) pinned_format: Option<Format>,
    /// The quota that a scenario has set.
    pub(super) quota_bytes: Option<usize>,
    /// True if its data directory has the mark of a server that set its data aside.
    pub(super) is_former_member: bool,
    /// While it keeps damaged files: the last committed entry when it asked to set them aside.
    pub(super) aside_at: Option<Index>,
    /// The identity with which its next process heals.
    pub(super) granted: Option<Identity>,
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
    /// The time of the next planned timer event.
    pub(super) timer_at_us: u64,
    pub(super) is_turn_planned: bool,
    /// The required result of recovery after a corruption of its disk.
    pub(super) lied: Option<Answer>,
    /// False if its own name resolves to a loopback address, as on Debian.
    pub(super) sees_own_address: bool,
    /// Requests that were sent to its process and are not answered.
    pub(super) asked: BTreeSet<RequestId>,
    /// The identity on its disk.
    pub(super) identity: Option<NodeId>,
    /// The number of identities that it has had, including the current one.
    identities: u64,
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

/// A process with damaged data that asks to heal.
#[derive(Debug)]
pub(super) struct Asking {
    pub(super) requester: HealRequester,
    /// The number of committed entries when it began.
    pub(super) committed: u64,
}

/// A process that has read its disk. It sends nothing before its repairs are durable.
#[derive(Debug)]
pub(super) struct Start {
    /// The op in flight, and the following ones.
    pub(super) ops: VecDeque<DiskOp>,
    storage: Storage,
    pub(super) found: Found,
}

/// The state that a process recovered from its disk.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) identity: Identity,
    pub(super) hard_state: HardState,
    pub(super) snapshot: Option<SnapshotMeta>,
    pub(super) entries: Vec<Entry>,
}

impl Found {
    /// Returns the state of a server without a cluster.
    fn nothing(identity: Identity) -> Found {
        Found { identity, hard_state: HardState::default(), snapshot: None, entries: Vec::new() }
    }
}

impl Host {
    /// Creates a machine without data.
    pub(super) fn new(number: usize, disk: SimDisk, clock: Clock, plan: &Plan) -> Host {
        Host {
            number,
            disk,
            clock,
            process: Process::Down,
            life: 0,
            may_bootstrap: number == 0 || plan.is_managed() && number < plan.servers,
            latest_format: Format::LATEST,
            pinned_format: None,
            quota_bytes: None,
            is_former_member: false,
            aside_at: None,
            granted: None,
            lost_disks: 0,
            unresolved_until_us: 0,
            is_retired: false,
            crashes: 0,
            stalled_until_us: 0,
            busy_until_us: 0,
            wakes_by_timer: false,
            hung_until_us: 0,
            timer_at_us: u64::MAX,
            is_turn_planned: false,
            lied: None,
            asked: BTreeSet::new(),
            identity: None,
            identities: 0,
            moves: 0,
            sees_own_address: plan.seed % 7 > 1,
            prng: Prng::new(plan.seed ^ (0x686f_7374 + ((number as u64) << 40))),
        }
    }

    /// Returns its name, which survives the loss of its disk.
    pub(super) fn name(&self) -> String {
        format!("n{}", self.number + 1)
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
        format!("{}.v{}:8401", self.name(), self.moves / 2)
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

    pub(super) fn is_down(&self) -> bool {
        matches!(self.process, Process::Down)
    }

    /// Ends its process in any state.
    pub(super) fn end(&mut self) {
        self.process = Process::Down;
        self.life += 1;
        self.is_turn_planned = false;
        self.timer_at_us = u64::MAX;
        self.busy_until_us = 0;
    }

    /// Replaces its volume by an empty one.
    pub(super) fn wipe(&mut self) {
        assert!(self.is_down(), "a volume is taken from a machine that is down");
        self.disk.wipe();
        self.identity = None;
        self.lied = None;
    }

    /// Starts a process: recovers the data on the disk, or creates a new identity.
    ///
    /// # Errors
    /// When recovery fails. The process ends with that error.
    pub(super) fn start(&mut self, plan: &Plan) -> Result<(), RecoveryError> {
        assert!(self.is_down(), "one process at a time");
        self.life += 1;
        let segment_bytes = plan.segment_bytes;
        let recovered = Storage::recover(&self.disk.view(), segment_bytes)?;
        let start = match recovered {
            Some(recovered) => Start {
                ops: recovered.repairs.into(),
                storage: recovered.storage,
                found: Found {
                    identity: recovered.identity,
                    hard_state: recovered.hard_state,
                    snapshot: recovered.snapshot,
                    entries: recovered.entries,
                },
            },
            None => self.start_anew(segment_bytes),
        };
        self.identity = Some(start.found.identity.node);
        self.process = Process::Starting(Box::new(start));
        Ok(())
    }

    /// Draws the identity of a server without a cluster.
    pub(super) fn new_identity(&mut self) -> Identity {
        self.identities += 1;
        // The order of ids is independent of the order of hosts.
        let node = NodeId(
            (self.prng.next_u64() >> 40 << 16) | (self.number as u64 + 1) << 8 | self.identities,
        );
        Identity { node, cluster: None }
    }

    fn start_anew(&mut self, segment_bytes: u64) -> Start {
        let identity = self.granted.take().unwrap_or_else(|| self.new_identity());
        let (storage, ops) = Storage::create(identity, segment_bytes);
        Start { ops: ops.into(), storage, found: Found::nothing(identity) }
    }

    /// Loads the snapshot and begins to run. The repairs must be durable.
    ///
    /// # Errors
    /// When the snapshot is damaged.
    pub(super) fn run(&mut self, plan: &Plan, now_us: u64) -> Result<(), RecoveryError> {
        let Process::Starting(start) = std::mem::replace(&mut self.process, Process::Down) else {
            panic!("only what is starting begins to run");
        };
        let Start { storage, found, .. } = *start;
        let id = found.identity.node;
        let config = self.config(found.identity, plan, now_us);
        let recovered = raft::Recovered {
            hard_state: found.hard_state,
            snapshot: found.snapshot.unwrap_or_default(),
            stored: found.entries.iter().collect(),
            entries: Vec::new(),
        };
        let now_ms = self.clock.steady_ms(now_us);
        let mut replica = Replica::new(config, storage, recovered, now_ms);
        let free_bytes = if plan.has_long_logs { u64::MAX } else { 0 };
        let disk_use = replica::DiskUse { free_bytes, ..<_>::default() };
        replica.input(replica::Input::DiskUse(disk_use), now_ms);
        let mut copy = Table::new(2);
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
                Action::Changed(changes) => {
                    changes.into_iter().for_each(|change| copy.copy(change));
                }
                Action::Cleared => drop(copy.clear()),
                Action::Free(garbage) => drop(garbage),
                Action::Fail(error) => return Err(error),
                other => panic!("a server that starts only fills its store: {other:?}"),
            }
        }
        self.process = Process::Running(Box::new(Server::new(id, replica, copy, limits(plan))));
        Ok(())
    }

    /// Returns the entry in gossip of a process that starts now.
    pub(super) fn member(&self, identity: Identity, now_us: u64) -> gossip::Identity {
        let name = self.name();
        gossip::Identity {
            id: identity.node,
            cluster: identity.cluster,
            addr: if self.sees_own_address { self.addr() } else { ([127, 0, 1, 1], 8401).into() },
            peer_addr: self.peer_addr(),
            rpc_addr: format!("{name}:8400"),
            incarnation: self.clock.wall_ms(now_us),
            name,
        }
    }

    fn config(&mut self, identity: Identity, plan: &Plan, now_us: u64) -> replica::Config {
        let bootstrap = match plan.founding {
            Founding::One if self.may_bootstrap => replica::Bootstrap::Alone,
            Founding::Majority if self.may_bootstrap => replica::Bootstrap::Majority(plan.servers),
            Founding::One | Founding::Majority => replica::Bootstrap::Never,
            Founding::Together => replica::Bootstrap::Together(plan.servers),
        };
        let member = self.member(identity, now_us);
        let seat = |n| Seat {
            name: format!("n{n}"),
            peer_urls: vec![format!("http://n{n}.v0:8401")],
            ..Seat::default()
        };
        replica::Config {
            raft: raft::Config {
                max_append_bytes: plan.append_bytes,
                max_inflight_appends: plan.appends,
                ..raft::Config::lan(identity.node, self.prng.next_u64())
            },
            gossip: gossip::Config::lan(member, self.prng.next_u64()),
            bootstrap,
            listed: (1..=plan.servers).filter(|_| plan.is_managed()).map(seat).collect(),
            profile: Profile {
                peer_urls: vec![self.peer_url()],
                client_urls: vec![format!("http://{}:8400", self.name())],
                is_managed: plan.is_managed(),
            },
            is_former_member: self.is_former_member,
            is_healing: self.aside_at.is_some(),
            restored: None,
            check_interval_ms: plan.check_interval_ms,
            fresh_cluster: ClusterId(self.prng.next_u64().max(1)),
            snapshots: replica::SnapshotPolicy {
                min_log_bytes: plan.snapshot_log_bytes,
                short_log_bytes: plan.snapshot_log_bytes * 8,
                retained_bytes: plan.retained_log_bytes,
                max_chunk_bytes: plan.chunk_bytes,
            },
            membership: replica::MembershipPolicy {
                dead_after_ms: plan.dead_after_ms,
                min_voters: MIN_VOTERS,
            },
            max_memory_bytes: plan.max_memory_bytes,
            quota_bytes: self.quota_bytes,
            was_quota_enforced: false,
            history_bytes: plan.snapshot_log_bytes as usize / 8,
            history_ms: plan.history_ms,
            history_revisions: None,
            spare_history_bytes: if plan.is_managed() { usize::MAX } else { 0 },
            apply_work: 1 << self.prng.below(8),
            trim_steps: 1 + self.prng.below(8) as usize,
            latest_format: self.latest_format,
            finish_after_ms: plan.finish_after_ms,
            hash_seed: 1,
            publishes_changes: true,
            traces: true,
        }
        .scaled_to_memory()
    }
}

/// Returns limits at which a few small keys need several turns and parts, and exhaust the budgets.
fn limits(plan: &Plan) -> Limits {
    let part_bytes = plan.part_bytes;
    Limits {
        part_bytes,
        turn_keys: part_bytes.div_ceil(128),
        small_response_bytes: part_bytes / 4,
        response_bytes: 3 * part_bytes,
        // Each response counts as one byte, so one or two streams exhaust it.
        event_bytes: 1 + plan.servers % 2,
        shard_bytes: 16 * part_bytes,
        watched_history_bytes: 4 * part_bytes,
        txn_keys: part_bytes.div_ceil(8),
        small_txn_keys: part_bytes / 64,
        // The timer of frequent notifications would hide a lost wake-up.
        progress_interval_ms: if plan.seed.is_multiple_of(2) { 1_500 } else { 3_600_000 },
        max_wait_ms: (6_000 * plan.speeds.patience()).min(Limits::default().max_wait_ms),
        max_unread_contended_ms: 1_000,
        bcrypt_cost: 4,
        token_ttl_ms: u64::MAX,
        ..Limits::default()
    }
}
