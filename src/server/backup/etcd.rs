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
//! The bucket `key` is the history, in order. It may still have what a compaction was to remove, and versions
//! beyond mökv's limits. `history.rs` leaves those out.

pub mod directory;

use std::fmt;
use std::io::{self, Read, Seek};

use bytes::{Buf, Bytes};
use prost::Message;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use serde::Serialize;
use thiserror::Error;

use super::bolt::{Bolt, BoltError, Cursor};
use super::history::{Compaction, PartReader, Survey};
use super::{MAX_BUMPED_REVISION, PIECE_BYTES, Progress, selected};
use crate::proto::authpb::{Role, User};
use crate::proto::mvccpb::KeyValue;
use crate::replica::startup::Parts;
use crate::server::ServeError;
use crate::service::{LeaseRecord, Limits};
use crate::storage::SnapshotPart;
use crate::store::{Auth, MAX_AUTH_BYTES};
use crate::types::{
    ClusterId, Format, HistoryStart, Lease, MAX_KEY_BYTES, MAX_TXN_BYTES, Revision, SnapshotMeta,
};

/// The newest version of etcd whose files are known.
const NEWEST: (u32, u32) = (3, 7);
/// The size of a database is a multiple of this.
const SECTOR_BYTES: u64 = 512;
/// The most leases of one part.
const PART_LEASES: usize = 8 << 10;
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
    pub(super) survey: Survey,
    pub(super) revision: u64,
    /// A hash of the contents. Unlike that of the file, it is the same after each restore by `etcdutl`.
    pub(super) origin: u64,
    /// The parts that come before the items, and the number of those that were returned.
    front: (Vec<SnapshotPart>, usize),
    /// `None` after the footer.
    history: Option<History>,
}

/// A position in the bucket `key`.
struct History {
    cursor: Cursor,
    /// The revision of the last record that was read.
    revision: u64,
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
            bolt,
            contents,
            warnings: warning.into_iter().chain(lost_commit).map(str::to_owned).collect(),
            bytes: len_bytes - len_bytes % SECTOR_BYTES,
            survey: Survey::new(compacted),
            // A compaction may have removed the last change.
            revision: compacted.max(1),
            origin: 0,
            front: Default::default(),
            history: None,
        };
        import.find_keys(max_memory_bytes, progress)?;
        import.accept(&leases)?;
        let numbers = [import.revision, compacted, auth.revision(), leases.len() as u64];
        import.origin =
            numbers.iter().fold(import.survey.hash.0, |hash, it| hash.rotate_left(16) ^ it);
        let leases = leases.chunks(PART_LEASES).map(|part| SnapshotPart::Leases(part.to_vec()));
        let auth = auth.parts().into_iter().map(SnapshotPart::Auth);
        let header = SnapshotPart::Header {
            keys: import.survey.keys.len(),
            cluster: ClusterId(0),
            meta: SnapshotMeta::default(),
            compacted: Some(HistoryStart { format: Format::LATEST, revision: Revision(compacted) }),
        };
        import.front.0 = [header].into_iter().chain(auth).chain(leases).collect();
        Ok(import)
    }

    /// Replays the history, without the values.
    fn find_keys(
        &mut self,
        max_memory_bytes: usize,
        progress: &impl Progress,
    ) -> Result<(), ImportError> {
        let (mut history, mut reported) = (History::open(&mut self.bolt)?, 0);
        while let Some(item) = history.next(&mut self.bolt)? {
            self.survey.add(&item);
            if self.survey.table_bytes > max_memory_bytes {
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
        self.revision = self.revision.max(history.revision);
        Ok(())
    }

    /// Checks the limits of the present keys. Earlier versions do not matter.
    fn accept(&mut self, leases: &[Lease]) -> Result<(), ImportError> {
        let keys = &self.survey.keys;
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
        let lacks =
            |lease: i64| lease != 0 && leases.binary_search_by_key(&lease, |it| it.id).is_err();
        let orphans = keys.iter().filter(|(_, present)| lacks(present.lease)).map(|(key, _)| key);
        if let Some(key) = orphans.clone().min() {
            self.warnings.push(format!(
                "key {} has a lease that does not exist, so it never expires, as in etcd (such keys: {})",
                shown(key),
                orphans.count()
            ));
        }
        self.contents.keys = keys.len() as u64;
        Ok(())
    }

    /// Checks that the keys fit in their share of a member's memory.
    ///
    /// # Errors
    /// When they do not.
    pub fn check_memory(&self, limit_bytes: usize) -> Result<(), ImportError> {
        let needed_bytes = self.survey.needed_bytes();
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
}

impl<R: Read + Seek + Send + 'static> Import<R> {
    /// Returns the parts for a member with this memory limit. With a `bump`, the revision is raised and has
    /// no history. `progress` gets the bytes that were read.
    ///
    /// # Errors
    /// When the keys do not fit, or the file cannot be read again.
    pub fn select(
        mut self,
        limit_bytes: usize,
        bump: u64,
        progress: impl Fn(u64) + Send + 'static,
    ) -> Result<Parts, ServeError> {
        self.check_memory(limit_bytes)?;
        let (survey, last) = (std::mem::take(&mut self.survey), self.revision + bump);
        let first = if bump > 0 { last } else { survey.first_kept(limit_bytes) };
        drop(survey);
        let compaction = Compaction::plan(&mut self, first, last)?;
        selected(self, Some(compaction), progress)
    }
}

impl<R: Read + Seek> PartReader for Import<R> {
    fn rewind(&mut self) -> Result<(), ServeError> {
        (self.front.1, self.history) = (0, Some(History::open(&mut self.bolt)?));
        Ok(())
    }

    fn next_part(&mut self) -> Result<Option<SnapshotPart>, ServeError> {
        if let Some(part) = self.front.0.get(self.front.1) {
            self.front.1 += 1;
            return Ok(Some(part.clone()));
        }
        let Some(history) = &mut self.history else { return Ok(None) };
        let (mut items, start) = (Vec::new(), self.bolt.read_bytes(&history.cursor));
        while self.bolt.read_bytes(&history.cursor) < start + PIECE_BYTES
            && let Some(item) = history.next(&mut self.bolt)?
        {
            items.push(item);
        }
        self.history.take_if(|_| items.is_empty());
        Ok(Some(if items.is_empty() { SnapshotPart::Footer } else { SnapshotPart::Items(items) }))
    }

    fn read_bytes(&self) -> u64 {
        self.history.as_ref().map_or(self.bytes, |history| self.bolt.read_bytes(&history.cursor))
    }
}

impl History {
    fn open(bolt: &mut Bolt<impl Read + Seek>) -> Result<History, ImportError> {
        Ok(History { cursor: bucket(bolt, "key")?, revision: 0 })
    }

    /// Returns the next change. A delete has version 0.
    fn next(&mut self, bolt: &mut Bolt<impl Read + Seek>) -> Result<Option<KeyValue>, ImportError> {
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
        Ok(Some(item))
    }
}

/// Checks the SHA-256 of a file of `len_bytes`, and returns its revision. Keeps no key in memory.
pub(super) fn revision_of(len_bytes: u64, file: impl Read + Seek) -> Result<u64, ImportError> {
    let mut bolt = Bolt::open(file, len_bytes)?;
    check_hash(bolt.file(), len_bytes, &|_, _, _| {})?;
    let (compacted, mut history) = (read_meta(&mut bolt)?, History::open(&mut bolt)?);
    while history.next(&mut bolt)?.is_some() {}
    Ok(history.revision.max(compacted).max(1))
}

/// Opens a bucket. etcd creates all of them at its first start.
fn bucket(bolt: &mut Bolt<impl Read + Seek>, name: &'static str) -> Result<Cursor, ImportError> {
    bolt.bucket(name)?.ok_or(ImportError::Foreign(name))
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
pub(super) fn shown(key: &[u8]) -> String {
    let start = &key[..key.len().min(SHOWN_KEY_BYTES)];
    format!("\"{}\"{}", start.escape_ascii(), if start.len() < key.len() { "..." } else { "" })
}
