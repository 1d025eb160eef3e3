//! Tests the log writer with random requests, against a model of the log. However the writer merges
//! requests into disk writes, the disk must hold exactly what it has acknowledged.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::{LogRequest, LogStep, LogWriter, PersistRequest};
use crate::prng::Prng;
use crate::raft::{ReadyNumber, SnapshotWrite};
use crate::storage::{BLOCK_BYTES, DiskOp, DurableStorage, ServerIdentity, SnapshotSource};
use crate::types::{Entry, HardState, Index, NodeId, SnapshotMeta, Term};

const SEEDS: u64 = 200;
const STEPS: u64 = 500;
/// The size of a log segment: a header and three blocks, so that segments fill up often.
const SEGMENT_BYTES: u64 = 4 * BLOCK_BYTES as u64;

#[test]
fn what_is_acknowledged_is_what_is_on_the_disk() {
    for seed in 0..SEEDS {
        let mut world = LogTestWorld::new(seed);
        for _ in 0..STEPS {
            world.random_step();
        }
        world.finish();
    }
}

#[test]
#[should_panic(expected = "a received snapshot is being checked")]
fn no_step_is_taken_while_a_snapshot_is_being_checked() {
    let mut world = LogTestWorld::new(1);
    world.push_snapshot();
    while world.log.next(&mut world.storage).is_some() {}
}

#[test]
#[should_panic(expected = "no snapshot is being checked")]
fn a_result_without_a_check_panics() {
    LogWriter::default().verified(true);
}

/// A model of the log: the index of the snapshot that it follows, and the terms of its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ModelLog {
    base: Index,
    terms: BTreeMap<Index, Term>,
}

/// A log writer without real files, and the logs that the model expects from it.
struct LogTestWorld {
    log: LogWriter,
    storage: DurableStorage,
    prng: Prng,
    number: ReadyNumber,
    term: Term,
    /// The log once all pushed requests are done.
    pushed: ModelLog,
    /// The log after each `PersistRequest` that is not acknowledged yet.
    expected: VecDeque<(ReadyNumber, ModelLog)>,
    on_disk: ModelLog,
    /// Whether a received snapshot is being installed. Raft appends no entries meanwhile.
    is_installing: bool,
    is_preparing_spare: bool,
}

impl LogTestWorld {
    fn new(seed: u64) -> LogTestWorld {
        let identity = ServerIdentity { node: NodeId(1), cluster: None };
        let (storage, _) = DurableStorage::create(identity, SEGMENT_BYTES);
        LogTestWorld {
            log: LogWriter::default(),
            storage,
            prng: Prng::new(seed),
            number: ReadyNumber(0),
            term: Term(1),
            pushed: ModelLog::default(),
            expected: VecDeque::new(),
            on_disk: ModelLog::default(),
            is_installing: false,
            is_preparing_spare: false,
        }
    }

    /// Takes a step of the log writer, queues a request, or completes background work, at random.
    fn random_step(&mut self) {
        match self.prng.below(16) {
            0..6 => self.step(),
            6 => self.truncate(),
            7 => self.take_snapshot(),
            8 => self.complete_spare(),
            _ if self.is_installing => self.step(),
            9 => self.push_snapshot(),
            10 => self.push(None, 0..0),
            11 => self.overwrite_tail(),
            12 => {
                self.term = self.term.next();
                self.push(Some(self.term), 0..0);
            }
            _ => {
                let first = self.pushed.last().0 + 1;
                let count = 1 + self.prng.below(3);
                self.push(None, first..first + count);
            }
        }
    }

    /// Runs the log writer until it is idle, and checks that the disk has all that was requested.
    fn finish(&mut self) {
        while !self.log.is_idle() {
            self.complete_spare();
            self.step();
        }
        assert!(self.expected.is_empty(), "each Persist is acknowledged");
        assert_eq!(self.on_disk, self.pushed);
        assert_eq!(self.storage.last_index(), self.pushed.last());
    }

    /// Takes one step of the log writer, and updates the model.
    fn step(&mut self) {
        match self.log.next(&mut self.storage) {
            None => assert!(self.log.is_idle() || self.is_preparing_spare),
            Some(LogStep::Write(ops)) => {
                assert!(!ops.is_empty());
                self.on_disk.write(&ops);
            }
            Some(LogStep::PrepareSpare(_)) => self.is_preparing_spare = true,
            Some(LogStep::Check(_)) => self.log.verified(self.prng.below(3) > 0),
            Some(LogStep::Load(index)) => assert_eq!(index, self.storage.snapshot_index()),
            Some(LogStep::Persisted(number)) => self.acknowledge(number),
            Some(LogStep::SnapshotRejected(..)) => self.is_installing = false,
            Some(LogStep::SnapshotInstalled(meta)) => {
                assert!(self.expected.is_empty(), "it was acknowledged before it was installed");
                self.is_installing = false;
                self.pushed = ModelLog { base: meta.index, ..ModelLog::default() };
                self.on_disk = self.pushed.clone();
            }
            Some(LogStep::Entered(..) | LogStep::BallotStored) => {
                unreachable!("no cluster is entered")
            }
        }
    }

    /// Checks that the disk holds exactly the log that is expected after request `number`.
    fn acknowledge(&mut self, number: ReadyNumber) {
        let covered = self.expected.partition_point(|(expected, _)| *expected <= number);
        let (last, log) = self.expected.drain(..covered).next_back().expect("acknowledged once");
        assert_eq!(last, number, "the number is that of a Persist");
        assert_eq!(log, self.on_disk);
    }

    /// Queues a `PersistRequest` with a new term, if there is one, and entries of the current term.
    fn push(&mut self, term: Option<Term>, indexes: std::ops::Range<u64>) {
        let entries = indexes.map(|index| Entry::noop(Index(index), self.term)).collect();
        let hard_state = term.map(|term| HardState { term, vote: None });
        self.push_persist(hard_state, entries, Vec::new());
    }

    /// Replaces the end of the log with entries of a new term, as a new leader would.
    fn overwrite_tail(&mut self) {
        let kept = self.pushed.base.max(self.storage.snapshot_index());
        let last = self.pushed.last();
        if kept < last {
            let first = kept.0 + 1 + self.prng.below(last.0 - kept.0);
            let count = 1 + self.prng.below(2);
            self.term = self.term.next();
            self.push(Some(self.term), first..first + count);
        }
    }

    /// Pushes all chunks of a snapshot that is ahead of the log.
    fn push_snapshot(&mut self) {
        let index = Index(self.pushed.last().0 + 1 + self.prng.below(5));
        let meta = SnapshotMeta { index, term: self.term, ..SnapshotMeta::default() };
        let parts = 1 + self.prng.below(3);
        for part in 0..parts {
            let offset = part * BLOCK_BYTES as u64;
            let data = Bytes::from(vec![0; BLOCK_BYTES]);
            let last = part + 1 == parts;
            let write = SnapshotWrite { meta: meta.clone(), offset, data, last };
            self.push_persist(None, Vec::new(), vec![write]);
        }
        self.is_installing = true;
    }

    fn push_persist(
        &mut self,
        hard_state: Option<HardState>,
        entries: Vec<Entry>,
        snapshot_writes: Vec<SnapshotWrite>,
    ) {
        self.number = ReadyNumber(self.number.0 + 1);
        entries.iter().for_each(|entry| self.pushed.append(entry));
        self.expected.push_back((self.number, self.pushed.clone()));
        let persist = PersistRequest { number: self.number, hard_state, entries, snapshot_writes };
        self.log.queue.push_back(LogRequest::Persist(persist));
    }

    fn truncate(&mut self) {
        let first_retained = Index(1 + self.prng.below(self.storage.snapshot_index().0 + 1));
        self.log.queue.push_back(LogRequest::Truncate(first_retained));
    }

    /// Takes a local snapshot of entries that no leader can replace.
    fn take_snapshot(&mut self) {
        let index = self.on_disk.last();
        if self.expected.is_empty() && !self.is_installing && index > self.storage.snapshot_index()
        {
            // This test has no real files, so discard the returned disk operations, and treat them
            // as done.
            let _ = self.storage.snapshot_begin(SnapshotSource::Local, index);
            let _ = self.storage.snapshot_finish(SnapshotSource::Local);
            let _ = self.storage.snapshot_durable(SnapshotSource::Local);
        }
    }

    fn complete_spare(&mut self) {
        if std::mem::take(&mut self.is_preparing_spare) {
            self.storage.spare_ready();
        }
    }
}

impl ModelLog {
    fn last(&self) -> Index {
        self.terms.last_key_value().map_or(self.base, |(index, _)| *index)
    }

    /// Appends `entry`, and drops the entries from its index on.
    fn append(&mut self, entry: &Entry) {
        self.terms.split_off(&entry.index());
        self.terms.insert(entry.index(), entry.term());
    }

    fn write(&mut self, ops: &[DiskOp]) {
        for op in ops {
            let DiskOp::WriteDurable(write) = op else { continue };
            // A write begins at a block boundary, so its first part repeats bytes that are already
            // on disk. Only the later parts hold new entries.
            let parts = write.parts.iter().skip(1);
            let entries = parts.filter_map(|part| Entry::decode(&mut part.clone()).ok());
            entries.for_each(|entry| self.append(&entry));
        }
    }
}
