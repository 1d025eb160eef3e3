//! The multi-version key-value store, as a deterministic state machine without I/O.
//!
//! ```text
//!   part           structure    contents
//!   newest         hash table   key -> its newest version
//!   older          hash table   key -> its replaced versions, oldest first
//!   sorted index   chunks       the newest versions in key order, with key counts
//!   events         queue        all versions in revision order
//!   leases         trees        leases by id and by expiry, their keys, lock claims and owners
//!   auth           trees        users and roles
//!   quotas         list         the limit and the usage of each prefix
//!   deletes        list         key ranges that cover the compacted deletes
//! ```
//!
//! Each change gets the next revision, and a transaction is one change. An empty store has
//! revision 1. A delete writes a *tombstone*, which is a version without a value; all other
//! versions are *live*. The store can therefore be read as it was at any revision since the last
//! compaction (`view.rs`, `range.rs`, `range_count.rs`). A version in the queue is also called an
//! *event*, because watches read it from there.
//!
//! A compaction sets the first readable revision, identically on all members. [`Store::trim`] then
//! frees the older versions in small steps, except those that a running read, such as a *view* of
//! the whole store, still needs (`retention.rs`, `history/mod.rs`, `pinned_versions.rs`).
//!
//! The log contains etcd's requests as the clients sent them, and each member determines their
//! outcome when it applies them (`validate.rs`, `planner.rs`, `txn/mod.rs`). The *format* is the
//! version of the rules for that, which an `Upgrade` command raises on all members at the same log
//! position.
//!
//! Commands and reads count their effort on the *work meter* (`work_meter.rs`). They *pause* when
//! it reaches a limit that the caller gives, and are resumed later, so that they cannot block the
//! thread. Pausing never changes their outcome.
//!
//! *Workers* are other threads that serve gets. Each has a copy of one *shard* of the keys, and the
//! store *publishes* its new versions to them (`published_changes.rs`).
//!
//! Most of the time of a write is spent on cache misses. Apply therefore hashes the keys of the
//! next commands in advance, prefetches their memory (`prefetch.rs`), and uses each hash for both
//! tables (`write.rs`).

mod auth;
mod error;
mod history;
mod index;
mod integrity;
mod lease;
mod memory;
mod published_changes;
mod quotas;
mod read;
mod snapshot_load;
#[cfg(test)]
pub(crate) mod test_counters;
#[cfg(test)]
mod tests;
mod txn;
mod version;
mod work_meter;
mod write;

use std::cell::{Cell, OnceCell, RefCell};

pub use auth::{
    AuthError, AuthStore, DeniedAccess, KeyAccess, MAX_AUTH_BYTES, MAX_NAME_BYTES, MAX_USER_ROLES,
    ROOT, ReadableKeys, UsedLease, UserPermissions, check_change, check_role_size,
};
pub use error::StoreError;
pub use history::delete_summary::SUMMARY_RANGES;
pub use history::early_compaction::HistoricalReads;
pub use index::key_table::{HasKey, KeyTable};
pub use index::prefetch::{PREFETCH_KEYS, PrefetchedCommands};
pub use lease::ExpiredLease;
pub use lease::key_search::LeaseKeySearch;
pub use lease::table::LEASE_BYTES;
pub use memory::garbage::StoreGarbage;
pub use published_changes::PublishedChanges;
pub use quotas::{MAX_QUOTAS, QuotaUse};
pub use read::range::{MAX_RANGE_BYTES, RangeRead};
pub use read::range_results::{has_filters, is_by_key};
pub use read::read_handle::StoreReadHandle;
pub use read::scan::RangeScan;
pub use read::view::{ReaderKind, RevisionHold, StoreView, ViewPage};
pub use read::watch_events::{
    EventCursor, EventFilter, StoreEvent, StoreEvents, WatchedHistory, WorkBudget,
};
pub use read::watch_resume::{ResumeCheck, ResumeOutcome};
pub use txn::cost_estimate::{TxnCost, max_copied_bytes};
pub use txn::numbers::parse_number;
pub use txn::planner::MAX_TXN_VISITS;
pub use txn::read_only_txn::ReadOnlyTxn;
pub use txn::validate::{TxnDeletes, TxnLimits, check_range, check_txn, deletes_own_put};
pub use txn::{TxnResponseMode, has_extensions, has_puts, is_extended_put, is_read_only};
pub use version::{KeyValueContent, StateHash, Version, VersionFields, key_memory_bytes, messages};

use crate::proto::etcdserverpb::{TxnRequest, TxnResponse};
use crate::types::{Command, HistoryStart, MAX_KEY_BYTES, Revision, StoreFormat, UserId};
use history::OlderVersions;
use history::delete_summary::DeleteSummary;
use history::retention::HistoryRetention;
use index::block_deque::BlockDeque;
use index::event_index::EventIndex;
use index::index_builder::IndexBuilder;
use index::key_table::KeyHash;
use index::sorted_index::SortedIndex;
use lease::LeaseSweep;
use lease::table::LeaseTable;
pub use memory::INDEX_BYTES;
use memory::LiveSizes;
use quotas::NewQuota;
use read::page_count_cache::PageCountCache;
use txn::RunningTxn;
use work_meter::WorkMeter;
use write::PutOptions;

/// The replicated state of a cluster: the keys with their history, the leases, the users and the
/// quotas.
#[derive(Debug)]
pub struct Store {
    /// The version of the rules by which commands are applied. An `Upgrade` command raises it on
    /// all members at the same log position.
    format: StoreFormat,
    /// The last complete revision. If a command is only partly applied, the versions that it has
    /// written so far have the next revision.
    revision: Revision,
    /// The newest version of each key. A deleted key keeps its tombstone here until trimming frees
    /// it.
    newest: KeyTable<Version>,
    /// The replaced versions of each key that has any.
    older: KeyTable<OlderVersions>,
    /// The newest versions in key order. Unset while a recovering store
    /// [postpones](Store::defer_sorted_index) building the index until all keys are loaded.
    sorted_index: OnceCell<SortedIndex>,
    /// The progress of building `sorted_index`, while that is under way.
    index_builder: RefCell<Option<IndexBuilder>>,
    /// True once `require_sorted_index` was called, or `defer_sorted_index` has dropped the sorted
    /// index to speed up recovery. The index is then not dropped again until the store is cleared,
    /// because each drop costs a full sort.
    keeps_index: bool,
    /// The number of keys that remain in each paginated list, so that its next page need not count
    /// them again.
    page_counts: RefCell<PageCountCache>,
    /// Every put and delete in revision order, for watches. None is missing from revision
    /// `first_event()` on. Older ones are compacted, and stay only until they are freed.
    events: BlockDeque<Version, EventIndex>,
    /// Tracks the compacted revision, and the readers that keep older history from being freed.
    retention: HistoryRetention,
    /// Key ranges that cover the deletes that were compacted and freed. They let a watch resume
    /// from a compacted revision if none of its keys was deleted since.
    delete_summary: DeleteSummary,
    leases: LeaseTable,
    /// The id of the last lease that the running transaction has created for a put with a TTL.
    last_created_lease: Option<i64>,
    auth: AuthStore,
    /// The revision of the last put. It shows without a scan that all later revisions have only
    /// deletes.
    last_put: Revision,
    /// The command that used up its work budget and is only partly applied, if any. It must be
    /// resumed to completion before another command begins.
    paused: Option<PausedCommand>,
    /// A running count of the store's effort, in visited keys. A long command or read pauses when
    /// the count reaches a limit that the caller gives, so that it does not block the thread. See
    /// [`work`](Store::work).
    work: WorkMeter,
    /// True while a snapshot is being loaded, and the store holds only a part of it.
    is_loading: bool,
    /// Set when a version's checksum does not match. See [`is_corrupt`](Store::is_corrupt).
    is_corrupt: Cell<bool>,
    /// The number and the total size of the live keys.
    sizes: LiveSizes,
    /// The new versions that have yet to be sent to the worker threads, which serve gets from
    /// copies of the keys. `None` if the store does not collect them.
    changes: Option<PublishedChanges>,
    counts: StoreCounters,
}

/// Counts the operations that this process has applied, including those replayed from the log.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreCounters {
    /// The number of puts, alone or in transactions.
    pub puts: u64,
    /// The number of deletes of a key or a range, alone or in transactions.
    pub deletes: u64,
    /// The number of transactions with more than one compare or operation.
    pub txns: u64,
    /// The number of versions that were freed after a compaction.
    pub freed_versions: u64,
}

/// A command that used up its work budget and is only partly applied.
#[derive(Debug)]
enum PausedCommand {
    /// A transaction.
    Txn(Box<RunningTxn>),
    /// The removal of revoked or expired leases with their keys.
    LeaseSweep(LeaseSweep),
    /// A compaction of `revision` that is dropping the leases of deleted keys, and its result.
    Compaction { revision: Revision, result: Result<CommandEffect, StoreError> },
    /// A new quota, whose current usage is being summed up.
    Quota(Box<NewQuota>),
}

/// The outcome of applying a command.
#[derive(Clone, Debug, PartialEq)]
pub struct ApplyOutcome {
    /// The revision of the store after the command. If the command changed any key, this is the
    /// revision of that change.
    pub revision: Revision,
    /// The effect of the command, or the reason why it was rejected.
    pub result: Result<CommandEffect, StoreError>,
}

/// The effect of a command that was applied successfully.
#[derive(Clone, Debug, PartialEq)]
pub enum CommandEffect {
    /// The command changed a key, a lease or a quota.
    Changed,
    /// The command changed no key. For example, it deleted a missing key, revoked a lease without
    /// keys, or was not a write.
    Unchanged,
    /// The command was a transaction, with this response.
    Txn(Box<TxnResponse>),
    /// The command created the lease with this id.
    Granted(i64),
}

impl Store {
    /// Creates an empty store.
    ///
    /// `hash_seed` seeds the hash tables, and affects only the memory layout. `trim_steps` is the
    /// number of events that one call of [`trim`](Store::trim) visits when there are no writes.
    #[must_use]
    pub fn new(hash_seed: u64, trim_steps: usize) -> Store {
        Store {
            format: StoreFormat::FIRST,
            revision: Revision(0),
            newest: KeyTable::new(hash_seed),
            older: KeyTable::new(hash_seed),
            sorted_index: SortedIndex::default().into(),
            index_builder: RefCell::default(),
            keeps_index: false,
            page_counts: RefCell::default(),
            events: BlockDeque::default(),
            retention: HistoryRetention::new(trim_steps),
            delete_summary: DeleteSummary::new(SUMMARY_RANGES, Revision(0)),
            leases: LeaseTable::default(),
            last_created_lease: None,
            auth: AuthStore::default(),
            last_put: Revision(0),
            paused: None,
            work: WorkMeter::default(),
            is_loading: false,
            is_corrupt: Cell::new(false),
            sizes: LiveSizes::default(),
            changes: None,
            counts: StoreCounters::default(),
        }
    }

    /// Sets whether a new store collects its new versions for the worker threads, which serve gets
    /// from copies of the keys. By default it does not.
    #[must_use]
    pub fn with_published_changes(self, is_enabled: bool) -> Store {
        Store { changes: is_enabled.then(PublishedChanges::default), ..self }
    }

    /// Sets the maximum number of key ranges in which a new store remembers its compacted deletes,
    /// for watches that resume from a compacted revision. At the maximum, ranges are merged. The
    /// simulator uses a small number, so that short runs exercise that merging.
    #[must_use]
    pub fn with_summary_ranges(self, max_ranges: usize) -> Store {
        Store { delete_summary: DeleteSummary::new(max_ranges, self.delete_summary.floor), ..self }
    }

    /// Applies a log command to completion, without pausing.
    pub fn apply(&mut self, command: &Command) -> ApplyOutcome {
        self.begin(command.clone(), TxnResponseMode::Build, u64::MAX)
            .expect("the work is not limited")
    }

    /// Applies a command whose result is not needed, and then frees all compacted history.
    pub fn replay(&mut self, command: Command) {
        self.begin(command, TxnResponseMode::Skip, u64::MAX);
        while self.trim() {}
    }

    /// Applies a command until the store's [work](Store::work) reaches `pause_at`. Returns `None`
    /// if the command paused and must be [resumed](Store::resume).
    ///
    /// # Panics
    /// When another command is paused.
    pub fn begin(
        &mut self,
        command: Command,
        mode: TxnResponseMode,
        pause_at: u64,
    ) -> Option<ApplyOutcome> {
        if let Some((user, key, value)) = command.as_set() {
            return Some(self.apply_put(user, self.newest.hash(key), key, value));
        }

        assert!(self.paused.is_none(), "commands are applied one after another");
        let next = self.next_revision();
        let work_before = self.work();

        if self.auth.is_enabled()
            && let Err(error) = self.check_permissions(&command)
        {
            return Some(self.reject(error));
        }

        let (user, command) = match command {
            Command::AsUser(user, command) => (Some(user), *command),
            command => (None, command),
        };
        self.leases.claims.drop_taken_over(&command);

        let result = match command {
            Command::Delete { key } => Ok(self.apply_delete(&key, next)),
            Command::Txn(request) => match self.begin_txn(*request, mode) {
                Ok(txn) => return self.continue_txn(txn, pause_at),
                Err(error) => Err(error),
            },
            Command::Lease(command) => return self.begin_lease(command, user, pause_at),
            Command::Quota(quota) => return self.begin_quota(quota, pause_at),
            Command::Claim(claim) => return Some(self.claim(&claim)),
            Command::Withdraw(withdrawal) => return Some(self.withdraw(*withdrawal)),
            // A compaction without a user is the leader's automatic one, after which the store
            // still remembers roughly which keys were deleted, so that watches can resume. A
            // client's compaction erases those key names too, because they may be secret.
            Command::Compact(revision) => {
                let result = match user {
                    None => self.compact(revision),
                    Some(_) => self.compact_on_request(revision),
                };
                return self.drop_orphans(revision, result, pause_at);
            }
            Command::Set { .. } | Command::SetAsUser { .. } => {
                unreachable!("a put has returned above")
            }
            Command::AsUser(..) => unreachable!("a command has one user"),
            Command::Batch(_) => Ok(CommandEffect::Unchanged),
            // Formats before `AUTH` have no users, but a faulty peer may have logged the change.
            Command::Auth(_) if self.format < StoreFormat::AUTH => Ok(CommandEffect::Unchanged),
            Command::Auth(change) => self.auth.apply(*change).map_err(Into::into).map(|visits| {
                self.work.charge(visits);
                CommandEffect::Unchanged
            }),
            Command::Upgrade(format) => {
                self.upgrade(format);
                Ok(CommandEffect::Unchanged)
            }
        };

        // Count at least one unit of work for every command, so that the caller's work limit also
        // ends a long run of trivial commands.
        if self.work() == work_before {
            self.work.charge(1);
        }
        Some(self.finish(result))
    }

    /// Like [`begin`](Store::begin), for the next command of an encoded batch. A plain put is not
    /// decoded, but copied directly from the batch into its new version.
    ///
    /// # Panics
    /// When another command is paused, or the next one is missing or malformed.
    pub fn begin_next(
        &mut self,
        commands: &mut PrefetchedCommands<'_>,
        mode: TxnResponseMode,
        pause_at: u64,
    ) -> Option<ApplyOutcome> {
        const CHECKED: &str = "an entry's commands were checked before it was proposed";
        let (command, hash) = commands.next(self).expect(CHECKED);
        match command.as_set() {
            Some((user, key, value)) => Some(self.apply_put(user, hash, key, value)),
            None => self.begin(command.decode().expect(CHECKED), mode, pause_at),
        }
    }

    /// Continues the paused command until the work meter reaches `pause_at`. Returns `None` if it
    /// paused again.
    ///
    /// # Panics
    /// When no command is paused.
    pub fn resume(&mut self, pause_at: u64) -> Option<ApplyOutcome> {
        match self.paused.take().expect("a command is paused") {
            PausedCommand::Txn(txn) => self.continue_txn(*txn, pause_at),
            PausedCommand::LeaseSweep(sweep) => self.sweep_leases(sweep, pause_at),
            PausedCommand::Compaction { revision, result } => {
                self.drop_orphans(revision, result, pause_at)
            }
            PausedCommand::Quota(new) => self.continue_new_quota(new, pause_at),
        }
    }

    /// Returns whether a command waits to be resumed.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.paused.is_some()
    }

    /// Returns the total work of all commands and reads so far. One unit is one visited key, or 512
    /// copied bytes.
    #[must_use]
    pub fn work(&self) -> u64 {
        self.work.total()
    }

    /// Returns the operation counters for the metrics.
    #[must_use]
    pub fn counts(&self) -> StoreCounters {
        self.counts
    }

    /// Validates a logged transaction by the rules of the current format, and prepares to run it.
    fn begin_txn(
        &mut self,
        request: TxnRequest,
        mode: TxnResponseMode,
    ) -> Result<RunningTxn, StoreError> {
        // Validate again: a faulty peer may have logged the transaction without checking it.
        self.work.charge(1 + check_txn(&request, TxnLimits::for_format(self.format))?);
        if self.format < StoreFormat::EXTENDED_TXNS && has_extensions(&request) {
            return Err(StoreError::KeyNotFound);
        }
        if self.format < StoreFormat::PUT_THEN_DELETE && deletes_own_put(&request) {
            return Err(StoreError::DuplicateKey);
        }
        if self.format < StoreFormat::METERED_TXNS
            && let longest = txn::validate::longest_start_key(&request)
            && longest > MAX_KEY_BYTES
        {
            return Err(StoreError::LongKey(longest));
        }

        for operations in request.success.chunks(PREFETCH_KEYS).filter(|chunk| chunk.len() > 1) {
            self.prefetch_writes(operations.iter().filter_map(txn::put_key));
        }

        if !(self.keeps_index && self.has_sorted_index()) && txn::has_ranges(&request) {
            self.require_sorted_index();
        }

        // A single put or delete with options is also logged as a transaction. Do not count it as
        // one in the metrics.
        let parts = request.compare.len() + request.success.len() + request.failure.len();
        if parts > 1 {
            self.counts.txns += 1;
        }

        self.last_created_lease = None;
        Ok(RunningTxn::new(request, mode, self))
    }

    fn continue_txn(&mut self, mut txn: RunningTxn, pause_at: u64) -> Option<ApplyOutcome> {
        // After a recovery, the sorted index that range operations need may still be under
        // construction. Finish building it before the transaction runs.
        let result = if self.advance_sort(pause_at) {
            txn.advance(self, pause_at).transpose()
        } else {
            None
        };
        let Some(result) = result else {
            self.paused = Some(PausedCommand::Txn(Box::new(txn)));
            return None;
        };
        let effect = result.map(|(response, revision)| {
            self.revision = revision;
            CommandEffect::Txn(Box::new(response))
        });
        Some(self.finish(effect))
    }

    /// Applies a plain put, which is logged without a surrounding transaction, if the user's
    /// permissions and the quotas allow it.
    fn apply_put(&mut self, user: UserId, hash: KeyHash, key: &[u8], value: &[u8]) -> ApplyOutcome {
        assert!(self.paused.is_none(), "commands are applied one after another");
        if self.auth.is_enabled()
            && let Err(error) = self.check_put_permission(user, key)
        {
            return self.reject(error);
        }
        if let Err(error) = self.check_quotas(key, value.len()) {
            return self.reject(error);
        }

        let next = self.next_revision();
        self.put(hash, key, value, PutOptions::default(), next);
        self.revision = next;
        self.finish(Ok(CommandEffect::Changed))
    }

    fn reject(&mut self, error: impl Into<StoreError>) -> ApplyOutcome {
        self.work.charge(1);
        self.finish(Err(error.into()))
    }

    /// Completes a command, and returns its outcome with the current revision. Also records the
    /// size of the history at this revision, from which automatic compaction chooses how far to
    /// compact.
    fn finish(&mut self, result: Result<CommandEffect, StoreError>) -> ApplyOutcome {
        debug_assert!(self.paused.is_none(), "a paused command cannot finish");

        // In the store format of release 0.1, past revisions cannot be read, so every revision
        // counts as compacted at once.
        if self.format == StoreFormat::FIRST {
            self.retention.compacted = self.revision;
        }
        self.retention.sample_size(self.revision);
        ApplyOutcome { revision: self.revision, result }
    }

    fn next_revision(&self) -> Revision {
        self.revision.next()
    }

    fn apply_delete(&mut self, key: &[u8], next: Revision) -> CommandEffect {
        self.counts.deletes += 1;
        if self.get(key).is_some() {
            self.record_version(Version::new(&VersionFields::tombstone(key, next)));
        } else if self.format > StoreFormat::FIRST {
            return CommandEffect::Unchanged;
        }
        // In the store format of release 0.1, even deleting a missing key advances the revision.
        self.revision = next;
        CommandEffect::Changed
    }

    /// Switches to a later store format, the version of the rules for applying commands.
    ///
    /// Snapshots in `StoreFormat::FIRST` have no history, so members that replayed the log know
    /// past changes that members that loaded a snapshot do not. An upgrade from that format
    /// therefore advances the revision and starts the history there, which makes it the same on all
    /// members.
    fn upgrade(&mut self, format: StoreFormat) {
        if self.format == StoreFormat::FIRST && format > StoreFormat::FIRST {
            let is_new = self.revision == Revision(0);
            self.revision.0 += 1;
            self.retention.compacted = if is_new { Revision(0) } else { self.revision };
            self.delete_summary.reset(self.retention.compacted);
        }
        self.format = self.format.max(format);
    }

    /// Returns the current version of `key`, or `None` if the key does not exist.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&Version> {
        self.get_at(key, self.revision)
    }

    /// Returns the version that a key had at `revision`, or `None` if the key did not exist then.
    /// `newest` must be the key's newest version.
    fn version_at<'a>(&'a self, newest: &'a Version, revision: Revision) -> Option<&'a Version> {
        self.older.version_at(newest, revision)
    }

    /// Makes the revisions before `revision` unreadable. Their memory is freed later, by `trim`.
    fn compact(&mut self, revision: Revision) -> Result<CommandEffect, StoreError> {
        if revision <= self.retention.compacted {
            return Err(StoreError::Compacted);
        }
        if revision > self.revision {
            return Err(StoreError::FutureRevision);
        }
        self.retention.compacted = revision;
        Ok(CommandEffect::Unchanged)
    }

    /// Compacts at a client's request. After an automatic compaction, the store still remembers
    /// roughly which keys were deleted, so that a watch on other keys can resume from a compacted
    /// revision. This function also erases those key names up to `revision`, because they may be
    /// secret. Watches from before `revision` are then cancelled, as in etcd.
    fn compact_on_request(&mut self, revision: Revision) -> Result<CommandEffect, StoreError> {
        let result = self.compact(revision);

        // Erase the names of deleted keys even if the request failed because `revision` was already
        // compacted. Nothing was deleted before revision 2, which is that of the first write.
        if (Revision(2)..=self.compacted()).contains(&revision) {
            self.erase_deleted_key_names(revision);
        }
        result
    }

    /// Removes all contents, and returns them to be freed incrementally. Open views are cancelled,
    /// and a paused command is discarded.
    pub fn clear(&mut self) -> StoreGarbage {
        self.sizes = LiveSizes::default();
        let abandoned = self.retention.clear(self.events.len());
        self.paused = None;
        self.auth = AuthStore::default();
        if let Some(changes) = &mut self.changes {
            *changes = PublishedChanges { is_cleared: true, versions: Vec::new() };
        }
        self.is_corrupt.set(false);
        self.keeps_index = false;
        self.page_counts.take();

        let order = std::mem::replace(&mut self.sorted_index, SortedIndex::default().into());
        StoreGarbage {
            older: self.older.take_segments(),
            sorted_index: order.into_inner().unwrap_or_default(),
            index_builder: self.index_builder.take().map(Box::new),
            leases: self.leases.clear(),
            events: std::mem::take(&mut self.events),
            abandoned,
            ..self.newest.clear()
        }
    }

    /// Returns the users and roles.
    #[must_use]
    pub fn auth(&self) -> &AuthStore {
        &self.auth
    }

    /// Returns the log format that is in effect, which all members support.
    #[must_use]
    pub fn format(&self) -> StoreFormat {
        self.format
    }

    /// Returns the revision of the last change.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the first revision that may be read.
    #[must_use]
    pub fn compacted(&self) -> Revision {
        self.retention.compacted
    }

    /// Returns the format and the first readable revision, or `None` in the first format, which has
    /// no history.
    #[must_use]
    pub fn history_start(&self) -> Option<HistoryStart> {
        (self.format > StoreFormat::FIRST)
            .then_some(HistoryStart { format: self.format, revision: self.retention.compacted })
    }

    /// Returns the number of keys that currently exist.
    #[must_use]
    pub fn len(&self) -> usize {
        self.sizes.count
    }

    /// Returns an upper bound on the number of versions in a snapshot taken now.
    #[must_use]
    pub fn max_versions(&self) -> usize {
        self.events.len() + if self.retention.compacted > Revision(1) { self.len() } else { 0 }
    }

    /// Returns whether no key currently exists.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the hash of all live keys and their values. It reads every byte, so it is slow.
    #[must_use]
    pub fn state_hash(&self) -> StateHash {
        self.newest.state_hash()
    }

    /// Returns the hash of the keys selected by `is_wanted`, at the last complete revision. The
    /// simulator uses it to compare the worker threads' copies of the keys with the store.
    #[must_use]
    pub fn state_hash_of(&self, is_wanted: impl Fn(&[u8]) -> bool) -> StateHash {
        let wanted = self.sorted_index().range(&[], None).filter(|newest| is_wanted(newest.key()));
        wanted
            .filter_map(|newest| self.version_at(newest, self.revision))
            .map(Version::state_hash)
            .sum()
    }

    /// Returns the hash of the leases, the users, the quotas and all versions since the compacted
    /// revision. The simulator uses it to check that members agree. Deletes at the compacted
    /// revision itself are excluded, because a member that is short of space may have [freed them
    /// early](Store::discard_trailing_deletes).
    #[must_use]
    pub fn history_hash(&self) -> StateHash {
        let start = self.history_start();
        let is_kept = |event: &&Version| {
            start.is_some_and(|start| {
                event.revision().0 >= start.revision.0 + u64::from(event.is_deleted())
            })
        };
        self.events
            .iter_from(0)
            .filter(is_kept)
            .map(Version::state_hash)
            .chain([self.lease_hash(), self.auth.state_hash()])
            .chain(self.sections().iter().map(StateHash::of_section))
            .sum()
    }
}
