//! Applies committed entries to the store. The submodules have the background work on the store:
//! compaction, format upgrades, lease ticks and hash comparisons.
//!
//! ```text
//!   raft ──> backlog ── a budget of work each millisecond ──> store ──> Written, Serve
//! ```
//!
//! The *backlog* is the queue of committed entries that are not completely applied. *Work* is the
//! store's measure of effort: one unit is one visited key, or 512 copied bytes. Apply pauses when
//! its budget of work is spent, if necessary in the middle of an entry or a command, so that Raft
//! and reads can run in between. The applied index and snapshots cover only whole entries.
//!
//! A *waiter* is the requester of a write, who gets its result: a client, a follower, or this
//! server itself. A *view* is a paginated read of the store at one revision.

mod comparison;
mod deferred_sort;
mod lease_clock;
mod maintenance;
mod replay;
mod upgrade;

use std::collections::VecDeque;

pub use upgrade::FinalizeStatus;
pub(crate) use upgrade::reject_unknown_format;

use super::action::{ReplicaAction, ReplicaEvent, TraceStep};
use super::config::ReplicaConfig;
use super::context::ReplicaContext;
use super::failure::RequestFailure;
use super::output::ReplicaOutput;
use super::requests::{PendingRequests, WriteWaiter};
use crate::storage::{SnapshotEncoder, SnapshotPart};
use crate::store::{
    ApplyOutcome, PrefetchedCommands, ReaderKind, Store, StoreView, TxnResponseMode,
};
use crate::types::{
    ClusterId, CommandIter, Configuration, Entry, EntryKind, HistoryStart, Index, SnapshotMeta,
    StoreFormat,
};
use comparison::StoreComparison;
use deferred_sort::BaseSnapshot;
use lease_clock::LeaseClock;
use maintenance::StoreMaintenance;
use replay::StartupReplay;
use upgrade::FormatUpgrade;

/// The most entries in the apply backlog. Later committed entries stay in the Raft log until the
/// backlog shrinks.
const MAX_BACKLOG: usize = 16;
/// The number of entries between two hashes of the store for the simulator's checks. Each hash
/// reads the whole store.
const HASH_INTERVAL: u64 = 16;
/// Limits the capacity that is reserved for the keys of a snapshot to one key per this many bytes
/// of the memory limit. The store that the snapshot replaces may still occupy most of the memory.
const RESERVED_KEY_BYTES: usize = 256;

/// Owns the store, applies committed entries to it, and runs its background work.
#[derive(Debug)]
pub(crate) struct StoreApplier<R> {
    store: Store,
    /// The last entry that was applied to the store, and the configuration as of that entry. The
    /// index never exceeds the commit index. The `revision` field is updated only when a snapshot
    /// is opened or installed.
    applied: SnapshotMeta,
    backlog: ApplyBacklog<R>,
    maintenance: StoreMaintenance,
    upgrade: FormatUpgrade,
    lease_clock: LeaseClock,
    comparison: StoreComparison,
    replay: Option<StartupReplay>,
    base_snapshot: BaseSnapshot,
    /// Set if the data in this server's files needs more memory than the limit allows.
    is_oversized: bool,
}

/// The committed entries that are not completely applied.
#[derive(Debug)]
struct ApplyBacklog<R> {
    entries: VecDeque<BacklogEntry<R>>,
    /// The size of the entries.
    len_bytes: usize,
    /// The units of work (visited keys and copied bytes) that applying entries may still do in this
    /// millisecond. At 0, apply pauses, so that Raft and reads can run.
    remaining_work: u64,
    /// The start of the next millisecond, when `remaining_work` is refilled and a paused apply
    /// continues.
    resume_at_ms: u64,
}

/// A committed entry in the backlog, and the progress of applying it.
#[derive(Debug)]
struct BacklogEntry<R> {
    entry: Entry,
    /// The commands that the store has not started yet.
    commands: CommandIter,
    /// The number of commands that are applied.
    applied_count: u32,
    /// An upper bound on the bytes that this server's writes in the entry copy from existing values
    /// (puts with `ignore_value`).
    copied_bytes: usize,
    /// The requesters that wait for results, each with the position of its first command in the
    /// entry.
    waiters: VecDeque<(u32, WriteWaiter<R>)>,
}

impl<R> ApplyBacklog<R> {
    fn new() -> ApplyBacklog<R> {
        ApplyBacklog { entries: VecDeque::new(), len_bytes: 0, remaining_work: 0, resume_at_ms: 0 }
    }

    /// Refills `remaining_work` to `budget` if a new millisecond has begun. That limits the work of
    /// applying entries per millisecond, so that Raft and reads can run in between.
    fn renew_budget(&mut self, budget: u64, now_ms: u64) {
        if now_ms >= self.resume_at_ms {
            self.resume_at_ms = now_ms + 1;
            self.remaining_work = budget;
        }
    }
}

/// The result of applying an entry, or a part of it.
#[derive(Debug)]
pub(crate) struct ApplyProgress {
    /// The number of commands that were completed.
    pub(crate) commands: u32,
    /// The units of [work](Store::work) that the store has spent.
    pub(crate) work: u64,
    /// The entry, if all its commands are now applied.
    pub(crate) entry: Option<Entry>,
}

impl<R> StoreApplier<R> {
    /// Creates an applier with an empty store. The caller must then load the snapshot that
    /// `applied` describes.
    pub(crate) fn new(
        config: &ReplicaConfig,
        applied: SnapshotMeta,
        now_ms: u64,
    ) -> StoreApplier<R> {
        StoreApplier {
            store: Store::new(config.hash_seed, config.tuning.trim_steps)
                .with_published_changes(config.publishes_changes)
                .with_summary_ranges(config.tuning.summary_ranges),
            applied,
            backlog: ApplyBacklog::new(),
            maintenance: StoreMaintenance::new(now_ms),
            upgrade: FormatUpgrade::new(config.raft.seed),
            lease_clock: LeaseClock::default(),
            comparison: StoreComparison::new(now_ms),
            replay: None,
            base_snapshot: BaseSnapshot::default(),
            is_oversized: false,
        }
    }

    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the store mutably, to open and read views (paginated reads at one revision). Callers
    /// must not change keys; only the applier does.
    pub(crate) fn store_mut(&mut self) -> &mut Store {
        &mut self.store
    }

    /// Returns the last applied entry, and the configuration as of that entry.
    pub(crate) fn applied(&self) -> &SnapshotMeta {
        &self.applied
    }

    /// Returns the index of the last entry that is applied or in the backlog.
    pub(crate) fn last_enqueued(&self) -> Index {
        self.backlog.entries.back().map_or(self.applied.index, |last| last.entry.index())
    }

    /// Returns whether apply is paused in the middle of an entry.
    pub(crate) fn is_within_entry(&self) -> bool {
        self.store.is_paused()
            || self.backlog.entries.front().is_some_and(|first| first.applied_count > 0)
    }

    pub(crate) fn has_backlog(&self) -> bool {
        !self.backlog.entries.is_empty()
    }

    /// Returns whether the backlog is at its limit, so that later committed entries must stay in
    /// the log.
    pub(crate) fn is_full(&self) -> bool {
        self.backlog.entries.len() >= MAX_BACKLOG
    }

    /// Returns the size of the committed entries that are not completely applied.
    pub(crate) fn len_bytes(&self) -> usize {
        self.backlog.len_bytes
    }

    /// Returns an upper bound on the bytes of existing values that this server's committed but
    /// unapplied writes will copy (puts with `ignore_value`). Those bytes need memory, but are not
    /// part of the entries' size.
    pub(crate) fn copied_bytes(&self) -> usize {
        self.backlog.entries.iter().map(|committed| committed.copied_bytes).sum()
    }

    /// Returns whether a request waits for an entry of the backlog.
    pub(crate) fn has_waiters(&self) -> bool {
        self.backlog.entries.iter().any(|committed| !committed.waiters.is_empty())
    }

    /// Returns the time at which apply, sorting or hashing continues.
    pub(crate) fn deadline_ms(&self) -> u64 {
        let has_work = self.has_backlog() || self.store.is_sorting();
        let apply_ms = if has_work { self.backlog.resume_at_ms } else { u64::MAX };
        apply_ms.min(self.comparison.deadline_ms())
    }

    /// Adds the next committed entry to the backlog.
    pub(crate) fn enqueue(
        &mut self,
        entry: Entry,
        requests: &mut PendingRequests<R>,
        output: &mut ReplicaOutput<R>,
    ) {
        output.trace(|| TraceStep::Applied(entry.clone()));
        let (waiters, copied_bytes) = requests.committed(&entry, output);
        self.backlog.len_bytes += entry.len_bytes();
        let commands = entry.commands();
        self.backlog.entries.push_back(BacklogEntry {
            entry,
            commands,
            applied_count: 0,
            copied_bytes,
            waiters,
        });
    }

    /// Returns whether a committed entry is waiting, and may be applied now. Apply may do `budget`
    /// units of work per millisecond; this call refills that allowance if a new millisecond has
    /// begun.
    pub(crate) fn poll_budget(&mut self, budget: u64, now_ms: u64) -> bool {
        self.backlog.renew_budget(budget, now_ms);
        let is_waiting = self.is_scanning() || self.store.is_sorting();
        // Do not start an entry with less than a quarter of this millisecond's work limit left.
        // Apply would probably pause in the middle of it, which delays backups: they can begin only
        // between two entries.
        self.backlog.remaining_work > budget / 4 && self.has_backlog() && !is_waiting
    }

    /// Applies the oldest unapplied entry, and responds to the requests whose commands complete. If
    /// this millisecond's work limit is reached first, the rest of the entry stays queued for the
    /// next call.
    pub(crate) fn apply_next(
        &mut self,
        requests: &mut PendingRequests<R>,
        cx: &mut ReplicaContext<'_, R>,
    ) -> ApplyProgress {
        let mut committed = self.backlog.entries.pop_front().expect("the backlog has an entry");

        let work_before = self.store.work();
        let count_before = committed.applied_count;
        let written = self.apply_commands(&mut committed, requests, cx.output);
        let commands = committed.applied_count - count_before;
        let work = self.store.work() - work_before;
        cx.output.written(written);

        if committed.applied_count < committed.entry.count() {
            self.backlog.entries.push_front(committed);
            return ApplyProgress { commands, work, entry: None };
        }

        assert!(committed.commands.next().is_none(), "an entry has more commands than it says");
        // A request is still waiting here only if a faulty leader has reported a position for its
        // write beyond the end of the entry.
        let misplaced = committed.waiters.into_iter().map(|(_, waiter)| waiter).collect();
        requests.fail(misplaced, RequestFailure::OutcomeUnknown, cx.output);

        self.entry_applied(&committed.entry, cx);
        self.hash_if_applied(requests, cx);
        ApplyProgress { commands, work, entry: Some(committed.entry) }
    }

    /// Advances the applied index and the applied configuration past a completely applied entry.
    fn entry_applied(&mut self, entry: &Entry, cx: &mut ReplicaContext<'_, R>) {
        debug_assert!(entry.len_bytes() <= self.backlog.len_bytes, "the backlog counts each entry");
        self.backlog.len_bytes -= entry.len_bytes();
        assert!(entry.index() == self.applied.index.next(), "committed entries come without a gap");
        assert!(entry.term() >= self.applied.term, "terms in the log never decrease");
        self.applied.index = entry.index();
        self.applied.term = entry.term();

        if entry.kind() == EntryKind::Configuration {
            let configuration = Configuration::decode(entry.body())
                .expect("an entry that passed its checksum was written by this code");
            self.applied.configuration = configuration.clone();
            // A restart replays old configuration entries, so only the latest configuration is
            // logged.
            if cx.raft.configuration_index_and_term().0 == entry.index() {
                cx.output.event(ReplicaEvent::ConfigurationCommitted(configuration));
            }
        }

        if entry.index().0.is_multiple_of(HASH_INTERVAL) && !self.is_ahead_of_log() {
            self.trace_hash(cx.output);
        }
    }

    /// Applies the commands of an entry until none is left, or this millisecond's work limit is
    /// reached. Returns the reply handle and the result of each completed command that came from a
    /// client of this server.
    fn apply_commands(
        &mut self,
        committed: &mut BacklogEntry<R>,
        requests: &mut PendingRequests<R>,
        output: &mut ReplicaOutput<R>,
    ) -> Vec<(R, ApplyOutcome)> {
        let BacklogEntry { entry, commands, applied_count, waiters, .. } = committed;
        let until = self.store.work().saturating_add(self.backlog.remaining_work);
        let mut written = Vec::with_capacity(waiters.len());
        let mut upcoming = PrefetchedCommands::new(commands.raw());

        while *applied_count < entry.count() && self.store.work() < until {
            let applied = if self.store.is_paused() {
                self.store.resume(until)
            } else {
                // Build a transaction's response only if this server must deliver it: to its own
                // client, or to a follower that cannot apply the entry because its disk is full.
                let responds = waiters.front().is_some_and(|(at, waiter)| {
                    at == applied_count
                        && matches!(waiter, WriteWaiter::Local(_) | WriteWaiter::Delegated { .. })
                });
                let mode = if responds { TxnResponseMode::Build } else { TxnResponseMode::Skip };
                self.store.begin_next(&mut upcoming, mode, until)
            };
            let Some(applied) = applied else { break };

            if let Some((_, waiter)) = waiters.pop_front_if(|(at, _)| at == applied_count) {
                written.extend(requests.applied(waiter, applied, output));
            }
            *applied_count += 1;
        }

        let begun_bytes = upcoming.begun_bytes();
        commands.advance(begun_bytes);
        self.backlog.remaining_work = until.saturating_sub(self.store.work());
        written
    }

    /// Emits the hashes of the store for the simulator's checks. Does nothing unless tracing is on.
    pub(crate) fn trace_hash(&self, output: &mut ReplicaOutput<R>) {
        let StoreApplier { applied, store, .. } = self;
        output.trace(|| TraceStep::Hashed(applied.index, store.state_hash(), store.history_hash()));
    }

    /// Opens a paginated read of the whole store for a snapshot or backup, and an encoder for its
    /// pages. The store must be between two entries. The encoder uses the store's format, or
    /// `latest` if that is older.
    pub(crate) fn open_snapshot(
        &mut self,
        cluster: ClusterId,
        reader: ReaderKind,
        latest: StoreFormat,
    ) -> (StoreView, SnapshotEncoder) {
        self.applied.revision = self.store.revision();
        let start = self.store.history_start();
        let keys = self.store.len();
        // For an older format, the encoder omits the sections which that format does not have.
        let start = start.map(|start| HistoryStart { format: start.format.min(latest), ..start });
        let meta =
            if reader == ReaderKind::Backup { &self.applied.for_backup() } else { &self.applied };
        let encoder = SnapshotEncoder::with_keys(cluster, meta, start, keys);
        (self.store.open_snapshot(reader), encoder)
    }

    /// Discards the unapplied entries, because a snapshot replaces the store. The writes that wait
    /// for them fail with an unknown outcome.
    pub(crate) fn discard_backlog(
        &mut self,
        requests: &mut PendingRequests<R>,
        output: &mut ReplicaOutput<R>,
    ) {
        let entries = std::mem::replace(&mut self.backlog, ApplyBacklog::new()).entries;
        let waiters = entries.into_iter().flat_map(|committed| committed.waiters);
        requests.fail(
            waiters.map(|(_, waiter)| waiter).collect(),
            RequestFailure::OutcomeUnknown,
            output,
        );
    }

    /// Loads the next part of a snapshot into the store. The header, which comes first, clears the
    /// store.
    pub(crate) fn load(
        &mut self,
        part: SnapshotPart,
        config: &ReplicaConfig,
        output: &mut ReplicaOutput<R>,
    ) {
        match part {
            SnapshotPart::Header { meta, compacted, keys, .. } => {
                output.push(ReplicaAction::Free(Box::new(self.store.clear())));
                self.store.begin_load(meta.revision, compacted);
                self.store.reserve(keys.min(config.max_memory_bytes / RESERVED_KEY_BYTES));
                self.base_snapshot = BaseSnapshot::new(meta.index, keys);
            }
            SnapshotPart::Items(items) => {
                self.store.load(&items);
                self.expect_snapshot_keys(config, output);
            }
            SnapshotPart::Leases(leases) => self.store.load_leases(&leases),
            SnapshotPart::Auth(part) => self.store.load_auth(part),
            SnapshotPart::Claims(part) => self.store.load_claims(&part),
            SnapshotPart::Section(part) => self.store.load_section(part),
            SnapshotPart::Footer => {}
        }
    }

    /// Completes the load, once the store has all parts of the snapshot.
    pub(crate) fn finish_loading(&mut self) {
        self.store.finish_load();
    }

    /// Advances the applied index to a snapshot from the leader, which is now durable and loaded.
    pub(crate) fn snapshot_installed(
        &mut self,
        meta: &SnapshotMeta,
        output: &mut ReplicaOutput<R>,
    ) {
        assert!(meta.index >= self.applied.index, "a snapshot never takes the store back");
        self.applied = meta.clone();
        output.event(ReplicaEvent::SnapshotInstalled(meta.clone()));
        self.trace_hash(output);
    }
}
