//! Tracks the keys that a mirror has delivered to its program, and decides whether a new listing of
//! the cluster may replace that copy.
//!
//! If all members of a cluster lose their disks, it restarts empty at the same address. The copies
//! in its clients may then be the only data that is left, and programs depend on them. So a listing
//! does not replace a copy if it lacks over half of the copy's keys, and the cluster also shows a
//! sign of a rollback:
//!
//! - its revision is lower than the copy's, or
//! - it lacked one of the keys at the copy's revision, or
//! - it has compacted that revision, has another id, and has had no revision bump (by which a
//!   restore continues above all earlier revisions), or
//! - one of these signs was found earlier. New writes, a compaction, or a restore of the emptied
//!   cluster's own backup can erase the signs without bringing any key back.
//!
//! Ordinary deletes never count as a rollback, and neither does a restore that bumps the revision.
//! Keys with a lease do not count as missing, because they normally disappear with their owners.
//! The cluster id is used only if the history is compacted, because it is unreliable: a rebuilt
//! etcd keeps its id, and each migration or restore of mökv changes it.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use bytes::Bytes;

use crate::client::Client;
use crate::failure::Error;
use crate::keys::Keys;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::mvccpb::event::EventType;
use crate::proto::mvccpb::{Event, KeyValue};

/// A cluster at this revision or above is assumed to have had its revision bumped by a restore.
/// Every bump of mökv reaches it, and so does the bump that etcd's manual advises. A cluster that
/// restarted empty would need a day at 11,000 writes per second to get there.
const MIN_BUMPED_REVISION: u64 = 1_000_000_000;

/// The keys of a mirror's copy at one revision, with a fingerprint instead of each value.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownKeys {
    pub(super) revision: u64,
    /// The id of the cluster that had these keys, or 0 if it is unknown.
    pub(super) cluster_id: u64,
    /// The highest revision that the cluster is known to have reached. The watch's task raises it,
    /// and a later listing below it shows a rollback.
    pub(super) highest_revision: Arc<AtomicI64>,
    /// True once the cluster was found to be rolled back to a state before this copy.
    pub(super) is_rolled_back: bool,
    keys: BTreeMap<Bytes, KeyFingerprint>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct KeyFingerprint {
    /// A hash of the value, its revisions and its lease, or 0 if the value is unknown.
    fingerprint: u64,
    is_leased: bool,
}

/// All keys of a range, as read from the cluster at one revision.
pub(super) struct KeyListing {
    pub(super) revision: u64,
    pub(super) cluster_id: u64,
    /// Sorted by key.
    pub(super) pairs: Vec<KeyValue>,
}

/// The number of a copy's keys without a lease, and how many of them the cluster lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MissingKeyCount {
    missing: usize,
    total: usize,
}

/// The copy from before a rollback, for a mirror that keeps following the rolled-back cluster. The
/// deletes of the keys that the cluster has lost are not delivered yet.
#[derive(Debug)]
pub(super) struct HeldDeletes {
    pub(super) copy: KnownKeys,
    /// Updated with each event, because counting again would visit all keys.
    loss: MissingKeyCount,
}

impl KnownKeys {
    /// Describes a copy whose values are unknown, and whose keys have no lease.
    pub(super) fn from_keys(revision: u64, keys: impl IntoIterator<Item = Bytes>) -> KnownKeys {
        KnownKeys {
            revision,
            cluster_id: 0,
            highest_revision: Arc::new(revision.cast_signed().into()),
            is_rolled_back: false,
            keys: keys.into_iter().map(|key| (key, KeyFingerprint::default())).collect(),
        }
    }

    /// Clears all fingerprints, so that the next `difference` has a put for every key.
    pub(super) fn forget_values(&mut self) {
        self.keys.values_mut().for_each(|version| version.fingerprint = 0);
    }

    pub(super) fn apply(&mut self, event: &Event) {
        match &event.kv {
            // The key is copied, or it would keep the buffer of its whole response in memory.
            Some(pair) if !event.is_delete() => {
                self.keys.insert(Bytes::copy_from_slice(&pair.key), KeyFingerprint::of(pair))
            }
            _ => self.keys.remove(event.key()),
        };
    }

    /// Returns an [`Error::GoneBack`] if `list` must not replace this copy: it lacks most keys, and
    /// the cluster was rolled back. `range` is the range that both cover.
    pub(super) async fn check_rollback(
        &mut self,
        list: &KeyListing,
        client: &Client,
        range: &Keys,
    ) -> Result<Option<Error>, Error> {
        let loss = self.loss(|key| list.has(key));
        if !loss.is_majority() {
            return Ok(None);
        }

        self.is_rolled_back = self.is_rolled_back
            || list.revision.cast_signed() < self.highest_revision.load(Relaxed)
            || self.contradicts_history(client, range).await?.unwrap_or(self.is_replaced_by(list));
        Ok(self.is_rolled_back.then_some(Error::GoneBack {
            revision: list.revision,
            missing_keys: loss.missing,
            known_keys: loss.total,
            known_revision: self.revision,
        }))
    }

    /// Returns whether the cluster's history, read at this copy's revision, lacks a key of this
    /// copy. Returns `None` if that revision is compacted.
    ///
    /// It compares the keys, not only their number, because a cluster that restarted empty may have
    /// had as many other keys at that revision.
    async fn contradicts_history(
        &self,
        client: &Client,
        range: &Keys,
    ) -> Result<Option<bool>, Error> {
        let request = RangeRequest::new(range.clone()).at_revision(self.revision);
        let mut pages = client.pages(RangeRequest { keys_only: true, ..request });

        let mut found_count = 0;
        loop {
            match pages.next().await {
                Ok(Some(page)) => {
                    found_count +=
                        page.iter().filter(|pair| self.keys.contains_key(&pair.key)).count();
                }
                Ok(None) => return Ok(Some(found_count < self.keys.len())),
                Err(error) if error.is_compacted() => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns true if `list` is from another cluster than this copy, and its revision is too low
    /// for a restore by an operator, which would have bumped it.
    fn is_replaced_by(&self, list: &KeyListing) -> bool {
        let is_other = self.cluster_id != 0 && self.cluster_id != list.cluster_id;
        is_other && list.revision < MIN_BUMPED_REVISION
    }

    fn loss(&self, is_present: impl Fn(&Bytes) -> bool) -> MissingKeyCount {
        let unleased = self.keys.iter().filter(|(_, version)| !version.is_leased);
        let missing = unleased.clone().filter(|(key, _)| !is_present(key)).count();
        MissingKeyCount { missing, total: unleased.count() }
    }

    /// Returns the events that turn this copy into `list`.
    pub(super) fn difference(&self, list: KeyListing) -> Vec<Event> {
        let gone = self.keys.keys().filter(|key| !list.has(key));
        let deletes = Vec::from_iter(gone.map(|key| delete(key.clone(), list.revision)));

        let differs = |pair: &KeyValue| self.keys.get(&pair.key) != Some(&KeyFingerprint::of(pair));
        list.pairs.into_iter().filter(differs).map(put).chain(deletes).collect()
    }
}

impl HeldDeletes {
    /// Moves the keys that `list` lacks out of `known`, so that its `difference` has no deletes for
    /// them. If the cluster was rolled back before, they are added to the `earlier` held keys.
    pub(super) fn begin(
        known: &mut KnownKeys,
        list: &KeyListing,
        earlier: Option<HeldDeletes>,
    ) -> HeldDeletes {
        let mut copy = earlier.map_or_else(|| known.clone(), |earlier| earlier.copy);
        copy.keys.extend(known.keys.clone());
        known.keys.retain(|key, _| list.has(key));

        let loss = copy.loss(|key| known.keys.contains_key(key));
        HeldDeletes { copy, loss }
    }

    /// Updates the count of missing keys for an event. Call it before `known` applies that event.
    pub(super) fn record_event(&mut self, event: &Event, known: &KnownKeys) {
        let Some(version) = self.copy.keys.get(event.key()) else { return };
        let weight = usize::from(!version.is_leased);

        if !known.keys.contains_key(event.key()) {
            self.loss.missing -= weight;
        }
        if event.is_delete() {
            self.copy.keys.remove(event.key());
            self.loss.total -= weight;
        }
    }

    /// Returns true once at least half of the keys are back, so that the held deletes can be
    /// delivered.
    pub(super) fn should_release(&self) -> bool {
        !self.loss.is_majority()
    }

    /// Returns the deletes that were held back.
    pub(super) fn into_deletes(self, known: &KnownKeys) -> impl Iterator<Item = Event> {
        let missing = self.copy.keys.into_keys().filter(|key| !known.keys.contains_key(key));
        missing.map(|key| delete(key, known.revision))
    }

    /// Moves the held keys back into `known`, so that its next `difference` deletes those that are
    /// still missing.
    pub(super) fn merge_into(self, known: &mut KnownKeys) {
        for (key, version) in self.copy.keys {
            known.keys.entry(key).or_insert(version);
        }
    }
}

impl KeyFingerprint {
    /// Hashes the value as well as the revisions, because after a rollback the same revision can
    /// have another value.
    fn of(pair: &KeyValue) -> KeyFingerprint {
        let mut hasher = DefaultHasher::new();
        (pair.create_revision, pair.mod_revision, pair.version, pair.lease).hash(&mut hasher);
        pair.value.hash(&mut hasher);
        KeyFingerprint { fingerprint: hasher.finish(), is_leased: pair.lease != 0 }
    }
}

impl KeyListing {
    fn has(&self, key: &Bytes) -> bool {
        self.pairs.binary_search_by(|pair| pair.key.cmp(key)).is_ok()
    }
}

impl MissingKeyCount {
    fn is_majority(self) -> bool {
        2 * self.missing > self.total
    }
}

fn put(pair: KeyValue) -> Event {
    Event { r#type: EventType::Put.into(), kv: Some(pair), prev_kv: None }
}

fn delete(key: Bytes, revision: u64) -> Event {
    let pair = KeyValue { key, mod_revision: revision.cast_signed(), ..KeyValue::default() };
    Event { r#type: EventType::Delete.into(), kv: Some(pair), prev_kv: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &'static str, value: &'static str, mod_revision: i64) -> KeyValue {
        KeyValue { key: key.into(), value: value.into(), mod_revision, ..KeyValue::default() }
    }

    fn list(revision: u64, pairs: impl Into<Vec<KeyValue>>) -> KeyListing {
        KeyListing { revision, cluster_id: 7, pairs: pairs.into() }
    }

    #[test]
    fn a_difference_has_each_key_whose_revision_or_value_is_new() {
        let mut known = KnownKeys::default();
        for key in ["deleted", "gone", "kept", "rewritten", "rolled back"] {
            known.apply(&put(pair(key, "old", 2)));
        }
        known.apply(&delete("deleted".into(), 3));

        let added = pair("added", "new", 7);
        let rewritten = pair("rewritten", "old", 5);
        let rolled_back = pair("rolled back", "new", 2);
        let present =
            [added.clone(), pair("kept", "old", 2), rewritten.clone(), rolled_back.clone()];

        assert_eq!(
            known.difference(list(9, present)),
            [put(added), put(rewritten), put(rolled_back), delete("gone".into(), 9)]
        );
    }

    #[test]
    fn only_another_cluster_without_a_bump_has_replaced_the_known_one() {
        for (cluster_id, revision, is_replaced) in [
            (6, 50, true),
            (6, 999_999_999, true),
            (6, 1_000_000_009, false),
            (7, 50, false),
            (0, 50, false),
        ] {
            let known = KnownKeys { cluster_id, ..KnownKeys::from_keys(9, []) };
            let found_count = known.is_replaced_by(&list(revision, []));
            assert_eq!(found_count, is_replaced, "{cluster_id} {revision}");
        }
    }

    #[test]
    fn keys_with_a_lease_are_never_missed() {
        let mut known = KnownKeys::default();
        for (key, lease) in [("a", 0), ("b", 0), ("c", 7), ("d", 7)] {
            known.apply(&put(KeyValue { lease, ..pair(key, "", 2) }));
        }

        let present = list(3, [pair("b", "", 3), pair("c", "", 3)]);
        assert_eq!(known.loss(|key| present.has(key)), MissingKeyCount { missing: 1, total: 2 });
    }

    #[test]
    fn only_the_return_of_old_keys_ends_the_wait_of_their_deletes() {
        let mut known = KnownKeys::from_keys(9, ["a", "b", "c", "d", "e"].map(Bytes::from));
        known.apply(&put(KeyValue { lease: 7, ..pair("lock", "", 9) }));
        let mut held = HeldDeletes::begin(&mut known, &list(2, [pair("a", "", 2)]), None);

        let write = |key| put(pair(key, "", 3));
        for (event, missing, total) in [
            (write("new"), 4, 5),
            (write("lock"), 4, 5),
            (write("a"), 4, 5),
            (write("b"), 3, 5),
            (write("b"), 3, 5),
            (delete("b".into(), 4), 3, 4),
            (write("b"), 3, 4),
            (write("c"), 2, 4),
        ] {
            assert!(!held.should_release());
            held.record_event(&event, &known);
            known.apply(&event);
            assert_eq!(held.loss, MissingKeyCount { missing, total }, "{event:?}");
        }

        assert!(held.should_release());
        let deletes = ["d", "e"].map(|key| delete(key.into(), 9));
        assert_eq!(Vec::from_iter(held.into_deletes(&known)), deletes);
    }
}
