//! Keeps a copy of the keys with a prefix in memory. A task applies the updates of a [`Mirror`] to
//! it.

use std::collections::BTreeMap;

use bytes::Bytes;
use tokio::sync::watch::{Receiver, Sender, channel};

use crate::client::Client;
use crate::failure::Error;
use crate::keys::Keys;
use crate::proto::mvccpb::KeyValue;
use crate::watch::mirror::{Mirror, MirrorUpdate};

/// An in-memory copy of the keys with a prefix, which a background task keeps up to date. Reads are
/// local and make no call. Each read sees the keys as they were at a single revision, which may lag
/// slightly behind the cluster.
///
/// While the cache cannot follow the cluster, it keeps its keys, and [`Cache::error`] returns the
/// cause. If the cluster has lost its data and restarted empty, that error is [`Error::GoneBack`].
///
/// Clones share the copy. The task ends when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Cache {
    state: Receiver<CacheState>,
}

#[derive(Debug, Default)]
struct CacheState {
    pairs: BTreeMap<Bytes, KeyValue>,
    revision: u64,
    cluster_id: u64,
    error: Option<Error>,
}

impl Client {
    /// Reads the keys that begin with `prefix`, and follows their changes. After a compaction, an
    /// outage or a rollback of the cluster, the cache reads all keys again, and serves the old keys
    /// until then. It also keeps the old keys while a [rolled-back](Error::is_gone_back) cluster
    /// lacks most of them.
    ///
    /// # Errors
    /// When the first read fails. [`Cache::error`] returns later errors.
    pub async fn cache(&self, prefix: impl AsRef<[u8]>) -> Result<Cache, Error> {
        let mut mirror = self.mirror(Keys::prefix(prefix));
        let mut initial = CacheState::default();
        let update = mirror.next().await?;
        initial.apply(update, mirror.cluster_id());
        Ok(Cache::spawn(mirror, initial))
    }
}

impl Mirror {
    /// Returns a cache that this mirror fills, for a program that [continues a stored
    /// copy](Mirror::after). Does not wait: until the first list, the cache is empty, and its
    /// [revision](Cache::revision) is 0.
    ///
    /// # Panics
    /// When called outside a tokio runtime.
    #[must_use]
    pub fn into_cache(mut self) -> Cache {
        self.resend_all_keys();
        Cache::spawn(self, CacheState::default())
    }
}

impl Cache {
    fn spawn(mirror: Mirror, initial: CacheState) -> Cache {
        let (sender, state) = channel(initial);
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = follow(mirror, &sender) => {}
            }
        });
        Cache { state }
    }

    /// Returns a key with its value. The key includes the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<KeyValue> {
        self.state.borrow().pairs.get(key.as_ref()).cloned()
    }

    /// Returns all keys with their values, sorted by key. The values are shared, not copied.
    #[must_use]
    pub fn pairs(&self) -> Vec<KeyValue> {
        self.state.borrow().pairs.values().cloned().collect()
    }

    /// Returns the revision of the last change or full read of the cached keys. Writes of keys
    /// outside the prefix do not raise it.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.state.borrow().revision
    }

    /// Returns the id of the cluster from which the keys came, for [`Mirror::of_cluster`].
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        self.state.borrow().cluster_id
    }

    /// Returns the reason why the cache is not following the cluster, or `None` if it is. An outage
    /// is reported after [`Options::timeout`](crate::Options::timeout) plus a few seconds.
    #[must_use]
    pub fn error(&self) -> Option<Error> {
        self.state.borrow().error.clone()
    }

    /// Waits until the keys or [`Cache::error`] may have changed since the last call on this
    /// handle. Another error of the [same kind](Error::is_same_kind) does not count as a change.
    /// The call is cancel safe: cancelling it misses no change.
    pub async fn changed(&mut self) {
        if self.state.changed().await.is_err() {
            // The background task's runtime has shut down, so the cache will never change again.
            std::future::pending().await
        }
    }

    /// Waits until the cache contains the write with this revision, so that a program can read its
    /// own write.
    ///
    /// The write must have changed a key with the prefix. For any other revision, such as that of a
    /// delete that removed nothing, the call waits until the next change of the cached keys.
    pub async fn reached(&self, revision: u64) {
        let mut cache = self.clone();
        while cache.revision() < revision {
            cache.changed().await;
        }
    }
}

impl CacheState {
    fn apply(&mut self, update: MirrorUpdate, cluster_id: u64) {
        self.revision = update.revision;
        self.cluster_id = cluster_id;
        self.error = None;
        for event in update.events {
            if event.is_delete() {
                self.pairs.remove(event.key());
            } else if let Some(pair) = event.kv {
                self.insert(&pair);
            }
        }
    }

    /// Inserts a deep copy of `pair`. A shallow clone would keep the buffer of the whole response
    /// in memory.
    fn insert(&mut self, pair: &KeyValue) {
        let [key, value] = [&pair.key, &pair.value].map(|bytes| Bytes::copy_from_slice(bytes));
        self.pairs.insert(key.clone(), KeyValue { key, value, ..pair.clone() });
    }
}

/// Applies the mirror's updates and errors to the shared state. Never returns.
async fn follow(mut mirror: Mirror, sender: &Sender<CacheState>) {
    loop {
        match mirror.next().await {
            Ok(update) => sender.send_modify(|state| state.apply(update, mirror.cluster_id())),
            Err(error) => {
                // Forces a full read, whose success clears the error. A resumed watch would clear
                // it only at the next change of a key.
                mirror.relist();
                sender.send_if_modified(|state| {
                    let is_new =
                        !state.error.as_ref().is_some_and(|last| last.is_same_kind(&error));
                    state.error = Some(error);
                    is_new
                });
            }
        }
    }
}
