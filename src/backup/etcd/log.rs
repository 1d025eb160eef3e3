//! Reads two facts from etcd's write-ahead log: the member's id, and whether etcd is still
//! *frozen*. `mokv migrate freeze` raises an alarm that blocks all writes, so that mökv can take
//! over etcd's data directories without losing any.
//!
//! ```text
//!   file     frames, then zeros
//!   frame    length u56, 0x80 + padding u8, a walpb.Record, padding to 8 bytes
//! ```
//!
//! etcd commits its database up to 100 ms after it applies an entry. So a database may still have
//! the alarm although etcd has cleared it and acknowledged writes since. A majority of the members
//! then has the clearing entry in their logs. No keys are taken from the log, so its checksums are
//! not verified.

use std::io::{self, Read};

use bytes::Bytes;
use prost::Message;

use super::FREEZE_MEMBER_ID;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType};

/// The maximum size of a record. etcd limits a request to 1.5 MiB by default.
const MAX_RECORD_BYTES: u64 = 256 << 20;
/// The size of a disk sector. A torn write leaves whole sectors of zeros, which distinguishes it
/// from corruption.
const SECTOR_BYTES: usize = 512;

/// The kinds of records.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const STATE: i64 = 3;
const SNAPSHOT: i64 = 5;

/// A summary of consecutive files of etcd's write-ahead log.
#[derive(Debug, Default)]
pub struct EtcdLog {
    /// The id of the member that wrote the log, or 0 if it is unknown.
    pub member: u64,
    /// The index of the last entry that is applied to the database.
    applied_index: u64,
    state: EtcdHardState,
    /// The index of the last snapshot.
    snapshot_index: u64,
    /// The index of the first entry after `applied_index` that clears the alarm with which
    /// `mokv migrate freeze` blocks etcd's writes. If it is set, the database may lack acknowledged
    /// writes. It is reset if the alarm was raised again and committed with no write in between.
    cleared_at: Option<u64>,
    /// The index of the entry that raised the write-blocking alarm of `mokv migrate freeze` again,
    /// if no write was logged since `cleared_at`. Once this entry is committed, that clearing is
    /// harmless.
    raised_again_at: Option<u64>,
    /// True if a write was logged while the alarm of `mokv migrate freeze` was cleared. The
    /// database may lack that write, so raising the alarm again does not make it complete.
    has_writes: bool,
    is_torn: bool,
    is_corrupt: bool,
}

#[derive(Message)]
struct EtcdWalRecord {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
struct EtcdHardState {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "3")]
    commit: u64,
}

#[derive(Message)]
struct EtcdLogEntry {
    /// 0, unless the entry changes the members.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

/// The part of etcd's message etcdserverpb.InternalRaftRequest that matters here: requests that
/// change an alarm, and the writes that the freeze alarm blocks.
#[derive(Message)]
struct EtcdRaftRequest {
    #[prost(oneof = "EtcdRequestKind", tags = "4, 5, 6, 7, 8, 9, 10")]
    change: Option<EtcdRequestKind>,
}

#[derive(prost::Oneof)]
enum EtcdRequestKind {
    #[prost(message, tag = "4")]
    Put(()),
    #[prost(message, tag = "5")]
    Delete(()),
    #[prost(message, tag = "6")]
    Txn(()),
    #[prost(message, tag = "7")]
    Compact(()),
    #[prost(message, tag = "8")]
    Grant(()),
    #[prost(message, tag = "9")]
    Revoke(()),
    #[prost(message, tag = "10")]
    Alarm(AlarmRequest),
}

impl EtcdLog {
    /// Begins reading the log that belongs to a database with this consistent index.
    #[must_use]
    pub fn after(applied_index: u64) -> EtcdLog {
        EtcdLog { applied_index, ..EtcdLog::default() }
    }

    /// Reads the next file of etcd's write-ahead log, and updates this summary. The files must be
    /// passed in order.
    ///
    /// # Errors
    /// When the file cannot be read. Corruption is not an error, but
    /// [`keeps_freeze`](Self::keeps_freeze) and [`is_restored`](Self::is_restored) return false
    /// afterwards.
    pub fn read(&mut self, mut file: impl Read) -> io::Result<()> {
        // Only the last file may end with a torn write.
        self.is_corrupt |= self.is_torn;

        let mut offset = 0;
        while !self.is_corrupt && !self.is_torn {
            let mut header = [0; 8];
            match file.read_exact(&mut header) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                result => result?,
            }

            // Zeros follow the last frame. The low 56 bits are the length, and the next 3 bits the
            // padding.
            let frame @ 1.. = u64::from_le_bytes(header) else { break };
            let len_bytes = frame << 8 >> 8;
            let padding = frame >> 56 & 7;
            if len_bytes > MAX_RECORD_BYTES {
                self.is_corrupt = true;
                break;
            }

            let mut bytes = Vec::with_capacity((len_bytes + padding) as usize);
            file.by_ref().take(len_bytes + padding).read_to_end(&mut bytes)?;
            let bytes = Bytes::from(bytes);
            offset += header.len();

            self.is_torn = (bytes.len() as u64) < len_bytes;
            if !self.is_torn && self.add(bytes.slice(..len_bytes as usize)).is_err() {
                self.is_torn = has_empty_sector(&bytes, offset);
                self.is_corrupt = !self.is_torn;
            }
            offset += bytes.len();
        }
        Ok(())
    }

    /// Returns true if the log has only what `etcdutl snapshot restore` writes: a snapshot at
    /// term 1. The database is then unchanged since the restore, because etcd writes nothing to it
    /// before a leader is elected in a later term.
    #[must_use]
    pub fn is_restored(&self) -> bool {
        self.state.term == 1 && self.snapshot_index > 0 && !self.is_corrupt && !self.is_torn
    }

    /// Returns true if the log does not clear the alarm with which `mokv migrate freeze` blocked
    /// etcd's writes, and is intact. The member's database then has all writes of this log, so mökv
    /// can start from the database alone.
    #[must_use]
    pub fn keeps_freeze(&self) -> bool {
        // If the log has a snapshot beyond the database, that snapshot from the leader may be about
        // to replace the database.
        self.cleared_at.is_none() && self.snapshot_index <= self.applied_index && !self.is_corrupt
    }

    fn add(&mut self, record: Bytes) -> Result<(), prost::DecodeError> {
        let EtcdWalRecord { kind, data } = EtcdWalRecord::decode(record)?;
        match kind {
            METADATA => self.member = u64::decode(data)?,
            ENTRY => self.append(EtcdLogEntry::decode(data)?),
            STATE => self.state = EtcdHardState::decode(data)?,
            SNAPSHOT => self.snapshot_index = self.snapshot_index.max(u64::decode(data)?),
            _ => {}
        }

        // `mokv migrate freeze` blocks writes with an alarm, and an entry that clears it normally
        // means that the database may lack writes. But etcd 3.4 stores its consistent index only
        // together with a write, so the entries after that index may include the end of an earlier
        // freeze. That is harmless once the alarm is raised again and committed with no write in
        // between.
        if self.raised_again_at.take_if(|index| *index <= self.state.commit).is_some() {
            self.cleared_at = None;
        }
        Ok(())
    }

    /// Tracks how a log entry affects the alarm with which `mokv migrate freeze` blocks etcd's
    /// writes. The entry may clear the alarm, raise it again, or be a write while it is cleared.
    fn append(&mut self, EtcdLogEntry { kind, index, data }: EtcdLogEntry) {
        // An entry overwrites all entries from its index on, so forget what those did.
        self.raised_again_at.take_if(|raised_at| *raised_at >= index);
        if self.cleared_at.take_if(|cleared_at| *cleared_at >= index).is_some() {
            self.has_writes = false;
        }

        if index <= self.applied_index || kind != 0 {
            return;
        }

        // Requests of etcd's v2 API have another message type, and are ignored.
        match EtcdRaftRequest::decode(data).unwrap_or_default().change {
            Some(EtcdRequestKind::Alarm(alarm))
                if (alarm.member_id, alarm.alarm()) == (FREEZE_MEMBER_ID, AlarmType::Corrupt) =>
            {
                if alarm.action() == AlarmAction::Deactivate {
                    self.cleared_at = self.cleared_at.or(Some(index));
                    self.raised_again_at = None;
                } else if alarm.action() == AlarmAction::Activate && !self.has_writes {
                    self.raised_again_at.get_or_insert(index);
                }
            }
            Some(EtcdRequestKind::Alarm(_)) | None => {}
            Some(_) => {
                self.has_writes |= self.cleared_at.is_some() && self.raised_again_at.is_none()
            }
        }
    }
}

/// Returns true if `bytes`, which begin at `offset` in the file, are all zeros within at least one
/// disk sector.
fn has_empty_sector(bytes: &[u8], offset: usize) -> bool {
    let (first, rest) = bytes.split_at(bytes.len().min(SECTOR_BYTES - offset % SECTOR_BYTES));
    rest.chunks(SECTOR_BYTES).chain([first]).any(|part| part.iter().all(|byte| *byte == 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes records that are given as `KIND:INDEX`.
    fn file(records: &str) -> Vec<u8> {
        let frame = |word: &str| {
            let (kind, index) = word.split_once(':').expect("it has an index");
            let index: u64 = index.parse().expect("a number");
            let entry = |change| {
                let data = EtcdRaftRequest { change }.encode_to_vec().into();
                (ENTRY, EtcdLogEntry { kind: 0, index, data }.encode_to_vec())
            };
            let alarm = |action: AlarmAction, member_id| {
                let action = action.into();
                let alarm = AlarmType::Corrupt.into();
                entry(Some(EtcdRequestKind::Alarm(AlarmRequest { action, member_id, alarm })))
            };
            let (kind, data) = match kind {
                "raise" => alarm(AlarmAction::Activate, FREEZE_MEMBER_ID),
                "lift" => alarm(AlarmAction::Deactivate, FREEZE_MEMBER_ID),
                "lift-other" => alarm(AlarmAction::Deactivate, 7),
                "put" => entry(Some(EtcdRequestKind::Put(()))),
                "noop" => entry(None),
                "commit" => (STATE, EtcdHardState { term: 2, commit: index }.encode_to_vec()),
                "snapshot" => (SNAPSHOT, index.encode_to_vec()),
                other => panic!("{other}"),
            };
            let record = EtcdWalRecord { kind, data: data.into() }.encode_to_vec();
            let padding = record.len().wrapping_neg() % 8;
            let header = (0x80 | padding as u64) << 56 | record.len() as u64;
            [&header.to_le_bytes()[..], &record, &[0; 8][..padding]].concat()
        };
        records.split(' ').flat_map(frame).collect()
    }

    fn keeps_freeze(files: &[&[u8]]) -> bool {
        let mut log = EtcdLog::after(10);
        files.iter().for_each(|file| log.read(*file).expect("it is in memory"));
        log.keeps_freeze()
    }

    #[test]
    fn a_freeze_holds_unless_a_write_may_follow_the_database() {
        for (records, holds) in [
            ("lift:8 put:9 raise:10 snapshot:10 put:11", true),
            ("lift-other:11 put:12", true),
            ("lift:11", false),
            ("snapshot:11", false),
            ("lift:11 put:12 noop:11", true),
            ("lift:11 put:12 raise:13 commit:13", false),
            ("raise:11 put:12 lift:13 noop:14 raise:15 put:16 commit:15", true),
            ("lift:11 raise:12 commit:11", false),
            ("lift:11 raise:12 noop:12 commit:12", false),
            ("lift:11 raise:12 lift:13 commit:13", false),
        ] {
            assert_eq!(keeps_freeze(&[&file(records)]), holds, "{records}");
        }
    }

    #[test]
    fn only_the_end_of_the_last_file_may_be_torn() {
        let start = file("raise:10").len() + 8;
        let whole = file("raise:10 lift:11");
        let filled = |byte| [&whole[..start], &[byte; 64]].concat();
        assert!(keeps_freeze(&[&whole[..start + 1]]) && keeps_freeze(&[&filled(0)]));
        assert!(!keeps_freeze(&[&filled(0xff)]) && !keeps_freeze(&[&[0xff; 64]]));
        assert!(!keeps_freeze(&[&filled(0), &file("noop:12")]));
    }
}
