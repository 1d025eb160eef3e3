//! Reads the whole store as it was at one revision, page by page, while writes continue.
//!
//! ```text
//!   a list       keys at revision r
//!   a snapshot   users, leases, their owners, quotas, keys at the compacted revision that no event has,
//!                all events up to r, the summary of the earlier deletes, claims
//! ```
//!
//! A view copies no key. That of a client keeps the store from trimming; that of a snapshot gets the trimmed
//! versions that it has yet to read (`spared`).

use std::mem::size_of;

use bytes::Bytes;

use super::retention::Pin;
use super::spared::Spared;
use super::{PREFETCH_KEYS, Store, StoreError, Version};
use crate::types::{AuthPart, ClaimPart, Format, Lease, Revision, Supplement};

/// The most keys that one page visits. That takes some tenths of a millisecond.
const MAX_PAGE_KEYS: usize = 1 << 10;
/// The most leases of one page.
const MAX_PAGE_LEASES: usize = 8 << 10;

/// A read of all keys. Close it with [`Store::close`].
#[derive(Debug)]
pub struct View {
    pin: u64,
    /// Keys are returned as they were at this revision.
    revision: Revision,
    /// The first key that was not visited, or `None` after the last one.
    next: Option<Vec<u8>>,
    /// Unread events follow the keys.
    has_events: bool,
    /// The leases that come before the keys.
    leases: Vec<Lease>,
    /// The users and roles that come first.
    auth: Vec<AuthPart>,
    /// The quotas and the owners of leases, which come before the keys.
    supplements: Vec<Supplement>,
    /// The number of the next compacted event that the summary of deletes may lack, if that follows the events.
    unsummarized: Option<u64>,
    /// The claims, which come last.
    claims: Vec<ClaimPart>,
}

impl View {
    /// Omits the keys before `key`.
    #[must_use]
    pub fn starting_at(self, key: &[u8]) -> View {
        View { next: Some(key.to_vec()), ..self }
    }

    /// Returns the revision at which the keys are read.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }
}

/// The reader of a view, in the order in which views are ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reader {
    /// A client reads keys.
    Client,
    /// A client reads the keys that it has deleted. It cannot start over.
    Delete,
    /// A client saves a backup.
    Backup,
    /// This server takes a snapshot. Its view is never ended.
    Server,
}

/// Keeps the keys of a revision and of all later ones readable, until it is [released](Store::release) or
/// [ended](Store::end_views).
#[derive(Debug)]
pub struct Hold(u64);

/// The next versions of a view.
#[derive(Debug, Default, PartialEq)]
pub struct Page {
    /// In ascending order of their keys, and then of their revisions.
    pub versions: Vec<Version>,
    /// Leases of a snapshot.
    pub leases: Vec<Lease>,
    /// Users and roles of a snapshot.
    pub auth: Option<Box<AuthPart>>,
    /// Claims of a snapshot.
    pub claims: Option<ClaimPart>,
    /// A further part of a snapshot.
    pub supplement: Option<Supplement>,
    /// True for the last page of the view.
    pub is_last: bool,
}

impl Page {
    /// Removes what no backup may have. With the key of tokens, its reader could log in to the running cluster. The
    /// summary names deleted keys, and differs between members.
    #[must_use]
    pub fn for_backup(mut self) -> Page {
        self.auth.iter_mut().for_each(|part| part.token_key = Bytes::new());
        self.supplement.take_if(|part| matches!(part, Supplement::Deletes(_)));
        self
    }
}

impl Store {
    /// Opens a view of all keys for a client, as they are now or were at a revision.
    ///
    /// # Errors
    /// When the revision is not kept or does not exist yet.
    pub fn open_view(&mut self, revision: Option<Revision>) -> Result<View, StoreError> {
        let revision = revision.unwrap_or(self.revision);
        self.check_revision(revision)?;
        Ok(self.open_keys(revision, Reader::Client))
    }

    /// Opens a view of the present keys, leases, users and claims. It ends as a client's view does.
    pub fn open_state(&mut self) -> View {
        assert!(self.paused.is_none(), "the state has whole transactions");
        self.open_with_leases(self.revision, Reader::Client)
    }

    /// Opens a view of all that a snapshot needs, so that it can be read at the same revisions as
    /// this store.
    pub fn open_snapshot(&mut self, reader: Reader) -> View {
        assert!(self.paused.is_none(), "a snapshot has whole transactions");
        let (view, history) = if self.format == Format::FIRST {
            // The first format has no history.
            (self.open_keys(self.revision, reader), Default::default())
        } else {
            // Without a compaction, the events have everything.
            let next = (self.retention.compacted > Revision(1)).then(Vec::new);
            let has_summary =
                next.is_some() && self.format >= Format::SHARED && reader == Reader::Server;
            let unsummarized = has_summary.then_some(self.retention.trimmed);
            let view = View {
                next,
                has_events: true,
                unsummarized,
                ..self.open_with_leases(self.retention.compacted, reader)
            };
            (view, self.first_saved_event()..self.revision.next())
        };
        let before = self.events.partition_point(|event| event.revision() < history.start);
        let revision = view.revision;
        let next_key = view.next.clone();
        let next_event = self.retention.trimmed + before as u64;
        self.retention.spared.insert(
            view.pin,
            Spared { revision, history, next_key, next_event, ..Spared::default() },
        );
        view
    }

    /// Notes that the reader of a snapshot's view keeps all pages until it closes the view.
    pub fn retain_pages(&mut self, view: &View) {
        self.retention.spared.entry(view.pin).and_modify(|it| it.is_retained = true);
    }

    fn open_keys(&mut self, revision: Revision, reader: Reader) -> View {
        View {
            pin: self.pin(revision, reader),
            revision,
            next: Some(Vec::new()),
            has_events: false,
            leases: Vec::new(),
            auth: Vec::new(),
            supplements: Vec::new(),
            unsummarized: None,
            claims: Vec::new(),
        }
    }

    /// Opens a view of the keys at `revision`, and of the present leases, users and claims.
    fn open_with_leases(&mut self, revision: Revision, reader: Reader) -> View {
        View {
            leases: self.leases().collect(),
            auth: self.auth.parts(),
            supplements: self.supplements(),
            claims: self.leases.claims.parts(),
            ..self.open_keys(revision, reader)
        }
    }

    /// Returns the replicated supplements of a snapshot.
    pub(super) fn supplements(&self) -> Vec<Supplement> {
        let owners = self.leases.owners.parts().into_iter().map(Supplement::Owners);
        owners.chain(self.sizes.quotas.part().map(Supplement::Quotas)).collect()
    }

    /// Returns whether a view was neither closed nor ended.
    #[must_use]
    pub fn is_open(&self, view: &View) -> bool {
        self.retention.pins.contains_key(&view.pin)
    }

    /// Closes a view.
    pub fn close(&mut self, view: &View) {
        self.retention.unpin(view.pin);
    }

    /// Ends the views of readers up to `last` that keep at least `max_bytes` of compacted history.
    pub fn end_views(&mut self, last: Reader, max_bytes: usize) {
        let compacted_bytes = self.recorded_until(self.retention.compacted);
        self.retention.end_views(last, max_bytes, compacted_bytes);
    }

    /// Holds the keys from a revision on. Its versions must not be freed yet.
    pub fn hold(&mut self, from: Revision, reader: Reader) -> Hold {
        Hold(self.pin(from, reader))
    }

    /// Returns whether a hold was neither released nor ended.
    #[must_use]
    pub fn is_held(&self, hold: &Hold) -> bool {
        self.retention.pins.contains_key(&hold.0)
    }

    /// Counts only the history after `revision` against a hold. Otherwise the compaction that follows a
    /// large delete would end the read of its keys.
    pub fn exempt(&mut self, hold: &Hold, revision: Revision) {
        let since_bytes = self.recorded_until(revision);
        self.retention.pins.entry(hold.0).and_modify(|pin| pin.since_bytes = since_bytes);
    }

    /// Releases a hold.
    pub fn release(&mut self, hold: &Hold) {
        self.retention.unpin(hold.0);
    }

    pub(super) fn pin(&mut self, from: Revision, reader: Reader) -> u64 {
        let has_events = reader >= Reader::Backup && self.format > Format::FIRST;
        let first_event = if has_events { self.first_event() } else { Revision(from.0 + 1) };
        let pin = Pin { from, first_event, reader, since_bytes: self.recorded_until(from) };
        self.retention.pin(pin)
    }

    /// Returns the next versions of a view, or `None` if it was ended. A page ends after
    /// `max_bytes` of keys and values.
    pub fn next_page(&mut self, view: &mut View, max_bytes: usize) -> Option<Page> {
        let pin = self.retention.pins.get(&view.pin)?;
        let mut page = Page::default();
        if let Some(part) = view.auth.pop() {
            return Some(Page { auth: Some(Box::new(part)), ..page });
        }
        if !view.leases.is_empty() {
            page.leases = view.leases.split_off(view.leases.len().saturating_sub(MAX_PAGE_LEASES));
            return Some(page);
        }
        if let Some(part) = view.supplements.pop() {
            return Some(Page { supplement: Some(part), ..page });
        }
        let mut own = self.retention.spared.remove(&view.pin);
        let mut none = Spared::default();
        let spared = own.as_mut().unwrap_or(&mut none);
        match view.next.take() {
            Some(start) => view.next = self.read_keys(pin, spared, &start, max_bytes, &mut page),
            None if view.has_events => {
                view.has_events = self.read_history(spared, max_bytes, &mut page)
            }
            None if view.unsummarized.is_some() => {
                page.supplement = self.read_summary(view, spared.history.start);
            }
            None => page.claims = view.claims.pop(),
        }
        self.retention
            .spared
            .extend(own.map(|it| (view.pin, Spared { next_key: view.next.clone(), ..it })));
        page.is_last = view.next.is_none()
            && !view.has_events
            && view.unsummarized.is_none()
            && view.claims.is_empty();
        Some(page)
    }

    /// Returns the key at which the next page begins.
    fn read_keys(
        &self,
        pin: &Pin,
        spared: &mut Spared,
        start: &[u8],
        max_bytes: usize,
        page: &mut Page,
    ) -> Option<Vec<u8>> {
        let mut stored = self.prefetched(self.order().range(start, None), pin.from).peekable();
        let mut bytes = 0;
        let mut visited = 0;
        while bytes < max_bytes.max(1) && visited < MAX_PAGE_KEYS {
            // Versions are freed oldest first, so the store has no visible version of a spared key.
            let version = match spared.take_key(stored.peek().map(|next| next.key())) {
                Some(version) => Some(version),
                None => self
                    .at(stored.next()?, pin.from)
                    .filter(|it| it.revision() < pin.first_event)
                    .cloned(),
            };
            self.work.charge(1);
            visited += 1;
            bytes += version.as_ref().map_or(0, Version::payload_bytes);
            page.versions.extend(version);
        }
        let next = stored.next().into_iter().chain(spared.keys.first().map(|first| &first.0));
        next.map(Version::key).min().map(<[u8]>::to_vec)
    }

    /// Adds further deletes before revision `end` to the summary, since some may not be trimmed yet. Returns the
    /// summary once it has all.
    fn read_summary(&mut self, view: &mut View, end: Revision) -> Option<Supplement> {
        let first = view.unsummarized.take()?.max(self.retention.trimmed);
        let events = self.events.iter_from((first - self.retention.trimmed) as usize);
        let mut visited = 0;
        for event in events.take(MAX_PAGE_KEYS).take_while(|event| event.revision() < end) {
            visited += 1;
            if event.is_deleted() {
                self.deletes.add(event.key(), event.revision());
            }
        }
        self.work.charge(visited);

        view.unsummarized = (visited == MAX_PAGE_KEYS).then_some(first + visited as u64);
        view.unsummarized.is_none().then(|| Supplement::Deletes(self.deletes.part(view.revision)))
    }

    /// Returns whether events are left.
    fn read_history(&self, spared: &mut Spared, max_bytes: usize, page: &mut Page) -> bool {
        let first = spared.next_event.saturating_sub(self.retention.trimmed) as usize;
        let end = spared.history.end;
        let stored = self.prefetched(self.events.iter_from(first), self.next_revision());
        let mut stored = stored.take_while(|event| event.revision() < end);
        let mut bytes = 0;
        while bytes < max_bytes.max(1) {
            if page.versions.len().is_multiple_of(PREFETCH_KEYS) {
                self.prefetch_histories(spared.events.iter_from(0));
            }
            let Some(event) = spared.take_event(self).or_else(|| stored.next().cloned()) else {
                break;
            };
            bytes += event.payload_bytes() + size_of::<Version>();
            page.versions.push(event);
            spared.next_event += 1;
        }
        !spared.events.is_empty() || stored.next().is_some()
    }
}
