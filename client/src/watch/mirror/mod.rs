//! Follows the state of a range of keys, for programs that keep a copy of it.
//!
//! ```text
//!   list at revision R ──► report what differs ──► watch from R + 1 ──► report whole revisions
//!     ▲  ▲        │                                                             │
//!     │  └────────┘ the cluster was rolled back, and lacks most keys            │
//!     └─────────────────────── compacted, restored or rejected ─────────────────┘
//! ```
//!
//! A cluster that has lost its data must not erase the copies in its clients. [`known`] has the
//! rule that prevents it.

mod known;

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until};

use super::{RollbackDetector, Watch, WatchError};
use crate::attempts::MAX_RETRY_DELAY;
use crate::client::Client;
use crate::failure::Error;
use crate::keys::Keys;
use crate::proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use crate::proto::mvccpb::{Event, KeyValue};
use known::{HeldDeletes, KeyListing, KnownKeys};

/// The shortest delay before the keys are listed again after an error.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// If a list shows a rollback and is discarded, the next list waits this many times the duration of
/// that one. That bounds the load on the cluster.
const RELIST_BACKOFF_FACTOR: u32 = 4;

/// A source of the changes that keep a copy of a range of keys equal to the cluster's, even across
/// a compaction or a restore. It holds only the keys in memory. A [`Cache`](crate::Cache) also
/// holds their values.
#[derive(Debug)]
pub struct Mirror {
    client: Client,
    keys: Keys,
    with_previous: bool,
    holds_back_deletes: bool,
    /// The keys as of the last update that was returned.
    known: KnownKeys,
    /// The keys from before a rollback, while the deletes of the lost ones are held back.
    held_deletes: Option<HeldDeletes>,
    /// `None` if the next update has to list all keys.
    watch: Option<Watch>,
    /// The earliest time for the next list.
    list_at: Instant,
    /// The id of the cluster in the last list that was returned, or 0 before the first.
    listed_cluster_id: u64,
}

/// The changes that bring a copy to the cluster's state at one revision.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct MirrorUpdate {
    /// The revision of that state.
    pub revision: u64,
    /// The changes, in the order in which to apply them.
    pub events: Vec<Event>,
    /// True if the update comes from a full read of the keys, not from the watch. The events are
    /// then the puts of the keys that differ, sorted by key, and the deletes of the keys that are
    /// gone. They have no previous values, and the list of events may be empty.
    pub is_list: bool,
    /// An [`Error::GoneBack`] if the cluster was rolled back, and this full read [omits the
    /// deletes](Mirror::holding_back_deletes) of the lost keys.
    pub gone_back: Option<Error>,
}

impl Client {
    /// Follows the state of `keys`. Does no I/O: the first update lists them.
    #[must_use]
    pub fn mirror(&self, keys: impl Into<Keys>) -> Mirror {
        Mirror {
            client: self.clone(),
            keys: keys.into(),
            with_previous: false,
            holds_back_deletes: false,
            known: KnownKeys::default(),
            held_deletes: None,
            watch: None,
            list_at: Instant::now(),
            listed_cluster_id: 0,
        }
    }
}

impl Mirror {
    /// Adds the previous value to each watched event.
    #[must_use]
    pub fn with_previous(self) -> Mirror {
        Mirror { with_previous: true, ..self }
    }

    /// Makes the mirror keep following a cluster that [was rolled back](Error::GoneBack), and hold
    /// back only the deletes of the keys that the cluster has lost. Those deletes are delivered
    /// once half of the keys are back.
    ///
    /// This suits a program that acts on each key, such as a job queue. Until then, its copy is a
    /// mix of the old and the new state.
    #[must_use]
    pub fn holding_back_deletes(self) -> Mirror {
        Mirror { holds_back_deletes: true, ..self }
    }

    /// Continues from a copy that the program has stored at `revision`. `keys` are the keys of that
    /// copy that have no lease. The first update then puts all current keys, and deletes those of
    /// `keys` that are gone.
    #[must_use]
    pub fn after(mut self, revision: u64, keys: impl IntoIterator<Item = Bytes>) -> Mirror {
        self.known = KnownKeys::from_keys(revision, keys);
        self.held_deletes = None;
        self.relist();
        self
    }

    /// Sets the [cluster id](Mirror::cluster_id) that was stored with the copy. Call it after
    /// [`Mirror::after`]. Without the id, the mirror cannot detect a cluster that has lost its
    /// data, if that cluster has already passed and compacted the copy's revision.
    #[must_use]
    pub fn of_cluster(mut self, cluster_id: u64) -> Mirror {
        self.known.cluster_id = cluster_id;
        self
    }

    /// Returns the id of the cluster from which the last update or list came, or 0 before the
    /// first.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        self.listed_cluster_id
    }

    /// Sets whether an [`Error::GoneBack`] was in effect when the copy was stored. Call it after
    /// [`Mirror::after`]. Without it, a later compaction or restore can hide the rollback, and the
    /// mirror would then delete the lost keys from the copy.
    #[must_use]
    pub fn gone_back(mut self, has_gone_back: bool) -> Mirror {
        self.known.is_rolled_back = has_gone_back;
        self
    }

    /// Waits for the next changes. Cancelling the call loses no change.
    ///
    /// # Errors
    /// When no member serves the keys in time, a member rejects the read, or the cluster [was
    /// rolled back](Error::is_gone_back). The next call tries again, after a delay. An outage alone
    /// skips no change.
    pub async fn next(&mut self) -> Result<MirrorUpdate, Error> {
        if let Some(watch) = &mut self.watch {
            match watch.next().await {
                Ok(events) => {
                    let last = events.last().expect("a watch reports no empty batch");
                    return Ok(self.make_update(last.revision(), events));
                }
                Err(WatchError::Interrupted(error)) => return Err(error),
                Err(WatchError::Refused(error)) => {
                    self.list_after(RETRY_PAUSE);
                    return Err(error);
                }
                Err(WatchError::Compacted { .. }) => self.list_after(MAX_RETRY_DELAY),
            }
        }

        sleep_until(self.list_at).await;
        let began = Instant::now();
        self.list_and_watch().await.inspect_err(|error| {
            let backoff =
                if error.is_gone_back() { RELIST_BACKOFF_FACTOR } else { 0 } * began.elapsed();
            self.list_after(RETRY_PAUSE.max(backoff));
        })
    }

    /// Ends the watch, so that the next update lists all keys. A list always produces an update, so
    /// the caller sees when an outage has ended. A resumed watch stays quiet until a key changes.
    pub(crate) fn relist(&mut self) {
        self.watch = None;
    }

    /// Makes the next update a list that puts all keys.
    pub(crate) fn resend_all_keys(&mut self) {
        self.known.forget_values();
        self.relist();
    }

    /// Returns the current revision and all keys at that revision, for a program that does not wait
    /// for changes. It does not affect the updates of [`Mirror::next`].
    ///
    /// # Errors
    /// Those of [`Pages::next`](crate::Pages::next), and when the cluster [was rolled
    /// back](Error::is_gone_back).
    pub async fn list(&mut self) -> Result<(u64, Vec<KeyValue>), Error> {
        self.list_checked(RangeRequest::new(self.keys.clone())).await
    }

    /// Lists the keys as [`Mirror::list`] does, but without their values. A program whose copy does
    /// not fit into memory can then read the values in [pages](Client::pages) at that revision.
    ///
    /// # Errors
    /// Those of [`Mirror::list`].
    pub async fn list_keys(&mut self) -> Result<(u64, Vec<KeyValue>), Error> {
        self.list_checked(RangeRequest::new(self.keys.clone()).keys_only()).await
    }

    /// Lists the keys, and fails with [`Error::GoneBack`] if the result must not replace the copy.
    async fn list_checked(&mut self, request: RangeRequest) -> Result<(u64, Vec<KeyValue>), Error> {
        let list = self.read(request).await?;
        match self.known.check_rollback(&list, &self.client, &self.keys).await? {
            Some(gone_back) => Err(gone_back),
            None => {
                self.listed_cluster_id = list.cluster_id;
                Ok((list.revision, list.pairs))
            }
        }
    }

    async fn read(&self, request: RangeRequest) -> Result<KeyListing, Error> {
        let mut pages = self.client.pages(request);
        let mut pairs = Vec::new();
        while let Some(page) = pages.next().await? {
            pairs.extend(page);
        }
        Ok(KeyListing { revision: pages.revision(), cluster_id: pages.cluster_id(), pairs })
    }

    /// Lists all keys, starts a watch after that revision, and returns the difference from the last
    /// update.
    async fn list_and_watch(&mut self) -> Result<MirrorUpdate, Error> {
        let list = self.read(RangeRequest::new(self.keys.clone())).await?;
        let new_rollback = match self.known.check_rollback(&list, &self.client, &self.keys).await? {
            Some(gone_back) if !self.holds_back_deletes => return Err(gone_back),
            rollback => rollback,
        };
        let old_rollback = match &mut self.held_deletes {
            Some(held_deletes) => {
                held_deletes.copy.check_rollback(&list, &self.client, &self.keys).await?
            }
            None => None,
        };

        let revision = list.revision;
        let newest = list.pairs.iter().max_by_key(|pair| pair.mod_revision);
        let rollback_detector = RollbackDetector::of_list(revision, newest);
        let reached = rollback_detector.shared_revision();
        let request = WatchCreateRequest::new(self.keys.clone()).start_revision(revision + 1);
        let request = WatchCreateRequest { prev_kv: self.with_previous, ..request };
        let watch = self.client.watch_after(rollback_detector, request).await?;

        // Check that `revision` is still readable. Otherwise the watch may have started exactly at
        // the compacted revision, and would silently lack its deletes.
        self.client.range(self.count_request().at_revision(revision)).await?;

        // `self` is changed only after the last `await`, so that a cancelled call loses nothing.
        if let Some(held_deletes) = self.held_deletes.take_if(|_| old_rollback.is_none()) {
            held_deletes.merge_into(&mut self.known);
        }
        if new_rollback.is_some() {
            self.held_deletes =
                Some(HeldDeletes::begin(&mut self.known, &list, self.held_deletes.take()));
        }
        self.watch = Some(watch);
        self.known.highest_revision = reached;
        self.known.is_rolled_back = false;
        self.known.cluster_id = list.cluster_id;
        self.listed_cluster_id = list.cluster_id;

        let update = self.make_update(revision, self.known.difference(list));
        let gone_back = new_rollback.or(old_rollback).filter(|_| self.held_deletes.is_some());
        Ok(MirrorUpdate { is_list: true, gone_back, ..update })
    }

    /// Records `events` as delivered, and returns them as the update to `revision`. Appends the
    /// held-back deletes once half of the lost keys are back.
    fn make_update(&mut self, revision: u64, mut events: Vec<Event>) -> MirrorUpdate {
        for event in &events {
            if let Some(held_deletes) = &mut self.held_deletes {
                held_deletes.record_event(event, &self.known);
            }
            self.known.apply(event);
        }
        self.known.revision = revision;

        if let Some(held_deletes) =
            self.held_deletes.take_if(|held_deletes| held_deletes.should_release())
        {
            events.extend(held_deletes.into_deletes(&self.known));
        }
        MirrorUpdate { revision, events, is_list: false, gone_back: None }
    }

    fn list_after(&mut self, pause: Duration) {
        self.relist();
        self.list_at = Instant::now() + pause;
    }

    fn count_request(&self) -> RangeRequest {
        RangeRequest::new(self.keys.clone()).count_only()
    }
}
