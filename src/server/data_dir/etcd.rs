//! Inspects the files that etcd or `etcdutl` has left in a data directory, so that a start can
//! decide whether to import them.
//!
//! A database is *frozen* if it has the alarm that `mokv migrate freeze` raises to stop etcd's
//! writes. The *guard file* is a file that mökv puts into etcd's WAL directory to keep etcd from
//! starting there again.

use std::fs::{DirEntry, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::backup::etcd::bolt::BoltReader;
use crate::backup::{BackupError, EtcdLog, StoredCluster, StoredMember};
use crate::replica::lifecycle::startup::{
    DATABASE, EtcdFiles, EtcdMember, GUARD, OUTDATED_DATABASE,
};
use crate::server::disk::{failed, read_range};
use crate::server::network::storable_urls;
use crate::server::settings::MAX_NODE_NAME_BYTES;
use crate::storage::FileName;
use crate::types::MemberEntry;

pub(super) const WAL_DIR: &str = "member/wal";
/// The maximum number of bytes read from a WAL file when only its beginning is needed. It covers
/// the whole WAL of an `etcdutl` restore, which has one small entry per member.
const WAL_HEAD_BYTES: u64 = 1 << 20;

/// The maximum number of bytes of a file that are checksummed. It covers a whole WAL file, because
/// etcd starts a new one soon after 64 MB.
const MAX_CHECKSUM_BYTES: u64 = 128 << 20;

/// Inspects the database and the WAL that etcd has left in the data directory `dir`, so that the
/// start can decide whether to import them. Returns `None` if there are none. `wal_dir` is etcd's
/// `--wal-dir`.
pub(super) fn inspect(dir: &Path, wal_dir: Option<&Path>) -> io::Result<Option<EtcdFiles>> {
    let database = dir.join(DATABASE);
    let logs = logs(&dir.join(WAL_DIR));
    if !database.exists() && logs.is_empty() {
        return Ok(None);
    }

    let data_checksum = if database.exists() { last_change_checksum(&database)? } else { 0 };
    // Every start of etcd appends to its last WAL file. If the checksum of that file differs from
    // the one that mökv recorded when it imported etcd's data, etcd has run here again since.
    let outer_log = wal_dir.filter(|_| logs.is_empty()).and_then(|dir| self::logs(dir).pop());
    let log_checksum =
        logs.last().or(outer_log.as_ref()).map(|path| checksum(path)).transpose()?.unwrap_or(0);
    let is_restored = database.exists() && restored_member_id(dir, wal_dir).is_some();
    let fingerprint = data_checksum << 32 | log_checksum;

    // etcd creates an empty database even if it then fails to start, either because mökv has put a
    // file into the WAL directory to block it (`GUARD`), or because its cluster rejects a member
    // without data. Such a database has nothing to import, so it is treated as absent.
    let is_created =
        database.metadata().is_ok_and(|metadata| metadata.len() > 0) || dir.join(GUARD).exists();
    let is_empty = fingerprint == 0 && !is_restored && is_created;

    // mökv 0.3.0 may have started here and ignored etcd's files. That release touches its identity
    // file at each start, so compare modification times to detect whether etcd's WAL was written
    // after that start.
    let [started_at, end_marked_at] =
        [FileName::Identity, FileName::LogEnd].map(|file| modified(dir.join(file.to_string())));
    let logs = logs.into_iter().chain(wal_dir.into_iter().flat_map(self::logs));
    let is_undated = is_restored && end_marked_at.is_some() && has_lost_timestamps(dir);
    let is_newer =
        !is_undated && started_at.is_some() && logs.filter_map(modified).max() > started_at;
    let may_be_ignored = is_undated || end_marked_at < started_at;

    Ok((!is_empty).then_some(EtcdFiles {
        is_restored,
        fingerprint,
        has_external_wal: outer_log.is_some(),
        is_newer,
        may_be_ignored,
    }))
}

/// Returns whether `wal_dir` (etcd's `--wal-dir`) has WAL files that belong to another data
/// directory than `dir`. They belong to `dir` only if `dir` has an etcd database but no WAL of its
/// own. mökv must not block an etcd of another directory from starting.
pub(super) fn is_foreign_log(dir: &Path, wal_dir: &Path) -> bool {
    let has_database =
        dir.join("member/snap").read_dir().is_ok_and(|mut entries| entries.next().is_some());
    let lacks_log = has_database && logs(&dir.join(WAL_DIR)).is_empty();
    !lacks_log && !logs(wal_dir).is_empty()
}

/// Returns whether mökv's files in `dir` were copied without preserving their timestamps, so that
/// their modification times cannot show whether mökv or etcd ran last. The test is that no two
/// files overlap in the period from creation to last modification: a running server modifies
/// several files over the same period, whereas a copy completes each file before it creates the
/// next.
fn has_lost_timestamps(dir: &Path) -> bool {
    let span = |entry: io::Result<DirEntry>| {
        let entry = entry.ok()?;
        FileName::parse(entry.file_name().to_str()?)?;
        let metadata = entry.metadata().ok()?;
        Some([metadata.created().ok()?, metadata.modified().ok()?])
    };
    let mut spans = Vec::from_iter(dir.read_dir().into_iter().flatten().filter_map(span));
    spans.sort_unstable();
    spans.len() > 1 && spans.as_flattened().is_sorted()
}

fn modified(path: PathBuf) -> Option<SystemTime> {
    path.metadata().and_then(|metadata| metadata.modified()).ok()
}

/// Returns a checksum of the key-value pair with the highest revision in an etcd database, or 0 if
/// it has no keys. A later start compares it to detect that the database has changed since mökv
/// imported it. A checksum of the whole file would change whenever etcd merely opens it.
fn last_change_checksum(path: &Path) -> io::Result<u64> {
    let file = File::open(path).map_err(failed("read", path))?;
    let len_bytes = file.metadata()?.len();
    let last = BoltReader::open(file, len_bytes).and_then(|mut bolt| match bolt.bucket("key")? {
        Some(versions) => bolt.last(versions),
        None => Ok(None),
    });
    match last {
        Ok(Some((key, value))) => Ok(crc32fast::hash(&[key, value].concat()).max(1).into()),
        Err(BackupError::Io(error)) => Err(failed("read", path)(error)),
        Err(_) if len_bytes > 0 => checksum(path),
        Ok(None) | Err(_) => Ok(0),
    }
}

/// Returns the etcd member id that `etcdutl snapshot restore` has written into the WAL of the data
/// directory `dir`. Returns `None` if the files do not come from such a restore, or if etcd has run
/// on them since.
pub(super) fn restored_member_id(dir: &Path, wal_dir: Option<&Path>) -> Option<u64> {
    let [path] = &own_logs(dir, wal_dir)[..] else { return None };
    let mut log = EtcdLog::default();
    log.read(BufReader::new(File::open(path).ok()?).take(WAL_HEAD_BYTES)).ok()?;
    log.is_restored().then_some(log.member)
}

/// Returns the etcd member that has run in `dir`, or `None` if its files are missing or corrupt.
pub(super) fn read_member(dir: &Path, wal_dir: Option<&Path>) -> io::Result<Option<EtcdMember>> {
    let mut databases = [DATABASE, OUTDATED_DATABASE].into_iter().map(|name| dir.join(name));
    let Some(database) = databases.find(|path| path.exists()) else { return Ok(None) };
    let cluster = match File::open(&database).map_err(BackupError::Io).and_then(StoredCluster::read)
    {
        Ok(cluster) => cluster,
        Err(BackupError::Io(error)) => return Err(failed("read", &database)(error)),
        Err(_) => return Ok(None),
    };

    // If the database has the alarm by which `mokv migrate freeze` stops etcd's writes, read the
    // WAL from the applied index on. An entry that is not applied yet may clear that alarm, and the
    // database then must not be imported.
    let paths = own_logs(dir, wal_dir);
    let applied = cluster.consistent_index;
    let first = paths.iter().rposition(|path| {
        first_index(path).is_some_and(|index| index <= applied.saturating_add(1))
    });
    let first = first.filter(|_| cluster.is_frozen() && database.ends_with(DATABASE));

    // If `first` is `None`, no entries need to be checked, and only etcd's member id is needed.
    // Every WAL file begins with that id, so the beginning of the last file is enough.
    let mut log = EtcdLog::after(applied);
    let max_bytes = first.map_or(WAL_HEAD_BYTES, |_| u64::MAX);
    for path in &paths[first.unwrap_or(paths.len().saturating_sub(1))..] {
        let file = File::open(path).map(|file| BufReader::new(file).take(max_bytes));
        file.and_then(|file| log.read(file)).map_err(failed("read", path))?;
    }

    let own_member = cluster.members.iter().find(|member| member.id == log.member);
    let is_voter = own_member.is_some_and(|member| !member.is_learner);
    Ok((log.member != 0).then(|| EtcdMember {
        id: log.member,
        urls: own_member.map_or_default(|member| storable_urls(&member.peer_urls)),
        others: reservations(&cluster, log.member)
            .iter()
            .filter_map(MemberEntry::overridden_addr)
            .collect(),
        is_frozen: is_voter && first.is_some() && log.keeps_freeze(),
    }))
}

/// Returns the first Raft index of one of etcd's WAL files, which are named `SEQUENCE-INDEX.wal`.
fn first_index(log: &Path) -> Option<u64> {
    u64::from_str_radix(log.file_stem()?.to_str()?.split_once('-')?.1, 16).ok()
}

/// Returns the WAL files of the etcd member whose data directory is `dir`, oldest first. They are
/// taken from `dir/member/wal` or, if that has none, from `wal_dir`, which is etcd's `--wal-dir`.
fn own_logs(dir: &Path, wal_dir: Option<&Path>) -> Vec<PathBuf> {
    let dirs = [dir.join(WAL_DIR)].into_iter().chain(wal_dir.map(Path::to_owned));
    dirs.map(|dir| logs(&dir)).find(|logs| !logs.is_empty()).unwrap_or_default()
}

/// Returns etcd's WAL files in `dir`, oldest first, without mökv's guard file.
fn logs(dir: &Path) -> Vec<PathBuf> {
    let paths = dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let is_log = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "wal");
    let mut logs = Vec::from_iter(
        paths.filter(|path| is_log(path) && path.file_name() != Path::new(GUARD).file_name()),
    );
    logs.sort();
    logs
}

/// Returns a checksum of a file's name and contents, to detect later that etcd has changed the
/// file. Reading stops at the first chunk that is all zeros, which is preallocated space. The
/// result is never 0, because 0 stands for a missing file.
fn checksum(path: &Path) -> io::Result<u64> {
    const CHUNK_BYTES: u64 = 64 << 10;
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(path.file_name().unwrap_or_default().as_encoded_bytes());
    for offset in (0..MAX_CHECKSUM_BYTES).step_by(CHUNK_BYTES as usize) {
        let chunk = read_range(path, offset, CHUNK_BYTES as usize).map_err(failed("read", path))?;
        if chunk.iter().all(|byte| *byte == 0) {
            break;
        }
        hasher.update(&chunk);
    }
    Ok(hasher.finalize().max(1).into())
}

/// Converts each member of the imported etcd cluster, except `own_id`, to an entry of mökv's member
/// list. Each entry reserves the etcd member's id, name and peer URLs for the mökv server that will
/// replace that member.
pub(super) fn reservations(cluster: &StoredCluster, own_id: u64) -> Vec<MemberEntry> {
    let to_entry = |StoredMember { id, mut name, peer_urls, is_learner }| {
        name.truncate(name.floor_char_boundary(MAX_NODE_NAME_BYTES));
        MemberEntry {
            id,
            name,
            peer_urls: storable_urls(&peer_urls),
            is_learner,
            ..MemberEntry::default()
        }
    };
    cluster.members.iter().filter(|member| member.id != own_id).cloned().map(to_entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::{BackupFormat, save};
    use crate::store::Store;
    use crate::types::{ClusterId, Command, StoreFormat};

    #[test]
    fn a_database_without_a_log_counts_only_if_it_has_keys() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = Store::new(0, 1);
        std::fs::create_dir_all(dir.path().join("member/snap")).unwrap();
        let put = Command::Set { key: "k".into(), value: "v".into() };
        let counts = [Command::Upgrade(StoreFormat::LATEST), put].map(|command| {
            store.replay(command);
            let mut file = File::create(dir.path().join(DATABASE)).unwrap();
            save(&mut store, ClusterId(1), <_>::default(), BackupFormat::Etcd, &mut file).unwrap();
            inspect(dir.path(), None).unwrap().is_some()
        });
        assert_eq!(counts, [false, true]);
    }
}
