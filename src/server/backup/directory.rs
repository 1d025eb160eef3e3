//! Tells what the files of etcd in a data directory are.
//!
//! `etcdutl snapshot restore` writes the database, and a log of one file. That has a snapshot of term 1,
//! and etcd writes nothing to the database before it is elected in a later term.
//!
//! ```text
//!   log      frames, then zeros
//!   frame    length u56, 0x80 + padding u8, a `walpb.Record`, padding to 8 bytes
//! ```

use std::fs::{DirEntry, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Buf;
use prost::Message;
use serde::Deserialize;

use crate::backup::Error;
use crate::backup::etcd::bolt::Bolt;
use crate::backup::etcd::bucket;
use crate::replica::MAX_MEMBERS;
use crate::replica::startup::{EtcdFiles, GUARD};
use crate::server::disk::{failed, read_range};
use crate::server::{MAX_NODE_NAME_BYTES, ServeError};
use crate::storage::FileName;
use crate::types::Seat;

/// The database, below the data directory.
pub(in crate::server) const DATABASE: &str = "member/snap/db";
const LOG: &str = "member/wal";
/// The most bytes of the log of a restore. It has one small entry for each member.
const MAX_LOG_BYTES: u64 = 1 << 20;

/// Covers a log, which etcd ends soon after 64 MB.
const MAX_CHECKED_BYTES: u64 = 128 << 20;

/// The kinds of records whose first field is the member id, the term, and the index of a snapshot.
const METADATA: i64 = 1;
const STATE: i64 = 3;
const SNAPSHOT: i64 = 5;

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

#[derive(Deserialize)]
struct Member {
    id: u64,
    #[serde(default)]
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
}

/// Describes the files of etcd in `dir`, if it has any. `wal_dir` is etcd's `--wal-dir`.
pub(in crate::server) fn inspect(
    dir: &Path,
    wal_dir: Option<&Path>,
) -> io::Result<Option<EtcdFiles>> {
    let (database, logs) = (dir.join(DATABASE), logs(&dir.join(LOG)));
    if !database.exists() && logs.is_empty() {
        return Ok(None);
    }
    let data = if database.exists() { last_change(&database)? } else { 0 };
    // Each start of etcd appends to its last log.
    let outer = wal_dir.filter(|_| logs.is_empty()).and_then(|dir| self::logs(dir).pop());
    let log = logs.last().or(outer.as_ref()).map(|log| checksum(log)).transpose()?.unwrap_or(0);
    let (is_restored, fingerprint) =
        (database.exists() && restored_for(dir, wal_dir).is_some(), data << 32 | log);
    // etcd creates an empty database before it meets the guard.
    let is_empty = fingerprint == 0 && !is_restored && dir.join(GUARD).exists();
    let [started, marked] =
        [FileName::Identity, FileName::LogEnd].map(|file| modified(dir.join(file.to_string())));
    let logs = logs.into_iter().chain(wal_dir.into_iter().flat_map(self::logs));
    let is_undated = is_restored && marked.is_some() && has_lost_times(dir);
    let is_newer = !is_undated && started.is_some() && logs.filter_map(modified).max() > started;
    let may_be_ignored = is_undated || marked < started;
    Ok((!is_empty).then_some(EtcdFiles {
        is_restored,
        fingerprint,
        has_outer_log: outer.is_some(),
        is_newer,
        may_be_ignored,
    }))
}

/// Returns whether `wal_dir` has the log of an etcd with another data directory than `dir`.
pub(in crate::server) fn is_foreign_log(dir: &Path, wal_dir: &Path) -> bool {
    let has_database = dir.join("member/snap").read_dir().is_ok_and(|mut it| it.next().is_some());
    let lacks_log = has_database && logs(&dir.join(LOG)).is_empty();
    !lacks_log && !logs(wal_dir).is_empty()
}

/// Returns whether the files of a server in `dir` were copied without their times. A server changes its files
/// side by side, whereas a copy finishes each before it creates the next.
fn has_lost_times(dir: &Path) -> bool {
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
    path.metadata().and_then(|it| it.modified()).ok()
}

/// Returns a checksum of the newest version in a database, or 0 if it has none. Other pages change
/// whenever etcd opens it.
fn last_change(path: &Path) -> io::Result<u64> {
    let file = File::open(path).map_err(failed("read", path))?;
    let len_bytes = file.metadata()?.len();
    let last = Bolt::open(file, len_bytes).and_then(|mut bolt| match bolt.bucket("key")? {
        Some(versions) => bolt.last(versions),
        None => Ok(None),
    });
    match last {
        Ok(Some((key, value))) => Ok(crc32fast::hash(&[key, value].concat()).max(1).into()),
        Err(Error::Io(error)) => Err(failed("read", path)(error)),
        Err(_) if len_bytes > 0 => checksum(path),
        Ok(None) | Err(_) => Ok(0),
    }
}

/// Returns the member id for which `etcdutl` has restored the files, unless an etcd has served them.
pub(in crate::server) fn restored_for(dir: &Path, wal_dir: Option<&Path>) -> Option<u64> {
    let dirs = [dir.join(LOG)].into_iter().chain(wal_dir.map(Path::to_owned));
    let [log] = &dirs.map(|dir| logs(&dir)).find(|logs| !logs.is_empty())?[..] else { return None };
    restored_member(&read(log)?)
}

/// Returns the logs of etcd in a folder, oldest first.
fn logs(dir: &Path) -> Vec<PathBuf> {
    let paths = dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let is_log = |path: &PathBuf| path.extension().is_some_and(|it| it == "wal");
    let mut logs = Vec::from_iter(
        paths.filter(|path| is_log(path) && path.file_name() != Path::new(GUARD).file_name()),
    );
    logs.sort();
    logs
}

/// Returns a checksum of a file's name and first bytes, up to a run of zeros. It is never 0.
fn checksum(path: &Path) -> io::Result<u64> {
    const PIECE_BYTES: u64 = 64 << 10;
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(path.file_name().unwrap_or_default().as_encoded_bytes());
    for offset in (0..MAX_CHECKED_BYTES).step_by(PIECE_BYTES as usize) {
        let piece = read_range(path, offset, PIECE_BYTES as usize).map_err(failed("read", path))?;
        if piece.iter().all(|byte| *byte == 0) {
            break;
        }
        hasher.update(&piece);
    }
    Ok(hasher.finalize().max(1).into())
}

fn read(path: &Path) -> Option<Vec<u8>> {
    let mut log = Vec::new();
    File::open(path).ok()?.take(MAX_LOG_BYTES).read_to_end(&mut log).ok().map(|_| log)
}

/// Returns the member id in the start of a log, if that has only what a restore writes.
#[must_use]
pub fn restored_member(mut log: &[u8]) -> Option<u64> {
    let (mut member, mut term, mut index) = (None, 0, 0);
    while let frame @ 1.. = log.try_get_u64_le().ok()? {
        let (len_bytes, padding) = ((frame << 8 >> 8) as usize, (frame >> 56 & 7) as usize);
        let record =
            Record::decode(log.split_off(..len_bytes + padding)?.get(..len_bytes)?).ok()?;
        let first_field = || u64::decode(&record.data[..]).ok();
        match record.kind {
            METADATA => member = first_field(),
            STATE => term = first_field()?,
            SNAPSHOT => index = first_field()?,
            _ => {}
        }
    }
    member.filter(|_| term == 1 && index > 0)
}

/// Returns the members in a database, as reservations.
pub(in crate::server) fn members(database: &Path) -> Result<Vec<Seat>, ServeError> {
    let file = File::open(database)?;
    let len_bytes = file.metadata()?.len();
    let mut bolt = Bolt::open(file, len_bytes)?;
    let (mut cursor, mut seats) = (bucket(&mut bolt, "members")?, Vec::new());
    while let Some((_, value)) = bolt.next(&mut cursor)? {
        let member = serde_json::from_slice(&value).map_err(|_| Error::Record("members"));
        let Member { id, mut name, peer_urls } = member?;
        if seats.len() == MAX_MEMBERS {
            return Err(
                format!("it names more than {MAX_MEMBERS} members; restore it for fewer").into()
            );
        }
        name.truncate(name.floor_char_boundary(MAX_NODE_NAME_BYTES));
        seats.push(Seat { id, name, peer_urls, ..Seat::default() });
    }
    Ok(seats)
}
