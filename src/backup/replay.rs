//! Continues a backup with later revisions, which an archive has.
//!
//! The events become versions at the end of the history. No transaction is executed again: one revision
//! can exceed every limit of a request, and name a lease that is gone.

use std::collections::BTreeMap;
use std::io::{self, Cursor};

use super::error::Error;
use super::source::{PART_LEASES, PartReader};
use super::survey::LiveKeys;
use crate::proto::mvccpb::KeyValue;
use crate::storage::SnapshotPart;
use crate::types::Lease;

/// The events that follow a backup. They can be read several times.
pub trait Changes: Send + 'static {
    /// Begins again with the first event.
    fn rewind(&mut self) -> io::Result<()>;

    /// Returns the next events, or `None` after the last.
    fn next(&mut self) -> io::Result<Option<Vec<KeyValue>>>;

    /// Returns the number of bytes that this pass has read, and their total.
    fn position(&self) -> (u64, u64);
}

impl Changes for Cursor<Vec<KeyValue>> {
    fn rewind(&mut self) -> io::Result<()> {
        self.set_position(0);
        Ok(())
    }

    fn next(&mut self) -> io::Result<Option<Vec<KeyValue>>> {
        let events = (Cursor::position(self) == 0).then(|| self.get_ref().clone());
        self.set_position(1);
        Ok(events)
    }

    fn position(&self) -> (u64, u64) {
        (0, 0)
    }
}

/// The parts of a base, with the leases and events of a log among them.
pub(super) struct Replay {
    base: Box<dyn PartReader + Send>,
    changes: Box<dyn Changes>,
    /// Later versions are left out.
    revision: u64,
    /// The leases of the log, by id. They replace those of the base.
    leases: Vec<Lease>,
    next: Stage,
}

#[derive(Clone, Copy)]
enum Stage {
    Header,
    /// The number of a part.
    Leases(usize),
    Base,
    Log,
    End,
}

impl Replay {
    pub(super) fn new(
        base: Box<dyn PartReader + Send>,
        changes: impl Changes,
        revision: u64,
    ) -> Replay {
        Replay {
            base,
            changes: Box::new(changes),
            revision,
            leases: Vec::new(),
            next: Stage::Header,
        }
    }

    /// Adds the leases of the live keys that follow the first `covered` versions. A lease whose
    /// TTL is unknown gets the shortest. Returns the number of all leases.
    pub(super) fn add_leases(
        &mut self,
        keys: &LiveKeys,
        covered: u64,
        ttls: &BTreeMap<i64, u64>,
    ) -> usize {
        let [least, most] = [Lease::MIN_TTL_S, Lease::MAX_TTL_S].map(i64::cast_unsigned);
        let mut leases = BTreeMap::new();
        let mut count = keys.leases.len();
        for key in keys.iter().filter(|key| key.lease != 0 && key.position > covered) {
            let ttl_s = ttls.get(&key.lease).copied().unwrap_or(0);
            let is_new = keys.is_orphan(key);
            if ttl_s > 0 || is_new {
                let lease = Lease { id: key.lease, ttl_s: ttl_s.clamp(least, most), left_ms: None };
                count += usize::from(leases.insert(lease.id, lease).is_none() && is_new);
            }
        }
        self.leases = leases.into_values().collect();
        count
    }
}

impl PartReader for Replay {
    fn rewind(&mut self) -> Result<(), Error> {
        self.next = Stage::Header;
        self.changes.rewind()?;
        self.base.rewind()
    }

    fn read_bytes(&self) -> u64 {
        self.base.read_bytes() + self.changes.position().0
    }

    fn next_part(&mut self) -> Result<Option<SnapshotPart>, Error> {
        use SnapshotPart::{Footer, Items, Leases};
        loop {
            let mut part;
            (part, self.next) = match self.next {
                Stage::Header => (self.base.next_part()?, Stage::Leases(0)),
                Stage::Leases(number) => match self.leases.chunks(PART_LEASES).nth(number) {
                    Some(leases) => (Some(Leases(leases.to_vec())), Stage::Leases(number + 1)),
                    None => (None, Stage::Base),
                },
                Stage::Base => match self.base.next_part()? {
                    Some(Leases(mut leases)) => {
                        let find = |id| self.leases.binary_search_by_key(&id, |it| it.id);
                        leases.retain(|lease| find(lease.id).is_err());
                        (Some(Leases(leases)), Stage::Base)
                    }
                    Some(Footer) => (None, Stage::Base),
                    Some(part) => (Some(part), Stage::Base),
                    None => (None, Stage::Log),
                },
                Stage::Log => match self.changes.next()? {
                    Some(events) => (Some(Items(events)), Stage::Log),
                    None => (Some(Footer), Stage::End),
                },
                Stage::End => return Ok(None),
            };
            if let Some(Items(items)) = &mut part {
                items.retain(|item| item.mod_revision.cast_unsigned() <= self.revision);
            }
            if part.is_some() {
                return Ok(part);
            }
        }
    }
}
