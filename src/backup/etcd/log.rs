//! Reads the log of etcd, as far as a start needs it: the member's id, and whether a freeze still holds.
//!
//! ```text
//!   file     frames, then zeros
//!   frame    length u56, 0x80 + padding u8, a `walpb.Record`, padding to 8 bytes
//! ```
//!
//! etcd commits its database up to 100 ms after an entry. So a database may have the alarm although etcd
//! has lifted it and acknowledged writes. A majority has that entry in its logs. No data comes from the
//! log, and its checksums are not verified.

use std::io::{self, Read};

use bytes::Bytes;
use prost::Message;

use super::FREEZE_MEMBER_ID;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType};

/// The most bytes of a record. etcd's requests have 1.5 MiB by default.
const MAX_RECORD_BYTES: u64 = 256 << 20;
/// A torn write leaves whole sectors of zeros.
const SECTOR_BYTES: usize = 512;

/// The kinds of records.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const STATE: i64 = 3;
const SNAPSHOT: i64 = 5;

/// The summary of some consecutive files of a log.
#[derive(Debug, Default)]
pub struct EtcdLog {
    /// The id of the member that has written them, or 0.
    pub member: u64,
    /// The last index that the database has.
    applied: u64,
    state: HardState,
    /// The index of the last snapshot.
    snapshot: u64,
    /// The first entry after `applied` that lifts the alarm, unless it is known to have let no write in.
    lifted: Option<u64>,
    /// The entry that has raised the alarm again, with no write since `lifted`.
    raised: Option<u64>,
    /// A write has been logged while the alarm was lifted.
    has_writes: bool,
    is_torn: bool,
    is_damaged: bool,
}

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
struct HardState {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "3")]
    commit: u64,
}

#[derive(Message)]
struct Entry {
    /// 0, unless the entry changes the members.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

/// The requests of `etcdserverpb.InternalRaftRequest` that change the alarm, or that it stops.
#[derive(Message)]
struct Request {
    #[prost(oneof = "Change", tags = "4, 5, 6, 7, 8, 9, 10")]
    change: Option<Change>,
}

#[derive(prost::Oneof)]
enum Change {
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
    /// Begins the log of a database with this consistent index.
    #[must_use]
    pub fn after(applied: u64) -> EtcdLog {
        EtcdLog { applied, ..EtcdLog::default() }
    }

    /// Reads the next file.
    ///
    /// # Errors
    /// When the file cannot be read. Damage is no error, but such a log proves nothing.
    pub fn read(&mut self, mut file: impl Read) -> io::Result<()> {
        self.is_damaged |= self.is_torn;
        let mut offset = 0;
        while !self.is_damaged && !self.is_torn {
            let mut header = [0; 8];
            match file.read_exact(&mut header) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                result => result?,
            }
            let frame @ 1.. = u64::from_le_bytes(header) else { break };
            let len_bytes = frame << 8 >> 8;
            let padding = frame >> 56 & 7;
            if len_bytes > MAX_RECORD_BYTES {
                self.is_damaged = true;
                break;
            }
            let mut bytes = Vec::with_capacity((len_bytes + padding) as usize);
            file.by_ref().take(len_bytes + padding).read_to_end(&mut bytes)?;
            let bytes = Bytes::from(bytes);
            offset += header.len();
            self.is_torn = (bytes.len() as u64) < len_bytes;
            if !self.is_torn && self.add(bytes.slice(..len_bytes as usize)).is_err() {
                self.is_torn = has_empty_sector(&bytes, offset);
                self.is_damaged = !self.is_torn;
            }
            offset += bytes.len();
        }
        Ok(())
    }

    /// Returns true if the log has only what `etcdutl snapshot restore` writes: a snapshot of term 1. etcd
    /// writes nothing to the database before it is elected in a later term.
    #[must_use]
    pub fn is_restored(&self) -> bool {
        self.state.term == 1 && self.snapshot > 0 && !self.is_damaged && !self.is_torn
    }

    /// Returns true if the database has all writes of this log, and keeps its alarm.
    #[must_use]
    pub fn keeps_freeze(&self) -> bool {
        // A snapshot from the leader may be about to replace the database.
        self.lifted.is_none() && self.snapshot <= self.applied && !self.is_damaged
    }

    fn add(&mut self, record: Bytes) -> Result<(), prost::DecodeError> {
        let Record { kind, data } = Record::decode(record)?;
        match kind {
            METADATA => self.member = u64::decode(data)?,
            ENTRY => self.append(Entry::decode(data)?),
            STATE => self.state = HardState::decode(data)?,
            SNAPSHOT => self.snapshot = self.snapshot.max(u64::decode(data)?),
            _ => {}
        }
        // etcd 3.4 stores its consistent index only with a write, so an earlier thaw may follow that index.
        if self.raised.take_if(|index| *index <= self.state.commit).is_some() {
            self.lifted = None;
        }
        Ok(())
    }

    fn append(&mut self, Entry { kind, index, data }: Entry) {
        // An entry replaces those from its index on.
        self.raised.take_if(|it| *it >= index);
        self.has_writes &= self.lifted.take_if(|it| *it >= index).is_none();
        if index <= self.applied || kind != 0 {
            return;
        }
        // Requests of the v2 API have another type.
        match Request::decode(data).unwrap_or_default().change {
            Some(Change::Alarm(it))
                if (it.member_id, it.alarm()) == (FREEZE_MEMBER_ID, AlarmType::Corrupt) =>
            {
                if it.action() == AlarmAction::Deactivate {
                    self.lifted = self.lifted.or(Some(index));
                    self.raised = None;
                } else if it.action() == AlarmAction::Activate && !self.has_writes {
                    self.raised.get_or_insert(index);
                }
            }
            Some(Change::Alarm(_)) | None => {}
            Some(_) => self.has_writes |= self.lifted.is_some() && self.raised.is_none(),
        }
    }
}

/// Returns whether the bytes at this offset of a file are all zeros within one sector.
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
                let data = Request { change }.encode_to_vec().into();
                (ENTRY, Entry { kind: 0, index, data }.encode_to_vec())
            };
            let alarm = |action: AlarmAction, member_id| {
                let action = action.into();
                let alarm = AlarmType::Corrupt.into();
                entry(Some(Change::Alarm(AlarmRequest { action, member_id, alarm })))
            };
            let (kind, data) = match kind {
                "raise" => alarm(AlarmAction::Activate, FREEZE_MEMBER_ID),
                "lift" => alarm(AlarmAction::Deactivate, FREEZE_MEMBER_ID),
                "lift-other" => alarm(AlarmAction::Deactivate, 7),
                "put" => entry(Some(Change::Put(()))),
                "noop" => entry(None),
                "commit" => (STATE, HardState { term: 2, commit: index }.encode_to_vec()),
                "snapshot" => (SNAPSHOT, index.encode_to_vec()),
                other => panic!("{other}"),
            };
            let record = Record { kind, data: data.into() }.encode_to_vec();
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
