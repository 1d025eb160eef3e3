//! Runs the real storage on a simulated disk. Recovery must find all completed writes, and must
//! return the required result after each corruption.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    DiskCorruptionKind, DiskFault, DiskPlan, ExpectedRecovery, InjectedCorruption, SimDisk,
    SubmitOutcome,
};
use mokv::prng::Prng;
use mokv::proto::mvccpb::KeyValue;
use mokv::storage::{
    DiskOp, DurableStorage, FileName, RecoveredState, RecoveryError, ServerIdentity,
    SnapshotEncoder, SnapshotSource, read_snapshot,
};
use mokv::types::{
    ClusterId, Command, Configuration, Entry, EntryBuilder, EntryKind, HardState, Index, NodeId,
    Revision, SnapshotMeta, Term,
};

/// A segment holds only its header and six blocks, so that the log often begins a new segment.
const SEGMENT_BYTES: u64 = 7 * 4096;
const CLUSTER: ClusterId = ClusterId(9);
const IDENTITY: ServerIdentity = ServerIdentity { node: NodeId(5), cluster: Some(CLUSTER) };

const CORRUPTION_KINDS: [DiskCorruptionKind; 5] = [
    DiskCorruptionKind::BitRot,
    DiskCorruptionKind::LostWrite,
    DiskCorruptionKind::MisdirectedWrite,
    DiskCorruptionKind::LostEnd,
    DiskCorruptionKind::LostFile,
];

/// The state that recovery must find: the newest snapshot and the entries after it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ExpectedDiskState {
    hard_state: HardState,
    /// The index and term of the newest snapshot.
    snapshot: (u64, u64),
    /// The entries after the snapshot, by index.
    log: BTreeMap<u64, Entry>,
}

impl ExpectedDiskState {
    fn last(&self) -> u64 {
        self.log.keys().last().copied().unwrap_or(0).max(self.snapshot.0)
    }

    fn append(&mut self, entries: &[Entry]) {
        if let Some(first) = entries.first() {
            self.log.retain(|index, _| *index < first.index().0);
        }
        self.log.extend(entries.iter().map(|entry| (entry.index().0, entry.clone())));
    }

    /// Returns whether recovery found this state.
    fn matches(&self, recovered: &RecoveredState) -> bool {
        let snapshot =
            recovered.snapshot.as_ref().map_or((0, 0), |meta| (meta.index.0, meta.term.0));
        recovered.hard_state == self.hard_state
            && snapshot == self.snapshot
            && recovered.entries.iter().eq(self.log.values())
    }
}

/// The reason why a process ended early.
#[derive(Debug, PartialEq, Eq)]
enum ProcessEnd {
    Killed,
    Failed(DiskFault),
}

/// A storage, its disk, and the states that recovery may find.
struct Machine {
    disk: SimDisk,
    storage: DurableStorage,
    /// The states that recovery may find after a crash. The last one is the current state.
    states: Vec<ExpectedDiskState>,
    /// The state from before the snapshot that is being installed. Recovery may find it until the
    /// log has been restarted after the snapshot, because a crash may lose the snapshot until then.
    before_install: Option<ExpectedDiskState>,
    prng: Prng,
    /// The number of ops that complete before the process is killed.
    ops_left: u64,
}

impl Machine {
    /// Creates a server and completes its first start without faults.
    fn start(seed: u64) -> Machine {
        let (storage, ops) = DurableStorage::create(IDENTITY, SEGMENT_BYTES);
        let disk = SimDisk::new(seed, DiskPlan::default());
        let state = ExpectedDiskState {
            hard_state: HardState::default(),
            snapshot: (0, 0),
            log: BTreeMap::new(),
        };
        let states = vec![state];
        let prng = Prng::new(!seed);
        let before_install = None;
        let ops_left = u64::MAX;
        let mut machine = Machine { disk, storage, states, before_install, prng, ops_left };
        machine.run(&ops).expect("a perfect disk");
        machine
    }

    fn state(&self) -> &ExpectedDiskState {
        self.states.last().expect("there is a present state")
    }

    /// Executes ops. If none is interrupted, the last state is the only one that recovery may find.
    fn run(&mut self, ops: &[DiskOp]) -> Result<(), ProcessEnd> {
        self.execute(ops)?;
        self.states.drain(..self.states.len() - 1);
        Ok(())
    }

    fn execute(&mut self, ops: &[DiskOp]) -> Result<(), ProcessEnd> {
        for op in ops {
            self.disk.submit(op);
            if self.ops_left == 0 {
                return Err(ProcessEnd::Killed);
            }
            self.ops_left -= 1;
            self.disk.complete(op).map_err(ProcessEnd::Failed)?;
        }
        Ok(())
    }

    /// Executes a random operation of a server.
    fn random_step(&mut self) -> Result<(), ProcessEnd> {
        match self.prng.below(13) {
            0 => self.vote(),
            1 => self.snapshot(),
            2 => self.truncate(),
            3 => self.install(),
            4 => {
                let Some(ops) = self.storage.prepare_spare() else { return Ok(()) };
                self.run(&ops)?;
                self.storage.spare_ready();
                Ok(())
            }
            5 => {
                let ops = self.storage.join_cluster(CLUSTER);
                self.run(&ops)
            }
            6..=8 => {
                self.storage.log_written();
                let ops = self.storage.write_end_mark();
                self.run(&ops)
            }
            _ => self.append(),
        }
    }

    fn vote(&mut self) -> Result<(), ProcessEnd> {
        let mut next = self.state().clone();
        let term = next.hard_state.term.next();
        next.hard_state = HardState { term, vote: Some(NodeId(term.0)) };
        let ops = self.storage.append(Some(next.hard_state), &[]);
        self.states.push(next);
        self.run(&ops)
    }

    /// Appends after the last entry or replaces the end of the log, but never snapshotted entries.
    fn append(&mut self) -> Result<(), ProcessEnd> {
        let state = self.state().clone();
        let conflict = self.prng.below(4) == 0;
        let behind =
            if conflict { self.prng.below(state.last() - state.snapshot.0 + 1) } else { 0 };
        let term = state.hard_state.term.0 + u64::from(conflict);
        let first = state.last() - behind + 1;
        let entries: Vec<Entry> = (first..=first + self.prng.below(4))
            .map(|index| {
                let value_bytes = [1, 200, 3000, 9000][self.prng.below(4) as usize];
                entry(index, term, value_bytes, self.prng.next_u64())
            })
            .collect();
        let hard_state = conflict.then_some(HardState { term: Term(term), vote: None });
        let ops = self.storage.append(hard_state, &entries);
        for count in 0..=entries.len() {
            let mut next = ExpectedDiskState {
                hard_state: hard_state.unwrap_or(state.hard_state),
                ..state.clone()
            };
            next.append(&entries[..count]);
            self.states.push(next);
        }
        self.run(&ops)
    }

    fn snapshot(&mut self) -> Result<(), ProcessEnd> {
        let old = self.state().snapshot.0;
        let last = self.state().last();
        if last == old {
            return Ok(());
        }
        let index = old + 1 + self.prng.below(last - old);
        let term = self.state().log[&index].term().0;
        self.write_snapshot(SnapshotSource::Local, index, term)
    }

    fn truncate(&mut self) -> Result<(), ProcessEnd> {
        let first_retained = Index(self.state().snapshot.0).next();
        let ops = self.storage.truncate_before(first_retained);
        self.run(&ops)
    }

    /// Installs a snapshot that is ahead of the log.
    fn install(&mut self) -> Result<(), ProcessEnd> {
        let index = self.state().last() + 1 + self.prng.below(9);
        let term = self.state().hard_state.term.0;
        self.before_install = Some(self.state().clone());
        self.write_snapshot(SnapshotSource::Received, index, term)?;
        let ops = self.storage.reset_after(&meta(index, term));
        self.run(&ops)?;
        self.before_install = None;
        Ok(())
    }

    fn write_snapshot(
        &mut self,
        source: SnapshotSource,
        index: u64,
        term: u64,
    ) -> Result<(), ProcessEnd> {
        let mut encoder = SnapshotEncoder::new(CLUSTER, &meta(index, term), None);
        assert!(
            encoder
                .push(&KeyValue { key: Bytes::from_static(b"index"), ..KeyValue::default() })
                .is_none()
        );
        let mut ops = self.storage.snapshot_begin(source, Index(index));
        let bytes = encoder.finish();
        ops.extend(self.storage.snapshot_write(source, 0, bytes).expect("it was begun"));
        ops.extend(self.storage.snapshot_finish(source));
        let mut next = self.state().clone();
        next.snapshot = (index, term);
        next.log.retain(|at, _| *at > index);
        self.states.push(next);
        self.run(&ops)?;
        let ops = self.storage.snapshot_durable(source);
        self.run(&ops)
    }

    /// Kills the process or cuts its power.
    fn crash(&mut self) {
        if self.prng.below(2) == 0 { self.disk.kill() } else { self.disk.lose_power() }
    }

    fn recover(&mut self) -> Result<RecoveredState, RecoveryError> {
        let recovered = DurableStorage::open_with_entries(&self.disk.view(), SEGMENT_BYTES)?;
        let recovered = recovered.expect("a server with an identity");
        if let Some(meta) = &recovered.snapshot {
            read_snapshot(&self.disk.view(), FileName::Snapshot(meta.index), drop)?;
        }
        Ok(recovered)
    }

    /// Checks that recovery finds a permitted state, and executes the repairs, which may crash.
    fn recover_and_check(&mut self) {
        loop {
            let recovered = self.recover().expect("nothing was damaged");
            let states = &self.states;
            let state = states.iter().find(|state| state.matches(&recovered)).cloned();
            let state = state.unwrap_or_else(|| panic!("{recovered:?} is none of {states:#?}"));
            self.ops_left = if self.prng.below(3) == 0 { self.prng.below(5) } else { u64::MAX };
            if self.execute(&recovered.repairs).is_ok() {
                // Until the repairs are complete, a crash may lose the recovered state.
                self.storage = recovered.storage;
                self.states = vec![state];
                self.before_install = None;
                return;
            }
            self.crash();
        }
    }
}

fn meta(index: u64, term: u64) -> SnapshotMeta {
    SnapshotMeta {
        index: Index(index),
        term: Term(term),
        revision: Revision(index),
        configuration: Configuration::default(),
    }
}

/// Creates an entry with unique bytes. With equal bytes, two torn writes at the same position could
/// add up to a complete block.
fn entry(index: u64, term: u64, value_bytes: usize, salt: u64) -> Entry {
    let mut builder = EntryBuilder::new(EntryKind::Commands, value_bytes);
    let value = salt.to_le_bytes().into_iter().cycle().take(value_bytes).collect();
    builder.push(&Command::Set { key: Bytes::from_static(b"key"), value });
    builder.seal(Index(index), Term(term))
}

/// Returns a machine that is down after several crashes. It recovered from each but the last.
fn crashed_machine(seed: u64) -> Machine {
    let mut machine = Machine::start(seed);
    for life in 0..4 {
        if life > 0 {
            machine.recover_and_check();
        }
        // A small number of operations makes the next crash follow soon, while torn writes are
        // still being overwritten.
        machine.ops_left = [4, 15, 60][machine.prng.below(3) as usize];
        machine.ops_left = machine.prng.below(machine.ops_left);
        while machine.random_step().is_ok() {}
        machine.crash();
    }
    machine
}

#[test]
fn completed_writes_survive_any_crash() {
    for seed in 0..800 {
        crashed_machine(seed).recover_and_check();
    }
}

#[test]
fn a_failing_disk_keeps_all_completed_writes() {
    let mut faults = BTreeMap::new();
    for seed in 0..300 {
        let mut machine = Machine::start(seed);
        for _ in 0..4 {
            machine.disk.plan.error_one_in = Some(60);
            machine.disk.plan.short_write_one_in = Some(60);
            machine.disk.plan.capacity_bytes = Some(8 * SEGMENT_BYTES);
            machine.ops_left = 200;
            let end = loop {
                if let Err(end) = machine.random_step() {
                    break end;
                }
            };
            *faults.entry(format!("{end:?}").chars().take(12).collect::<String>()).or_insert(0) +=
                1;
            machine.crash();
            machine.disk.plan = DiskPlan::default();
            machine.recover_and_check();
        }
    }
    assert!(faults.len() >= 4, "{faults:?}");
}

/// Recovers after some corruptions, and compares the result with the required one.
fn check(machine: &mut Machine, injected: &[InjectedCorruption], seed: u64) {
    let states: Vec<ExpectedDiskState> =
        machine.states.iter().chain(&machine.before_install).cloned().collect();
    let expected = injected.iter().map(|injected| injected.expected).max().expect("a lie was told");
    match (expected, machine.recover()) {
        (ExpectedRecovery::Detect | ExpectedRecovery::Either, Err(_)) => {}
        (ExpectedRecovery::Detect, Ok(recovered)) => {
            panic!(
                "seed {seed}: {injected:?} was not noticed: {:?}, {states:#?}",
                recovered.entries
            )
        }
        (ExpectedRecovery::Repair, Err(error)) => panic!("seed {seed}: {injected:?}: {error}"),
        (ExpectedRecovery::Repair, Ok(recovered)) => {
            assert!(
                states.iter().any(|state| state.matches(&recovered)),
                "seed {seed}: {injected:?}"
            );
            machine.recover_and_check();
        }
        (ExpectedRecovery::Either, Ok(recovered)) => {
            let same = states.iter().any(|state| holds_all_of(&recovered, state));
            assert!(same, "seed {seed}: {injected:?}: found {recovered:?}, not one of {states:#?}");
        }
    }
}

/// Returns whether recovery found this state, possibly with an older snapshot and a longer log.
fn holds_all_of(recovered: &RecoveredState, state: &ExpectedDiskState) -> bool {
    let snapshot = recovered.snapshot.as_ref().map_or(0, |meta| meta.index.0);
    let entries = recovered.entries.iter();
    let after = entries.filter(|entry| entry.index().0 > state.snapshot.0);
    let last = recovered.entries.last().map_or(snapshot, |entry| entry.index().0);
    recovered.hard_state == state.hard_state
        && snapshot <= state.snapshot.0
        && last == state.last()
        && after.eq(state.log.values())
}

#[test]
fn recovery_returns_the_required_result_after_each_corruption() {
    let mut kinds = BTreeMap::new();
    for seed in 0..2000 {
        let mut machine = crashed_machine(seed);
        let tries = [1, 1, 3][machine.prng.below(3) as usize];
        let injected: Vec<InjectedCorruption> = (0..tries)
            .filter_map(|_| {
                machine.disk.inject_corruption(
                    CORRUPTION_KINDS[machine.prng.below(CORRUPTION_KINDS.len() as u64) as usize],
                )
            })
            .collect();
        for injected in &injected {
            *kinds
                .entry(format!(
                    "{:?}, {:?}, {}",
                    injected.kind, injected.expected, injected.needs_end_mark
                ))
                .or_insert(0) += 1;
        }
        if !injected.is_empty() {
            check(&mut machine, &injected, seed);
        }
    }
    assert_eq!(kinds.len(), 14, "{kinds:?}");
}

#[test]
fn a_server_that_never_started_is_not_corrupted() {
    let mut disk = SimDisk::new(1, DiskPlan::default());
    let (_, ops) = DurableStorage::create(IDENTITY, SEGMENT_BYTES);
    for op in &ops[..ops.len() - 2] {
        disk.submit(op);
        disk.complete(op).expect("a perfect disk");
    }
    for kind in CORRUPTION_KINDS {
        assert_eq!(disk.inject_corruption(kind), None);
    }
}

#[test]
fn the_same_seed_gives_the_same_disk() {
    for seed in 0..20 {
        let bytes = |mut machine: Machine| {
            let injected = machine.disk.inject_corruption(DiskCorruptionKind::BitRot);
            (injected, format!("{:?}", machine.disk.bytes))
        };
        assert!(bytes(crashed_machine(seed)) == bytes(crashed_machine(seed)));
    }
}

#[test]
fn a_failed_read_is_not_reported_as_corruption_and_a_retry_may_succeed() {
    let mut machine = crashed_machine(3);
    let mut failed = false;
    let mut succeeded = false;
    machine.disk.plan.read_error_one_in = Some(16);
    while !(failed && succeeded) {
        match machine.recover() {
            Ok(_) => succeeded = true,
            Err(RecoveryError::Read { .. }) => failed = true,
            Err(error) => panic!("nothing was damaged: {error}"),
        }
    }
}

#[test]
fn a_full_disk_accepts_writes_that_need_no_space() {
    let mut machine = Machine::start(1);
    machine.disk.set_full(true);
    let small = machine.storage.append(None, &[entry(1, 1, 10, 0)]);
    assert_eq!(machine.execute(&small), Ok(()));
    let large: Vec<Entry> = (2..6).map(|index| entry(index, 1, 9000, index)).collect();
    let large = machine.storage.append(None, &large);
    assert_eq!(machine.execute(&large), Err(ProcessEnd::Failed(DiskFault::Full)));
}

#[test]
fn ops_take_as_long_as_the_plan_says() {
    let plan = DiskPlan {
        write_us: (10, 20),
        sync_us: (100, 200),
        read_us: (5, 5),
        slow_one_in: Some(4),
        slow_factor: 50,
        ..DiskPlan::default()
    };
    let mut disk = SimDisk::new(1, plan);
    let slow = (0..100).filter(|_| match disk.delay_us(&DiskOp::SyncDir) {
        100..=200 => false,
        5000..=10_000 => true,
        other => panic!("a sync took {other} us"),
    });
    assert!((10..50).contains(&slow.count()));
    disk.set_slow(3);
    assert!([15, 750].contains(&disk.read_delay_us()));
}

#[test]
fn a_hung_disk_completes_nothing_until_it_resumes() {
    let mut machine = Machine::start(1);
    machine.disk.set_hung(true);
    let ops = machine.storage.append(None, &[entry(1, 1, 10, 0)]);
    assert_eq!(machine.disk.submit(&ops[0]), SubmitOutcome::Hung);
    machine.disk.set_hung(false);
    assert_eq!(machine.disk.complete(&ops[0]), Ok(()));
    assert_eq!(machine.recover().expect("nothing was damaged").entries.len(), 1);
}
