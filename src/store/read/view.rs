//! Reads the whole store as it was at one revision, page by page, while writes continue. Lists,
//! snapshots and backups use such a *view*.
//!
//! ```text
//!   a list       keys at revision r
//!   a snapshot   users, leases, lease owners, quotas, keys last written before the compacted revision,
//!                all events up to r, the summary of earlier deletes, lock claims
//! ```
//!
//! *Events* are the puts and deletes in the store's history. The *summary of deletes* is a short
//! list of key ranges that covers the deletes whose events were freed. *Lock claims* record which
//! calls rely on each lock key.
//!
//! A view copies no keys. It takes a *pin*, an entry in the store's list of readers. The pin of a
//! client's view keeps *trimming*, which frees compacted versions, away from the versions that the
//! view needs. A snapshot's view lets trimming continue, and is handed the trimmed versions that it
//! has yet to read (`pinned_versions.rs`). A *hold* is a pin without a view, for a caller that
//! reads by other means.

use std::mem::size_of;

use bytes::Bytes;

use crate::store::history::pinned_versions::PinnedVersions;
use crate::store::history::retention::RevisionPin;
use crate::store::{PREFETCH_KEYS, Store, StoreError, Version};
use crate::types::{
    AuthSnapshotPart, ClaimSnapshotPart, Lease, Revision, SnapshotSection, StoreFormat,
};

/// The maximum number of keys visited for one page, which takes a few tenths of a millisecond.
const MAX_PAGE_KEYS: usize = 1 << 10;
/// The number of leases at which a page ends. It may have a few more.
const PAGE_LEASES: usize = 8 << 10;

/// A paginated read of all keys at one revision. It keeps the versions that it needs from being
/// freed, so it must be closed with [`Store::close`].
#[derive(Debug)]
pub struct StoreView {
    /// The view's id in the store's list of readers.
    pin: u64,
    /// Keys are returned as they were at this revision.
    revision: Revision,
    /// The first key that was not visited, or `None` after the last one.
    next: Option<Vec<u8>>,
    /// True if the view is for a snapshot or backup, and has yet to return some of the history of
    /// puts and deletes, which follows the keys.
    has_events: bool,
    /// The users and roles that are left to return. They precede everything else.
    auth: Vec<AuthSnapshotPart>,
    /// The snapshot sections with quotas and lease owners that are left to return. They precede the
    /// keys.
    sections: Vec<SnapshotSection>,
    /// `Some` while a snapshot's view has yet to return the summary of deletes, the key ranges that
    /// cover all compacted deletes. Deletes that are compacted but not yet freed must first be
    /// added to that summary. The value is the sequence number of the event at which that work
    /// continues.
    unsummarized: Option<u64>,
    /// The lock claims that are left to return. They come last.
    claims: Vec<ClaimSnapshotPart>,
}

impl StoreView {
    /// Makes the view skip the keys before `key`.
    #[must_use]
    pub fn starting_at(self, key: &[u8]) -> StoreView {
        StoreView { next: Some(key.to_vec()), ..self }
    }

    /// Returns the revision at which the keys are read.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }
}

/// The purpose for which a reader keeps old versions from being freed. When memory is low, readers
/// of the earlier variants are cancelled first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReaderKind {
    /// A client reads keys, for example in a range request or a list.
    Client,
    /// A client reads the previous values of a large delete. The read cannot be restarted, because
    /// the keys are gone.
    Delete,
    /// A client saves a backup.
    Backup,
    /// This server writes a Raft snapshot. This reader is never cancelled to free memory.
    Snapshot,
}

/// Keeps one revision and all later ones readable despite compaction, until it is
/// [released](Store::release) or [cancelled](Store::cancel_views).
#[derive(Debug)]
pub struct RevisionHold(u64);

/// One batch of data read from a view.
#[derive(Debug, Default, PartialEq)]
pub struct ViewPage {
    /// The versions in this page: keys in ascending key order, or a snapshot's events in revision
    /// order.
    pub versions: Vec<Version>,
    /// Leases of a snapshot.
    pub leases: Vec<Lease>,
    /// Users and roles of a snapshot.
    pub auth: Option<Box<AuthSnapshotPart>>,
    /// Lock claims of a snapshot.
    pub claims: Option<ClaimSnapshotPart>,
    /// A snapshot section: the quotas, lease owners, or the summary of deletes.
    pub section: Option<SnapshotSection>,
    /// True for the last page of the view.
    pub is_last: bool,
}

impl ViewPage {
    /// Removes the data that must not be in a backup. The token key would let anyone with the
    /// backup log in to the running cluster. The summary of deletes contains the names of deleted
    /// keys, and differs between members.
    #[must_use]
    pub fn for_backup(mut self) -> ViewPage {
        if let Some(part) = &mut self.auth {
            part.token_key = Bytes::new();
        }
        self.section.take_if(|part| matches!(part, SnapshotSection::Deletes(_)));
        self
    }
}

impl Store {
    /// Opens a client's view of all keys at `revision`, or at the current revision if it is `None`.
    ///
    /// # Errors
    /// When the revision is compacted or does not exist yet.
    pub fn open_view(&mut self, revision: Option<Revision>) -> Result<StoreView, StoreError> {
        let revision = revision.unwrap_or(self.revision);
        self.check_revision(revision)?;
        Ok(self.open_keys(revision, ReaderKind::Client))
    }

    /// Opens a view of the current keys, leases, users and lock claims, without the history. Like a
    /// client's view, it may be cancelled when it retains too much memory.
    pub fn open_state(&mut self) -> StoreView {
        assert!(self.paused.is_none(), "the state has whole transactions");
        self.open_with_leases(self.revision, ReaderKind::Client)
    }

    /// Opens a view of everything in a snapshot, including the history, so that a store restored
    /// from it can be read at the same revisions as this one.
    pub fn open_snapshot(&mut self, kind: ReaderKind) -> StoreView {
        assert!(self.paused.is_none(), "a snapshot has whole transactions");
        let (view, history) = if self.format == StoreFormat::FIRST {
            // The first format has no history, so the snapshot consists of the current keys.
            (self.open_keys(self.revision, kind), Default::default())
        } else {
            // If nothing was compacted, the history of puts and deletes contains every version, so
            // the snapshot needs no separate pass over the keys.
            let next = (self.retention.compacted > Revision(1)).then(Vec::new);
            let has_summary = next.is_some()
                && self.format >= StoreFormat::QUOTAS
                && kind == ReaderKind::Snapshot;
            let unsummarized = has_summary.then_some(self.retention.trimmed_count);
            let view = StoreView {
                next,
                has_events: true,
                unsummarized,
                ..self.open_with_leases(self.retention.compacted, kind)
            };
            (view, self.first_snapshot_event()..self.revision.next())
        };

        // The store keeps freeing compacted versions while the snapshot is read. Register the view,
        // so that those that it has yet to read are set aside for it.
        let before = self.events.partition_point(|event| event.revision() < history.start);
        let revision = view.revision;
        let next_key = view.next.clone();
        let next_event = self.retention.trimmed_count + before as u64;
        self.retention.pinned_versions.insert(
            view.pin,
            PinnedVersions { revision, history, next_key, next_event, ..PinnedVersions::default() },
        );
        view
    }

    /// Records that the reader of a snapshot or backup keeps all data that it has read until it
    /// closes `view`, as the encoder for etcd's format does to sort the keys. Compacted versions
    /// then keep counting toward the store's memory after they were read.
    pub fn retain_pages(&mut self, view: &StoreView) {
        self.retention
            .pinned_versions
            .entry(view.pin)
            .and_modify(|pinned| pinned.is_retained = true);
    }

    fn open_keys(&mut self, revision: Revision, kind: ReaderKind) -> StoreView {
        StoreView {
            pin: self.pin(revision, kind),
            revision,
            next: Some(Vec::new()),
            has_events: false,
            auth: Vec::new(),
            sections: Vec::new(),
            unsummarized: None,
            claims: Vec::new(),
        }
    }

    /// Opens a view of the keys at `revision`, and of the current leases, users, quotas and lock
    /// claims.
    fn open_with_leases(&mut self, revision: Revision, kind: ReaderKind) -> StoreView {
        let keys = self.open_keys(revision, kind);
        self.retention.unread_leases.insert(keys.pin, self.leases.snapshot());
        StoreView {
            auth: self.auth.snapshot_parts(),
            sections: self.sections(),
            claims: self.leases.claims.snapshot_parts(),
            ..keys
        }
    }

    /// Returns the snapshot sections that hold replicated state: the lease owners and the quotas.
    pub(in crate::store) fn sections(&self) -> Vec<SnapshotSection> {
        let owners = self.leases.owners.snapshot_parts().into_iter().map(SnapshotSection::Owners);
        owners.chain(self.sizes.quotas.snapshot_part().map(SnapshotSection::Quotas)).collect()
    }

    /// Returns whether `view` can still be read. It cannot after it was closed, or after the store
    /// cancelled it to free memory or to load a snapshot.
    #[must_use]
    pub fn is_open(&self, view: &StoreView) -> bool {
        self.retention.pins.contains_key(&view.pin)
    }

    /// Ends the read through `view`, so that the compacted versions that were kept for it can be
    /// freed.
    pub fn close(&mut self, view: &StoreView) {
        self.retention.unpin(view.pin);
    }

    /// Frees memory by cancelling each running reader that keeps at least `max_bytes` of compacted
    /// history from being freed. Readers of a more important kind than `max_kind` are spared; for
    /// example, a backup is more important than a client's read.
    pub fn cancel_views(&mut self, max_kind: ReaderKind, max_bytes: usize) {
        let compacted_bytes = self.recorded_bytes_at(self.retention.compacted);
        self.retention.cancel_views(max_kind, max_bytes, compacted_bytes);
    }

    /// Keeps revision `from` and all later ones readable despite compactions, until the returned
    /// handle is released or the store cancels it to free memory. The versions at `from` must not
    /// have been freed yet.
    pub fn hold(&mut self, from: Revision, kind: ReaderKind) -> RevisionHold {
        RevisionHold(self.pin(from, kind))
    }

    /// Returns whether `hold` still keeps its revision readable. It does not after it was released,
    /// or after the store cancelled it to free memory or to load a snapshot.
    #[must_use]
    pub fn is_held(&self, hold: &RevisionHold) -> bool {
        self.retention.pins.contains_key(&hold.0)
    }

    /// Stops counting the history up to `revision` against `hold`. A hold keeps a revision readable
    /// despite compactions, and the store cancels one that retains too much memory. Without this
    /// exemption, the compaction that follows a large delete would cancel the hold before the
    /// deleted keys were sent to the client.
    pub fn exempt_history(&mut self, hold: &RevisionHold, revision: Revision) {
        let since_bytes = self.recorded_bytes_at(revision);
        self.retention.pins.entry(hold.0).and_modify(|pin| pin.since_bytes = since_bytes);
    }

    /// Releases a hold, so that its versions can be freed.
    pub fn release(&mut self, hold: &RevisionHold) {
        self.retention.unpin(hold.0);
    }

    /// Registers a reader of the keys at revision `from`, so that the history that it needs is not
    /// freed, and returns the registration's id. Snapshots and backups need all puts and deletes
    /// that a watch may still request. Other readers need only those after `from`.
    pub(in crate::store) fn pin(&mut self, from: Revision, kind: ReaderKind) -> u64 {
        let has_events = kind >= ReaderKind::Backup && self.format > StoreFormat::FIRST;
        let first_event = if has_events { self.first_event() } else { Revision(from.0 + 1) };
        let pin =
            RevisionPin { from, first_event, kind, since_bytes: self.recorded_bytes_at(from) };
        self.retention.pin(pin)
    }

    /// Returns the next page of a view, or `None` if the view was cancelled. A page ends once it
    /// has `max_bytes` of keys and values.
    pub fn next_page(&mut self, view: &mut StoreView, max_bytes: usize) -> Option<ViewPage> {
        let pin = self.retention.pins.get(&view.pin)?;
        let mut page = ViewPage::default();

        if let Some(part) = view.auth.pop() {
            return Some(ViewPage { auth: Some(Box::new(part)), ..page });
        }
        if let Some(unread) = self.retention.unread_leases.get_mut(&view.pin) {
            page.leases = unread.take(PAGE_LEASES);
            if !page.leases.is_empty() {
                return Some(page);
            }
            self.retention.unread_leases.remove(&view.pin);
        }
        if let Some(part) = view.sections.pop() {
            return Some(ViewPage { section: Some(part), ..page });
        }

        // `pinned` holds the freed versions that a snapshot or backup has yet to read. Take it out
        // of the store while reading, because it is changed while `self` is borrowed. Other views
        // have no such versions, and use an empty placeholder.
        let mut taken = self.retention.pinned_versions.remove(&view.pin);
        let mut placeholder = PinnedVersions::default();
        let pinned = taken.as_mut().unwrap_or(&mut placeholder);
        match view.next.take() {
            Some(start) => view.next = self.read_keys(pin, pinned, &start, max_bytes, &mut page),
            None if view.has_events => {
                view.has_events = self.read_history(pinned, max_bytes, &mut page)
            }
            None if view.unsummarized.is_some() => {
                page.section = self.read_summary(view, pinned.history.start);
            }
            None => page.claims = view.claims.pop(),
        }

        if let Some(updated) = taken {
            let updated = PinnedVersions { next_key: view.next.clone(), ..updated };
            self.retention.pinned_versions.insert(view.pin, updated);
        }

        page.is_last = view.next.is_none()
            && !view.has_events
            && view.unsummarized.is_none()
            && view.claims.is_empty();
        Some(page)
    }

    /// Fills `page` with keys from `start` on. Merges the store's keys with those in `pinned`,
    /// which the store has freed before this view could read them. Returns the key at which the
    /// next page begins, or `None` after the last key.
    fn read_keys(
        &self,
        pin: &RevisionPin,
        pinned: &mut PinnedVersions,
        start: &[u8],
        max_bytes: usize,
        page: &mut ViewPage,
    ) -> Option<Vec<u8>> {
        let mut stored =
            self.prefetched(self.sorted_index().range(start, None), pin.from).peekable();
        let mut bytes = 0;
        let mut visited = 0;
        while bytes < max_bytes.max(1) && visited < MAX_PAGE_KEYS {
            // Take the smaller of two keys: the next one that the store has freed and set aside in
            // `pinned`, and the next one in the store. A key that is in both is returned only once.
            // Versions are freed oldest first, so the store has only versions of it that are newer
            // than the view's revision.
            let version = match pinned.take_key(stored.peek().map(|next| next.key())) {
                Some(version) => Some(version),
                None => self
                    .version_at(stored.next()?, pin.from)
                    .filter(|visible| visible.revision() < pin.first_event)
                    .cloned(),
            };
            self.work.charge(1);
            visited += 1;
            bytes += version.as_ref().map_or(0, Version::payload_bytes);
            page.versions.extend(version);
        }

        let next = stored.next().into_iter().chain(pinned.keys.first().map(|first| &first.0));
        next.map(Version::key).min().map(<[u8]>::to_vec)
    }

    /// Completes the summary of deletes (key ranges that cover the compacted deletes) for a
    /// snapshot, one batch of events per call. A delete normally enters the summary when it is
    /// freed, so those before revision `end` that are not freed yet must be added here. Returns the
    /// summary after the last batch.
    fn read_summary(&mut self, view: &mut StoreView, end: Revision) -> Option<SnapshotSection> {
        let first = view.unsummarized.take()?.max(self.retention.trimmed_count);
        let events = self.events.iter_from((first - self.retention.trimmed_count) as usize);
        let mut visited = 0;
        for event in events.take(MAX_PAGE_KEYS).take_while(|event| event.revision() < end) {
            visited += 1;
            if event.is_deleted() {
                self.delete_summary.add(event.key(), event.revision());
            }
        }
        self.work.charge(visited);

        view.unsummarized = (visited == MAX_PAGE_KEYS).then_some(first + visited as u64);
        view.unsummarized
            .is_none()
            .then(|| SnapshotSection::Deletes(self.delete_summary.snapshot_part(view.revision)))
    }

    /// Fills `page` with the next puts and deletes of a snapshot: first those that the store has
    /// freed and set aside in `pinned`, then those still in its event queue. Returns whether more
    /// remain.
    fn read_history(
        &self,
        pinned: &mut PinnedVersions,
        max_bytes: usize,
        page: &mut ViewPage,
    ) -> bool {
        let first = pinned.next_event.saturating_sub(self.retention.trimmed_count) as usize;
        let end = pinned.history.end;
        let stored = self.prefetched(self.events.iter_from(first), self.next_revision());
        let mut stored = stored.take_while(|event| event.revision() < end);

        let mut bytes = 0;
        while bytes < max_bytes.max(1) {
            if page.versions.len().is_multiple_of(PREFETCH_KEYS) {
                self.prefetch_histories(pinned.events.iter_from(0));
            }
            let Some(event) = pinned.take_event(self).or_else(|| stored.next().cloned()) else {
                break;
            };
            bytes += event.payload_bytes() + size_of::<Version>();
            page.versions.push(event);
            pinned.next_event += 1;
        }

        !pinned.events.is_empty() || stored.next().is_some()
    }
}
