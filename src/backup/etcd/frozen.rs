//! Reads the members and alarms from an etcd database, for a *migration in place*, in which mökv
//! starts on the data directories of a stopped etcd cluster.
//!
//! `mokv migrate freeze` raises the alarm CORRUPT for a member that does not exist. etcd applies no
//! write after that log entry, so every database that has the alarm also has all acknowledged
//! writes.
//!
//! ```text
//!  bucket   key                       value
//!  members  id in hexadecimal         JSON
//!  alarm    etcdserverpb.AlarmMember  nothing
//!  meta     consistent_index          u64
//! ```

use std::io::{Read, Seek, SeekFrom};

use bytes::{Buf, Bytes};
use prost::Message;
use serde::Deserialize;

use super::bolt::BoltReader;
use super::reader::bucket;
use crate::backup::error::BackupError;
use crate::proto::etcdserverpb::{AlarmMember, AlarmType};

/// The member id under which `mokv migrate freeze` raises etcd's CORRUPT alarm, to block all writes
/// during a migration. It is "mokvmove" in ASCII, and belongs to no real member.
pub const FREEZE_MEMBER_ID: u64 = u64::from_be_bytes(*b"mokvmove");
/// The maximum total size of the records in the bucket `members`, `alarm` or `meta`.
const MAX_BUCKET_BYTES: usize = 1 << 20;

/// The state of an etcd cluster, as stored in one member's database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredCluster {
    /// The members, sorted by id.
    pub members: Vec<StoredMember>,
    /// The member id and the `AlarmType` of each alarm.
    pub alarms: Vec<(u64, i32)>,
    /// The index of the last Raft log entry that is applied to the database.
    pub consistent_index: u64,
}

/// A member in a database of etcd.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct StoredMember {
    /// The member id.
    pub id: u64,
    /// The name, which is empty until an added member starts.
    #[serde(default)]
    pub name: String,
    /// The peer URLs.
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    /// True if the member is a learner, which has no vote.
    #[serde(default, rename = "isLearner")]
    pub is_learner: bool,
}

impl StoredCluster {
    /// Reads a few pages of a snapshot, or of a member's database. It checks no SHA-256.
    ///
    /// # Errors
    /// When the file is corrupt, or not from etcd.
    pub fn read(mut file: impl Read + Seek) -> Result<StoredCluster, BackupError> {
        let len_bytes = file.seek(SeekFrom::End(0))?;
        let bolt = &mut BoltReader::open(file, len_bytes)?;

        let mut members: Vec<StoredMember> =
            records(bolt, "members", |_, json| serde_json::from_slice(&json).ok())?;
        members.sort_by_key(|member| member.id);

        let alarms = records(bolt, "alarm", |key, _| {
            AlarmMember::decode(key).ok().map(|record| (record.member_id, record.alarm))
        })?;

        let indexes = records(bolt, "meta", |key, mut value| match &key[..] {
            b"consistent_index" => value.try_get_u64().ok(),
            _ => Some(0),
        })?;
        let consistent_index = indexes.into_iter().max().unwrap_or(0);

        Ok(StoredCluster { members, alarms, consistent_index })
    }

    /// Returns the number of voters.
    #[must_use]
    pub fn voters(&self) -> usize {
        self.members.iter().filter(|member| !member.is_learner).count()
    }

    /// Returns true if the database has the alarm that `mokv migrate freeze` raises.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.alarms.contains(&(FREEZE_MEMBER_ID, AlarmType::Corrupt.into()))
    }
}

/// Decodes each key of a small bucket with its value.
fn records<T>(
    bolt: &mut BoltReader<impl Read + Seek>,
    name: &'static str,
    decode: impl Fn(Bytes, Bytes) -> Option<T>,
) -> Result<Vec<T>, BackupError> {
    let mut cursor = bucket(bolt, name)?;
    let mut records = Vec::new();
    let mut bytes = 0;
    while let Some((key, value)) = bolt.next(&mut cursor)? {
        bytes += size_of::<T>() + key.len() + value.len();
        let record = (bytes <= MAX_BUCKET_BYTES).then(|| decode(key, value)).flatten();
        records.push(record.ok_or(BackupError::InvalidRecord(name))?);
    }
    Ok(records)
}
