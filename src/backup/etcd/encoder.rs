//! Encodes a store as the database of etcd.
//!
//! ```text
//!   push ... ──> runs of versions ── merge by revision ──> count the pages
//!                                 └─ merge again ────────> write them
//! ```
//!
//! The input is a *view*, a frozen state of mökv's store, which is read in batches (`ViewPage`).
//! etcd orders versions by revision, but a view returns the versions from before the compaction by
//! key. So each batch is sorted separately, into a *run*, and the runs are merged. That takes eight
//! bytes for each version, and copies no value.
//!
//! The first pages of a bbolt file state its size. So one pass only counts the pages, and a second
//! pass writes them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use bytes::{BufMut, Bytes};
use prost::Message;

use super::bolt::BoltWriter;
use super::{ETCD_STORAGE_VERSION, LeaseRecord};
use crate::proto::authpb;
use crate::proto::mvccpb::KeyValue;
use crate::store::{KeyValueContent, Store, Version, ViewPage, messages};
use crate::types::{AuthSnapshotPart, Lease, LeaseKind, Revision, RevisionBump, SnapshotMeta};

/// All buckets of etcd, in the order of their names.
const BUCKETS: [&str; 10] = [
    "alarm",
    "auth",
    "authRoles",
    "authUsers",
    "cluster",
    "key",
    "lease",
    "members",
    "members_removed",
    "meta",
];
/// The memory overhead of a lease, user or other record outside the bucket `key`.
const RECORD_OVERHEAD_BYTES: usize = 160;

/// The records of all bbolt buckets except `key`: each value, by the name of its bucket and its
/// key.
type SmallBucketRecords = BTreeMap<(&'static str, Vec<u8>), Vec<u8>>;

/// Versions in the order of their revisions.
enum SortedRun {
    Stored(Vec<Version>),
    /// Versions of which some exceed mökv's limits. A [`Version`] takes less memory, but cannot
    /// hold those.
    Oversized(Vec<KeyValue>),
}

impl SortedRun {
    fn len(&self) -> usize {
        match self {
            SortedRun::Stored(versions) => versions.len(),
            SortedRun::Oversized(items) => items.len(),
        }
    }

    fn revision(&self, position: usize) -> Option<Revision> {
        Some(match self {
            SortedRun::Stored(versions) => versions.get(position)?.revision(),
            SortedRun::Oversized(items) => {
                Revision(items.get(position)?.mod_revision.cast_unsigned())
            }
        })
    }

    fn item(&self, position: usize) -> Option<KeyValue> {
        match self {
            SortedRun::Stored(versions) => {
                messages(&versions[position..=position], KeyValueContent::Full).pop()
            }
            SortedRun::Oversized(items) => items.get(position).cloned(),
        }
    }
}

/// Collects all batches of a frozen state of the store, and then produces the etcd database in
/// bounded steps. A first pass computes its size, and a second pass writes it.
pub(crate) struct EtcdEncoder {
    runs: Vec<SortedRun>,
    /// The heap that merges the sorted batches in `runs` into the revision order that etcd needs.
    /// It has the next version of each batch, as its revision, the batch's index and its index in
    /// the batch.
    heads: BinaryHeap<Reverse<(Revision, usize, usize)>>,
    /// The revision of the last version that was written, and its sub-revision.
    last_key: (Revision, u64),
    /// The store's revision, if a restore may have raised the store to it without a write. etcd
    /// takes its revision from its last record, so the encoder adds an empty record at this
    /// revision unless a key has it.
    bumped_to: Option<Revision>,
    /// The records that this pass has yet to visit, and those for the next pass.
    records: [SmallBucketRecords; 2],
    /// The index in [`BUCKETS`] of the bucket that is being written.
    bucket: usize,
    writer: BoltWriter,
    /// The size of the file, once it is counted.
    len_bytes: Option<u64>,
}

impl EtcdEncoder {
    /// Returns an upper bound for the memory that encoding a store takes.
    pub(crate) fn memory_bytes(store: &Store) -> usize {
        size_of::<Version>() * store.max_versions()
            + RECORD_OVERHEAD_BYTES * store.lease_count()
            + 2 * store.auth().memory_bytes()
    }

    /// Begins the file for a store whose oldest readable revision is `compacted`.
    pub(crate) fn new(meta: &SnapshotMeta, compacted: Revision) -> EtcdEncoder {
        let mut encoder = EtcdEncoder {
            runs: Vec::new(),
            heads: BinaryHeap::new(),
            last_key: Default::default(),
            bumped_to: (RevisionBump::compacted_at(meta.revision) == compacted
                && compacted > Revision(0))
            .then_some(meta.revision),
            records: Default::default(),
            bucket: 0,
            writer: BoltWriter::new(None),
            len_bytes: None,
        };
        encoder.insert("meta", "consistent_index", meta.index.0.to_be_bytes());
        encoder.insert("meta", "term", meta.term.0.to_be_bytes());
        encoder.insert("meta", "storageVersion", ETCD_STORAGE_VERSION);
        if compacted > Revision(0) {
            encoder.insert("meta", "finishedCompactRev", revision_key(compacted, 0));
            encoder.insert("meta", "scheduledCompactRev", revision_key(compacted, 0));
        }
        encoder
    }

    /// Adds a batch of the store's contents. It drops the *claims*, which record the calls that
    /// wait for a lock, because etcd has none. So in etcd, the key of such a call stays until its
    /// lease ends.
    ///
    /// It also drops the key leases that have lost their key. No compaction of etcd would free
    /// them, so they would stay for their whole TTL.
    pub(crate) fn push(&mut self, ViewPage { mut versions, leases, auth, .. }: ViewPage) {
        for Lease { id, ttl_s, kind, .. } in leases {
            let belongs_to_key = match kind {
                LeaseKind::Ordinary => false,
                LeaseKind::Key => true,
                LeaseKind::Orphaned { .. } => continue,
            };
            let record = LeaseRecord { id, ttl_s: ttl_s.cast_signed(), left_s: 0, belongs_to_key };
            self.insert("lease", id.to_be_bytes(), record.encode_to_vec());
        }
        if let Some(part) = auth {
            self.push_auth(*part);
        }
        versions.sort_by_key(Version::revision);
        versions.shrink_to_fit();
        self.runs.push(SortedRun::Stored(versions));
        self.advance(self.runs.len() - 1, 0);
    }

    /// Adds versions of which some exceed mökv's limits.
    pub(crate) fn push_oversized(&mut self, mut items: Vec<KeyValue>) {
        items.sort_by_key(|item| item.mod_revision);
        self.runs.push(SortedRun::Oversized(items));
        self.advance(self.runs.len() - 1, 0);
    }

    fn push_auth(&mut self, part: AuthSnapshotPart) {
        self.insert("auth", "authEnabled", [u8::from(part.is_enabled)]);
        self.insert("auth", "authRevision", part.revision.max(1).to_be_bytes());
        for user in part.users {
            let options = Some(authpb::UserAddOptions { no_password: user.no_password });
            let name = Bytes::from(user.name);
            let record = authpb::User {
                name: name.clone(),
                password: user.password,
                roles: user.roles,
                options,
            };
            self.insert("authUsers", name, record.encode_to_vec());
        }
        for role in part.roles {
            let record =
                authpb::Role { name: role.name.clone().into(), key_permission: role.permissions };
            self.insert("authRoles", role.name, record.encode_to_vec());
        }
    }

    /// Returns the size of the file, once it is known.
    pub(crate) fn len_bytes(&self) -> Option<u64> {
        self.len_bytes
    }

    /// Encodes about `max_bytes` of records. Returns the next bytes of the file, which may be
    /// empty, or `None` after the end of the file.
    pub(crate) fn next(&mut self, max_bytes: usize) -> Option<Bytes> {
        let mut bytes = 0;
        while bytes < max_bytes {
            let bucket = *BUCKETS.get(self.bucket)?;
            let visited =
                if bucket == "key" { self.visit_version() } else { self.visit_record(bucket) };
            bytes += RECORD_OVERHEAD_BYTES + visited.unwrap_or(0);
            if visited.is_none() {
                self.writer.end_bucket(bucket);
                self.bucket += 1;
            }
            if self.bucket == BUCKETS.len() {
                self.end_pass();
                break;
            }
        }
        Some(self.writer.take())
    }

    /// Frees about `max_items` versions or records, so that a large encoder can be dropped in
    /// steps. Returns true once nothing is left.
    pub(crate) fn free_some(&mut self, mut max_items: usize) -> bool {
        while max_items > 0 {
            let record =
                || self.records.iter_mut().find_map(SmallBucketRecords::pop_last).map(|_| 1);
            let Some(freed) = self.runs.pop().map(|run| run.len()).or_else(record) else {
                return true;
            };
            max_items = max_items.saturating_sub(freed);
        }
        false
    }

    /// Ends a pass over all buckets. After the first pass, which only counts, starts the second
    /// with the size that is now known.
    fn end_pass(&mut self) {
        let len_bytes = self.writer.finish();
        let is_first_pass = self.len_bytes.is_none();
        self.len_bytes = Some(len_bytes);

        if is_first_pass {
            self.writer = BoltWriter::new(Some(len_bytes));
            self.bucket = 0;
            self.last_key = Default::default();
            self.records.swap(0, 1);
            for run in 0..self.runs.len() {
                self.advance(run, 0);
            }
        }
    }

    /// Passes the next version to the writer, and returns its size.
    fn visit_version(&mut self) -> Option<usize> {
        let Some(Reverse((revision, run, position))) = self.heads.pop() else {
            return self.visit_bump();
        };

        let sub_revision = if revision == self.last_key.0 { self.last_key.1 + 1 } else { 0 };
        self.last_key = (revision, sub_revision);
        let mut key = revision_key(revision, self.last_key.1);
        let mut item = self.runs[run].item(position)?;
        // etcd marks a delete by a `t` (tombstone) after the revision key.
        if item.version == 0 {
            key.push(b't');
            item.mod_revision = 0;
        }

        let len_bytes = item.encoded_len();
        self.writer.push(&key, len_bytes, |out| item.encode(out).expect("the buffer grows"));
        self.advance(run, position + 1);
        Some(len_bytes)
    }

    /// Writes an empty record at the store's revision if no version has that revision, as `etcdutl`
    /// does for a bump. etcd takes its revision from the last record, so it would otherwise start
    /// below the bump.
    fn visit_bump(&mut self) -> Option<usize> {
        let revision = self.bumped_to.filter(|revision| *revision > self.last_key.0)?;
        self.last_key = (revision, 0);
        self.writer.push(&revision_key(revision, 0), 0, |_| {});
        Some(0)
    }

    /// Passes the next record of a bbolt bucket other than `key`, such as a lease or a user, to the
    /// writer. Returns the size of its value, or `None` at the end of the bucket.
    fn visit_record(&mut self, bucket: &str) -> Option<usize> {
        let [this_pass, next_pass] = &mut self.records;
        let (key, value) =
            this_pass.first_entry().filter(|entry| entry.key().0 == bucket)?.remove_entry();
        let len_bytes = value.len();
        self.writer.push(&key.1, len_bytes, |out| out.put_slice(&value));

        // The counting pass keeps the record for the writing pass.
        if self.len_bytes.is_none() {
            next_pass.insert(key, value);
        }
        Some(len_bytes)
    }

    /// Puts the version at `position` of the sorted batch `run` on the heap that merges all batches
    /// by revision. If the batch is exhausted, frees it, unless this pass only computes the file's
    /// size and the batch is needed again.
    fn advance(&mut self, run: usize, position: usize) {
        match self.runs[run].revision(position) {
            Some(revision) => self.heads.push(Reverse((revision, run, position))),
            None if self.len_bytes.is_some() => self.runs[run] = SortedRun::Stored(Vec::new()),
            None => {}
        }
    }

    fn insert(&mut self, bucket: &'static str, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.records[0].insert((bucket, key.into()), value.into());
    }
}

/// Returns the key that etcd uses in its bucket `key` for the sub-revision `number` of a revision.
fn revision_key(revision: Revision, number: u64) -> Vec<u8> {
    [&revision.0.to_be_bytes()[..], b"_", &number.to_be_bytes()].concat()
}
