//! Converts a snapshot of etcd 3.4 to 3.7 to the *parts* of a backup: the header, users and roles,
//! leases, batches of key versions, and the footer that mökv's own format consists of.
//!
//! etcd's bucket `key` holds the history in the order of revisions. It may still contain versions
//! that an unfinished compaction was to remove, and versions beyond mökv's limits. The reader
//! passes those on, and the restore plan (`backup::plan`) decides what to do with them. An empty
//! record in that bucket marks a *bump*: an earlier restore raised the revision without a change.

use std::io::{Read, Seek, SeekFrom};

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use bytes::{Buf, Bytes};
use prost::Message;

use super::LeaseRecord;
use super::bolt::{BoltCursor, BoltReader};
use crate::backup::error::BackupError;
use crate::backup::leases::restarted_lease;
use crate::backup::limits::OversizedKeys;
use crate::backup::source::{
    BackupFormat, BackupInspection, CHUNK_BYTES, EtcdContents, EtcdHashCheck, LEASES_PER_PART,
    PartReader, ProgressFn,
};
use crate::proto::authpb;
use crate::proto::mvccpb::KeyValue;
use crate::storage::SnapshotPart;
use crate::store::AuthStore;
use crate::types::{
    AuthRole, AuthSnapshotPart, AuthUser, ClusterId, Lease, LeaseKind, MAX_BUMPED_REVISION,
    SnapshotMeta,
};

/// The newest version of etcd, as major and minor, whose files can be read.
const NEWEST_ETCD_VERSION: (u32, u32) = (3, 7);
/// The size of an etcd database is always a multiple of this, so a remainder indicates an appended
/// SHA-256.
pub(super) const SECTOR_BYTES: u64 = 512;

/// Everything that is known about an etcd file before its history is read.
#[derive(Default)]
pub(crate) struct EtcdMetadata {
    /// The counts of leases, users and roles. The keys are not counted yet.
    pub(crate) contents: EtcdContents,
    pub(crate) warnings: Vec<String>,
    /// The size of the file without its SHA-256.
    pub(crate) bytes: u64,
    pub(crate) compaction: EtcdCompaction,
    pub(crate) auth_revision: u64,
    /// The reason why mökv's store cannot hold the file's users and roles, if it cannot.
    pub(crate) auth_limit_error: Option<String>,
}

/// The revisions of the last compaction that etcd scheduled, and of the last one that it finished.
#[derive(Clone, Copy, Default)]
pub(crate) struct EtcdCompaction {
    scheduled: u64,
    finished: u64,
}

impl EtcdCompaction {
    /// Returns the first revision that can be read.
    pub(crate) fn revision(self) -> u64 {
        self.scheduled.max(self.finished)
    }

    /// Returns true if a restore has bumped the revision to `bumped_to`, and the compaction at that
    /// revision has not run yet. `etcdutl` schedules that compaction, and etcd runs it at its next
    /// start.
    pub(crate) fn is_bump_pending(self, bumped_to: Option<u64>) -> bool {
        bumped_to == Some(self.scheduled) && self.finished != self.scheduled
    }
}

/// Reads an etcd database as the sequence of parts that mökv's own snapshots have: a header, users,
/// leases, key versions and a footer. The header has no revisions, because the restore decides
/// later how much history to keep.
pub(crate) struct EtcdSnapshotReader<R> {
    bolt: BoltReader<R>,
    bytes: u64,
    revision: u64,
    /// The revision of the last record that only bumps the revision, if one was read.
    bumped_to: Option<u64>,
    /// The header, auth and lease parts, which precede the keys.
    leading_parts: Vec<SnapshotPart>,
    /// The number of `leading_parts` that this pass has returned.
    leading_returned: usize,
    /// The position in the history. `None` before the first pass, and once the footer was returned.
    history: Option<HistoryCursor>,
}

/// A position in the bucket `key`.
struct HistoryCursor {
    cursor: BoltCursor,
    /// The revision of the last record that was read.
    revision: u64,
    /// The revision of the last empty record that was read. A restore writes one to bump the
    /// revision.
    bumped_to: Option<u64>,
}

impl<R: Read + Seek> EtcdSnapshotReader<R> {
    /// Reads everything except the history, using at most `max_memory_bytes`.
    pub(crate) fn open(
        mut file: R,
        hash_check: EtcdHashCheck,
        max_memory_bytes: usize,
        progress: &impl ProgressFn,
    ) -> Result<(EtcdSnapshotReader<R>, EtcdMetadata), BackupError> {
        let len_bytes = file.seek(SeekFrom::End(0))?;
        let mut bolt = BoltReader::open(file, len_bytes)?;

        let warning = match check_hash(bolt.file(), len_bytes, progress) {
            Err(BackupError::NoHash) if hash_check == EtcdHashCheck::WarnOnly => Some(
                "the file has no SHA-256, so damaged values are not detected; a member's db file \
                 may also lack the last writes, which `etcdctl snapshot save` includes",
            ),
            Err(BackupError::HashMismatch) if hash_check == EtcdHashCheck::WarnOnly => {
                Some("the file does not match its SHA-256; keys or values may be wrong")
            }
            checked => checked.map(|()| None)?,
        };
        let lost_commit = bolt.has_corrupt_meta.then_some(
            "one of the two meta pages is damaged; as in etcd, the other one is used, which may \
             lack the last commit",
        );
        let warnings = warning.into_iter().chain(lost_commit).map(str::to_owned).collect();

        let bytes = len_bytes - len_bytes % SECTOR_BYTES;
        let compaction = read_meta(&mut bolt)?;
        let mut metadata = EtcdMetadata { warnings, bytes, compaction, ..EtcdMetadata::default() };
        let leases = read_leases(&mut bolt, max_memory_bytes)?;
        metadata.contents.leases = leases.len() as u64;
        let auth = read_auth(&mut bolt, &mut metadata, max_memory_bytes)?;

        let cluster = ClusterId(0);
        let meta = SnapshotMeta::default();
        let mut leading_parts =
            vec![SnapshotPart::Header { cluster, meta, compacted: None, keys: 0 }];
        leading_parts.extend(auth.into_iter().map(SnapshotPart::Auth));
        leading_parts
            .extend(leases.chunks(LEASES_PER_PART).map(|part| SnapshotPart::Leases(part.to_vec())));

        // A compaction may have removed the last change, so the revision is at least the compacted
        // one.
        let revision = compaction.revision().max(1);
        Ok((
            EtcdSnapshotReader {
                bolt,
                bytes,
                revision,
                bumped_to: None,
                leading_parts,
                leading_returned: 0,
                history: None,
            },
            metadata,
        ))
    }

    /// Returns the file's last revision. It is only valid after a complete pass.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the revision of the last revision bump in the file. It is only valid after a
    /// complete pass.
    pub(crate) fn bumped_to(&self) -> Option<u64> {
        self.bumped_to
    }
}

impl<R: Read + Seek> PartReader for EtcdSnapshotReader<R> {
    fn rewind(&mut self) -> Result<(), BackupError> {
        self.history = Some(HistoryCursor::open(&mut self.bolt)?);
        self.leading_returned = 0;
        Ok(())
    }

    fn next_part(&mut self) -> Result<Option<SnapshotPart>, BackupError> {
        if let Some(part) = self.leading_parts.get(self.leading_returned) {
            self.leading_returned += 1;
            return Ok(Some(part.clone()));
        }

        let Some(history) = &mut self.history else { return Ok(None) };
        let mut items = Vec::new();
        let start = self.bolt.read_bytes(&history.cursor);
        while self.bolt.read_bytes(&history.cursor) < start + CHUNK_BYTES
            && let Some(item) = history.next(&mut self.bolt)?
        {
            items.push(item);
        }

        self.revision = self.revision.max(history.revision);
        self.bumped_to = self.bumped_to.max(history.bumped_to);

        if items.is_empty() {
            self.history = None;
            return Ok(Some(SnapshotPart::Footer));
        }
        Ok(Some(SnapshotPart::Items(items)))
    }

    fn read_bytes(&self) -> u64 {
        self.history.as_ref().map_or(self.bytes, |history| self.bolt.read_bytes(&history.cursor))
    }
}

impl HistoryCursor {
    fn open(bolt: &mut BoltReader<impl Read + Seek>) -> Result<HistoryCursor, BackupError> {
        Ok(HistoryCursor { cursor: bucket(bolt, "key")?, revision: 0, bumped_to: None })
    }

    /// Returns the next change. A delete has version 0.
    fn next(
        &mut self,
        bolt: &mut BoltReader<impl Read + Seek>,
    ) -> Result<Option<KeyValue>, BackupError> {
        let (revision, is_delete, value) = loop {
            let Some((at, value)) = bolt.next(&mut self.cursor)? else { return Ok(None) };
            let (revision, is_delete) = read_revision(&at, "key")?;
            // A restore bumps the revision by writing an empty record as the first of a new
            // revision. That record is not a change.
            let is_bump = value.is_empty() && !is_delete && revision > self.revision;
            self.revision = revision;
            if !is_bump {
                break (revision, is_delete, value);
            }
            self.bumped_to = Some(revision);
        };

        let mod_revision = revision.cast_signed();
        let item = KeyValue::decode(value).ok().filter(|item| !item.key.is_empty());
        let item = match item.ok_or(BackupError::InvalidRecord("key"))? {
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
            _ => return Err(BackupError::InvalidRecord("key")),
        };
        Ok(Some(item))
    }
}

/// Checks the SHA-256 of a file, and reads its history.
pub(crate) fn inspect(mut file: impl Read + Seek) -> Result<BackupInspection, BackupError> {
    let len_bytes = file.seek(SeekFrom::End(0))?;
    let mut oversized = OversizedKeys::default();
    let mut bolt = BoltReader::open(file, len_bytes)?;
    check_hash(bolt.file(), len_bytes, &|_, _, _| {})?;
    let compacted = read_meta(&mut bolt)?.revision();
    let mut history = HistoryCursor::open(&mut bolt)?;
    while let Some(item) = history.next(&mut bolt)? {
        oversized.add(&item);
    }

    let revision = history.revision.max(compacted).max(1);
    let oversized = oversized.example().map(|example| example.0.clone());
    Ok(BackupInspection { revision, compacted, kind: BackupFormat::Etcd, oversized })
}

/// Opens a bbolt bucket. A missing one is an error, because etcd creates all of them at its first
/// start.
pub(super) fn bucket(
    bolt: &mut BoltReader<impl Read + Seek>,
    name: &'static str,
) -> Result<BoltCursor, BackupError> {
    bolt.bucket(name)?.ok_or(BackupError::MissingBucket(name))
}

/// Verifies the SHA-256 at the end of a file of `len_bytes`.
fn check_hash(
    file: &mut (impl Read + Seek),
    len_bytes: u64,
    progress: &impl ProgressFn,
) -> Result<(), BackupError> {
    let mut expected = [0; SHA256_OUTPUT_LEN];
    let total = match (len_bytes % SECTOR_BYTES) as usize {
        0 => return Err(BackupError::NoHash),
        SHA256_OUTPUT_LEN => len_bytes - SHA256_OUTPUT_LEN as u64,
        _ => return Err(BackupError::InvalidLength),
    };

    let mut digest = Context::new(&SHA256);
    let mut chunk = vec![0; CHUNK_BYTES.min(total) as usize];
    file.rewind()?;
    for done in (0..total).step_by(chunk.len()) {
        chunk.truncate((total - done) as usize);
        file.read_exact(&mut chunk)?;
        digest.update(&chunk);
        progress("verifying", done, total);
    }

    file.read_exact(&mut expected)?;
    if digest.finish().as_ref() == expected { Ok(()) } else { Err(BackupError::HashMismatch) }
}

/// Reads the bucket `meta`: checks etcd's storage version, and returns the state of the compaction.
pub(super) fn read_meta(
    bolt: &mut BoltReader<impl Read + Seek>,
) -> Result<EtcdCompaction, BackupError> {
    let mut cursor = bucket(bolt, "meta")?;
    let mut compaction = EtcdCompaction::default();
    while let Some((key, value)) = bolt.next(&mut cursor)? {
        match &key[..] {
            b"finishedCompactRev" => compaction.finished = read_revision(&value, "meta")?.0,
            b"scheduledCompactRev" => compaction.scheduled = read_revision(&value, "meta")?.0,
            b"storageVersion" => {
                let text = String::from_utf8_lossy(&value);
                let mut numbers = text.split('.').map(|number| number.parse().ok());
                match numbers.next().flatten().zip(numbers.next().flatten()) {
                    Some(version) if version <= NEWEST_ETCD_VERSION => {}
                    Some((major, minor)) => {
                        return Err(BackupError::Limit(format!(
                            "the file is from etcd {major}.{minor}, and mokv reads up to {}.{}; \
                             downgrade etcd, or use etcdctl make-mirror",
                            NEWEST_ETCD_VERSION.0, NEWEST_ETCD_VERSION.1
                        )));
                    }
                    None => return Err(BackupError::InvalidRecord("meta")),
                }
            }
            _ => {}
        }
    }
    Ok(compaction)
}

/// Parses a key of etcd's history. Returns its revision, and whether it marks a delete.
pub(super) fn read_revision(
    mut bytes: &[u8],
    bucket: &'static str,
) -> Result<(u64, bool), BackupError> {
    let is_delete = match (bytes.get(8), bytes.get(17..)) {
        (Some(b'_'), Some(mark @ (b"" | b"t"))) => !mark.is_empty(),
        _ => return Err(BackupError::InvalidRecord(bucket)),
    };
    match bytes.get_u64() {
        revision @ ..=MAX_BUMPED_REVISION => Ok((revision, is_delete)),
        revision => Err(BackupError::Limit(format!(
            "revision {revision} is too large: the limit is {MAX_BUMPED_REVISION}; use etcdctl \
             make-mirror, which copies keys without their revisions"
        ))),
    }
}

/// Returns the leases, sorted by id. As after a restart of etcd, each gets its whole TTL again, or
/// what was left at its last checkpoint.
fn read_leases(
    bolt: &mut BoltReader<impl Read + Seek>,
    max_bytes: usize,
) -> Result<Vec<Lease>, BackupError> {
    let mut cursor = bucket(bolt, "lease")?;
    let mut leases = Vec::new();
    while let Some((key, value)) = bolt.next(&mut cursor)? {
        let record = LeaseRecord::decode(value).ok();
        let record = record.filter(|lease| lease.id != 0 && key[..] == lease.id.to_be_bytes());
        let LeaseRecord { id, ttl_s, left_s, belongs_to_key } =
            record.ok_or(BackupError::InvalidRecord("lease"))?;
        if size_of_val(&leases[..]) > max_bytes {
            return Err(BackupError::beyond_memory("leases", max_bytes));
        }
        let kind = if belongs_to_key { LeaseKind::Key } else { LeaseKind::Ordinary };
        let lease = restarted_lease(id, ttl_s.max(0).cast_unsigned(), kind);
        let left_ms = (left_s > 0).then(|| left_s.cast_unsigned().min(lease.ttl_s) * 1000);
        leases.push(Lease { left_ms, ..lease });
    }
    leases.sort_unstable_by_key(|lease| lease.id);
    Ok(leases)
}

/// Returns the users and roles as snapshot parts, and records their counts in `metadata`.
fn read_auth(
    bolt: &mut BoltReader<impl Read + Seek>,
    metadata: &mut EtcdMetadata,
    max_bytes: usize,
) -> Result<Vec<AuthSnapshotPart>, BackupError> {
    let contents = &mut metadata.contents;
    let mut cursor = bucket(bolt, "auth")?;
    let mut revision = 1;
    while let Some((key, mut value)) = bolt.next(&mut cursor)? {
        match (&key[..], &value[..]) {
            (b"authEnabled", [flag @ (0 | 1)]) => contents.auth_enabled = *flag == 1,
            (b"authRevision", [0, _, _, _, _, _, _, _]) => revision = value.get_u64(),
            // Reject anything unexpected, because corruption must not turn access control off.
            _ => return Err(BackupError::InvalidRecord("auth")),
        }
    }

    let users = read_named(bolt, "authUsers", max_bytes, |user: &authpb::User| &user.name)?;
    let roles = read_named(bolt, "authRoles", max_bytes, |role: &authpb::Role| &role.name)?;
    contents.users = users.len() as u64;
    contents.roles = roles.len() as u64;
    let is_enabled = contents.auth_enabled;
    metadata.auth_revision = revision;

    let cause = match AuthStore::import(is_enabled, revision, users.clone(), roles.clone()) {
        Ok(auth) => return Ok(auth.snapshot_parts()),
        Err(cause) => metadata.auth_limit_error.insert(cause),
    };

    // mökv cannot hold these users and roles, so a restore into mökv is rejected later. They are
    // passed on unchanged for a conversion to a file for etcd.
    let mut part = AuthSnapshotPart { is_enabled, revision, ..AuthSnapshotPart::default() };
    let invalid =
        |_| BackupError::Limit(format!("{cause}; change this in etcd, and save a new snapshot"));
    let text = |name: Bytes| String::from_utf8(name.into()).map_err(invalid);

    for authpb::User { name, password, roles, options } in users {
        let no_password = options.is_some_and(|options| options.no_password);
        part.users.push(AuthUser { name: text(name)?, password, roles, no_password, id: 0 });
    }
    for authpb::Role { name, key_permission: permissions } in roles {
        part.roles.push(AuthRole { name: text(name)?, permissions });
    }
    Ok(vec![part])
}

/// Decodes all records of a bbolt bucket, and checks that the key of each equals the name in it.
fn read_named<T: Message + Default>(
    bolt: &mut BoltReader<impl Read + Seek>,
    name: &'static str,
    max_bytes: usize,
    name_of: impl Fn(&T) -> &Bytes,
) -> Result<Vec<T>, BackupError> {
    let mut cursor = bucket(bolt, name)?;
    let mut records = Vec::new();
    let mut bytes = 0;
    while let Some((key, value)) = bolt.next(&mut cursor)? {
        bytes += size_of::<T>() + value.len();
        if bytes > max_bytes {
            return Err(BackupError::beyond_memory("users and roles", max_bytes));
        }
        let record = T::decode(&value[..]).ok().filter(|record| *name_of(record) == key);
        records.push(record.ok_or(BackupError::InvalidRecord(name))?);
    }
    Ok(records)
}
