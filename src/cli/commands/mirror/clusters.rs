//! Executes the calls and the streams of `mokv mirror` against the two clusters, and repeats them
//! during an outage.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mokv_client::{
    Client, Error, Event, KeyValue, Keys, RangeRequest, TxnRequest, WatchCreateRequest, WatchError,
};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::machine::messages::{
    ClusterPosition, InspectedKey, MirrorInput, MirrorStream, MirroredLease, RollbackQuery,
};
use crate::cli::bulk::request_window::CallLimiter;
use crate::cli::exit::{CliError, CliExitCode, warning};

/// The delay before a call is repeated during an outage, and before a lost stream is reported.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The minimum time between two warnings about the outage of one cluster.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of retries of a call once the mirror is stopping. A leader election causes
/// one failure, which should not fail the mirror.
const MAX_RETRIES_WHILE_STOPPING: u32 = 2;
/// If the watch delivers no event for this long, the mirror takes the revision of its last progress
/// notification. Its position thus advances while the mirrored keys are idle, and it is less likely
/// to fall behind a compaction.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The time to live in the target for a lease that has already ended in the source. It can be
/// short, because the deletes of its keys will arrive soon.
const ENDED_LEASE_TTL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(super) enum MirrorSide {
    Source,
    Target,
}

/// The mirrored keys in one cluster.
pub(super) struct MirrorCluster {
    pub(super) side: MirrorSide,
    pub(super) client: Client,
    pub(super) keys: Keys,
    pub(super) is_stopping: Cell<bool>,
    /// Limits the concurrent calls for single keys and leases.
    calls: CallLimiter,
    last_warning: Cell<Option<Instant>>,
}

pub(super) struct MirrorClusterPair {
    pub(super) source: MirrorCluster,
    pub(super) target: MirrorCluster,
}

fn is_outage(error: &Error) -> bool {
    CliExitCode::from(error) == CliExitCode::Unavailable
}

impl MirrorCluster {
    pub(super) fn new(side: MirrorSide, client: Client, prefix: &str) -> MirrorCluster {
        MirrorCluster {
            side,
            client,
            keys: Keys::prefix(prefix),
            is_stopping: Cell::new(false),
            calls: CallLimiter::default(),
            last_warning: Cell::new(None),
        }
    }

    /// Converts an error of this cluster. The usual advice names the flags of the target, so the
    /// source needs its own.
    pub(super) fn error(&self, error: Error) -> CliError {
        if self.side == MirrorSide::Target {
            return error.into();
        }

        let exit = CliExitCode::from(&error);
        let advice = match exit {
            CliExitCode::Unauthenticated => "; give a valid --from-user and its password",
            CliExitCode::Denied => "; give a --from-user who may read these keys",
            CliExitCode::Unavailable => {
                "; check --from, and for TLS --from-cacert, --from-cert and --from-key"
            }
            _ => "",
        };
        CliError::Advised { exit, cause: format!("the source: {error}"), advice: advice.to_owned() }
    }

    /// Repeats `call` for as long as it fails with an outage. Once the mirror is stopping, it does
    /// so only [`MAX_RETRIES_WHILE_STOPPING`] more times.
    pub(super) async fn with_retries<T>(
        &self,
        mut call: impl AsyncFnMut() -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut retry_count = 0;
        loop {
            match call().await {
                Err(error) if is_outage(&error) && retry_count < MAX_RETRIES_WHILE_STOPPING => {
                    retry_count += u32::from(self.is_stopping.get());
                    self.pause_after(&error).await;
                }
                result => return result,
            }
        }
    }

    /// Like [`MirrorCluster::with_retries`], for a call whose every other error ends the mirror.
    pub(super) async fn call<T>(
        &self,
        call: impl AsyncFnMut() -> Result<T, Error>,
    ) -> Result<T, CliError> {
        self.with_retries(call).await.map_err(|error| self.error(error))
    }

    async fn pause_after(&self, outage: &Error) {
        if self.last_warning.get().is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            self.last_warning.set(Some(Instant::now()));
            warning!("the {}: {outage}; retrying", self.side);
        }
        sleep(RETRY_PAUSE).await;
    }

    /// Counts a single key, once. This is the cheapest read that a user with access to only the
    /// prefix may make.
    pub(super) async fn probe(&self) -> Result<ClusterPosition, Error> {
        let first = RangeRequest::new(self.keys.clone()).key;
        let response = self.client.range(RangeRequest::new(first).count_only()).await?;
        let id = response.header.unwrap_or_default().cluster_id;
        Ok(ClusterPosition { id, revision: response.revision() })
    }

    pub(super) async fn position(&self) -> Result<ClusterPosition, CliError> {
        self.call(async || self.probe().await).await
    }

    pub(super) async fn get(
        &self,
        key: &[u8],
        with_value: bool,
    ) -> Result<Option<KeyValue>, CliError> {
        let request = RangeRequest { keys_only: !with_value, ..RangeRequest::new(key) };
        Ok(self.call(async || self.client.range(request.clone()).await).await?.kvs.pop())
    }

    /// Returns those of `revisions` that have put `key`, and are not compacted.
    pub(super) async fn revisions_that_put(
        &self,
        key: &str,
        revisions: BTreeSet<u64>,
    ) -> Result<BTreeSet<u64>, CliError> {
        let find = async |revision| {
            let request = RangeRequest::new(key).at_revision(revision).keys_only();
            match self.with_retries(async || self.client.range(request.clone()).await).await {
                Ok(response) => {
                    Ok(response.kvs.first().map(KeyValue::revision).filter(|put| *put == revision))
                }
                Err(error) if error.is_compacted() => Ok(None),
                Err(error) => Err(self.error(error)),
            }
        };
        Ok(self.calls.call_each(revisions, find).await?.into_iter().flatten().collect())
    }

    /// Sends a transaction that may be repeated.
    pub(super) async fn write_checkpoint(
        &self,
        request: TxnRequest,
    ) -> Result<MirrorInput, CliError> {
        self.call(async || self.client.txn(request.clone()).await)
            .await
            .map(MirrorInput::CheckpointWritten)
    }

    pub(super) async fn write(&self, batch: u64, request: TxnRequest) -> MirrorInput {
        let result = self.client.txn(request).await;
        if let Err(error) = &result
            && is_outage(error)
        {
            self.pause_after(error).await;
        }
        MirrorInput::Written { batch, result }
    }

    pub(super) async fn inspect(
        &self,
        batch: u64,
        keys: Vec<Bytes>,
        with_values: bool,
        mut leases: Vec<i64>,
    ) -> Result<MirrorInput, CliError> {
        let read = async |key: Bytes| {
            let pair = self.get(&key, with_values).await;
            pair.map(|pair| (key, pair))
        };
        let pairs = self.calls.call_each(keys, read).await?;

        let missing = pairs.iter().filter(|(_, pair)| pair.is_none()).map(|(key, _)| &**key);
        let missing = BTreeSet::from_iter(missing);
        let last_leases = self.call(async || self.last_leases(&missing).await).await?;
        leases.extend(BTreeSet::from_iter(last_leases.values().filter(|id| **id != 0)));
        let ended = self.look_up(&leases).await?.into_iter().filter(|(_, ttl_ms)| ttl_ms.is_none());
        let ended_leases = Vec::from_iter(ended.map(|(id, _)| id));

        let keys = pairs.into_iter().map(|(key, pair)| {
            let found = InspectedKey::new(pair, last_leases.get(&key).copied(), &ended_leases);
            (key, found)
        });
        Ok(MirrorInput::Inspected { batch, keys: keys.collect(), ended_leases })
    }

    /// Returns the lease that each of `keys` had before its last delete, if the history has that.
    async fn last_leases(&self, keys: &BTreeSet<&[u8]>) -> Result<BTreeMap<Bytes, i64>, Error> {
        let mut leases = BTreeMap::new();
        let Some((first, last)) = keys.first().zip(keys.last()) else { return Ok(leases) };
        let range = Keys::between(first, [last, &b"\0"[..]].concat());
        let request = WatchCreateRequest::new(range).deletes_only().with_previous();

        let mut history = self.client.history(request).await?;
        while let Some(next) = unless_compacted(history.next_part().await)? {
            let Some(events) = next else { return Ok(leases) };
            let versions = events.into_iter().filter_map(|event| event.prev_kv);
            let versions = versions.filter(|pair| keys.contains(&*pair.key));
            leases.extend(versions.map(|pair| (pair.key, pair.lease)));
        }

        // A compaction has overtaken the read, so a later delete may be lost.
        Ok(BTreeMap::new())
    }

    /// Returns the granted TTL of each lease in milliseconds, or `None` if it has ended.
    pub(super) async fn look_up(&self, ids: &[i64]) -> Result<Vec<(i64, Option<u64>)>, CliError> {
        let times = self.call(async || self.client.lease_ttls(ids).await).await?;
        let ttls =
            times.into_iter().map(|times| times.map(|times| times.granted.as_millis() as u64));
        Ok(ids.iter().copied().zip(ttls).collect())
    }

    pub(super) async fn renew_all(&self, ids: Vec<i64>) -> Result<MirrorInput, CliError> {
        let renew = async |id| Ok((id, self.call(async || self.renew(id).await).await?));
        self.calls.call_each(ids, renew).await.map(MirrorInput::LeasesChecked)
    }

    /// Returns the lease's TTL in milliseconds, or `None` if it has ended.
    async fn renew(&self, id: i64) -> Result<Option<u64>, Error> {
        match self.client.renew(id).await {
            Ok(lease) => Ok(Some(lease.ttl.as_millis() as u64)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Creates a lease, or renews it if it exists. Returns its TTL in milliseconds.
    async fn grant(&self, id: i64, ttl: Duration) -> Result<u64, Error> {
        let grant = async || Ok(self.client.grant_with_id(id, ttl).await?.ttl.as_millis() as u64);
        match grant().await {
            // If the renewal finds no lease, either the lease has just expired or the grant is
            // invalid for another reason. A second grant tells which.
            Err(Error::Invalid { .. }) => match self.renew(id).await? {
                Some(ttl_ms) => Ok(ttl_ms),
                None => grant().await,
            },
            granted => granted,
        }
    }

    /// Applies the client's rule for a rolled-back cluster to each key of `query`.
    pub(super) async fn check_rollback(
        &self,
        query: RollbackQuery,
    ) -> Result<MirrorInput, CliError> {
        let position = self.position().await?;
        let is_behind = position.revision < query.reached_revision;

        let is_lost = async |(key, revision): (Bytes, u64)| {
            let revision = if is_behind { query.reached_revision } else { revision };
            let mut copy =
                self.client.mirror(&key).after(revision, [key]).of_cluster(query.cluster_id);
            match self.with_retries(async || copy.list_keys().await).await {
                Ok(_) => Ok(false),
                Err(error) if error.is_gone_back() => Ok(true),
                Err(error) => Err(self.error(error)),
            }
        };
        let results = self.calls.call_each(query.keys, is_lost).await?;
        let lost_count = results.into_iter().filter(|is_lost| *is_lost).count();
        Ok(MirrorInput::SourceChecked { position, lost_count })
    }

    /// Sends the pages of a list to `sink`, and returns the input that ends the stream.
    async fn list(&self, request: RangeRequest, sink: &StreamSink) -> Result<MirrorInput, Error> {
        let mut pages = self.client.pages(request);
        loop {
            match self.with_retries(async || pages.next().await).await {
                Ok(Some(pairs)) => {
                    sink.send(MirrorInput::Page { pairs, total: pages.total() }).await
                }
                Ok(None) => return Ok(MirrorInput::StreamEnded(pages.revision())),
                Err(error) if error.is_compacted() => return Ok(MirrorInput::StreamLost),
                Err(error @ Error::Invalid { .. }) => {
                    let now = self.with_retries(async || self.probe().await).await?;
                    return (now.revision < pages.revision())
                        .then_some(MirrorInput::StreamLost)
                        .ok_or(error);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends the changes after a revision to `sink`, and returns the input that ends the stream.
    async fn history(&self, after: u64, sink: &StreamSink) -> Result<MirrorInput, Error> {
        let now = self.with_retries(async || self.probe().await).await?.revision;
        if now <= after {
            return Ok(if now == after {
                MirrorInput::StreamEnded(now)
            } else {
                MirrorInput::StreamLost
            });
        }

        let mut history = self
            .with_retries(async || self.client.history(self.changes_after(after)).await)
            .await?;
        loop {
            match self.with_retries(async || unless_compacted(history.next().await)).await? {
                Some(Some(events)) => sink.send_events(events).await,
                Some(None) => return Ok(MirrorInput::StreamEnded(history.revision())),
                None => return Ok(MirrorInput::StreamLost),
            }
        }
    }

    /// Sends the changes after a revision to `sink`, until the watch is lost.
    async fn watch(&self, after: u64, sink: &StreamSink) -> Result<MirrorInput, Error> {
        let mut watch =
            self.with_retries(async || self.client.watch(self.changes_after(after)).await).await?;
        loop {
            let next = async || match timeout(PROGRESS_INTERVAL, watch.next()).await {
                Ok(events) => unless_compacted(events),
                Err(_) => Ok(Some(Vec::new())),
            };
            let Some(events) = self.with_retries(next).await? else {
                return Ok(MirrorInput::StreamLost);
            };

            if !events.is_empty() {
                sink.send_events(events).await;
            } else if let Some(revision) = watch.progress() {
                sink.send(MirrorInput::Changes { events, revision }).await;
            }
        }
    }

    fn changes_after(&self, revision: u64) -> WatchCreateRequest {
        WatchCreateRequest::new(self.keys.clone()).start_revision(revision + 1)
    }
}

/// Converts the result of a watch to `None` if its next changes are gone.
fn unless_compacted<T>(result: Result<T, WatchError>) -> Result<Option<T>, Error> {
    match result {
        Ok(next) => Ok(Some(next)),
        Err(WatchError::Interrupted(error) | WatchError::Refused(error)) => Err(error),
        Err(_) => Ok(None),
    }
}

/// Receives the inputs of one stream. It is full while the state machine wants none.
pub(super) struct StreamSink(pub(super) mpsc::Sender<MirrorInput>);

impl StreamSink {
    async fn send(&self, input: MirrorInput) {
        self.0.send(input).await.expect("the driver drops a stream with its receiver");
    }

    async fn send_events(&self, events: Vec<Event>) {
        let revision = events.last().map_or(0, Event::revision);
        self.send(MirrorInput::Changes { events, revision }).await;
    }
}

impl MirrorClusterPair {
    pub(super) async fn grant_all(
        &self,
        leases: Vec<MirroredLease>,
    ) -> Result<MirrorInput, CliError> {
        let MirrorClusterPair { source, target } = self;
        let ttls =
            source.look_up(&Vec::from_iter(leases.iter().map(|lease| lease.source_id))).await?;

        let grant = async |(lease, (_, ttl_ms)): (MirroredLease, (i64, Option<u64>))| {
            let ttl = ttl_ms.map_or(ENDED_LEASE_TTL, Duration::from_millis);
            Ok((lease.id, target.call(async || target.grant(lease.id, ttl).await).await?))
        };
        target.calls.call_each(leases.into_iter().zip(ttls), grant).await.map(MirrorInput::Granted)
    }

    /// Sends all inputs of `stream` to `sink`.
    pub(super) async fn read(
        &self,
        stream: MirrorStream,
        sink: StreamSink,
    ) -> Result<(), CliError> {
        let is_target = matches!(stream, MirrorStream::TargetKeys { .. });
        let cluster = if is_target { &self.target } else { &self.source };
        let keys = RangeRequest::new(cluster.keys.clone());

        let last = match stream {
            MirrorStream::TargetKeys { with_values } => {
                cluster.list(RangeRequest { keys_only: !with_values, ..keys }, &sink).await
            }
            MirrorStream::SourceKeys { revision } => {
                cluster.list(keys.at_revision(revision), &sink).await
            }
            MirrorStream::History { after } => match cluster.history(after, &sink).await {
                Err(error) if error.is_permission_denied() => Ok(MirrorInput::HistoryDenied),
                last => last,
            },
            MirrorStream::Watch { after } => cluster.watch(after, &sink).await,
        };

        // The pause prevents a busy loop if a cluster compacts all the time.
        if matches!(last, Ok(MirrorInput::StreamLost)) {
            sleep(RETRY_PAUSE).await;
        }
        sink.send(last.map_err(|error| cluster.error(error))?).await;
        Ok(())
    }
}
