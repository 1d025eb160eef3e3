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
//! Each change gets the next revision, and a transaction is one change. An empty store has revision 1. A delete writes a *tombstone*, which is a version without a value; all other versions are *live*. The store can therefore be read as it was at any revision since the last compaction (`view.rs`, `range.rs`, `count.rs`).
//!
//! A compaction sets the first readable revision, identically on all members. [`Store::trim`] then frees the older versions in small steps, except those that an open view still needs (`retention.rs`, `history.rs`, `spared.rs`).
//!
//! The log contains etcd's requests as the clients sent them, and each member determines their outcome when it applies them (`check.rs`, `decide.rs`, `txn.rs`). Commands and reads pause after a given amount of [work](Store::work), so that they cannot block the executor. Pausing never changes their outcome (`meter.rs`).
//!
//! Most of the time of a write is spent on cache misses. Apply therefore hashes the keys of the next commands in advance, prefetches their memory (`prefetch.rs`), and uses each hash for both tables (`write.rs`).

mod auth;
mod block;
mod changes;
mod check;
mod claim;
mod compare;
mod count;
mod decide;
mod deletes;
mod estimate;
mod event_index;
mod events;
mod found;
mod garbage;
mod growth;
mod hints;
mod history;
mod integrity;
mod lease;
mod leased_keys;
mod load;
mod memory;
mod meter;
mod order;
mod owners;
mod page_counts;
mod past_reads;
mod pool;
mod prefetch;
mod query;
mod queue;
mod quotas;
mod range;
mod reads;
mod resume;
mod retention;
mod scan;
mod sorting;
mod spared;
#[cfg(test)]
pub(crate) mod steps;
mod table;
#[cfg(test)]
mod tests;
mod txn;
mod version;
mod view;
mod write;

use std::cell::{Cell, OnceCell, RefCell};

use strum::IntoStaticStr;
use thiserror::Error;

pub use auth::{
    Auth, AuthError, Denied, MAX_AUTH_BYTES, MAX_NAME_BYTES, MAX_USER_ROLES, ROOT, Readable,
    Rights, Use, check_change, check_role_size,
};
pub use changes::Changes;
pub use check::{Deleted, TxnLimits, check_range, check_txn, deletes_own_put};
pub use decide::MAX_TXN_VISITS;
pub use deletes::SUMMARY_RANGES;
pub use estimate::{Estimate, max_copied_bytes};
pub use events::{Allowance, Cursor, Event, Events, Filter, Watched};
pub use found::{has_filters, is_by_key};
pub use garbage::Garbage;
pub use lease::{Expiry, LEASE_BYTES};
pub use leased_keys::LeasedKeys;
pub use past_reads::PastReads;
pub use prefetch::{PREFETCH_KEYS, Upcoming};
pub use query::Query;
pub use quotas::{MAX_QUOTAS, QuotaUse};
pub use range::{MAX_RANGE_BYTES, Reading};
pub use reads::StoreReads;
pub use resume::{Resumed, Resumption};
pub use scan::Scan;
pub use table::{Keyed, Table};
pub use txn::{has_puts, is_read_only};
pub use version::{Item, StateHash, Version, key_memory_bytes, messages};
pub use view::{Hold, Page, Reader, View};

use crate::proto::etcdserverpb::{TxnRequest, TxnResponse};
use crate::types::{Command, Format, HistoryStart, MAX_KEY_BYTES, Revision, UserId};
use deletes::Deletes;
use event_index::EventIndex;
use history::Older;
use lease::Leases;
pub use memory::INDEX_BYTES;
use memory::Sizes;
use meter::Meter;
use order::Order;
use page_counts::PageCounts;
use queue::Queue;
use quotas::NewQuota;
use retention::Retention;
use sorting::Sorting;
use table::KeyHash;
use txn::Transaction;

/// The replicated state of a cluster: the keys with their history, the leases, the users and the quotas.
#[derive(Debug)]
pub struct Store {
    format: Format,
    /// The last complete revision. The versions that a paused command has written so far have the next revision.
    revision: Revision,
    /// The newest version of each key. A deleted key keeps its tombstone here until trimming frees it.
    newest: Table<Version>,
    /// The replaced versions of each key that has any.
    older: Table<Older>,
    /// The newest versions in key order. Unset while a recovering store [defers](Store::defer_order) building the index.
    order: OnceCell<Order>,
    sorting: RefCell<Option<Sorting>>,
    /// True if the sorted index must no longer be deferred, because it was needed or already deferred once since the store was cleared.
    keeps_order: bool,
    page_counts: RefCell<PageCounts>,
    /// Every put and delete in revision order. The queue is complete from `first_event` on.
    events: Queue<Version, EventIndex>,
    retention: Retention,
    deletes: Deletes,
    leases: Leases,
    auth: Auth,
    /// The revision of the last put.
    last_put: Revision,
    paused: Option<Paused>,
    /// Counts the work done, which decides when commands and reads pause. See [`work`](Store::work).
    work: Meter,
    /// True while a snapshot is being loaded, and the store holds only a part of it.
    is_loading: bool,
    /// Set when a version's checksum does not match. See [`is_damaged`](Store::is_damaged).
    is_damaged: Cell<bool>,
    /// The number and the total size of the live keys.
    sizes: Sizes,
    /// The new versions that the workers' shards have yet to receive. `None` if the store does not publish changes.
    changes: Option<Changes>,
    counts: Counts,
}

/// Counts the operations that this process has applied, including those replayed from the log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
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
enum Paused {
    Txn(Box<Transaction>),
    Sweep { revoked_at: Option<Revision> },
    Quota(Box<NewQuota>),
}

/// The outcome of applying a command.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The revision of the store after the command. If the command changed any key, this is the revision of that change.
    pub revision: Revision,
    /// The effect of the command, or the reason why it was rejected.
    pub result: Result<Effect, StoreError>,
}

/// The effect of a command that was applied successfully.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// The command changed a key, a lease or a quota.
    Changed,
    /// The command changed no key. For example, it deleted a missing key, revoked a lease without keys, or was not a write.
    Unchanged,
    /// The command was a transaction, with this response.
    Txn(Box<TxnResponse>),
    /// The command created the lease with this id.
    Granted(i64),
}

/// The reason why the store rejects a request. The messages match etcd's, because clients compare them.
#[derive(
    Clone, Debug, Error, IntoStaticStr, PartialEq, Eq, strum::EnumCount, strum::EnumMessage,
)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum StoreError {
    /// A key is empty.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// A key is too long.
    #[error("etcdserver: key of {0} bytes is too long, 4096 are allowed")]
    LongKey(usize),
    /// A put with `ignore_value` or `ignore_lease` names a missing key, or an operation is empty.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// A put with `ignore_value` has a value.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// A put with `ignore_lease` has a lease.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// A transaction has more operations than `max-txn-ops`. Split it.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOperations,
    /// A transaction visits too many keys. Split it.
    #[error("etcdserver: a transaction may read about {MAX_TXN_VISITS} keys or 32 MiB; split it")]
    LargeTxn,
    /// A transaction writes a key twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// The sort order or target is unknown.
    #[error("etcdserver: invalid sort option")]
    InvalidSort,
    /// The lease has expired or was revoked. Grant a new one.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// A lease has this id already. Choose another, or 0 to let the server choose.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// The revision is not kept any more.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// The revision does not exist yet.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// The response would be too large. Set a limit, or read a smaller range.
    #[error("etcdserver: response is too large; set a limit or read a smaller range")]
    LargeResponse,
    /// The store has as many quotas as it may have. Delete some.
    #[error(
        "a store has at most {MAX_QUOTAS} quotas, whose prefixes take at most 2 MiB; delete some"
    )]
    TooManyQuotas,
    /// A write would take this prefix beyond its quota.
    #[error("prefix quota exceeded")]
    PrefixQuotaExceeded(Box<QuotaUse>),
    /// Access control refuses the request.
    #[error(transparent)]
    Auth(#[from] AuthError),
}

impl Store {
    /// Creates an empty store.
    ///
    /// `hash_seed` seeds the hash tables, and affects only the memory layout. If `publishes_changes` is true, the store collects new versions for the workers' shards. `steps` is the number of events that one call of [`trim`](Store::trim) visits when there are no writes.
    #[must_use]
    pub fn new(hash_seed: u64, publishes_changes: bool, steps: usize) -> Store {
        Store {
            format: Format::FIRST,
            revision: Revision(0),
            newest: Table::new(hash_seed),
            older: Table::new(hash_seed),
            order: Order::default().into(),
            sorting: RefCell::default(),
            keeps_order: false,
            page_counts: RefCell::default(),
            events: Queue::default(),
            retention: Retention::new(steps),
            deletes: Deletes::new(SUMMARY_RANGES, Revision(0)),
            leases: Leases::default(),
            auth: Auth::default(),
            last_put: Revision(0),
            paused: None,
            work: Meter::default(),
            is_loading: false,
            is_damaged: Cell::new(false),
            sizes: Sizes::default(),
            changes: publishes_changes.then(Changes::default),
            counts: Counts::default(),
        }
    }

    /// Sets the capacity of a new store's summary of deletes. The simulator uses a small one, so that short runs fill it.
    #[must_use]
    pub fn summarizing(self, max_ranges: usize) -> Store {
        Store { deletes: Deletes::new(max_ranges, self.deletes.floor), ..self }
    }

    /// Applies a log command to completion, without pausing.
    pub fn apply(&mut self, command: &Command) -> Applied {
        self.begin(command.clone(), true, u64::MAX).expect("the work is not limited")
    }

    /// Applies a command whose result is not needed, and then frees all compacted history.
    pub fn replay(&mut self, command: Command) {
        self.begin(command, false, u64::MAX);
        while self.trim() {}
    }

    /// Applies a command until the store's [work](Store::work) reaches `until`. Returns `None` if the command paused and must be [resumed](Store::resume). If `responds` is false, no response is built for a transaction.
    ///
    /// # Panics
    /// When another command is paused.
    pub fn begin(&mut self, command: Command, responds: bool, until: u64) -> Option<Applied> {
        if let Some((user, key, value)) = command.as_set() {
            return Some(self.set(user, self.newest.hash(key), key, value));
        }

        assert!(self.paused.is_none(), "commands are applied one after another");
        let next = self.next_revision();
        let work = self.work();

        if self.auth.is_enabled()
            && let Err(refusal) = self.check_rights(&command)
        {
            return Some(self.refuse(refusal));
        }

        let (user, command) = match command {
            Command::By(user, command) => (Some(user), *command),
            command => (None, command),
        };
        self.leases.claims.yield_to(&command);

        let result = match command {
            Command::Delete { key } => Ok(self.apply_delete(&key, next)),
            Command::Txn(request) => match self.begin_txn(*request, responds) {
                Ok(txn) => return self.continue_txn(txn, until),
                Err(error) => Err(error),
            },
            Command::Lease(command) => return self.begin_lease(command, user, until),
            Command::Quota(quota) => return self.begin_quota(quota, until),
            Command::Claim(claim) => return Some(self.claim(&claim)),
            Command::Withdraw(withdrawal) => return Some(self.withdraw(*withdrawal)),
            // A compaction without a user is the leader's automatic one. A client's request also erases the names of deleted keys.
            Command::Compact(revision) if user.is_none() => self.compact(revision),
            Command::Compact(revision) => self.compact_on_request(revision),
            Command::Set { .. } | Command::SetBy { .. } => unreachable!("a put has returned above"),
            Command::By(..) => unreachable!("a command has one user"),
            Command::Batch(_) => Ok(Effect::Unchanged),
            // Formats before `GUARDED` have no users, but a faulty peer may have logged the change.
            Command::Auth(_) if self.format < Format::GUARDED => Ok(Effect::Unchanged),
            Command::Auth(change) => self.auth.apply(*change).map_err(Into::into).map(|visits| {
                self.work.charge(visits);
                Effect::Unchanged
            }),
            Command::Upgrade(format) => {
                self.upgrade(format);
                Ok(Effect::Unchanged)
            }
        };

        // Charge every command at least one unit, so that a long run of trivial commands also pauses.
        if self.work() == work {
        self.work.charge(1);
        }
        Some(self.finish(result))
    }

    /// Like [`begin`](Store::begin), for the next command of an encoded batch. A plain put is not decoded, but copied directly from the batch into its new version.
    ///
    /// # Panics
    /// When another command is paused, or the next one is missing or malformed.
    pub fn begin_next(
        &mut self,
        upcoming: &mut Upcoming<'_>,
        responds: bool,
        until: u64,
    ) -> Option<Applied> {
        const CHECKED: &str = "an entry's commands were checked before it was proposed";
        let (command, hash) = upcoming.next(self).expect(CHECKED);
        match command.as_set() {
            Some((user, key, value)) => Some(self.set(user, hash, key, value)),
            None => self.begin(command.decode().expect(CHECKED), responds, until),
        }
    }

    /// Continues the paused command until the work meter reaches `until`. Returns `None` if it paused again.
    ///
    /// # Panics
    /// When no command is paused.
    pub fn resume(&mut self, until: u64) -> Option<Applied> {
        match self.paused.take().expect("a command is paused") {
            Paused::Txn(txn) => self.continue_txn(*txn, until),
            Paused::Sweep { revoked_at } => self.sweep(revoked_at, until),
            Paused::Quota(new) => self.sum_quota(new, until),
        }
    }

    /// Returns whether a command waits to be resumed.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.paused.is_some()
    }

    /// Returns the total work of all commands and reads so far. One unit is one visited key, or 512 copied bytes.
    #[must_use]
    pub fn work(&self) -> u64 {
        self.work.total()
    }

    /// Returns the operation counters for the metrics.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    fn begin_txn(
        &mut self,
        request: TxnRequest,
        responds: bool,
    ) -> Result<Transaction, StoreError> {
        // Validate again: a faulty peer may have logged the transaction without checking it.
        self.work.charge(1 + check_txn(&request, TxnLimits::of(self.format))?);
        if self.format < Format::PUT_THEN_DELETE && deletes_own_put(&request) {
            return Err(StoreError::DuplicateKey);
        }
        if self.format < Format::METERED
            && let longest = check::longest_start(&request)
            && longest > MAX_KEY_BYTES
        {
            return Err(StoreError::LongKey(longest));
        }

        for operations in request.success.chunks(PREFETCH_KEYS).filter(|chunk| chunk.len() > 1) {
            self.prefetch_writes(operations.iter().filter_map(txn::put_key));
        }

        if !(self.keeps_order && self.is_ordered()) && txn::has_ranges(&request) {
            self.need_order();
        }

        // A single put or delete with options is also logged as a transaction. Do not count it as one in the metrics.
        let parts = request.compare.len() + request.success.len() + request.failure.len();
        if parts > 1 {
        self.counts.txns += 1;
        }

        Ok(Transaction::new(request, responds, self))
    }

    fn continue_txn(&mut self, mut txn: Transaction, until: u64) -> Option<Applied> {
        // If the sorted index is being built, the transaction waits until that is done.
        let result = if self.sort(until) { txn.advance(self, until).transpose() } else { None };
        let Some(result) = result else {
            self.paused = Some(Paused::Txn(Box::new(txn)));
            return None;
        };
        let effect = result.map(|(response, revision)| {
            self.revision = revision;
            Effect::Txn(Box::new(response))
        });
        Some(self.finish(effect))
    }

    /// Applies a put that is logged as a command of its own, if the user's permissions and the quotas allow it.
    fn set(&mut self, user: UserId, hash: KeyHash, key: &[u8], value: &[u8]) -> Applied {
        assert!(self.paused.is_none(), "commands are applied one after another");
        if self.auth.is_enabled()
            && let Err(refusal) = self.check_set(user, key)
        {
            return self.refuse(refusal);
        }
        if let Err(refusal) = self.check_quotas(key, value.len()) {
            return self.refuse(refusal);
        }

        let next = self.next_revision();
        self.put(hash, key, value, 0, next);
        self.revision = next;
        self.finish(Ok(Effect::Changed))
    }

    fn refuse(&mut self, refusal: impl Into<StoreError>) -> Applied {
        self.work.charge(1);
        self.finish(Err(refusal.into()))
    }

    /// Completes a command: samples the size of the history, and returns the outcome with the current revision.
    fn finish(&mut self, result: Result<Effect, StoreError>) -> Applied {
        debug_assert!(self.paused.is_none(), "a paused command cannot finish");

        // The first format has no history, so every revision is compacted at once.
        if self.format == Format::FIRST {
            self.retention.compacted = self.revision;
        }
        self.retention.mark(self.revision);
        Applied { revision: self.revision, result }
    }

    fn next_revision(&self) -> Revision {
        self.revision.next()
    }

    fn apply_delete(&mut self, key: &[u8], next: Revision) -> Effect {
        self.counts.deletes += 1;
        if self.get(key).is_some() {
            self.record(Version::new(&Item::deleted(key, next)));
        } else if self.format > Format::FIRST {
            return Effect::Unchanged;
        }
        // In the first format, deleting a missing key also takes a revision.
        self.revision = next;
        Effect::Changed
    }

    /// Switches to a later format. The first format does not replicate history: members that replayed the log have the recent changes, while members that loaded a snapshot have only the keys. When leaving it, the history therefore starts at a new revision, which is the same on all members.
    fn upgrade(&mut self, format: Format) {
        if self.format == Format::FIRST && format > Format::FIRST {
            let is_new = self.revision == Revision(0);
            self.revision.0 += 1;
            self.retention.compacted = if is_new { Revision(0) } else { self.revision };
            self.deletes.restart(self.retention.compacted);
        }
        self.format = self.format.max(format);
    }

    /// Returns the current version of `key`, or `None` if the key does not exist.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&Version> {
        self.get_at(key, self.revision)
    }

    /// Returns the version that a key had at `revision`, or `None` if the key did not exist then. `newest` must be the key's newest version.
    fn at<'a>(&'a self, newest: &'a Version, revision: Revision) -> Option<&'a Version> {
        self.older.at(newest, revision)
    }

    /// Makes the revisions before `revision` unreadable. Their memory is freed later, by `trim`.
    fn compact(&mut self, revision: Revision) -> Result<Effect, StoreError> {
        if revision <= self.retention.compacted {
            return Err(StoreError::Compacted);
        }
        if revision > self.revision {
            return Err(StoreError::FutureRevision);
        }
        self.retention.compacted = revision;
        Ok(Effect::Unchanged)
    }

    /// Compacts at a client's request. Unlike an automatic compaction, this also erases the names of deleted keys, so that watches from before `revision` are cancelled as in etcd.
    fn compact_on_request(&mut self, revision: Revision) -> Result<Effect, StoreError> {
        let result = self.compact(revision);

        // The first write has revision 2, so there are no names to erase before it.
        if (Revision(2)..=self.compacted()).contains(&revision) {
            self.erase_names(revision);
        }
        result
    }

    /// Removes all contents, and returns them to be freed incrementally. Open views are cancelled, and a paused command is discarded.
    pub fn clear(&mut self) -> Garbage {
        self.sizes = Sizes::default();
        let unread = self.retention.clear(self.events.len());
        self.paused = None;
        self.auth = Auth::default();
        if let Some(changes) = &mut self.changes {
            *changes = Changes { is_cleared: true, versions: Vec::new() };
        }
        self.is_damaged.set(false);
        self.keeps_order = false;
        self.page_counts.take();

        let order = std::mem::replace(&mut self.order, Order::default().into());
        Garbage {
            older: self.older.take_slots(),
            order: order.into_inner().unwrap_or_default(),
            sorting: self.sorting.take().map(Box::new),
            leases: self.leases.clear(),
            events: std::mem::take(&mut self.events),
            unread,
            ..self.newest.clear()
        }
    }

    /// Returns the users and roles.
    #[must_use]
    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// Returns the log format that is in effect, which all members support.
    #[must_use]
    pub fn format(&self) -> Format {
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

    /// Returns the format and the first readable revision, or `None` in the first format, which has no history.
    #[must_use]
    pub fn history_start(&self) -> Option<HistoryStart> {
        (self.format > Format::FIRST)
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

    /// Returns the hash of the keys selected by `is_wanted`, at the last complete revision. The simulator uses it to compare the workers' shards with the store.
    #[must_use]
    pub fn state_hash_of(&self, is_wanted: impl Fn(&[u8]) -> bool) -> StateHash {
        let wanted = self.order().range(&[], None).filter(|newest| is_wanted(newest.key()));
        wanted.filter_map(|newest| self.at(newest, self.revision)).map(Version::state_hash).sum()
    }

    /// Returns the hash of the leases, the users, the quotas and all versions since the compacted revision. Deletes at the compacted revision itself are excluded, because a member may have [discarded](Store::forget_deletes) them.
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
            .chain(self.supplements().iter().map(StateHash::of_supplement))
            .sum()
    }
}
