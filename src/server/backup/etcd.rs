//! Converts a snapshot of etcd 3.4 to 3.7 to the parts of a backup.
//!
//! The snapshot is a bbolt file (`bolt`) and its SHA-256. A member's own `db` file has no SHA-256.
//!
//! ```text
//!  bucket     key                                           value
//!  key        revision u64, `_`, step u64, `t` if a delete  mvccpb.KeyValue; a delete has only the key
//!             the same, from `etcdutl --bump-revision`      nothing
//!  lease      id                                            leasepb.Lease
//!  meta       finishedCompactRev, scheduledCompactRev       a revision, as in `key`
//!  auth       authEnabled, authRevision                     u8, u64
//!  authUsers  name                                          authpb.User
//!  authRoles  name                                          authpb.Role
//! ```
//!
//! The bucket `key` is the history, in order. It is read twice: the first pass finds the present
//! version of each key, and the second one returns those. No value stays in memory. The result is
//! compacted to its revision: it has the present keys, and all changes of that revision for watches.

use std::collections::HashMap;
use std::fmt;
use std::io::{self, Read, Seek};

use bytes::{Buf, Bytes};
use prost::Message;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use serde::Serialize;
use thiserror::Error;

use super::bolt::{Bolt, BoltError, Cursor};
use super::{MAX_BUMPED_REVISION, PIECE_BYTES, Progress};
use crate::proto::authpb::{Role, User};
use crate::proto::mvccpb::KeyValue;
use crate::service::Limits;
use crate::storage::SnapshotPart;
use crate::store::{Auth, MAX_AUTH_BYTES, Version};
use crate::types::{
    ClusterId, Format, HistoryStart, Lease, MAX_KEY_BYTES, MAX_TXN_BYTES, Revision, SnapshotMeta,
};

/// The newest version of etcd whose files are known.
const NEWEST: (u32, u32) = (3, 7);
/// The size of a database is a multiple of this.
const SECTOR_BYTES: u64 = 512;
/// The most leases of one part.
const PART_LEASES: usize = 8 << 10;
/// The memory of a key in the first pass, beside its bytes, while the table grows.
const SCANNED_KEY_BYTES: usize = 160;
/// The memory of a key in the indexes of a store.
const INDEXED_KEY_BYTES: usize = 24;
/// The most bytes of a key that an error shows.
const SHOWN_KEY_BYTES: usize = 80;

/// The reason why a file of etcd cannot be imported.
#[derive(Debug, Error)]
pub enum ImportError {
    /// The database cannot be read.
    #[error(transparent)]
    Bolt(#[from] BoltError),
    /// The operating system failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file has whole pages, and nothing else.
    #[error(
        "the file does not end with a SHA-256; if it is the db file of a stopped etcd member, add --skip-hash-check"
    )]
    NoHash,
    /// The file has a part of a page or of a SHA-256 at its end.
    #[error("the file is truncated, or has extra bytes at its end; copy or save it again")]
    Length,
    /// The SHA-256 is wrong.
    #[error("the file is damaged: it does not match the SHA-256 at its end; copy or save it again")]
    Hash,
    /// The buckets of etcd are missing.
    #[error("this bbolt file has no bucket `{0}`, so it is damaged or not from etcd")]
    Foreign(&'static str),
    /// The file has a later schema.
    #[error("the file is from etcd {0}.{1}, and mokv reads up to {major}.{minor}; downgrade etcd, or use etcdctl make-mirror", major = NEWEST.0, minor = NEWEST.1)]
    Newer(u32, u32),
    /// A key or value of a bucket is not what etcd writes.
    #[error("the file is damaged: bucket `{0}` has an invalid record; copy or save it again")]
    Record(&'static str),
    /// The data exceeds a limit.
    #[error("{0}")]
    Limit(String),
    /// The second pass differs from the first.
    #[error("the file changed while it was read; stop the program that writes it")]
    Changed,
}

/// The contents of a file of etcd.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Contents {
    /// The number of present keys.
    pub keys: u64,
    /// The number of leases.
    pub leases: u64,
    /// The number of users.
    pub users: u64,
    /// The number of roles.
    pub roles: u64,
    /// True if access control is on.
    pub auth_enabled: bool,
}

impl fmt::Display for Contents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Contents { keys, leases, users, roles, auth_enabled } = self;
        let auth = if *auth_enabled { "on" } else { "off" };
        write!(
            f,
            "from etcd: {keys} keys, {leases} leases, {users} users, {roles} roles, auth {auth}"
        )
    }
}

/// A verified file of etcd.
pub struct Import<R> {
    bolt: Bolt<R>,
    /// The contents of the file.
    pub contents: Contents,
    /// Warnings about the data, for the user.
    pub warnings: Vec<String>,
    /// The size of the file without its SHA-256.
    pub(super) bytes: u64,
    /// The memory that the keys need in a store.
    memory_bytes: usize,
    /// The number of changes at `revision` that are no present version.
    pub(super) last_events: u64,
    pub(super) revision: u64,
    /// The parts that were not returned, and that come before the items.
    front: std::vec::IntoIter<SnapshotPart>,
    /// The positions in the history of the present versions that were not returned, last first.
    present: Vec<u64>,
    /// The second pass. It is `None` after the footer.
    history: Option<History>,
}

/// A position in the bucket `key`.
struct History {
    cursor: Cursor,
    position: u64,
    /// The revision of the last record that was read.
    revision: u64,
}

/// The present version of a key, in the first pass.
struct Present {
    position: u64,
    revision: u64,
    value_bytes: u32,
    /// The memory in a store, or 0 if the version is beyond the limits.
    memory_bytes: u32,
    lacks_lease: bool,
}

#[derive(Message)]
struct LeaseRecord {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl_s: i64,
    /// The time that was left at the last checkpoint, or 0.
    #[prost(int64, tag = "3")]
    left_s: i64,
}

impl<R: Read + Seek> Import<R> {
    /// Verifies a file of `len_bytes`, and finds its present keys within `max_memory_bytes`. With
    /// `skips_hash`, a missing or wrong SHA-256 is only a warning.
    ///
    /// # Errors
    /// When the file is damaged or truncated, or its data exceeds a limit.
    pub fn scan(
        file: R,
        len_bytes: u64,
        skips_hash: bool,
        max_memory_bytes: usize,
        progress: &impl Progress,
    ) -> Result<Import<R>, ImportError> {
        let mut bolt = Bolt::open(file, len_bytes)?;
        let warning = match check_hash(bolt.file(), len_bytes, progress) {
            Err(ImportError::NoHash) if skips_hash => Some(
                "the file has no SHA-256, so damaged values are not detected; a member's db file \
                 may also lack the last writes, which `etcdctl snapshot save` includes",
            ),
            Err(ImportError::Hash) if skips_hash => {
                Some("the file does not match its SHA-256; keys or values may be wrong")
            }
            checked => checked.map(|()| None)?,
        };
        let lost_commit = bolt.lacks_meta.then_some(
            "one of the two meta pages is damaged; as in etcd, the other one is used, which may \
             lack the last commit",
        );
        let compacted = read_meta(&mut bolt)?;
        let leases = read_leases(&mut bolt)?;
        let mut contents = Contents { leases: leases.len() as u64, ..Contents::default() };
        let auth = read_auth(&mut bolt, &mut contents)?;
        let mut import = Import {
            history: Some(History::open(&mut bolt)?),
            bolt,
            contents,
            warnings: warning.into_iter().chain(lost_commit).map(str::to_owned).collect(),
            bytes: len_bytes - len_bytes % SECTOR_BYTES,
            memory_bytes: 0,
            last_events: 0,
            // A compaction may have removed the last change.
            revision: compacted.max(1),
            front: Vec::new().into_iter(),
            present: Vec::new(),
        };
        let keys = import.find_keys(&leases, max_memory_bytes, progress)?;
        import.accept(keys)?;
        let leases = leases.chunks(PART_LEASES).map(|part| SnapshotPart::Leases(part.to_vec()));
        let auth = auth.parts().into_iter().map(SnapshotPart::Auth);
        let front: Vec<_> =
            [header(import.revision)].into_iter().chain(auth).chain(leases).collect();
        import.front = front.into_iter();
        Ok(import)
    }

    /// Replays the history, without the values.
    fn find_keys(
        &mut self,
        leases: &[Lease],
        max_memory_bytes: usize,
        progress: &impl Progress,
    ) -> Result<HashMap<Box<[u8]>, Present>, ImportError> {
        let mut history = History::open(&mut self.bolt)?;
        let (mut keys, mut used_bytes, mut reported) = (HashMap::new(), 0, 0);
        while let Some((position, item)) = history.next(&mut self.bolt)? {
            let revision = item.mod_revision.cast_unsigned();
            if revision > self.revision {
                (self.revision, self.last_events) = (revision, 0);
            }
            self.last_events += u64::from(self.is_last_event(&item));
            let key_bytes = item.key.len() + SCANNED_KEY_BYTES;
            if item.version == 0 {
                used_bytes -= keys.remove(&item.key[..]).map_or(0, |_| key_bytes);
            } else if keys
                .insert(item.key[..].into(), Present::of(&item, position, leases))
                .is_none()
            {
                used_bytes += key_bytes;
            }
            if used_bytes > max_memory_bytes {
                return Err(ImportError::Limit(format!(
                    "the file is too large: its keys need more than {} MiB of memory; use a machine \
                     with more",
                    max_memory_bytes >> 20
                )));
            }
            let read_bytes = self.bolt.read_bytes(&history.cursor);
            if read_bytes >= reported + PIECE_BYTES {
                progress("reading", read_bytes, self.bytes);
                reported = read_bytes;
            }
        }
        if history.revision > self.revision {
            (self.revision, self.last_events) = (history.revision, 0);
        }
        Ok(keys)
    }

    /// Checks the limits of the present keys. Earlier versions do not matter.
    fn accept(&mut self, keys: HashMap<Box<[u8]>, Present>) -> Result<(), ImportError> {
        let excess = keys.iter().filter(|(_, present)| present.memory_bytes == 0);
        if let Some((key, present)) = excess.clone().min_by_key(|(key, _)| *key) {
            let (what, bytes, limit) = match key.len() > MAX_KEY_BYTES {
                true => ("key", key.len(), MAX_KEY_BYTES),
                false => ("the value of", present.value_bytes as usize, MAX_TXN_BYTES),
            };
            return Err(ImportError::Limit(format!(
                "{what} {} is too large: it has {bytes} bytes, and the limit is {limit} (keys beyond \
                 the limits: {}); change or delete them in etcd, and save a new snapshot",
                shown(key),
                excess.count()
            )));
        }
        let orphans = keys.iter().filter(|(_, present)| present.lacks_lease).map(|(key, _)| key);
        if let Some(key) = orphans.clone().min() {
            self.warnings.push(format!(
                "key {} has a lease that does not exist, so it never expires, as in etcd (such keys: {})",
                shown(key),
                orphans.count()
            ));
        }
        self.contents.keys = keys.len() as u64;
        self.last_events -= keys.values().filter(|it| it.revision == self.revision).count() as u64;
        self.memory_bytes = keys.values().map(|present| present.memory_bytes as usize).sum();
        self.present = keys.into_values().map(|present| present.position).collect();
        self.present.sort_unstable_by(|a, b| b.cmp(a));
        Ok(())
    }

    /// Returns whether a watch from the last revision must get this change.
    fn is_last_event(&self, item: &KeyValue) -> bool {
        item.mod_revision.cast_unsigned() == self.revision && fits(item)
    }

    /// Checks that the keys fit in their share of a member's memory.
    ///
    /// # Errors
    /// When they do not.
    pub fn check_memory(&self, limit_bytes: usize) -> Result<(), ImportError> {
        let needed_bytes = self.memory_bytes.div_ceil(7) * 8;
        if needed_bytes <= limit_bytes {
            return Ok(());
        }
        Err(ImportError::Limit(format!(
            "the file is too large: its keys need a memory limit of at least {} MiB, and this \
             member has {} MiB; raise --max-memory-bytes, or delete keys in etcd",
            needed_bytes.div_ceil(1 << 20),
            limit_bytes >> 20
        )))
    }

    /// Adds to the revision, before the first part is taken. No change has a raised revision.
    pub(super) fn bump(&mut self, revisions: u64) {
        self.revision += revisions;
        self.front.as_mut_slice()[0] = header(self.revision);
    }

    /// Returns the number of bytes that the second pass has read.
    pub(super) fn read_bytes(&self) -> u64 {
        self.history.as_ref().map_or(self.bytes, |history| self.bolt.read_bytes(&history.cursor))
    }

    /// Returns the next part of the backup, or `None` after its footer.
    ///
    /// # Errors
    /// When the file cannot be read again.
    pub fn next_part(&mut self) -> Result<Option<SnapshotPart>, ImportError> {
        if let Some(part) = self.front.next() {
            return Ok(Some(part));
        }
        let Some(mut history) = self.history.take() else { return Ok(None) };
        let (mut items, start) = (Vec::new(), self.bolt.read_bytes(&history.cursor));
        while self.bolt.read_bytes(&history.cursor) < start + PIECE_BYTES
            && let Some((position, item)) = history.next(&mut self.bolt)?
        {
            let is_present = self.present.pop_if(|next| *next == position).is_some();
            if is_present && !fits(&item) || item.mod_revision.cast_unsigned() > self.revision {
                return Err(ImportError::Changed);
            }
            if is_present || self.is_last_event(&item) {
                items.push(item);
            }
        }
        if items.is_empty() && self.bolt.read_bytes(&history.cursor) < start + PIECE_BYTES {
            let footer = self.present.is_empty().then_some(Some(SnapshotPart::Footer));
            return footer.ok_or(ImportError::Changed);
        }
        self.history = Some(history);
        Ok(Some(SnapshotPart::Items(items)))
    }
}

impl History {
    fn open(bolt: &mut Bolt<impl Read + Seek>) -> Result<History, ImportError> {
        Ok(History { cursor: bucket(bolt, "key")?, position: 0, revision: 0 })
    }

    /// Returns the next change and its position. A delete has version 0.
    fn next(
        &mut self,
        bolt: &mut Bolt<impl Read + Seek>,
    ) -> Result<Option<(u64, KeyValue)>, ImportError> {
        let (revision, is_delete, value) = loop {
            let Some((at, value)) = bolt.next(&mut self.cursor)? else { return Ok(None) };
            let (revision, is_delete) = read_revision(&at, "key")?;
            // A restore raises the revision with an empty record, the first of its revision.
            let is_bump = value.is_empty() && !is_delete && revision > self.revision;
            self.revision = revision;
            if !is_bump {
                break (revision, is_delete, value);
            }
        };
        let mod_revision = revision.cast_signed();
        let item = KeyValue::decode(value).ok().filter(|item| !item.key.is_empty());
        let item = match item.ok_or(ImportError::Record("key"))? {
            KeyValue { key, version: 0, .. } if is_delete && revision > 0 => {
                KeyValue { key, mod_revision, ..KeyValue::default() }
            }
            put if !is_delete
                && put.mod_revision == mod_revision
                && (1..=mod_revision).contains(&put.create_revision)
                && put.version > 0 =>
            {
                put
            }
            _ => return Err(ImportError::Record("key")),
        };
        self.position += 1;
        Ok(Some((self.position, item)))
    }
}

impl Present {
    fn of(item: &KeyValue, position: u64, leases: &[Lease]) -> Present {
        let memory_bytes = fits(item).then(|| Version::from(item).memory_bytes());
        Present {
            position,
            revision: item.mod_revision.cast_unsigned(),
            value_bytes: item.value.len() as u32,
            memory_bytes: memory_bytes.map_or(0, |bytes| (bytes + INDEXED_KEY_BYTES) as u32),
            lacks_lease: item.lease != 0
                && leases.binary_search_by_key(&item.lease, |lease| lease.id).is_err(),
        }
    }
}

/// Opens a bucket. etcd creates all of them at its first start.
fn bucket(bolt: &mut Bolt<impl Read + Seek>, name: &'static str) -> Result<Cursor, ImportError> {
    bolt.bucket(name)?.ok_or(ImportError::Foreign(name))
}

fn fits(item: &KeyValue) -> bool {
    item.key.len() <= MAX_KEY_BYTES && item.value.len() <= MAX_TXN_BYTES
}

/// Returns the header of a store that is compacted to its revision.
fn header(revision: u64) -> SnapshotPart {
    // A store that was never written has no compaction.
    let compacted = Revision(if revision > 1 { revision } else { 0 });
    SnapshotPart::Header {
        keys: 0,
        cluster: ClusterId(0),
        meta: SnapshotMeta { revision: Revision(revision), ..SnapshotMeta::default() },
        compacted: Some(HistoryStart { format: Format::LATEST, revision: compacted }),
    }
}

fn check_hash(
    file: &mut (impl Read + Seek),
    len_bytes: u64,
    progress: &impl Progress,
) -> Result<(), ImportError> {
    let mut expected = [0; SHA256_OUTPUT_LEN];
    let total = match (len_bytes % SECTOR_BYTES) as usize {
        0 => return Err(ImportError::NoHash),
        SHA256_OUTPUT_LEN => len_bytes - SHA256_OUTPUT_LEN as u64,
        _ => return Err(ImportError::Length),
    };
    let (mut digest, mut piece) = (Context::new(&SHA256), vec![0; PIECE_BYTES.min(total) as usize]);
    file.rewind()?;
    for done in (0..total).step_by(piece.len()) {
        piece.truncate((total - done) as usize);
        file.read_exact(&mut piece)?;
        digest.update(&piece);
        progress("verifying", done, total);
    }
    file.read_exact(&mut expected)?;
    if digest.finish().as_ref() == expected { Ok(()) } else { Err(ImportError::Hash) }
}

/// Checks the version of the schema. Returns the revision of the last compaction that was begun.
fn read_meta(bolt: &mut Bolt<impl Read + Seek>) -> Result<u64, ImportError> {
    let mut cursor = bucket(bolt, "meta")?;
    let mut compacted = 0;
    while let Some((key, value)) = bolt.next(&mut cursor)? {
        match &key[..] {
            b"finishedCompactRev" | b"scheduledCompactRev" => {
                compacted = compacted.max(read_revision(&value, "meta")?.0);
            }
            b"storageVersion" => {
                let text = String::from_utf8_lossy(&value);
                let mut numbers = text.split('.').map(|number| number.parse().ok());
                match numbers.next().flatten().zip(numbers.next().flatten()) {
                    Some(found) if found <= NEWEST => {}
                    Some((major, minor)) => return Err(ImportError::Newer(major, minor)),
                    None => return Err(ImportError::Record("meta")),
                }
            }
            _ => {}
        }
    }
    Ok(compacted)
}

/// Returns the revision of a change, and whether that is a delete.
fn read_revision(mut bytes: &[u8], bucket: &'static str) -> Result<(u64, bool), ImportError> {
    let is_delete = match (bytes.get(8), bytes.get(17..)) {
        (Some(b'_'), Some(mark @ (b"" | b"t"))) => !mark.is_empty(),
        _ => return Err(ImportError::Record(bucket)),
    };
    match bytes.get_u64() {
        revision @ ..=MAX_BUMPED_REVISION => Ok((revision, is_delete)),
        revision => Err(ImportError::Limit(format!(
            "revision {revision} is too large: the limit is {MAX_BUMPED_REVISION}; use etcdctl \
             make-mirror, which copies keys without their revisions"
        ))),
    }
}

/// Returns the leases by id. As at a start of etcd, each has its whole time to live again, or what
/// was left at its last checkpoint.
fn read_leases(bolt: &mut Bolt<impl Read + Seek>) -> Result<Vec<Lease>, ImportError> {
    let mut cursor = bucket(bolt, "lease")?;
    let mut leases = Vec::new();
    while let Some((key, value)) = bolt.next(&mut cursor)? {
        let record = LeaseRecord::decode(value).ok();
        let record = record.filter(|it| it.id != 0 && key[..] == it.id.to_be_bytes());
        let LeaseRecord { id, ttl_s, left_s } = record.ok_or(ImportError::Record("lease"))?;
        if leases.len() == Limits::MAX_LEASES {
            return Err(ImportError::Limit(format!(
                "the file is too large: it has more than {} leases; revoke some in etcd",
                Limits::MAX_LEASES
            )));
        }
        let ttl_s = ttl_s.clamp(Limits::MIN_TTL_S, Limits::MAX_TTL_S).cast_unsigned();
        let left_ms = (left_s > 0).then(|| left_s.cast_unsigned().min(ttl_s) * 1000);
        leases.push(Lease { id, ttl_s, left_ms });
    }
    leases.sort_unstable_by_key(|lease| lease.id);
    Ok(leases)
}

/// Returns the users and roles, and notes them in `contents`.
fn read_auth(
    bolt: &mut Bolt<impl Read + Seek>,
    contents: &mut Contents,
) -> Result<Auth, ImportError> {
    let (mut cursor, mut revision) = (bucket(bolt, "auth")?, 1);
    while let Some((key, mut value)) = bolt.next(&mut cursor)? {
        match (&key[..], &value[..]) {
            (b"authEnabled", [flag @ (0 | 1)]) => contents.auth_enabled = *flag == 1,
            (b"authRevision", [0, _, _, _, _, _, _, _]) => revision = value.get_u64(),
            // Damage must not turn access control off.
            _ => return Err(ImportError::Record("auth")),
        }
    }
    let users = read_named(bolt, "authUsers", |user: &User| &user.name)?;
    let roles = read_named(bolt, "authRoles", |role: &Role| &role.name)?;
    (contents.users, contents.roles) = (users.len() as u64, roles.len() as u64);
    Auth::import(contents.auth_enabled, revision, users, roles).map_err(|cause| {
        ImportError::Limit(format!("{cause}; change this in etcd, and save a new snapshot"))
    })
}

/// Returns the records of a bucket whose keys are their names.
fn read_named<T: Message + Default>(
    bolt: &mut Bolt<impl Read + Seek>,
    name: &'static str,
    name_of: impl Fn(&T) -> &Bytes,
) -> Result<Vec<T>, ImportError> {
    let (mut cursor, mut records, mut bytes) = (bucket(bolt, name)?, Vec::new(), 0);
    while let Some((key, value)) = bolt.next(&mut cursor)? {
        bytes += size_of::<T>() + value.len();
        if bytes > MAX_AUTH_BYTES {
            return Err(ImportError::Limit(format!(
                "the file is too large: its users or roles exceed {} MiB; delete some in etcd",
                MAX_AUTH_BYTES >> 20
            )));
        }
        let record = T::decode(&value[..]).ok().filter(|record| *name_of(record) == key);
        records.push(record.ok_or(ImportError::Record(name))?);
    }
    Ok(records)
}

/// Returns the start of a key as text that is safe in a terminal.
fn shown(key: &[u8]) -> String {
    let start = &key[..key.len().min(SHOWN_KEY_BYTES)];
    format!("\"{}\"{}", start.escape_ascii(), if start.len() < key.len() { "..." } else { "" })
}
