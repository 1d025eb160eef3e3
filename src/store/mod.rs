//! The versioned key-value store: keys, their versions, and transactions, as a pure state machine.
//!
//! ```text
//!   newest   table    key -> its newest version                     table, version
//!   older    table    key -> versions that it replaced, oldest first
//!   order    chunks   the newest versions, by key, with counts      order, sorting
//!   events   queue    all versions by revision                      events, queue
//!   leases   trees    by id and by expiry, and their keys           lease, claim, owners
//!   auth     trees    users and roles                               auth
//!   quotas   list     limits and sums, by prefix                    quotas
//!   deletes  list     ranges in which compacted deletes lie         deletes, resume
//! ```
//!
//! Every change has a revision, which is one more than that of the change before. A transaction
//! makes one change. The empty store has revision 1. A delete is a version without a value. So the
//! store can be read as it was at any revision since the last compaction (`view`, `range`, `count`).
//!
//! A compaction decides what may be read, on all members alike. [`Store::trim`] frees the rest, a
//! little at a time, and keeps what an open view needs (`retention`, `history`, `spared`).
//!
//! The store interprets etcd's requests (`range`, `check`, `decide`, `txn`): the log has them as
//! clients sent them, and each member decides their outcome when it applies them. Commands and reads
//! (`query`) pause after some [work](Store::work), which never changes their outcome (`meter`).
//!
//! Most of the time of a write goes to cache misses. So apply hashes the keys of the next commands, asks
//! for their memory (`prefetch`), and then uses each hash for both tables (`write`).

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

/// The keys, their versions and the revision of a cluster.
#[derive(Debug)]
pub struct Store {
    format: Format,
    /// The last whole revision. The versions of a paused transaction have the next one.
    revision: Revision,
    /// Deleted keys stay until their delete is trimmed.
    newest: Table<Version>,
    older: Table<Older>,
    /// It is missing while a recovering store [defers](Store::defer_order) it.
    order: OnceCell<Order>,
    sorting: RefCell<Option<Sorting>>,
    /// The order was needed or given up since the store was emptied.
    keeps_order: bool,
    page_counts: RefCell<PageCounts>,
    /// In ascending order of their revisions. All from `first_event` on are here.
    events: Queue<Version, EventIndex>,
    retention: Retention,
    deletes: Deletes,
    leases: Leases,
    auth: Auth,
    /// The revision of the last put.
    last_put: Revision,
    paused: Option<Paused>,
    /// See [`work`](Store::work).
    work: Meter,
    /// The store holds only a part of a snapshot.
    is_loading: bool,
    /// See [`is_damaged`](Store::is_damaged).
    is_damaged: Cell<bool>,
    /// The size of the keys that have a value, and of their values.
    sizes: Sizes,
    /// `None` unless changes are published.
    changes: Option<Changes>,
    counts: Counts,
}

/// The operations that this process has applied, including those of a replayed log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// The puts, alone or in transactions.
    pub puts: u64,
    /// The deletes of a key or a range, alone or in transactions.
    pub deletes: u64,
    /// The transactions with more than one compare or operation.
    pub txns: u64,
    /// The versions that were freed after a compaction.
    pub freed_versions: u64,
}

/// A command that is partly applied.
#[derive(Debug)]
enum Paused {
    Txn(Box<Transaction>),
    Sweep { revoked_at: Option<Revision> },
    Quota(Box<NewQuota>),
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The revision of the store afterwards. If the command changed anything, it is that of the
    /// change.
    pub revision: Revision,
    /// The effect, or the reason why there was none.
    pub result: Result<Effect, StoreError>,
}

/// The effect of a command.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// It changed a key or a lease.
    Changed,
    /// It changed no key: it deleted a missing one, revoked a lease without keys, or was no write.
    Unchanged,
    /// It was a transaction, with this response.
    Txn(Box<TxnResponse>),
    /// It created the lease with this id.
    Granted(i64),
}

/// The reason why a request is refused. The texts are etcd's, because clients compare them.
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
    /// Creates an empty store. `hash_seed` determines where keys lie in memory. With
    /// `publishes_changes`, it collects its changes for copies. `steps` is the number of versions
    /// that it frees at once.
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

    /// Returns the new store with another size of its summary of deletes. A short simulation can fill a small one.
    #[must_use]
    pub fn summarizing(self, max_ranges: usize) -> Store {
        Store { deletes: Deletes::new(max_ranges, self.deletes.floor), ..self }
    }

    /// Applies a command of the log without a pause.
    pub fn apply(&mut self, command: &Command) -> Applied {
        self.begin(command.clone(), true, u64::MAX).expect("the work is not limited")
    }

    /// Applies a command whose result is not needed, and frees what it has compacted.
    pub fn replay(&mut self, command: Command) {
        self.begin(command, false, u64::MAX);
        while self.trim() {}
    }

    /// Applies a command until the store's [work](Store::work) reaches `until`. Returns `None` if
    /// it must be [resumed](Store::resume). Unless it `responds`, a transaction's response is empty.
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
            // Only the leader's own compaction has no user.
            Command::Compact(revision) if user.is_none() => self.compact(revision),
            Command::Compact(revision) => self.compact_on_request(revision),
            Command::Set { .. } | Command::SetBy { .. } => unreachable!("a put has returned above"),
            Command::By(..) => unreachable!("a command has one user"),
            Command::Batch(_) => Ok(Effect::Unchanged),
            // A faulty peer may have logged it.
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
        self.work.charge(usize::from(self.work() == work));
        Some(self.finish(result))
    }

    /// Does the same for the next command of a batch. It copies a put straight from the batch to its version.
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

    /// Continues the paused command, as [`begin`](Store::begin) does.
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

    /// Returns the work of all commands and reads so far. A unit is a key, or 512 copied bytes.
    #[must_use]
    pub fn work(&self) -> u64 {
        self.work.total()
    }

    /// Returns the numbers for the metrics.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    fn begin_txn(
        &mut self,
        request: TxnRequest,
        responds: bool,
    ) -> Result<Transaction, StoreError> {
        // A faulty peer may have logged it.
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

        // A put or a delete with options is logged as a transaction, too.
        let parts = request.compare.len() + request.success.len() + request.failure.len();
        self.counts.txns += u64::from(parts > 1);

        Ok(Transaction::new(request, responds, self))
    }

    fn continue_txn(&mut self, mut txn: Transaction, until: u64) -> Option<Applied> {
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

    /// Applies a put that is a command of its own, if its user and its quotas allow it.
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

    fn finish(&mut self, result: Result<Effect, StoreError>) -> Applied {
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
        // The first release also counts the delete of a missing key.
        self.revision = next;
        Effect::Changed
    }

    /// Changes to a later format. The first one has no history: some members know the last changes,
    /// and others know only the keys. So the history begins with a new revision.
    fn upgrade(&mut self, format: Format) {
        if self.format == Format::FIRST && format > Format::FIRST {
            let is_new = self.revision == Revision(0);
            self.revision.0 += 1;
            self.retention.compacted = if is_new { Revision(0) } else { self.revision };
            self.deletes.restart(self.retention.compacted);
        }
        self.format = self.format.max(format);
    }

    /// Returns the newest version of a key that has a value.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&Version> {
        self.get_at(key, self.revision)
    }

    /// Returns the version of a key at a revision, if it had a value then. `newest` is its newest
    /// version.
    fn at<'a>(&'a self, newest: &'a Version, revision: Revision) -> Option<&'a Version> {
        self.older.at(newest, revision)
    }

    /// Forgets what was overwritten before `revision`. That revision stays readable.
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

    /// Compacts for a client. That also erases the names of deleted keys, and ends the watches that it passes, as in etcd.
    fn compact_on_request(&mut self, revision: Revision) -> Result<Effect, StoreError> {
        let result = self.compact(revision);

        // The first change has revision 2, so a request for an earlier one concerns no key.
        if (Revision(2)..=self.compacted()).contains(&revision) {
            self.erase_names(revision);
        }
        result
    }

    /// Removes everything. Open views end, and a paused command is discarded.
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

    /// Returns the format that all members know.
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

    /// Returns the same with the format, or `None` in the first format, which has no history.
    #[must_use]
    pub fn history_start(&self) -> Option<HistoryStart> {
        (self.format > Format::FIRST)
            .then_some(HistoryStart { format: self.format, revision: self.retention.compacted })
    }

    /// Returns the number of keys that have a value.
    #[must_use]
    pub fn len(&self) -> usize {
        self.sizes.count
    }

    /// Returns at least the number of versions that a snapshot has.
    #[must_use]
    pub fn max_versions(&self) -> usize {
        self.events.len() + if self.retention.compacted > Revision(1) { self.len() } else { 0 }
    }

    /// Returns whether no key has a value.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the hash of all keys with a value. Reads every byte.
    #[must_use]
    pub fn state_hash(&self) -> StateHash {
        self.newest.state_hash()
    }

    /// Returns the hash of some keys at the last whole revision. The simulator compares shards with it.
    #[must_use]
    pub fn state_hash_of(&self, is_wanted: impl Fn(&[u8]) -> bool) -> StateHash {
        let wanted = self.order().range(&[], None).filter(|newest| is_wanted(newest.key()));
        wanted.filter_map(|newest| self.at(newest, self.revision)).map(Version::state_hash).sum()
    }

    /// Returns the hash of the leases, the users, the quotas and all versions since the compacted revision, without the
    /// deletes at that revision: a member may [forget](Store::forget_deletes) those.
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
