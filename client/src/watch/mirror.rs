//! Follows the state of a range of keys, for programs that keep a copy of it.
//!
//! ```text
//!   list at revision R ──► report what differs ──► watch from R + 1 ──► report whole revisions
//!     ▲  ▲        │                                                             │
//!     │  └────────┘ the cluster has gone back, and lacks most keys              │
//!     └──────────────────────── compacted, restored or refused ─────────────────┘
//! ```
//!
//! A cluster whose members have all lost their disks comes back empty at the same address. The copies in
//! its clients may then be all that is left, and programs depend on them. So a mirror reports no list that
//! lacks over half of the known keys, if the cluster has also gone back. Deletes never take a cluster back,
//! and neither does a restore that raises the revision. Keys with a lease do not count, since they end with
//! their owners.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until};

use super::{Lineage, Watch, WatchError};
use crate::client::Client;
use crate::failure::Error;
use crate::keys::Keys;
use crate::proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use crate::proto::mvccpb::event::EventType;
use crate::proto::mvccpb::{Event, KeyValue};
use crate::tries::LONGEST_PAUSE;

/// The least pause before the next list after an error.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A list that was not reported is repeated only after this many times its duration.
const REST_FACTOR: u32 = 4;
/// The code and the start of the message of [`Error::is_gone_back`].
const GONE_BACK: (&str, &str) = ("DATA_LOSS", "the cluster has gone back");

/// The changes that keep a copy of some keys equal to the cluster's, also after a compaction or a restore.
/// It holds the names of the keys in memory. A [`Cache`](crate::Cache) also holds their values.
#[derive(Debug)]
pub struct Mirror {
    client: Client,
    keys: Keys,
    with_previous: bool,
    /// The state that all reported changes lead to.
    known: Known,
    /// The highest revision that the cluster had before the next list. The watch raises it.
    reached: Arc<AtomicI64>,
    /// The id of the cluster that has gone back. Its new writes may overtake `reached`, and bring no key back.
    gone_back: Option<u64>,
    /// `None` while a list is due.
    watch: Option<Watch>,
    list_at: Instant,
}

/// The changes that lead a copy to the state at one revision.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct MirrorUpdate {
    /// The revision of that state.
    pub revision: u64,
    /// The changes, in the order in which to apply them.
    pub events: Vec<Event>,
    /// True if the keys were listed. The events are then the puts of the keys that differ, sorted by key, and
    /// the deletes of those that are gone. They have no previous values, and there may be none.
    pub is_list: bool,
}

/// The keys that have a value at one revision.
#[derive(Debug, Default)]
struct Known {
    revision: u64,
    keys: BTreeMap<Bytes, Version>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Version {
    fingerprint: u64,
    is_leased: bool,
}

impl Client {
    /// Follows the state of `keys`. Does no I/O: the first update lists them.
    #[must_use]
    pub fn mirror(&self, keys: impl Into<Keys>) -> Mirror {
        Mirror {
            client: self.clone(),
            keys: keys.into(),
            with_previous: false,
            known: Known::default(),
            reached: Arc::default(),
            gone_back: None,
            watch: None,
            list_at: Instant::now(),
        }
    }
}

impl Error {
    /// Returns whether a [`Mirror`] or a [`Cache`](crate::Cache) keeps its state, because the cluster has gone
    /// back to an earlier revision, and lacks over half of the known keys without a lease. It follows again
    /// once half of them are back. A new one takes the keys as they are.
    #[must_use]
    pub fn is_gone_back(&self) -> bool {
        matches!(self, Error::Other { code, message } if code == GONE_BACK.0 && message.starts_with(GONE_BACK.1))
    }
}

impl Mirror {
    /// Adds the replaced value to each watched event.
    #[must_use]
    pub fn with_previous(self) -> Mirror {
        Mirror { with_previous: true, ..self }
    }

    /// Continues a stored copy of `revision`. `keys` are those of its keys that have no lease.
    /// The first update then puts all present keys, and deletes those of `keys` that are gone.
    #[must_use]
    pub fn after(mut self, revision: u64, keys: impl IntoIterator<Item = Bytes>) -> Mirror {
        let unknown = Version { fingerprint: 0, is_leased: false };
        self.known = Known { revision, keys: keys.into_iter().map(|key| (key, unknown)).collect() };
        self.reached = Arc::new(revision.cast_signed().into());
        self.relist();
        self
    }

    /// Waits for the next changes. Cancelling the call loses none.
    ///
    /// # Errors
    /// When no member serves the keys in time, one refuses them, or the cluster
    /// [has gone back](Error::is_gone_back). The next call tries again, after a pause. An outage alone
    /// skips no change.
    pub async fn next(&mut self) -> Result<MirrorUpdate, Error> {
        if let Some(watch) = &mut self.watch {
            match watch.next().await {
                Ok(events) => return Ok(self.report(events, None)),
                Err(WatchError::Interrupted(error)) => return Err(error),
                Err(WatchError::Refused(error)) => {
                    self.list_after(RETRY_PAUSE);
                    return Err(error);
                }
                Err(WatchError::Compacted { .. }) => self.list_after(LONGEST_PAUSE),
            }
        }

        sleep_until(self.list_at).await;
        let began = Instant::now();
        self.list_and_watch().await.inspect_err(|error| {
            let rest = if error.is_gone_back() { REST_FACTOR } else { 0 } * began.elapsed();
            self.list_after(RETRY_PAUSE.max(rest));
        })
    }

    /// Ends the watch, so that the next update is a list. Unlike a watch, that shows the end of an outage.
    pub(crate) fn relist(&mut self) {
        self.watch = None;
    }

    /// Returns the present revision and all keys at it, for a program that does not wait for changes.
    /// The updates are not affected.
    ///
    /// # Errors
    /// Those of [`Pages::next`](crate::Pages::next), and when the cluster [has gone back](Error::is_gone_back).
    pub async fn list(&mut self) -> Result<(u64, Vec<KeyValue>), Error> {
        // If the cluster is replaced between the two reads, the next list corrects the id.
        let mut cluster = 0;
        if !self.known.keys.is_empty() {
            cluster = self.client.range(self.count()).await?.header.unwrap_or_default().cluster_id;
        }

        let mut pages = self.client.pages(RangeRequest::new(self.keys.clone()));
        let mut pairs = Vec::new();
        while let Some(page) = pages.next().await? {
            pairs.extend(page);
        }
        let revision = pages.revision();

        let (missing, all) = self.known.count_missing(&pairs);
        if 2 * missing > all && self.has_gone_back(cluster, revision).await? {
            self.gone_back = Some(cluster);
            let (code, start) = GONE_BACK;
            let message = format!(
                "{start}: it is at revision {revision}, and lacks {missing} of the {all} keys that it had \
                 at revision {}",
                self.known.revision
            );
            return Err(Error::Other { code: code.to_owned(), message });
        }
        Ok((revision, pairs))
    }

    async fn has_gone_back(&self, cluster: u64, revision: u64) -> Result<bool, Error> {
        if revision.cast_signed() < self.reached.load(Relaxed) || self.gone_back == Some(cluster) {
            return Ok(true);
        }

        // New writes may have overtaken the revision before this list. The history then shows the return.
        match self.client.range(self.count().at_revision(self.known.revision)).await {
            Ok(then) => Ok(then.count.cast_unsigned() < self.known.keys.len() as u64),
            Err(error) if error.is_compacted() => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn list_and_watch(&mut self) -> Result<MirrorUpdate, Error> {
        let (revision, pairs) = self.list().await?;

        let lineage = Lineage::of_list(revision, pairs.iter().max_by_key(|pair| pair.mod_revision));
        let reached = lineage.reached();
        let request = WatchCreateRequest::new(self.keys.clone()).start_revision(revision + 1);
        let request = WatchCreateRequest { prev_kv: self.with_previous, ..request };
        let watch = self.client.watch_after(lineage, request).await?;

        // A watch may start at the compacted revision, and silently lack its deletes.
        self.client.range(self.count().at_revision(revision)).await?;

        self.watch = Some(watch);
        self.reached = reached;
        self.gone_back = None;
        Ok(self.report(self.known.difference(pairs, revision), Some(revision)))
    }

    fn report(&mut self, events: Vec<Event>, listed_at: Option<u64>) -> MirrorUpdate {
        events.iter().for_each(|event| self.known.apply(event));
        let revision = listed_at.or(events.last().map(Event::revision));
        self.known.revision = revision.expect("a watch reports no empty batch");

        MirrorUpdate { revision: self.known.revision, events, is_list: listed_at.is_some() }
    }

    fn list_after(&mut self, pause: Duration) {
        self.relist();
        self.list_at = Instant::now() + pause;
    }

    fn count(&self) -> RangeRequest {
        RangeRequest::new(self.keys.clone()).count_only()
    }
}

impl Known {
    fn apply(&mut self, event: &Event) {
        match &event.kv {
            // The key is copied, or it would keep the buffer of its whole response in memory.
            Some(pair) if !event.is_delete() => {
                self.keys.insert(Bytes::copy_from_slice(&pair.key), Version::of(pair))
            }
            _ => self.keys.remove(event.key()),
        };
    }

    /// Returns the number of keys without a lease that the sorted `pairs` lack, and the number of all such keys.
    fn count_missing(&self, pairs: &[KeyValue]) -> (usize, usize) {
        let lasting = self.keys.iter().filter(|(_, version)| !version.is_leased);
        (lasting.clone().filter(|(key, _)| lacks(pairs, key)).count(), lasting.count())
    }

    /// Returns the events that lead from this state to the sorted `pairs`, which were read at `revision`.
    fn difference(&self, mut pairs: Vec<KeyValue>, revision: u64) -> Vec<Event> {
        let gone = self.keys.keys().filter(|key| lacks(&pairs, key)).map(|key| KeyValue {
            key: key.clone(),
            mod_revision: revision.cast_signed(),
            ..KeyValue::default()
        });
        let deletes = Vec::from_iter(gone.map(|pair| event(EventType::Delete, pair)));

        pairs.retain(|pair| self.keys.get(&pair.key).is_none_or(|old| *old != Version::of(pair)));
        pairs.into_iter().map(|pair| event(EventType::Put, pair)).chain(deletes).collect()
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

fn lacks(sorted: &[KeyValue], key: &Bytes) -> bool {
    sorted.binary_search_by(|pair| pair.key.cmp(key)).is_err()
}

fn event(kind: EventType, pair: KeyValue) -> Event {
    Event { r#type: kind.into(), kv: Some(pair), prev_kv: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &'static str, value: &'static str, mod_revision: i64) -> KeyValue {
        KeyValue { key: key.into(), value: value.into(), mod_revision, ..KeyValue::default() }
    }

    #[test]
    fn a_difference_has_each_key_whose_revision_or_value_is_new() {
        let put = |pair| event(EventType::Put, pair);
        let delete = |key, revision| event(EventType::Delete, pair(key, "", revision));
        let mut known = Known::default();
        for key in ["deleted", "gone", "kept", "rewritten", "rolled back"] {
            known.apply(&put(pair(key, "old", 2)));
        }
        known.apply(&delete("deleted", 3));

        let added = pair("added", "new", 7);
        let rewritten = pair("rewritten", "old", 5);
        let rolled_back = pair("rolled back", "new", 2);
        let present =
            vec![added.clone(), pair("kept", "old", 2), rewritten.clone(), rolled_back.clone()];

        assert_eq!(
            known.difference(present, 9),
            [put(added), put(rewritten), put(rolled_back), delete("gone", 9)]
        );
    }

    #[test]
    fn keys_with_a_lease_are_never_missed() {
        let mut known = Known::default();
        for (key, lease) in [("a", 0), ("b", 0), ("c", 7), ("d", 7)] {
            known.apply(&event(EventType::Put, KeyValue { lease, ..pair(key, "", 2) }));
        }

        assert_eq!(known.count_missing(&[pair("b", "", 3), pair("c", "", 3)]), (1, 2));
    }
}
