//! Simulates a server that crashes after a given number of disk ops.

use bytes::Bytes;

use super::model::ExpectedState;
use super::{CLUSTER, IDENTITY, SEGMENT_BYTES, entry, meta};
use crate::prng::Prng;
use crate::proto::mvccpb::KeyValue;
use crate::storage::op::{DiskOp, FileName, SnapshotSource};
use crate::storage::{CrashDisk, DurableStorage, RecoveredState, SnapshotEncoder, read_snapshot};
use crate::types::{Entry, HardState, Index, NodeId, Term};

/// A change that a test applies to a server's storage.
#[derive(Clone, Debug)]
pub(super) enum StorageEvent {
    Vote {
        term: u64,
    },
    /// Appends entries from index `first` on, with values of these sizes.
    Append {
        first: u64,
        term: u64,
        sizes: Vec<usize>,
    },
    /// A local snapshot of the store after the entry at `index`.
    Snapshot {
        index: u64,
        term: u64,
    },
    Truncate {
        first_retained: u64,
    },
    /// A snapshot from the leader, after which the log restarts.
    Install {
        index: u64,
        term: u64,
    },
    Spare,
    Join,
}

/// The disk operations of one event, and the states that a crash during them may leave. The last
/// state is the one after all operations.
struct Step {
    ops: Vec<DiskOp>,
    states: Vec<ExpectedState>,
}

pub(super) struct Server {
    pub(super) disk: CrashDisk,
    storage: DurableStorage,
    pub(super) model: ExpectedState,
    prng: Prng,
    /// The number of ops that complete before the crash.
    pub(super) ops_left: u64,
}

/// The disk of a crashed server, and the states that recovery may find on it.
pub(super) struct CrashedServer {
    pub(super) disk: CrashDisk,
    states: Vec<ExpectedState>,
    prng: Prng,
}

impl Server {
    /// Starts a new server. Returns `Err` if it crashes during the start.
    pub(super) fn start(seed: u64, ops_left: u64) -> Result<Server, Box<CrashedServer>> {
        let (storage, ops) = DurableStorage::create(IDENTITY, SEGMENT_BYTES);
        let disk = CrashDisk::default();
        let model = ExpectedState::new();
        let prng = Prng::new(seed);
        let mut server = Server { disk, storage, model, prng, ops_left };
        let states = vec![ExpectedState::new()];
        server.run(Step { ops, states })?;
        Ok(server)
    }

    pub(super) fn apply(&mut self, event: &StorageEvent) -> Result<(), Box<CrashedServer>> {
        match event {
            StorageEvent::Vote { term } => {
                let next = HardState { term: Term(*term), vote: Some(NodeId(*term)) };
                let ops = self.storage.append(Some(next), &[]);
                let after = ExpectedState { hard_state: next, ..self.model.clone() };
                self.run(Step { ops, states: vec![after] })
            }
            StorageEvent::Append { first, term, sizes } => self.append(*first, *term, sizes),
            StorageEvent::Snapshot { index, term } => {
                self.snapshot(SnapshotSource::Local, *index, *term)
            }
            StorageEvent::Truncate { first_retained } => {
                let ops = self.storage.truncate_before(Index(*first_retained));
                self.run(Step { ops, states: vec![self.model.clone()] })
            }
            StorageEvent::Install { index, term } => {
                self.snapshot(SnapshotSource::Received, *index, *term)?;
                let ops = self.storage.reset_after(&meta(*index, *term));
                let after = ExpectedState { base: *index, log: Vec::new(), ..self.model.clone() };
                self.run(Step { ops, states: vec![after] })
            }
            StorageEvent::Spare => {
                let Some(ops) = self.storage.prepare_spare() else { return Ok(()) };
                self.run(Step { ops, states: vec![self.model.clone()] })?;
                self.storage.spare_ready();
                Ok(())
            }
            StorageEvent::Join => {
                let ops = self.storage.join_cluster(CLUSTER);
                self.run(Step { ops, states: vec![self.model.clone()] })
            }
        }
    }

    /// Writes the end mark, which records the log's last durable block. This never crashes.
    pub(super) fn mark(&mut self) {
        self.storage.log_written();
        self.storage.write_end_mark().iter().for_each(|op| self.disk.execute(op));
    }

    fn append(&mut self, first: u64, term: u64, sizes: &[usize]) -> Result<(), Box<CrashedServer>> {
        let entries: Vec<Entry> =
            (first..).zip(sizes).map(|(index, size)| entry(index, term, *size)).collect();
        let hard_state = (self.model.hard_state.term < Term(term))
            .then_some(HardState { term: Term(term), vote: None });
        let ops = self.storage.append(hard_state, &entries);
        let mut states = Vec::new();
        let hard_state = hard_state.unwrap_or(self.model.hard_state);
        for count in 0..=entries.len() {
            let mut state = ExpectedState { hard_state, ..self.model.clone() };
            state.append(&entries[..count]);
            states.push(state);
        }
        self.run(Step { ops, states })
    }

    fn snapshot(
        &mut self,
        source: SnapshotSource,
        index: u64,
        term: u64,
    ) -> Result<(), Box<CrashedServer>> {
        let mut encoder = SnapshotEncoder::new(CLUSTER, &meta(index, term), None);
        let none = encoder.push(&KeyValue {
            key: Bytes::from_static(b"index"),
            value: Bytes::copy_from_slice(&index.to_le_bytes()),
            ..KeyValue::default()
        });
        assert!(none.is_none(), "one item makes no full frame");
        let mut ops = self.storage.snapshot_begin(source, Index(index));
        let bytes = encoder.finish();
        let front = bytes.slice(..4096);
        let back = bytes.slice(4096..);
        ops.extend(self.storage.snapshot_write(source, 0, front).expect("in order"));
        ops.extend(self.storage.snapshot_write(source, 4096, back).expect("in order"));
        ops.extend(self.storage.snapshot_finish(source));
        let after = ExpectedState { snapshot: (index, term), ..self.model.clone() };
        self.run(Step { ops, states: vec![after] })?;
        let ops = self.storage.snapshot_durable(source);
        self.run(Step { ops, states: vec![self.model.clone()] })
    }

    fn run(&mut self, step: Step) -> Result<(), Box<CrashedServer>> {
        for op in &step.ops {
            if self.ops_left == 0 {
                self.disk.begin(op);
                return Err(Box::new(self.crashed(step.states)));
            }
            self.ops_left -= 1;
            self.disk.execute(op);
        }
        self.model = step.states.last().expect("a step ends in a state").clone();
        Ok(())
    }

    /// Crashes between two events.
    pub(super) fn crash(self) -> CrashedServer {
        let states = Vec::new();
        self.crashed(states)
    }

    fn crashed(&self, in_progress: Vec<ExpectedState>) -> CrashedServer {
        let states = std::iter::once(self.model.clone()).chain(in_progress).collect();
        CrashedServer { disk: self.disk.clone(), states, prng: self.prng.clone() }
    }
}

impl CrashedServer {
    /// Simulates a power loss or a killed process, recovers, and checks the result. Returns `None`
    /// if the server crashed before it had an identity.
    pub(super) fn recover(mut self) -> Option<Server> {
        if self.prng.below(4) > 0 {
            self.disk.lose_power(&mut self.prng);
        }
        let recovered = DurableStorage::open_with_entries(&self.disk, SEGMENT_BYTES)
            .unwrap_or_else(|error| panic!("{error}\n{:#?}", self.states));
        let Some(found) = recovered else {
            let fresh = self.states.iter().all(|state| *state == ExpectedState::new());
            assert!(fresh, "a server with a history was taken for a new one");
            return None;
        };
        self.check(&found);
        // The repairs may crash too. Recovery must still find one of the same states.
        if self.prng.below(3) == 0 {
            let steps = self.prng.below(found.repairs.len() as u64) as usize;
            found.repairs[..steps].iter().for_each(|op| self.disk.execute(op));
            self.disk.begin(&found.repairs[steps]);
            return self.recover();
        }
        found.repairs.iter().for_each(|op| self.disk.execute(op));
        let mut model = self.state_of(&found).clone();
        model.reconcile();
        Some(Server {
            disk: self.disk,
            storage: found.storage,
            model,
            prng: self.prng,
            ops_left: u64::MAX,
        })
    }

    fn state_of(&self, found: &RecoveredState) -> &ExpectedState {
        self.states.iter().find(|state| state.matches(found)).unwrap_or_else(|| {
            panic!(
                "found {:?} {:?} {:?}, which is none of {:#?}",
                found.hard_state, found.snapshot, found.entries, self.states
            )
        })
    }

    fn check(&self, found: &RecoveredState) {
        assert_eq!(found.identity.node, IDENTITY.node);
        let state = self.state_of(found);
        if let Some(meta) = &found.snapshot {
            let mut items = 0;
            let file = FileName::Snapshot(meta.index);
            let summary = read_snapshot(&self.disk, file, |item| {
                assert_eq!(item.value, Bytes::copy_from_slice(&meta.index.0.to_le_bytes()));
                items += 1;
            });
            assert_eq!(summary.expect("a durable snapshot reads back").items, items);
        }
        assert!(found.storage.last_index().0 >= state.snapshot.0);
    }
}
/// Returns events that cover appends, rolls, splits, conflicts, snapshots, truncation, reuse of
/// segments, and installed snapshots that are ahead of the log, conflict with it or agree with it.
pub(super) fn history() -> Vec<StorageEvent> {
    let append =
        |first, term, sizes: &[usize]| StorageEvent::Append { first, term, sizes: sizes.to_vec() };
    vec![
        StorageEvent::Vote { term: 1 },
        append(1, 1, &[10, 20]),
        StorageEvent::Join,
        append(3, 1, &[5000]),
        append(4, 1, &[100, 9000, 100]),
        StorageEvent::Spare,
        StorageEvent::Vote { term: 2 },
        // Replaces 5 and 6, across the end of a segment.
        append(5, 2, &[3000, 3000, 3000, 3000, 3000]),
        StorageEvent::Snapshot { index: 5, term: 2 },
        StorageEvent::Truncate { first_retained: 4 },
        append(10, 2, &[9000, 9000]),
        StorageEvent::Snapshot { index: 10, term: 2 },
        StorageEvent::Truncate { first_retained: 11 },
        append(12, 3, &[9000, 50, 9000]),
        StorageEvent::Spare,
        // A quorum of other servers committed entry 16 before this server stored it.
        StorageEvent::Snapshot { index: 16, term: 3 },
        append(15, 3, &[10, 6000, 6000]),
        StorageEvent::Truncate { first_retained: 15 },
        // The snapshot is ahead of the log.
        StorageEvent::Install { index: 30, term: 4 },
        append(31, 4, &[10, 10, 7000]),
        append(34, 4, &[9000, 9000, 9000]),
        // The snapshot conflicts with entries 33 to 36.
        StorageEvent::Install { index: 33, term: 5 },
        append(34, 5, &[10, 8000]),
        // The snapshot agrees with the log.
        StorageEvent::Install { index: 34, term: 5 },
        append(35, 6, &[12_000, 12_000, 12_000]),
        StorageEvent::Snapshot { index: 36, term: 6 },
        StorageEvent::Truncate { first_retained: 37 },
        append(38, 6, &[1]),
    ]
}

/// Executes all events of [`history`]. Returns `Err` if the server crashed.
pub(super) fn run_history(seed: u64, ops_left: u64) -> Result<Server, Box<CrashedServer>> {
    let mut server = Server::start(seed, ops_left)?;
    for event in history() {
        server.apply(&event)?;
    }
    Ok(server)
}
