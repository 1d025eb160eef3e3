//! Describes the copy that a mirror has reported, and decides whether a list may replace it.
//!
//! A cluster whose members have all lost their disks comes back empty at the same address. The copies in
//! its clients may then be all that is left, and programs depend on them. So a list replaces no copy if it
//! lacks over half of the keys, and the cluster has also gone back:
//!
//! - its revision is lower than the copy's, or
//! - it lacked one of the keys at the copy's revision, or
//! - it has compacted that revision, has another id, and was never bumped, or
//! - one of these was found earlier. New writes, a compaction, or a restore of the emptied cluster's own backup can
//!   erase the signs, and bring no key back.
//!
//! Deletes never take a cluster back, and neither does a restore that raises the revision. Keys with a lease do
//! not count as missing, since they end with their owners. The cluster's id counts only where the history cannot
//! tell: a rebuilt etcd keeps it, and each migration or restore of mökv changes it.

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

/// A cluster at this revision or above counts as bumped. Each bump of mökv leads there, and so does the one that etcd's
/// manual advises. An emptied cluster would need a day at 11,000 writes a second.
const MIN_BUMPED_REVISION: u64 = 1_000_000_000;

/// The keys that have a value at one revision.
#[derive(Clone, Debug, Default)]
pub(super) struct Known {
    pub(super) revision: u64,
    /// The id of the cluster that had these keys, or 0 if it is unknown.
    pub(super) cluster_id: u64,
    /// The highest revision that the cluster had before the next list. The watch raises it.
    pub(super) reached: Arc<AtomicI64>,
    /// The cluster was found to have gone back behind this copy.
    pub(super) has_gone_back: bool,
    keys: BTreeMap<Bytes, Version>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Version {
    /// 0 if the value is unknown.
    fingerprint: u64,
    is_leased: bool,
}

/// All keys of a range at the present revision.
pub(super) struct List {
    pub(super) revision: u64,
    pub(super) cluster_id: u64,
    /// Sorted by key.
    pub(super) pairs: Vec<KeyValue>,
}

/// The number of a copy's keys without a lease, and how many of them the cluster lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Loss {
    missing: usize,
    all: usize,
}

/// The copy from before a cluster went back, for a mirror that follows that cluster all the same. The deletes
/// of its missing keys are not reported yet.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) copy: Known,
    /// Each event updates it, since a count would visit all keys.
    loss: Loss,
}

impl Known {
    /// Describes a copy whose values are unknown, and whose keys have no lease.
    pub(super) fn of_names(revision: u64, keys: impl IntoIterator<Item = Bytes>) -> Known {
        Known {
            revision,
            cluster_id: 0,
            reached: Arc::new(revision.cast_signed().into()),
            has_gone_back: false,
            keys: keys.into_iter().map(|key| (key, Version::default())).collect(),
        }
    }

    /// Makes the next difference put all keys.
    pub(super) fn forget_values(&mut self) {
        self.keys.values_mut().for_each(|version| version.fingerprint = 0);
    }

    pub(super) fn apply(&mut self, event: &Event) {
        match &event.kv {
            // The key is copied, or it would keep the buffer of its whole response in memory.
            Some(pair) if !event.is_delete() => {
                self.keys.insert(Bytes::copy_from_slice(&pair.key), Version::of(pair))
            }
            _ => self.keys.remove(event.key()),
        };
    }

    /// Returns an [`Error::GoneBack`] if `list`, which has the `range` of this copy, must not replace it.
    pub(super) async fn judge(
        &mut self,
        list: &List,
        client: &Client,
        range: &Keys,
    ) -> Result<Option<Error>, Error> {
        let loss = self.loss(|key| list.has(key));
        if !loss.is_most() {
            return Ok(None);
        }

        self.has_gone_back = self.has_gone_back
            || list.revision.cast_signed() < self.reached.load(Relaxed)
            || self.contradicts_history(client, range).await?.unwrap_or(self.is_replaced_by(list));
        Ok(self.has_gone_back.then_some(Error::GoneBack {
            revision: list.revision,
            missing_keys: loss.missing,
            known_keys: loss.all,
            known_revision: self.revision,
        }))
    }

    /// Returns true if the cluster lacked a key at the revision of this copy. A count would not show that,
    /// since an emptied cluster may have had as many other keys by then. Returns `None` if that revision is compacted.
    async fn contradicts_history(
        &self,
        client: &Client,
        range: &Keys,
    ) -> Result<Option<bool>, Error> {
        let request = RangeRequest::new(range.clone()).at_revision(self.revision);
        let mut pages = client.pages(RangeRequest { keys_only: true, ..request });

        let mut found = 0;
        loop {
            match pages.next().await {
                Ok(Some(page)) => {
                    found += page.iter().filter(|pair| self.keys.contains_key(&pair.key)).count();
                }
                Ok(None) => return Ok(Some(found < self.keys.len())),
                Err(error) if error.is_compacted() => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns true if `list` is from another cluster than this copy, and no bump shows that an operator restored it.
    fn is_replaced_by(&self, list: &List) -> bool {
        let is_other = self.cluster_id != 0 && self.cluster_id != list.cluster_id;
        is_other && list.revision < MIN_BUMPED_REVISION
    }

    fn loss(&self, is_present: impl Fn(&Bytes) -> bool) -> Loss {
        let lasting = self.keys.iter().filter(|(_, version)| !version.is_leased);
        let missing = lasting.clone().filter(|(key, _)| !is_present(key)).count();
        Loss { missing, all: lasting.count() }
    }

    /// Returns the events that lead from this state to `list`.
    pub(super) fn difference(&self, list: List) -> Vec<Event> {
        let gone = self.keys.keys().filter(|key| !list.has(key));
        let deletes = Vec::from_iter(gone.map(|key| delete(key.clone(), list.revision)));

        let differs = |pair: &KeyValue| self.keys.get(&pair.key) != Some(&Version::of(pair));
        list.pairs.into_iter().filter(differs).map(put).chain(deletes).collect()
    }
}

impl Held {
    /// Takes the keys that `list` lacks out of `known`, so that no difference deletes them. If the cluster has
    /// gone back twice, they join the `earlier` ones.
    pub(super) fn begin(known: &mut Known, list: &List, earlier: Option<Held>) -> Held {
        let mut copy = earlier.map_or_else(|| known.clone(), |earlier| earlier.copy);
        copy.keys.extend(known.keys.clone());
        known.keys.retain(|key, _| list.has(key));

        let loss = copy.loss(|key| known.keys.contains_key(key));
        Held { copy, loss }
    }

    /// Notes a reported event, before `known` applies it.
    pub(super) fn note(&mut self, event: &Event, known: &Known) {
        let Some(version) = self.copy.keys.get(event.key()) else { return };
        let weight = usize::from(!version.is_leased);

        if !known.keys.contains_key(event.key()) {
            self.loss.missing -= weight;
        }
        if event.is_delete() {
            self.copy.keys.remove(event.key());
            self.loss.all -= weight;
        }
    }

    /// Returns true once half of the keys are back.
    pub(super) fn is_over(&self) -> bool {
        !self.loss.is_most()
    }

    /// Returns the deletes that were held back.
    pub(super) fn into_deletes(self, known: &Known) -> impl Iterator<Item = Event> {
        let missing = self.copy.keys.into_keys().filter(|key| !known.keys.contains_key(key));
        missing.map(|key| delete(key, known.revision))
    }

    /// Returns the missing keys to `known`, so that its next difference covers them.
    pub(super) fn give_back(self, known: &mut Known) {
        for (key, version) in self.copy.keys {
            known.keys.entry(key).or_insert(version);
        }
    }
}

impl Version {
    /// Includes the value, because revisions repeat after a rollback.
    fn of(pair: &KeyValue) -> Version {
        let mut hasher = DefaultHasher::new();
        (pair.create_revision, pair.mod_revision, pair.version, pair.lease).hash(&mut hasher);
        pair.value.hash(&mut hasher);
        Version { fingerprint: hasher.finish(), is_leased: pair.lease != 0 }
    }
}

impl List {
    fn has(&self, key: &Bytes) -> bool {
        self.pairs.binary_search_by(|pair| pair.key.cmp(key)).is_ok()
    }
}

impl Loss {
    fn is_most(self) -> bool {
        2 * self.missing > self.all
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

    fn list(revision: u64, pairs: impl Into<Vec<KeyValue>>) -> List {
        List { revision, cluster_id: 7, pairs: pairs.into() }
    }

    #[test]
    fn a_difference_has_each_key_whose_revision_or_value_is_new() {
        let mut known = Known::default();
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
            let known = Known { cluster_id, ..Known::of_names(9, []) };
            let found = known.is_replaced_by(&list(revision, []));
            assert_eq!(found, is_replaced, "{cluster_id} {revision}");
        }
    }

    #[test]
    fn keys_with_a_lease_are_never_missed() {
        let mut known = Known::default();
        for (key, lease) in [("a", 0), ("b", 0), ("c", 7), ("d", 7)] {
            known.apply(&put(KeyValue { lease, ..pair(key, "", 2) }));
        }

        let present = list(3, [pair("b", "", 3), pair("c", "", 3)]);
        assert_eq!(known.loss(|key| present.has(key)), Loss { missing: 1, all: 2 });
    }

    #[test]
    fn only_the_return_of_old_keys_ends_the_wait_of_their_deletes() {
        let mut known = Known::of_names(9, ["a", "b", "c", "d", "e"].map(Bytes::from));
        known.apply(&put(KeyValue { lease: 7, ..pair("lock", "", 9) }));
        let mut held = Held::begin(&mut known, &list(2, [pair("a", "", 2)]), None);

        let write = |key| put(pair(key, "", 3));
        for (event, missing, all) in [
            (write("new"), 4, 5),
            (write("lock"), 4, 5),
            (write("a"), 4, 5),
            (write("b"), 3, 5),
            (write("b"), 3, 5),
            (delete("b".into(), 4), 3, 4),
            (write("b"), 3, 4),
            (write("c"), 2, 4),
        ] {
            assert!(!held.is_over());
            held.note(&event, &known);
            known.apply(&event);
            assert_eq!(held.loss, Loss { missing, all }, "{event:?}");
        }

        assert!(held.is_over());
        let deletes = ["d", "e"].map(|key| delete(key.into(), 9));
        assert_eq!(Vec::from_iter(held.into_deletes(&known)), deletes);
    }
}
