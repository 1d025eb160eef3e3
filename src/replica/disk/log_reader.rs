//! Reads entries from the segments: for a follower that is behind, and for the store after a restart.

use std::io;

use bytes::Bytes;

use crate::raft::LogRead;
use crate::replica::{Action, FileRead, Replica};
use crate::storage::{Extent, entries_in};

impl<R> Replica<R> {
    pub(crate) fn read_entries(&mut self, read: LogRead, now_ms: u64) {
        match self.storage.find_entries(read.first) {
            Some(extent) => self.actions.push_back(Action::Read(FileRead::of_log(read, extent))),
            None => {
                // A repair removes damaged segments as soon as a snapshot covers them.
                assert!(read.to != self.id, "entry {} is in no segment", read.first);
                self.raft.entries_read(read, Vec::new(), now_ms);
            }
        }
    }

    pub(crate) fn entries_read(
        &mut self,
        read: LogRead,
        extent: &Extent,
        result: io::Result<Bytes>,
        now_ms: u64,
    ) {
        let entries = match entries_in(extent, result) {
            Ok(entries) => entries,
            Err(_) if !self.storage.keeps_entries(extent) || self.raft.is_installing() => {
                Vec::new()
            }
            Err(error) if read.to == self.id => return self.actions.push_back(Action::Fail(error)),
            Err(error) => {
                if error.is_damage() {
                    self.storage.note_damage(extent);
                    self.file_damaged(extent.file());
                }
                Vec::new()
            }
        };
        self.raft.entries_read(read, entries, now_ms);
    }
}
