//! Yields what `mokv watch` reports: the events of a watch, and with `--initial` the present values first.
//!
//! ```text
//!   list at revision R ──► watch from R + 1 ──► report the list ──► report events
//!         ▲                                                              │
//!         └──────── compacted or rolled back: report the difference ─────┘
//! ```
//!
//! A list is complete in memory before its first value is reported. So a slow command neither holds
//! a revision that a compaction could take, nor sees the values of two revisions in one list.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use bytes::Bytes;
use mokv_client::mvccpb::event::EventType;
use mokv_client::{
    Client, Error, Event, KeyValue, RangeRequest, Watch, WatchCreateRequest, WatchError,
};
use tokio::time::sleep;

use crate::cli::exit::{CliError, Exit, tell};

/// The pause before another list, after one has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// An event to report.
pub(super) struct Change {
    pub(super) event: Event,
    /// The number of present values that are left to report, with this one; 0 for a later change.
    pub(super) initial: usize,
}

/// The changes of some keys, one by one.
pub(super) struct Changes {
    client: Client,
    request: WatchCreateRequest,
    watch: Watch,
    queue: VecDeque<Change>,
    /// The state that all queued and reported changes lead to; `None` without `--initial`.
    known: Option<Known>,
}

/// The keys at one revision, and the watch that continues from there.
struct Listing {
    pairs: Vec<KeyValue>,
    revision: i64,
    watch: Watch,
}

/// A fingerprint of the version of each key that has a value.
#[derive(Default)]
struct Known(BTreeMap<Bytes, u64>);

impl Changes {
    /// Begins at the revision of the request.
    pub(super) async fn watch(
        client: Client,
        request: WatchCreateRequest,
    ) -> Result<Changes, Error> {
        let watch = client.watch(request.clone()).await?;

        Ok(Changes { client, request, watch, queue: VecDeque::new(), known: None })
    }

    /// Begins with a put for each present value. Without any, it begins with a delete of `key`, because
    /// the last value may have been deleted since an earlier watch.
    pub(super) async fn list_and_watch(
        client: Client,
        request: WatchCreateRequest,
        key: &str,
    ) -> Result<Changes, Error> {
        let Listing { pairs, revision, watch } =
            list(&client, &request, Error::is_compacted).await?;

        let mut events = Vec::from_iter(pairs.into_iter().map(put));
        if events.is_empty() {
            events.push(delete(key.to_owned().into(), revision));
        }

        let mut known = Known::default();
        events.iter().for_each(|event| known.apply(event));

        let countdown = (1..=events.len()).rev();
        let queue =
            events.into_iter().zip(countdown).map(|(event, initial)| Change { event, initial });
        Ok(Changes { client, request, watch, queue: queue.collect(), known: Some(known) })
    }

    /// Returns true if [`Changes::next`] would wait for the cluster.
    pub(super) fn is_drained(&self) -> bool {
        self.queue.is_empty()
    }

    /// Waits for the next change.
    pub(super) async fn next(&mut self) -> Result<Change, CliError> {
        loop {
            if let Some(change) = self.queue.pop_front() {
                return Ok(change);
            }

            for event in self.receive().await? {
                if let Some(known) = &mut self.known {
                    known.apply(&event);
                }
                self.queue.push_back(Change { event, initial: 0 });
            }
        }
    }

    /// Waits for further events. There may be none.
    async fn receive(&mut self) -> Result<Vec<Event>, CliError> {
        match (self.watch.next().await, &self.known) {
            (Ok(events), _) => Ok(events),
            (Err(WatchError::Interrupted(error)), _) => {
                tell(&format!("mokv: {error}; retrying"));
                Ok(Vec::new())
            }
            (Err(WatchError::Refused(error)), _) => Err(error.into()),
            (Err(end @ WatchError::Compacted { .. }), None) => {
                Err(CliError::Failed(end.to_string()))
            }
            (Err(WatchError::Compacted { .. }), Some(known)) => {
                tell(
                    "mokv: the next changes were compacted, or the cluster was rolled back; reporting \
                     the keys that differ now",
                );

                let may_pass =
                    |error: &Error| error.is_compacted() || Exit::from(error) == Exit::Unavailable;
                let listing = list(&self.client, &self.request, may_pass).await?;

                self.watch = listing.watch;
                Ok(known.difference(listing.pairs, listing.revision))
            }
        }
    }
}

/// Lists the keys of a watch, and starts over after each error that `may_pass`.
async fn list(
    client: &Client,
    request: &WatchCreateRequest,
    may_pass: fn(&Error) -> bool,
) -> Result<Listing, Error> {
    loop {
        match try_list(client, request).await {
            Err(error) if may_pass(&error) => tell(&format!("mokv: {error}; retrying")),
            listed => return listed,
        }
        sleep(RETRY_PAUSE).await;
    }
}

async fn try_list(client: &Client, request: &WatchCreateRequest) -> Result<Listing, Error> {
    let range =
        RangeRequest { range_end: request.range_end.clone(), ..RangeRequest::new(&request.key) };
    let mut pages = client.pages(range);
    let mut pairs = Vec::new();
    while let Some(page) = pages.next().await? {
        pairs.extend(page);
    }

    let revision = pages.revision();
    let watch = client.watch(request.clone().start_revision(revision + 1)).await?;

    // A watch may start at the compacted revision, and silently lack its deletes.
    client.range(RangeRequest::new(&request.key).at_revision(revision).count_only()).await?;

    Ok(Listing { pairs, revision: revision.cast_signed(), watch })
}

impl Known {
    fn apply(&mut self, event: &Event) {
        match &event.kv {
            // The key is copied, or it would keep the buffer of its whole response in memory.
            Some(pair) if !event.is_delete() => {
                self.0.insert(Bytes::copy_from_slice(&pair.key), fingerprint(pair))
            }
            _ => self.0.remove(event.key()),
        };
    }

    /// Returns the events that lead from this state to `pairs`, in the order of their revisions. `pairs`
    /// are sorted by key, and were read at `revision`.
    fn difference(&self, mut pairs: Vec<KeyValue>, revision: i64) -> Vec<Event> {
        let is_gone = |key: &&Bytes| pairs.binary_search_by(|pair| pair.key.cmp(key)).is_err();
        let gone = Vec::from_iter(self.0.keys().filter(is_gone).cloned());

        pairs.retain(|pair| self.0.get(&pair.key) != Some(&fingerprint(pair)));
        pairs.sort_by_key(|pair| pair.mod_revision);

        let deletes = gone.into_iter().map(|key| delete(key, revision));
        pairs.into_iter().map(put).chain(deletes).collect()
    }
}

/// Includes the value, because revisions repeat after a rollback.
fn fingerprint(pair: &KeyValue) -> u64 {
    let mut hasher = DefaultHasher::new();
    (pair.mod_revision, &pair.value).hash(&mut hasher);
    hasher.finish()
}

fn put(pair: KeyValue) -> Event {
    Event { r#type: EventType::Put.into(), kv: Some(pair), prev_kv: None }
}

fn delete(key: Bytes, revision: i64) -> Event {
    let pair = KeyValue { key, mod_revision: revision, ..KeyValue::default() };
    Event { r#type: EventType::Delete.into(), kv: Some(pair), prev_kv: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &'static str, value: &'static str, mod_revision: i64) -> KeyValue {
        KeyValue { key: key.into(), value: value.into(), mod_revision, ..KeyValue::default() }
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
            vec![added.clone(), pair("kept", "old", 2), rewritten.clone(), rolled_back.clone()];

        assert_eq!(
            known.difference(present, 9),
            [put(rolled_back), put(rewritten), put(added), delete("gone".into(), 9)]
        );
    }
}
