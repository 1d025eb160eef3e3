//! Implements the calls of `mokv mirror` against real source and target clusters, and rewrites the key prefix between them.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use mokv_client::etcdserverpb::{RangeResponse, ResponseHeader, TxnResponse};
use mokv_client::{
    Client, Error, Event, KeyValue, Keys, RangeRequest, TxnRequest, WatchCreateRequest, WatchError,
};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::ledger::Change;
use super::sides::{Fault, Feed, Listing, Sides, Update};
use crate::cli::exit::{failed, note, warning};

/// If a watch delivers no event for this long, its progress revision is passed on as an empty update.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// When the mirror lists the source again, at least one in this many of the copied keys must still exist, rounded down. Otherwise the mirror fails instead of deleting them. An etcd that has lost its data keeps its cluster id, and once it has passed and compacted the mirror's revision, the missing keys are the only sign of the loss.
const KEPT_ONE_IN: usize = 16;

pub(super) struct Clusters {
    pub(super) source: Cluster,
    pub(super) target: Cluster,
    pub(super) began: Instant,
}

#[derive(Clone)]
pub(super) struct Cluster {
    pub(super) client: Client,
    pub(super) prefix: Bytes,
    /// The cluster id at the start of the mirror. A different id later means that the cluster was replaced.
    pub(super) id: u64,
}

/// Replaces the first prefix by the second at the start of a key.
#[derive(Clone)]
struct Renaming(Bytes, Bytes);

impl Renaming {
    fn key(&self, key: Bytes) -> Bytes {
        let Renaming(from, to) = self;
        if from == to { key } else { [to, &key[from.len()..]].concat().into() }
    }

    fn put(&self, KeyValue { key, value, lease, .. }: KeyValue) -> Change {
        Change { key: self.key(key), value: Some(value), lease }
    }

    fn update(&self, events: Vec<Event>) -> Update {
        let revision = events.last().map_or(0, Event::revision);
        let change = |event: Event| {
            let revision = event.revision();
            let is_delete = event.is_delete();
            let put = self.put(event.kv.unwrap_or_default());
            (revision, if is_delete { Change { value: None, lease: 0, ..put } } else { put })
        };
        Update { changes: events.into_iter().map(change).collect(), revision }
    }
}

impl Cluster {
    fn keys(&self) -> Keys {
        Keys::prefix(&self.prefix)
    }

    /// Counts a single key at `revision`, or at the latest revision if that is 0. This is the cheapest read that a user with access to only the prefix may make, and its response has the cluster's id and revision.
    pub(super) async fn probe(&self, revision: u64) -> Result<RangeResponse, Error> {
        let first = RangeRequest::new(self.keys()).key;
        self.client.range(RangeRequest::new(first).at_revision(revision).count_only()).await
    }

    fn check_id(&self, header: Option<ResponseHeader>, side: &str) -> Result<(), Fault> {
        (header.unwrap_or_default().cluster_id == self.id).ok_or_else(|| {
            Fault::Other(failed!("the {side}: the cluster has gone back or was replaced, since it has another id; nothing was deleted in the target"))
        })
    }

    /// Returns whether `error`, from a read at `revision`, means that the cluster no longer has that revision: it was compacted, or the cluster was rolled back to before it.
    async fn has_lost(&self, revision: u64, error: &Error) -> bool {
        let is_ahead = async || self.probe(0).await.is_ok_and(|now| now.revision() < revision);
        error.is_compacted() || matches!(error, Error::Invalid { .. }) && is_ahead().await
    }

    /// Streams the keys below the prefix at `revision`, or at the latest revision if that is 0. A background task reads the next page while the caller processes the current one.
    fn pages(&self, revision: u64, side: fn(Error) -> Fault) -> Feed<Vec<KeyValue>> {
        let cluster = self.clone();
        let (sender, mut receiver) = mpsc::channel(1);
        let mut pages = self.client.pages(RangeRequest::new(self.keys()).at_revision(revision));
        tokio::spawn(async move {
            // Reserve the channel's slot before reading, so that at most one page is buffered.
            while let Ok(permit) = sender.reserve().await {
                match pages.next().await {
                    Ok(None) => return,
                    Ok(Some(page)) => permit.send(Ok(page)),
                    Err(error) if cluster.has_lost(pages.revision(), &error).await => {
                        permit.send(Err(Fault::Lost));
                    }
                    Err(error) => permit.send(Err(side(error))),
                }
            }
        });
        stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed_local()
    }
}

impl Clusters {
    /// Returns the source's latest revision. Fails if the id of either cluster has changed since the start.
    pub(super) async fn probe(&self) -> Result<u64, Fault> {
        let (source, target) = tokio::join!(self.source.probe(0), self.target.probe(0));
        let source = source.map_err(Fault::Source)?;
        self.source.check_id(source.header, "source")?;
        self.target.check_id(target.map_err(Fault::Target)?.header, "target")?;
        Ok(source.revision())
    }

    fn renaming(&self) -> Renaming {
        Renaming(self.source.prefix.clone(), self.target.prefix.clone())
    }

    fn changes_after(&self, revision: u64) -> WatchCreateRequest {
        WatchCreateRequest::new(self.source.keys()).start_revision(revision + 1)
    }

    /// Converts the result of a read of the source at `revision`. If the source no longer has that revision, the error is [`Fault::Lost`].
    async fn of_revision<T>(&self, revision: u64, read: Result<T, Error>) -> Result<T, Fault> {
        match read {
            Err(error) if self.source.has_lost(revision, &error).await => Err(Fault::Lost),
            read => read.map_err(Fault::Source),
        }
    }

    /// Fails if the source no longer has `revision`. Call it after starting a watch: a watch that starts exactly at the compacted revision succeeds, but silently misses the deletes of that revision.
    async fn check_has(&self, revision: u64) -> Result<(), Fault> {
        self.of_revision(revision, self.source.probe(revision).await).await.map(drop)
    }
}

impl From<WatchError> for Fault {
    fn from(error: WatchError) -> Fault {
        match error {
            WatchError::Interrupted(error) | WatchError::Refused(error) => Fault::Source(error),
            _ => Fault::Lost,
        }
    }
}

impl Sides for Clusters {
    async fn list_source(&self, revision: u64, known: Vec<Bytes>) -> Result<Listing, Fault> {
        self.probe().await?;
        let Cluster { client, prefix, .. } = &self.source;
        let (revision, keys) = if known.is_empty() {
            let count = RangeRequest::new(self.source.keys()).count_only();
            let counted = client.range(count).await.map_err(Fault::Source)?;
            (counted.revision(), counted.count.cast_unsigned())
        } else {
            // Check that the source has not lost its data, by looking for the keys that were already copied. Include keys with a lease: a service registry has no others, and its subscribers depend on them.
            let back = Renaming(self.target.prefix.clone(), prefix.clone());
            let known = Vec::from_iter(known.into_iter().map(|key| back.key(key)));
            let listed =
                client.mirror(self.source.keys()).after(revision, known.clone()).list_keys().await;
            let (revision, keys) = self.of_revision(revision, listed).await?;

            let is_kept = |key: &&Bytes| keys.binary_search_by(|it| it.key.cmp(key)).is_ok();
            let kept = known.iter().filter(is_kept).count();
            let all = known.len();
            if kept < all / KEPT_ONE_IN {
                return Err(Fault::Other(failed!(
                    "the source has only {kept} of the {all} copied keys, and no history that shows their deletes, so it may \
                     have come back empty; nothing was deleted in the target; if the deletes were meant, start again with \
                     --further delete"
                )));
            }
            (revision, keys.len() as u64)
        };

        let renaming = self.renaming();
        let pages = self.source.pages(revision, Fault::Source);
        let pages =
            pages.map(move |page| Ok(page?.into_iter().map(|it| renaming.put(it)).collect()));
        Ok(Listing { revision, keys, pages: pages.boxed_local() })
    }

    async fn history(&self, revision: u64) -> Result<Feed<Update>, Fault> {
        if self.probe().await? == revision {
            return Ok(stream::empty().boxed_local());
        }
        let history = match self.source.client.history(self.changes_after(revision)).await {
            Err(error) if error.is_permission_denied() => return Err(Fault::NoHistory),
            history => history.map_err(Fault::Source)?,
        };
        self.check_has(revision).await?;

        let updates = stream::unfold(Some((history, self.renaming())), async |state| {
            let (mut history, renaming) = state?;
            let update = match history.next().await {
                Ok(Some(events)) => Ok(renaming.update(events)),
                Ok(None) => {
                    return Some((
                        Ok(Update { changes: Vec::new(), revision: history.revision() }),
                        None,
                    ));
                }
                Err(error) => Err(error.into()),
            };
            Some((update, Some((history, renaming))))
        });
        Ok(updates.boxed_local())
    }

    async fn watch(&self, revision: u64) -> Result<Feed<Update>, Fault> {
        let watch = self.source.client.watch(self.changes_after(revision)).await;
        let watch = watch.map_err(Fault::Source)?;
        self.check_has(revision).await?;

        let updates = stream::unfold((watch, self.renaming()), async |(mut watch, renaming)| {
            let update = loop {
                match (timeout(PROGRESS_INTERVAL, watch.next()).await, watch.progress()) {
                    (Ok(events), _) => {
                        break events.map(|it| renaming.update(it)).map_err(Fault::from);
                    }
                    (Err(_), Some(revision)) => break Ok(Update { changes: Vec::new(), revision }),
                    (Err(_), None) => {}
                }
            };
            Some((update, (watch, renaming)))
        });
        Ok(updates.boxed_local())
    }

    async fn source_ttl(&self, id: i64) -> Result<Option<Duration>, Fault> {
        match self.source.client.time_to_live(id, false).await {
            Ok(lease) => Ok(Some(Duration::from_secs(lease.granted_ttl.max(1).cast_unsigned()))),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(Fault::Source(error)),
        }
    }

    fn list_target(&self) -> Feed<Vec<KeyValue>> {
        self.target.pages(0, Fault::Target)
    }

    async fn get(&self, request: RangeRequest) -> Result<Option<KeyValue>, Fault> {
        Ok(self.target.client.range(request).await.map_err(Fault::Target)?.kvs.pop())
    }

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Fault> {
        self.target.client.txn(request).await.map_err(Fault::Target)
    }

    async fn grant(&self, id: i64, ttl: Duration) -> Result<Duration, Fault> {
        let grant = async || self.target.client.grant_with_id(id, ttl).await.map(|it| it.ttl);
        match grant().await {
            // The grant is invalid if the lease already exists, so renew it instead. If the renewal finds no lease, it has just expired or the request is really invalid; a second grant settles which.
            Err(Error::Invalid { .. }) => match self.renew(id).await? {
                Some(ttl) => Ok(ttl),
                None => grant().await.map_err(Fault::Target),
            },
            granted => granted.map_err(Fault::Target),
        }
    }

    async fn renew(&self, id: i64) -> Result<Option<Duration>, Fault> {
        match self.target.client.renew(id).await {
            Ok(lease) => Ok(Some(lease.ttl)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(Fault::Target(error)),
        }
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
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
