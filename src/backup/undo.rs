//! Plans `mokv undo`: decides for each key how to revert the changes in a range of revisions.
//!
//! ```text
//!               base                  until                  now
//!   revisions ───┼───── undo range ─────┼──── later writes ───┼──►
//!          prior version        version at the end     present version
//! ```
//!
//! A key gets its prior version back, unless it was written after the range. Without `until`, the
//! range extends to the present, and only deletes are undone. A key that already equals its prior
//! version needs no step, so a repeated undo does only the remaining work.
//!
//! A key returns with its old lease, and is skipped if that no longer exists. The exception is a
//! key with a TTL whose lease a compaction has dropped. It gets a new one, if an archive proves
//! that its TTL has time left.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::leases::may_be_key_lease;

/// The memory that a key takes in the scan and in the plan, not counting its name and its value.
const KEY_OVERHEAD_BYTES: usize = 512;

/// The revisions to undo.
#[derive(Clone, Copy, Debug)]
pub struct UndoRange {
    /// The last revision before the range. Keys are reverted to their state at this revision.
    pub base: u64,
    /// The last revision to undo. With `None`, only deletes after `base` are undone.
    pub until: Option<u64>,
    /// The number of the timeline (one cluster's history in an archive) to which these revisions
    /// belong, if they are read from an archive. Suggested commands pass it as `--timeline`,
    /// because another cluster's history can have the same revisions.
    pub timeline: Option<u32>,
}

/// The options that make an undo revert keys that it would otherwise skip.
#[derive(Clone, Copy, Debug, Default)]
pub struct UndoPolicy {
    /// True to also revert the keys that were written after the undo range.
    pub overwrite: bool,
    /// True to also revert the keys whose lease has ended. They are written without a lease.
    pub drop_ended_leases: bool,
}

/// A put or a delete, from any source.
#[derive(Clone, Copy)]
pub struct KeyChange<'a> {
    /// The key that changed.
    pub key: &'a [u8],
    /// `None` for a delete.
    pub value: Option<&'a [u8]>,
    /// The revision of the change.
    pub revision: u64,
    /// The lease of a put, or 0.
    pub lease: i64,
}

/// The version that a key had before the undo range.
#[derive(Clone, Debug, Default)]
pub struct PriorVersion {
    /// The value that an undo writes back.
    pub value: Bytes,
    /// The revision that wrote it.
    pub revision: u64,
    /// The id of the key's lease, or 0.
    pub lease: i64,
}

/// The TTL of a deleted key, which provably lasts until a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProvenTtl {
    /// The TTL after a renewal, in seconds.
    pub ttl_s: u64,
    /// The earliest time at which the key would have expired, in milliseconds since 1970.
    pub ends_ms: u64,
}

impl ProvenTtl {
    /// Returns the whole seconds that are left at `now_ms`.
    #[must_use]
    pub fn remaining_s(self, now_ms: u64) -> u64 {
        (self.ends_ms.saturating_sub(now_ms) / 1000).min(self.ttl_s)
    }
}

/// Collects the versions of the keys that may have changed in the undo range. For each key, the
/// caller must first add the changes in the range, then the version before the range, and then the
/// present version.
pub struct UndoScan {
    /// The revisions to undo.
    pub range: UndoRange,
    /// True if the caller supplies every change in the revisions to undo. The scan then knows which
    /// keys changed, and saves memory by ignoring all others. Otherwise it must hold every key, to
    /// compare its earlier and its current version.
    has_changes: bool,
    keys: BTreeMap<Bytes, UndoKeyState>,
    bytes: usize,
    limit_bytes: usize,
}

#[derive(Default)]
struct UndoKeyState {
    before: Option<PriorVersion>,
    /// The revision of the key's version at the end of the undo range, or 0 if its last change
    /// there was a delete.
    range_end_revision: u64,
    is_changed_later: bool,
    present: Option<PresentVersion>,
}

#[derive(Clone, Copy)]
struct PresentVersion {
    revision: u64,
    lease: i64,
    value_bytes: usize,
    /// True if the value equals the one that the key had before the undo range.
    has_old_value: bool,
}

/// The error for a scan that exceeds its memory limit.
#[derive(Debug, thiserror::Error)]
#[error("the keys need more than {} MiB of memory; undo a longer --prefix at a time", .0 >> 20)]
pub struct UndoTooLarge(usize);

/// The effect of an undo on one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UndoAction {
    /// Puts a deleted key back.
    Create,
    /// Puts the earlier value back.
    Update,
    /// Deletes a key that was created in the undo range.
    Delete,
    /// Leaves a key alone because it was written again after the revisions to undo, and reverting
    /// it would lose that write.
    SkipWritten,
    /// Skips a key whose lease has expired or was revoked.
    SkipLeaseEnded,
}

/// The planned action for a key that differs from its state before the undo range.
#[derive(Debug)]
pub struct UndoStep {
    /// The action for this key.
    pub action: UndoAction,
    /// The name of the key.
    pub key: Bytes,
    /// The version to write, or `None` for a delete.
    pub before: Option<PriorVersion>,
    /// The TTL to write in place of a lease that a compaction has dropped.
    pub new_ttl: Option<ProvenTtl>,
    /// The key's current `mod_revision`, or 0 if it does not exist. The undo writes the key only if
    /// this still holds, so that it overwrites no concurrent write.
    pub expected_revision: u64,
    /// True if the write creates the key, or makes its value longer.
    pub grows: bool,
}

impl UndoScan {
    /// Begins a scan. `has_changes` is true if the caller will add every change in the undo range.
    pub fn new(range: UndoRange, has_changes: bool, limit_bytes: usize) -> UndoScan {
        UndoScan { range, has_changes, keys: BTreeMap::new(), bytes: 0, limit_bytes }
    }

    /// Adds a change from after the base revision, either within the undo range or later.
    pub fn add_change(&mut self, change: KeyChange<'_>) -> Result<(), UndoTooLarge> {
        if self.range.until.is_none_or(|until| change.revision <= until) {
            self.entry(change.key)?.range_end_revision =
                if change.value.is_none() { 0 } else { change.revision };
        } else if let Some(key) = self.keys.get_mut(change.key) {
            key.is_changed_later = true;
        }
        Ok(())
    }

    /// Adds a version from at or before the base revision. It replaces the one that was added for
    /// the key earlier.
    pub fn add_before(&mut self, version: KeyChange<'_>) -> Result<(), UndoTooLarge> {
        if !self.is_relevant(version.key) {
            return Ok(());
        }
        // Copy the value, because a slice would keep the buffer of its whole response allocated.
        let KeyChange { revision, lease, .. } = version;
        let before = version.value.map(|value| PriorVersion {
            value: Bytes::copy_from_slice(value),
            revision,
            lease,
        });
        self.bytes += before.as_ref().map_or(0, |prior| prior.value.len());
        let replaced = std::mem::replace(&mut self.entry(version.key)?.before, before);
        self.bytes -= replaced.map_or(0, |prior| prior.value.len());
        Ok(())
    }

    /// Records the version that a key has in the cluster now, which shows whether it still needs
    /// reverting and whether it was written again since. A later call for the same key replaces it.
    pub fn add_present(&mut self, version: KeyChange<'_>) -> Result<(), UndoTooLarge> {
        if self.is_relevant(version.key) {
            let key = self.entry(version.key)?;
            key.present = version.value.map(|value| PresentVersion {
                revision: version.revision,
                lease: version.lease,
                value_bytes: value.len(),
                has_old_value: key.before.as_ref().is_some_and(|prior| prior.value == value),
            });
        }
        Ok(())
    }

    /// Returns true if there is certainly nothing to undo: the caller has supplied all changes in
    /// the revisions to undo, and there were none.
    pub fn is_empty(&self) -> bool {
        self.has_changes && self.keys.is_empty()
    }

    /// Returns the lowest and the highest key that changed in the undo range, if those changes are
    /// known.
    pub fn bounds(&self) -> Option<(&Bytes, &Bytes)> {
        self.keys.keys().next().zip(self.keys.keys().next_back()).filter(|_| self.has_changes)
    }

    /// Returns the leases of the versions that may be written back. The caller checks which of them
    /// have ended, for [`plan`](Self::plan).
    pub fn leases(&self) -> BTreeSet<i64> {
        let ended_leases = BTreeSet::new();
        let changed = self.keys.values().filter(|key| !key.is_as_before(&ended_leases));
        changed.filter_map(|key| Some(key.before.as_ref()?.lease)).filter(|id| *id != 0).collect()
    }

    /// Returns the keys to write back whose lease is in `ended_leases` and may have been a key
    /// lease, each with the id of that lease.
    pub fn keys_with_own_lease(&self, ended_leases: &BTreeSet<i64>) -> BTreeMap<Bytes, i64> {
        let with_own_lease = |(name, key): (&Bytes, &UndoKeyState)| {
            let PriorVersion { lease, revision, .. } = *key.before.as_ref()?;
            let is_wanted = ended_leases.contains(&lease)
                && may_be_key_lease(lease, revision)
                && !key.is_as_before(ended_leases);
            is_wanted.then(|| (name.clone(), lease))
        };
        self.keys.iter().filter_map(with_own_lease).collect()
    }

    /// Returns the steps in the order of their keys. `ended_leases` has the ids of the leases that
    /// no longer exist, and `new_ttls` has a replacement for some of them.
    pub fn plan(
        self,
        ended_leases: &BTreeSet<i64>,
        new_ttls: &BTreeMap<i64, ProvenTtl>,
        policy: UndoPolicy,
    ) -> Vec<UndoStep> {
        let step = |(name, key): (Bytes, UndoKeyState)| {
            if key.is_as_before(ended_leases) {
                return None;
            }

            let expected_revision = key.present.map_or(0, |present| present.revision);
            let is_written_later = match self.range.until {
                None => key.present.is_some(),
                // Decide whether the key was written after the revisions to undo. Those may come
                // from an archive of the cluster before it was restored, so they cannot be ordered
                // against the key's current revision. Any revision other than the one that the key
                // had at `until` therefore counts as a later write.
                Some(_) if self.has_changes => {
                    key.is_changed_later || expected_revision != key.range_end_revision
                }
                Some(until) => key.is_changed_later || expected_revision > until,
            };

            let action = match (&key.before, key.present) {
                _ if is_written_later && !policy.overwrite => UndoAction::SkipWritten,
                (None, _) => UndoAction::Delete,
                (Some(_), None) => UndoAction::Create,
                (Some(_), Some(_)) => UndoAction::Update,
            };

            let grows = key.before.as_ref().is_some_and(|before| {
                key.present.is_none_or(|present| before.value.len() > present.value_bytes)
            });

            let before = key.before;
            let new_ttl = before.as_ref().and_then(|prior| new_ttls.get(&prior.lease)).copied();
            let mut step =
                UndoStep { action, key: name, before, new_ttl, expected_revision, grows };
            step.apply_ended_leases(ended_leases, policy);
            Some(step)
        };
        self.keys.into_iter().filter_map(step).collect()
    }

    fn is_relevant(&self, key: &[u8]) -> bool {
        !self.has_changes || self.keys.contains_key(key)
    }

    /// Returns the state of a key, which is added if it is new. Fails once the memory limit is
    /// exceeded.
    fn entry(&mut self, key: &[u8]) -> Result<&mut UndoKeyState, UndoTooLarge> {
        if !self.keys.contains_key(key) {
            self.bytes += key.len() + KEY_OVERHEAD_BYTES;
            self.keys.insert(Bytes::copy_from_slice(key), UndoKeyState::default());
        }
        match self.keys.get_mut(key) {
            Some(state) if self.bytes <= self.limit_bytes => Ok(state),
            _ => Err(UndoTooLarge(self.limit_bytes)),
        }
    }
}

impl UndoKeyState {
    /// Returns true if the key equals its version before the undo range. A different lease is
    /// ignored if the old one is in `ended_leases`.
    fn is_as_before(&self, ended_leases: &BTreeSet<i64>) -> bool {
        match (&self.before, self.present) {
            (Some(before), Some(current)) => {
                current.has_old_value
                    && (current.lease == before.lease || ended_leases.contains(&before.lease))
            }
            (before, present) => before.is_none() && present.is_none(),
        }
    }
}

impl UndoAction {
    /// Returns true if the action writes or deletes the key.
    pub fn is_write(self) -> bool {
        matches!(self, UndoAction::Create | UndoAction::Update | UndoAction::Delete)
    }
}

impl UndoStep {
    /// Returns the lease that the write needs, if any.
    pub fn lease(&self) -> Option<i64> {
        self.before
            .as_ref()
            .map(|prior| prior.lease)
            .filter(|id| *id != 0 && self.action.is_write() && self.new_ttl.is_none())
    }

    /// Skips the key if it needs a new TTL, and no second of that is left at `now_ms`.
    pub fn skip_if_expired(&mut self, now_ms: u64) {
        if self.action.is_write() && self.new_ttl.is_some_and(|ttl| ttl.remaining_s(now_ms) == 0) {
            self.action = UndoAction::SkipLeaseEnded;
        }
    }

    /// If the write needs a lease in `ended_leases`, skips the key, or removes the lease if the
    /// policy allows that.
    pub fn apply_ended_leases(&mut self, ended_leases: &BTreeSet<i64>, policy: UndoPolicy) {
        if self.lease().is_some_and(|id| ended_leases.contains(&id)) {
            match &mut self.before {
                Some(before) if policy.drop_ended_leases => before.lease = 0,
                _ => self.action = UndoAction::SkipLeaseEnded,
            }
        }
    }

    /// Returns the size of the key and the value.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.before.as_ref().map_or(0, |prior| prior.value.len())
    }
}

#[cfg(test)]
mod tests {
    use super::UndoAction::*;
    use super::*;
    use crate::types::{Lease, Revision};

    const ENDED: i64 = 9;
    const OVERWRITE: UndoPolicy = UndoPolicy { overwrite: true, drop_ended_leases: false };

    /// Parses `REVISION=VALUE`, with `!` for the ended lease and `+` for another. No value is a
    /// delete.
    fn version(text: &str) -> KeyChange<'_> {
        let (revision, value) = text.split_once('=').expect("it has a revision");
        KeyChange {
            key: b"k",
            value: (!value.is_empty()).then(|| value.trim_end_matches(['!', '+']).as_bytes()),
            revision: revision.parse().expect("a number"),
            lease: if value.ends_with('!') { ENDED } else { value.ends_with('+').into() },
        }
    }

    /// Returns the step for a key with this history, for the base revision 10.
    fn step(
        history: &str,
        until: Option<u64>,
        has_changes: bool,
        policy: UndoPolicy,
    ) -> Option<UndoStep> {
        let mut scan =
            UndoScan::new(UndoRange { base: 10, until, timeline: None }, has_changes, usize::MAX);
        let versions = Vec::from_iter(history.split(' ').map(version));
        let (old, new) = versions.split_at(versions.partition_point(|it| it.revision <= 10));
        new.iter().filter(|_| has_changes).for_each(|it| scan.add_change(*it).expect("it fits"));
        old.iter().for_each(|it| scan.add_before(*it).expect("it fits"));
        scan.add_present(*versions.last().expect("not empty")).expect("it fits");
        let ended = &scan.leases() & &BTreeSet::from([ENDED]);
        scan.plan(&ended, &BTreeMap::new(), policy).pop()
    }

    #[test]
    fn a_key_is_reverted_unless_it_was_written_later() {
        // Each row has a history and four expected actions: without `until`; with `until` 20; the
        // same from an older backup, without the changes; and with `until` 20 and `--overwrite`.
        let skip = Some(SkipWritten);
        let ended = Some(SkipLeaseEnded);
        for (history, expected_revision) in [
            ("5=a", [None; 4]),
            ("5=a 15=", [Some(Create); 4]),
            ("5=a 7= 15=b 16=", [None; 4]),
            ("5=a 20=b", [skip, Some(Update), Some(Update), Some(Update)]),
            ("5=a+ 15=a", [skip, Some(Update), Some(Update), Some(Update)]),
            ("15=b", [skip, Some(Delete), Some(Delete), Some(Delete)]),
            ("5=a 15= 21=b", [skip, skip, skip, Some(Update)]),
            ("5=a 21=b", [skip, None, skip, None]),
            ("5=a 15= 21=b 22=", [Some(Create), skip, Some(Create), Some(Create)]),
            ("5=a 15= 21=a", [None; 4]),
            ("5=a+ 15=", [Some(Create); 4]),
            ("5=a! 15=", [ended; 4]),
            ("5=a! 15= 21=a", [None; 4]),
        ] {
            let found = [
                step(history, None, true, UndoPolicy::default()),
                step(history, Some(20), true, UndoPolicy::default()),
                step(history, Some(20), false, UndoPolicy::default()),
                step(history, Some(20), true, OVERWRITE),
            ];
            assert_eq!(found.map(|step| Some(step?.action)), expected_revision, "{history}");
        }
    }

    #[test]
    fn a_write_compares_the_present_revision_and_keeps_a_living_lease() {
        let policy = UndoPolicy { drop_ended_leases: true, ..OVERWRITE };
        for (history, revision, lease) in [("5=a+ 15=b", 15, 1), ("5=a! 15=", 0, 0)] {
            let step = step(history, None, true, policy).expect("it differs");
            let before = step.before.expect("it is a put");
            assert_eq!(
                (step.expected_revision, before.value, before.lease),
                (revision, "a".into(), lease)
            );
        }
    }

    #[test]
    fn a_proven_ttl_replaces_a_dropped_key_lease_until_it_has_passed() {
        let id = Lease::first_id_at(Revision(5));
        let range = UndoRange { base: 10, until: None, timeline: None };
        let mut scan = UndoScan::new(range, false, usize::MAX);
        scan.add_before(KeyChange { lease: id, ..version("5=a") }).expect("it fits");
        scan.add_before(KeyChange { key: b"ordinary", ..version("6=a!") }).expect("it fits");
        let ended = scan.leases();
        assert_eq!(scan.keys_with_own_lease(&ended), BTreeMap::from([(Bytes::from("k"), id)]));

        let ttl = ProvenTtl { ttl_s: 60, ends_ms: 100_000 };
        let mut steps = scan.plan(&ended, &BTreeMap::from([(id, ttl)]), UndoPolicy::default());
        assert_eq!(steps[1].action, SkipLeaseEnded);
        assert_eq!((steps[0].new_ttl, steps[0].lease()), (Some(ttl), None));
        for (now_ms, remaining_s, action) in
            [(0, 60, Create), (99_000, 1, Create), (99_001, 0, SkipLeaseEnded)]
        {
            steps[0].skip_if_expired(now_ms);
            assert_eq!((ttl.remaining_s(now_ms), steps[0].action), (remaining_s, action));
        }
    }

    #[test]
    fn only_a_new_key_or_a_longer_value_grows() {
        for (history, grows) in [
            ("5=a 15=", true),
            ("5=aa 15=b", true),
            ("5=a 15=b", false),
            ("5=a 15=bb", false),
            ("15=b", false),
        ] {
            let step = step(history, Some(20), true, UndoPolicy::default()).expect("it differs");
            assert_eq!(step.grows, grows, "{history}");
        }
    }

    #[test]
    fn a_scan_counts_only_the_values_that_it_holds() {
        let mut scan = UndoScan::new(
            UndoRange { base: 10, until: None, timeline: None },
            false,
            KEY_OVERHEAD_BYTES + 9,
        );
        (0..100).for_each(|_| scan.add_before(version("5=four")).expect("it replaces one"));
        assert!(scan.add_before(version("6=too-long")).is_err());
    }
}
