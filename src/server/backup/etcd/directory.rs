//! Tells what the files of etcd in a data directory are.
//!
//! `etcdutl snapshot restore` writes the database, and a log of one file. That has a snapshot of term 1,
//! and etcd writes nothing to the database before it is elected in a later term.
//!
//! ```text
//!   log      frames, then zeros
//!   frame    length u56, 0x80 + padding u8, a `walpb.Record`, padding to 8 bytes
//! ```

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use bytes::Buf;
use prost::Message;
use serde::Deserialize;

use super::{Bolt, ImportError, bucket};
use crate::replica::MAX_MEMBERS;
use crate::server::{MAX_NODE_NAME_BYTES, ServeError, marks, preflight};
use crate::storage::FileName;
use crate::types::Seat;

/// The database, below the data directory.
pub(in crate::server) const DATABASE: &str = "member/snap/db";
const LOG: &str = "member/wal";
/// The most bytes of the log of a restore. It has one small entry for each member.
const MAX_LOG_BYTES: u64 = 1 << 20;

/// The kinds of records whose first field is the member id, the term, and the index of a snapshot.
const METADATA: i64 = 1;
const STATE: i64 = 3;
const SNAPSHOT: i64 = 5;

/// The files of etcd in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum EtcdData {
    /// There are none, or mökv has imported them.
    Irrelevant,
    /// They are restored for the member with this id, and no etcd has served them.
    Restored(u64),
    /// They are those of a member, and may lack what is only in its log.
    Used,
}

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

pub(in crate::server) fn inspect(dir: &Path) -> EtcdData {
    let logs: Vec<PathBuf> =
        dir.join(LOG).read_dir().into_iter().flatten().flatten().map(|it| it.path()).collect();
    let modified = |path: &PathBuf| path.metadata().and_then(|it| it.modified()).ok();
    let imported = modified(&dir.join(FileName::Identity.to_string()));
    let is_newer = imported.is_some() && logs.iter().filter_map(modified).max() > imported;
    if !dir.join(DATABASE).exists() && !dir.join(LOG).exists()
        || preflight::has_data(dir) && !is_newer
    {
        return EtcdData::Irrelevant;
    }
    let mut logs = logs.iter().filter(|path| path.extension().is_some_and(|it| it == "wal"));
    match logs.next().filter(|_| logs.next().is_none()).and_then(|log| restored_member(&read(log)?))
    {
        Some(_) if dir.join(marks::IMPORTED).exists() => EtcdData::Irrelevant,
        Some(id) => EtcdData::Restored(id),
        None => EtcdData::Used,
    }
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
        let member = serde_json::from_slice(&value).map_err(|_| ImportError::Record("members"));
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
