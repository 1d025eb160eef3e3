//! Implements the calls of `mokv mirror` against real clusters, and rewrites the key prefix between
//! them. The mirror copies keys from the *source* cluster to the *target* cluster.
//!
//! A *listing* reads all keys of the source at one revision. The mirror needs a new one whenever it
//! cannot read the next changes from the source's history. A *probe* is a minimal read, made only
//! to learn a cluster's id and revision.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use mokv_client::etcdserverpb::{RangeResponse, ResponseHeader, TxnResponse};
use mokv_client::{
    Client, Error, Event, KeyValue, Keys, RangeRequest, TxnRequest, WatchCreateRequest, WatchError,
};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::environment::{
    MirrorEnvironment, MirrorError, MirrorStream, SourceListing, SourceUpdate,
};
use super::ledger::MirroredChange;
use crate::cli::exit::{failed, note, warning};

/// If the watch on the source cluster delivers no event for this long, the mirror takes the
/// revision of the watch's last progress notification. Its position thus keeps advancing while the
/// mirrored keys are idle, and it is less likely to fall behind a compaction.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// When the mirror has to read all keys of the source cluster again, at least one in this many of
/// the keys that it has copied must still exist there. Otherwise it fails, instead of deleting the
/// missing keys in the target cluster.
///
/// This detects a source etcd that was rebuilt without its data. Such an etcd keeps its cluster id.
/// Once it has also compacted past the last revision that the mirror read, the missing keys are the
/// only sign of the loss.
const MIN_KEPT_DIVISOR: usize = 16;

pub(super) struct MirrorClusterPair {
    pub(super) source: MirrorCluster,
    pub(super) target: MirrorCluster,
    pub(super) started_at: Instant,
}

#[derive(Clone)]
pub(super) struct MirrorCluster {
    pub(super) client: Client,
    pub(super) prefix: Bytes,
    /// The cluster id at the start of the mirror. A different id later means that the cluster was
    /// replaced.
    pub(super) id: u64,
}

/// Replaces the prefix `from` by `to` at the start of a key.
#[derive(Clone)]
struct PrefixRewrite {
    from: Bytes,
    to: Bytes,
}

impl PrefixRewrite {
    fn rewrite_key(&self, key: Bytes) -> Bytes {
        let PrefixRewrite { from, to } = self;
        if from == to { key } else { [to, &key[from.len()..]].concat().into() }
    }

    fn to_put(&self, KeyValue { key, value, lease, .. }: KeyValue) -> MirroredChange {
        MirroredChange { key: self.rewrite_key(key), value: Some(value), lease }
    }

    fn to_update(&self, events: Vec<Event>) -> SourceUpdate {
        let revision = events.last().map_or(0, Event::revision);
        let change = |event: Event| {
            let revision = event.revision();
            let is_delete = event.is_delete();
            let put = self.to_put(event.kv.unwrap_or_default());
            (
                revision,
                if is_delete { MirroredChange { value: None, lease: 0, ..put } } else { put },
            )
        };
        SourceUpdate { changes: events.into_iter().map(change).collect(), revision }
    }
}

impl MirrorCluster {
    fn keys(&self) -> Keys {
        Keys::prefix(&self.prefix)
    }

    /// Counts a single key at `revision`, or at the latest revision if that is 0. This is the
    /// cheapest read that a user with access to only the prefix may make, and its response has the
    /// cluster's id and revision.
    pub(super) async fn probe(&self, revision: u64) -> Result<RangeResponse, Error> {
        let first = RangeRequest::new(self.keys()).key;
        self.client.range(RangeRequest::new(first).at_revision(revision).count_only()).await
    }

    fn check_id(&self, header: Option<ResponseHeader>, side: &str) -> Result<(), MirrorError> {
        (header.unwrap_or_default().cluster_id == self.id).ok_or_else(|| {
            MirrorError::Other(failed!("the {side}: the cluster has gone back or was replaced, since it has another id; nothing was deleted in the target"))
        })
    }

    /// Returns whether `error`, from a read at `revision`, means that the cluster no longer has
    /// that revision: it was compacted, or the cluster was rolled back to before it.
    async fn has_lost_revision(&self, revision: u64, error: &Error) -> bool {
        let is_ahead = async || self.probe(0).await.is_ok_and(|now| now.revision() < revision);
        error.is_compacted() || matches!(error, Error::Invalid { .. }) && is_ahead().await
    }

    /// Streams the keys below the prefix at `revision`, or at the latest revision if that is 0. A
    /// background task reads the next page while the caller processes the current one.
    fn pages(
        &self,
        revision: u64,
        wrap_error: fn(Error) -> MirrorError,
    ) -> MirrorStream<Vec<KeyValue>> {
        let cluster = self.clone();
        let (sender, mut receiver) = mpsc::channel(1);
        let mut pages = self.client.pages(RangeRequest::new(self.keys()).at_revision(revision));
        tokio::spawn(async move {
            // Reserve the channel's slot before reading, so that at most one page is buffered.
            while let Ok(permit) = sender.reserve().await {
                match pages.next().await {
                    Ok(None) => return,
                    Ok(Some(page)) => permit.send(Ok(page)),
                    Err(error) if cluster.has_lost_revision(pages.revision(), &error).await => {
                        permit.send(Err(MirrorError::NeedsRelist));
                    }
                    Err(error) => permit.send(Err(wrap_error(error))),
                }
            }
        });
        stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed_local()
    }
}

impl MirrorClusterPair {
    /// Returns the source's latest revision. Fails if the id of either cluster has changed since
    /// the start.
    pub(super) async fn probe(&self) -> Result<u64, MirrorError> {
        let (source, target) = tokio::join!(self.source.probe(0), self.target.probe(0));
        let source = source.map_err(MirrorError::Source)?;
        self.source.check_id(source.header, "source")?;
        self.target.check_id(target.map_err(MirrorError::Target)?.header, "target")?;
        Ok(source.revision())
    }

    fn prefix_rewrite(&self) -> PrefixRewrite {
        PrefixRewrite { from: self.source.prefix.clone(), to: self.target.prefix.clone() }
    }

    fn changes_after(&self, revision: u64) -> WatchCreateRequest {
        WatchCreateRequest::new(self.source.keys()).start_revision(revision + 1)
    }

    /// Converts the result of a read of the source at `revision`. If the source no longer has that
    /// revision, the error is [`MirrorError::NeedsRelist`].
    async fn map_source_read<T>(
        &self,
        revision: u64,
        read: Result<T, Error>,
    ) -> Result<T, MirrorError> {
        match read {
            Err(error) if self.source.has_lost_revision(revision, &error).await => {
                Err(MirrorError::NeedsRelist)
            }
            read => read.map_err(MirrorError::Source),
        }
    }

    /// Fails if the source no longer has `revision`. Call it after starting a watch: a watch that
    /// starts exactly at the compacted revision succeeds, but silently misses the deletes of that
    /// revision.
    async fn check_source_has(&self, revision: u64) -> Result<(), MirrorError> {
        self.map_source_read(revision, self.source.probe(revision).await).await.map(drop)
    }
}

impl From<WatchError> for MirrorError {
    fn from(error: WatchError) -> MirrorError {
        match error {
            WatchError::Interrupted(error) | WatchError::Refused(error) => {
                MirrorError::Source(error)
            }
            _ => MirrorError::NeedsRelist,
        }
    }
}

impl MirrorEnvironment for MirrorClusterPair {
    async fn list_source(
        &self,
        revision: u64,
        copied_keys: Vec<Bytes>,
    ) -> Result<SourceListing, MirrorError> {
        self.probe().await?;
        let MirrorCluster { client, prefix, .. } = &self.source;
        let (revision, key_count) = if copied_keys.is_empty() {
            let count = RangeRequest::new(self.source.keys()).count_only();
            let counted = client.range(count).await.map_err(MirrorError::Source)?;
            (counted.revision(), counted.count.cast_unsigned())
        } else {
            // Check that the source cluster still has enough of the keys that were copied from it.
            // If it has lost its data, the mirror would otherwise delete those keys in the target
            // cluster too. Keys with a lease count as well, although they come and go: a service
            // registry has no other keys, so it would be unprotected.
            let to_source = PrefixRewrite { from: self.target.prefix.clone(), to: prefix.clone() };
            let copied_keys =
                Vec::from_iter(copied_keys.into_iter().map(|key| to_source.rewrite_key(key)));
            let listed = client
                .mirror(self.source.keys())
                .after(revision, copied_keys.clone())
                .list_keys()
                .await;
            let (revision, keys) = self.map_source_read(revision, listed).await?;

            let is_kept = |key: &&Bytes| keys.binary_search_by(|pair| pair.key.cmp(key)).is_ok();
            let kept_count = copied_keys.iter().filter(is_kept).count();
            let copied_count = copied_keys.len();
            if kept_count < copied_count / MIN_KEPT_DIVISOR {
                return Err(MirrorError::Other(failed!(
                    "the source has only {kept_count} of the {copied_count} copied keys, and no history that shows their deletes, so it may \
                     have come back empty; nothing was deleted in the target; if the deletes were meant, start again with \
                     --further delete"
                )));
            }
            (revision, keys.len() as u64)
        };

        let prefix_rewrite = self.prefix_rewrite();
        let pages = self.source.pages(revision, MirrorError::Source);
        let pages = pages.map(move |page| {
            Ok(page?.into_iter().map(|pair| prefix_rewrite.to_put(pair)).collect())
        });
        Ok(SourceListing { revision, key_count, pages: pages.boxed_local() })
    }

    async fn history(&self, revision: u64) -> Result<MirrorStream<SourceUpdate>, MirrorError> {
        if self.probe().await? == revision {
            return Ok(stream::empty().boxed_local());
        }
        let history = match self.source.client.history(self.changes_after(revision)).await {
            Err(error) if error.is_permission_denied() => return Err(MirrorError::NoHistory),
            history => history.map_err(MirrorError::Source)?,
        };
        self.check_source_has(revision).await?;

        let updates = stream::unfold(Some((history, self.prefix_rewrite())), async |state| {
            let (mut history, prefix_rewrite) = state?;
            let update = match history.next().await {
                Ok(Some(events)) => Ok(prefix_rewrite.to_update(events)),
                Ok(None) => {
                    return Some((
                        Ok(SourceUpdate { changes: Vec::new(), revision: history.revision() }),
                        None,
                    ));
                }
                Err(error) => Err(error.into()),
            };
            Some((update, Some((history, prefix_rewrite))))
        });
        Ok(updates.boxed_local())
    }

    async fn watch(&self, revision: u64) -> Result<MirrorStream<SourceUpdate>, MirrorError> {
        let watch = self.source.client.watch(self.changes_after(revision)).await;
        let watch = watch.map_err(MirrorError::Source)?;
        self.check_source_has(revision).await?;

        let updates =
            stream::unfold((watch, self.prefix_rewrite()), async |(mut watch, prefix_rewrite)| {
                let update = loop {
                    match (timeout(PROGRESS_INTERVAL, watch.next()).await, watch.progress()) {
                        (Ok(events), _) => {
                            break events
                                .map(|batch| prefix_rewrite.to_update(batch))
                                .map_err(MirrorError::from);
                        }
                        (Err(_), Some(revision)) => {
                            break Ok(SourceUpdate { changes: Vec::new(), revision });
                        }
                        (Err(_), None) => {}
                    }
                };
                Some((update, (watch, prefix_rewrite)))
            });
        Ok(updates.boxed_local())
    }

    async fn source_ttl(&self, id: i64) -> Result<Option<Duration>, MirrorError> {
        match self.source.client.time_to_live(id, false).await {
            Ok(lease) => Ok(Some(Duration::from_secs(lease.granted_ttl.max(1).cast_unsigned()))),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(MirrorError::Source(error)),
        }
    }

    fn list_target(&self) -> MirrorStream<Vec<KeyValue>> {
        self.target.pages(0, MirrorError::Target)
    }

    async fn get(&self, request: RangeRequest) -> Result<Option<KeyValue>, MirrorError> {
        Ok(self.target.client.range(request).await.map_err(MirrorError::Target)?.kvs.pop())
    }

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, MirrorError> {
        self.target.client.txn(request).await.map_err(MirrorError::Target)
    }

    async fn grant(&self, id: i64, ttl: Duration) -> Result<Duration, MirrorError> {
        let grant = async || self.target.client.grant_with_id(id, ttl).await.map(|lease| lease.ttl);
        match grant().await {
            // The server rejects the grant as invalid if the lease already exists, so renew it
            // instead. If the renewal finds no lease, either the lease has just expired or the
            // request is invalid for another reason. A second grant succeeds in the first case, and
            // returns the error in the second.
            Err(Error::Invalid { .. }) => match self.renew(id).await? {
                Some(ttl) => Ok(ttl),
                None => grant().await.map_err(MirrorError::Target),
            },
            granted => granted.map_err(MirrorError::Target),
        }
    }

    async fn renew(&self, id: i64) -> Result<Option<Duration>, MirrorError> {
        match self.target.client.renew(id).await {
            Ok(lease) => Ok(Some(lease.ttl)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(MirrorError::Target(error)),
        }
    }

    fn now_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }

    async fn sleep(&self, time: Duration) {
        sleep(time).await;
    }

    fn note(&self, text: &str) {
        note!("{text}");
    }

    fn warn(&self, text: &str) {
        warning!("{text}");
    }
}
