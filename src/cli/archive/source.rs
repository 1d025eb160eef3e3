//! Reads the *source*, the cluster that an archiver copies: one watch, probes, and backups, all on
//! the same connection.
//!
//! A *probe* is a linearizable read of the cluster's revision. The *auth fingerprint* is a number
//! that changes with the users, roles and quotas. The watch does not report those, so a change
//! requires a new *base backup*, which is a full backup in the archive.
//!
//! ```text
//!   watch ──> queue ──> look up the lease TTLs, in batches ──┐
//!   probes, auth fingerprint ────────────────────────────────┴──> events for the archiver
//! ```
//!
//! Each key with a TTL has a *key lease* of its own, so there can be as many new leases as puts.
//! These are looked up with one call for a whole batch, which any member may answer.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use mokv_client::{Client, Error, Feed, FeedSource, WatchError};
use tokio::sync::mpsc::{Sender, UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::clock::{mono_ms, now};
use super::spool::temporary_file;
use crate::backup::archive::{
    ArchiveBucket, BaseBackup, ClockReading, EncodedEvents, SourceStatus,
};
use crate::backup::{self, BackupInspection, OversizedKey, may_be_key_lease};
use crate::cli::exit::{CliError, failed};
use crate::cli::file::{PacedFile, in_temporary_directory};

/// The interval between two probes (reads of the source's revision). Probes measure the lag, and
/// detect a member that is cut off from its cluster.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The time for which a failed read of the revision or of a lease is retried. An election must not
/// end the watch, because each new watch of etcd requires a new full backup.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a watch could not be opened. It limits the load from a wrong password, which a
/// member must hash at each attempt.
const OPEN_RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The interval between two checks for changed users and quotas. It is long because each check adds
/// an entry to etcd's Raft log.
const AUTH_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The number of leases above which the cache of their TTLs is cleared.
const TTL_CACHE_MAX_LEASES: usize = 1 << 16;
/// The age at which the cache of lease TTLs is cleared. Entries must expire because a lease id can
/// be granted again with another TTL.
const TTL_CACHE_MAX_AGE_MS: u64 = 60_000;
/// The maximum number of concurrent lease lookups.
const MAX_LEASE_CALLS: usize = 128;
/// The memory limit for revisions that the archiver has not taken yet. A larger revision is
/// admitted once the queue is empty.
const QUEUE_BYTES: usize = 8 << 20;
/// The maximum number of revisions whose leases are looked up together. Each batch takes a round
/// trip to the source, so this also limits the rate of revisions.
const MAX_BATCH: usize = 8 << 10;

/// A revision from the watch that is queued for the archiver.
pub(super) struct ReceivedRevision {
    pub(super) time: ClockReading,
    pub(super) revision: (u64, EncodedEvents),
    _memory: OwnedSemaphorePermit,
}

/// The results of looking up the leases that a batch of revisions uses, by lease id.
#[derive(Default)]
pub(super) struct BatchLeases {
    /// The TTL in seconds, or 0 if the lease has ended.
    pub(super) ttls: BTreeMap<i64, u64>,
    /// The earliest time at which a key lease can expire, or 0 if it has ended or is ordinary.
    pub(super) key_lease_ends_ms: BTreeMap<i64, u64>,
}

/// Looks up the leases of the revisions from one watch.
struct LeaseLookup<'a> {
    client: &'a Client,
    source: &'a FeedSource,
    clock: &'a dyn ArchiveBucket,
    /// False for etcd, which has no key leases.
    is_mokv: bool,
    /// The TTLs of ordinary leases. Key leases are not cached, because each put can change their
    /// end.
    ttl_cache: BTreeMap<i64, u64>,
    cache_since_ms: u64,
}

/// A message from the task that watches the archived cluster to the main loop of
/// `mokv archive run`, which passes it on to the archiver state machine.
pub(super) enum ArchiverEvent {
    Opened(FeedSource, SourceStatus),
    /// A batch of revisions, and the leases that they use.
    Received(Vec<ReceivedRevision>, BatchLeases),
    Probed {
        sent: ClockReading,
        received: ClockReading,
        revision: u64,
    },
    AuthFingerprint(u64),
    Oversized(OversizedKey),
    SourceWatchEnd(SourceWatchEnd),
}

/// The reason why a watch ended.
pub(super) enum SourceWatchEnd {
    Compacted,
    Failed(CliError),
}

impl From<Error> for SourceWatchEnd {
    fn from(error: Error) -> SourceWatchEnd {
        SourceWatchEnd::Failed(error.into())
    }
}

/// Runs one watch and its probes, and sends their events to `events`. The last event reports why
/// the watch ended.
pub(super) async fn run_watch(
    client: Client,
    from: Option<u64>,
    clock: Arc<dyn ArchiveBucket>,
    events: Sender<ArchiverEvent>,
) {
    let Err(end) = async {
        let feed = client.feed(from.unwrap_or(0)).await;
        if feed.is_err() {
            sleep(OPEN_RETRY_PAUSE).await;
        }

        let feed = feed?;
        let source = feed.source();
        let header = feed.header();
        let cluster = header.cluster_id;
        let revision = header.revision.cast_unsigned();
        let is_mokv = source.is_mokv().await;
        let opened = SourceStatus { cluster, revision, has_random_id: is_mokv };
        let _ = events.send(ArchiverEvent::Opened(source.clone(), opened)).await;

        let (queue, waiting) = unbounded_channel();
        let read = async {
            let Err(end) = tokio::select! {
                end = read_events(feed, &*clock, queue) => end,
                end = probe(&source, &*clock, &events) => end.map_err(SourceWatchEnd::from),
                never = poll_auth_fingerprint(&source, &events) => Ok(never),
            };
            Ok(end)
        };

        let lookup = LeaseLookup {
            client: &client,
            source: &source,
            clock: &*clock,
            is_mokv,
            ttl_cache: BTreeMap::new(),
            cache_since_ms: 0,
        };

        // If the watch fails, drain the queue before reporting that: it may hold the last writes of
        // a lost cluster.
        Err::<!, _>(tokio::try_join!(read, add_leases(lookup, waiting, &events))?.0)
    }
    .await;
    let _ = events.send(ArchiverEvent::SourceWatchEnd(end)).await;
}

/// Splits the watch's responses into revisions, and queues them within the memory limit, until the
/// watch ends.
async fn read_events(
    mut feed: Feed,
    clock: &dyn ArchiveBucket,
    queue: UnboundedSender<ReceivedRevision>,
) -> Result<!, SourceWatchEnd> {
    let memory = Arc::new(Semaphore::new(QUEUE_BYTES));
    let reserve = async |bytes: usize| {
        let permits = (bytes + size_of::<ReceivedRevision>()).min(QUEUE_BYTES) as u32;
        Arc::clone(&memory).acquire_many_owned(permits).await.expect("it is never closed")
    };
    loop {
        // A very large revision takes the whole memory budget, and still refers to the buffer of
        // its response. Wait until the archiver has taken it, so that the next response can reuse
        // that buffer.
        drop(reserve(0).await);
        let mut response = EncodedEvents(feed.next_encoded().await.map_err(|end| match end {
            WatchError::Compacted { .. } => SourceWatchEnd::Compacted,
            WatchError::Interrupted(error) | WatchError::Refused(error) => error.into(),
            end => SourceWatchEnd::Failed(CliError::Failed(end.to_string())),
        })?);

        let time = now(clock);
        while let Some((revision, EncodedEvents(bytes))) = response.take_revision() {
            let _memory = reserve(bytes.len()).await;
            // Copy a small revision, so that it does not keep the buffer of the whole response
            // allocated.
            let bytes =
                if bytes.len() < QUEUE_BYTES { Bytes::copy_from_slice(&bytes) } else { bytes };
            let _ = queue.send(ReceivedRevision {
                time,
                revision: (revision, EncodedEvents(bytes)),
                _memory,
            });
        }
        if !response.0.is_empty() {
            return Err(SourceWatchEnd::Failed(failed!("it has sent an invalid event")));
        }
    }
}

/// Looks up the lease TTLs of the queued revisions, and sends both to the archiver, until the queue
/// is closed and empty.
async fn add_leases(
    mut lookup: LeaseLookup<'_>,
    mut queue: UnboundedReceiver<ReceivedRevision>,
    events: &Sender<ArchiverEvent>,
) -> Result<(), Error> {
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, MAX_BATCH).await > 0 {
        let mut ordinary = BTreeSet::new();
        let mut of_keys = BTreeSet::new();
        let mut oversized = None;
        for put in batch
            .iter()
            .flat_map(|arrival| arrival.revision.1.iter())
            .filter(|version| version.version > 0)
        {
            if lookup.is_mokv && may_be_key_lease(put.lease, put.mod_revision.cast_unsigned()) {
                of_keys.insert(put.lease);
            } else if put.lease != 0 {
                ordinary.insert(put.lease);
            }
            oversized = oversized.or_else(|| OversizedKey::of(&put.key, &put.value));
        }

        lookup.expire_cache();
        let began = Instant::now();
        let leases = loop {
            match lookup.look_up(&ordinary, &of_keys).await {
                Ok(leases) => break leases,
                Err(error) if queue.is_closed() => return Err(error),
                Err(error) => pause_for_retry(began, error).await?,
            }
        };

        if let Some(oversized) = oversized {
            let _ = events.send(ArchiverEvent::Oversized(oversized)).await;
        }
        let _ = events.send(ArchiverEvent::Received(std::mem::take(&mut batch), leases)).await;
    }
    Ok(())
}

impl LeaseLookup<'_> {
    /// Clears the cache if it is too large or too old.
    fn expire_cache(&mut self) {
        if self.ttl_cache.len() > TTL_CACHE_MAX_LEASES
            || mono_ms() > self.cache_since_ms + TTL_CACHE_MAX_AGE_MS
        {
            self.ttl_cache.clear();
            self.cache_since_ms = mono_ms();
        }
    }

    /// Returns the TTLs of all these leases, and the ends of those in `of_keys`.
    async fn look_up(
        &mut self,
        ordinary: &BTreeSet<i64>,
        of_keys: &BTreeSet<i64>,
    ) -> Result<BatchLeases, Error> {
        self.fill_cache(ordinary).await?;
        let ttls = ordinary.iter().map(|id| (*id, self.ttl_cache[id])).collect();
        let mut leases = BatchLeases { ttls, ..BatchLeases::default() };
        if of_keys.is_empty() {
            return Ok(leases);
        }

        let ids = Vec::from_iter(of_keys.iter().copied());
        let sent_ms = self.clock.now_ms();
        let found = self.client.lease_ttls(&ids).await?;
        for (id, times) in ids.into_iter().zip(found) {
            leases.ttls.insert(id, times.as_ref().map_or(0, |times| times.granted.as_secs()));

            // Whole seconds repeat, and so compress better.
            let own = times.filter(|times| times.belongs_to_key);
            let ends_ms = own.map_or(0, |times| sent_ms + times.remaining.as_millis() as u64);
            leases.key_lease_ends_ms.insert(id, ends_ms / 1000 * 1000);
        }
        Ok(leases)
    }

    /// Looks up the TTL of each lease that the cache lacks or records as ended, and adds it there.
    async fn fill_cache(&mut self, ids: &BTreeSet<i64>) -> Result<(), Error> {
        let is_new = |id: &i64| self.ttl_cache.get(id).is_none_or(|cached_s| *cached_s == 0);
        let new = Vec::from_iter(ids.iter().copied().filter(is_new));
        let source = self.source;
        let ask = |id| async move { source.granted_ttl(id).await.map(|ttl_s| (id, ttl_s)) };

        let mut responses = stream::iter(new).map(ask).buffer_unordered(MAX_LEASE_CALLS);
        while let Some(response) = responses.next().await {
            self.ttl_cache.extend([response?]);
        }
        Ok(())
    }
}

/// Waits before the next attempt. Returns the error instead if it is about authentication or
/// permissions, or if the retry timeout has passed.
async fn pause_for_retry(began: Instant, error: Error) -> Result<(), Error> {
    if error.is_unauthenticated()
        || error.is_permission_denied()
        || began.elapsed() >= RETRY_TIMEOUT
    {
        return Err(error);
    }
    sleep(PROBE_INTERVAL).await;
    Ok(())
}

/// Reads the cluster's revision at regular intervals, and sends each result with the times around
/// the read. Returns only after a lasting failure.
async fn probe(
    source: &FeedSource,
    clock: &dyn ArchiveBucket,
    events: &Sender<ArchiverEvent>,
) -> Result<!, Error> {
    loop {
        let began = Instant::now();
        let (sent, revision) = loop {
            match (now(clock), source.revision().await) {
                (sent, Ok(revision)) => break (sent, revision),
                (_, Err(error)) => pause_for_retry(began, error).await?,
            }
        };
        let _ = events.send(ArchiverEvent::Probed { sent, received: now(clock), revision }).await;
        sleep(PROBE_INTERVAL).await;
    }
}

/// Polls the fingerprint of the users and quotas. Failures are ignored: the regular reads of the
/// revision detect a lost member, and the next backup detects a missing permission.
async fn poll_auth_fingerprint(source: &FeedSource, events: &Sender<ArchiverEvent>) -> ! {
    loop {
        if let Ok(auth_fingerprint) = auth_fingerprint(source).await {
            let _ = events.send(ArchiverEvent::AuthFingerprint(auth_fingerprint)).await;
        }
        sleep(AUTH_POLL_INTERVAL).await;
    }
}

/// Returns the value for [`BaseBackup::auth_fingerprint`], which changes whenever the users, roles
/// or quotas change.
///
/// The auth revision alone is not enough. Enabling access control does not raise it in etcd, and a
/// change of the quotas does not either, since that would invalidate every JWT. So the enabled flag
/// and a checksum of the quotas are mixed in. The result stays within the 48 bits that a number in
/// an object's name may have.
async fn auth_fingerprint(source: &FeedSource) -> Result<u64, Error> {
    let (status, quotas) = tokio::try_join!(source.auth_status(), source.quotas())?;
    let mut checksum = crc32fast::Hasher::new();
    for quota in &quotas {
        checksum.update(&quota.prefix);
        checksum.update(&quota.quota_bytes.to_le_bytes());
    }

    let count = status.map_or(0, |auth| auth.auth_revision << 1 | u64::from(auth.enabled));
    Ok(count ^ u64::from(checksum.finalize()) << 16)
}

/// A downloaded backup: its description, its temporary file, and an example of a key that mökv
/// cannot hold.
pub(super) type DownloadedBackup = (BaseBackup, File, Option<OversizedKey>);

/// Saves a backup in a temporary file, and verifies it.
pub(super) async fn download(
    source: FeedSource,
    clock: Arc<dyn ArchiveBucket>,
) -> Result<DownloadedBackup, CliError> {
    let unwritable = |error| CliError::Failed(in_temporary_directory(error).to_string());
    let mut file = temporary_file()
        .map(PacedFile::new)
        .map_err(|error| CliError::Failed(error.to_string()))?;

    let auth_fingerprint = auth_fingerprint(&source).await?;
    let mut backup = source.backup().await?;
    let time_ms = clock.now_ms();
    while let Some((bytes, _)) = backup.next().await? {
        // Write on another thread, so that a slow disk does not delay the watch and the log.
        let write = move || file.write_all(&bytes).map(|()| file);
        file = spawn_blocking(write).await.expect("a write does not panic").map_err(unwritable)?;
    }

    let file = file.file;
    let verify = move || backup::inspect(&file).map(|inspection| (inspection, file));
    let verified = spawn_blocking(verify).await.expect("a verification does not panic");
    let (BackupInspection { revision, compacted, oversized, .. }, file) =
        verified.map_err(|error| CliError::Failed(error.to_string()))?;
    Ok((
        BaseBackup { revision, time_ms, auth_fingerprint, compacted, ..BaseBackup::default() },
        file,
        oversized,
    ))
}
