//! Reads the source cluster for an archiver: one watch, the probes of the cluster's revision, and backups, all on the same connection.
//!
//! ```text
//!   watch ──> queue ──> look up the lease TTLs, in batches ──┐
//!   probes, auth fingerprint ────────────────────────────────┴──> events for the archiver
//! ```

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
use crate::backup::archive::{Base, Bucket, Events, Now, Source};
use crate::backup::{self, Inspected, Oversized};
use crate::cli::exit::{CliError, failed};
use crate::cli::file::{Paced, in_temporary_directory};

/// The interval between two probes (reads of the source's revision). Probes measure the lag, and detect a member that is cut off from its cluster.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The time for which a failed probe or lease lookup is retried. An election must not end the watch, because each new watch of etcd requires a new base backup.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a watch could not be opened. It limits the load from a wrong password, which a member must hash at each attempt.
const REFUSAL_PAUSE: Duration = Duration::from_millis(500);
/// The interval between two checks for changed users and quotas. It is long because each check adds an entry to etcd's Raft log.
const USERS_INTERVAL: Duration = Duration::from_secs(5);
/// The limits of the cache of lease TTLs: the number of leases, and the age in milliseconds. Entries must expire because a lease id can be granted again with another TTL.
const KNOWN_LEASES: (usize, u64) = (1 << 16, 60_000);
/// The maximum number of concurrent lease lookups.
const MAX_LEASE_CALLS: usize = 128;
/// The memory limit for revisions that the archiver has not taken yet. A larger revision is admitted once the queue is empty.
const QUEUE_BYTES: usize = 8 << 20;
/// The maximum number of revisions whose leases are looked up together.
const MAX_BATCH: usize = 1024;

/// A revision from the watch that is queued for the archiver.
pub(super) struct Arrival {
    pub(super) time: Now,
    pub(super) revision: (u64, Events),
    _memory: OwnedSemaphorePermit,
}

/// An event from the source cluster, which the driver passes to the archiver.
pub(super) enum News {
    Opened(FeedSource, Source),
    /// A batch of revisions, and the TTLs of the leases that they use.
    Received(Vec<Arrival>, BTreeMap<i64, u64>),
    Probed {
        sent: Now,
        answered: Now,
        revision: u64,
    },
    Users(u64),
    Oversized(Oversized),
    Closed(Closed),
}

/// The reason why a watch ended.
pub(super) enum Closed {
    Compacted,
    Failed(CliError),
}

impl From<Error> for Closed {
    fn from(error: Error) -> Closed {
        Closed::Failed(error.into())
    }
}

/// Runs one watch and its probes, and sends their events to `news`. The last event reports why the watch ended.
pub(super) async fn follow(
    client: Client,
    from: Option<u64>,
    clock: Arc<dyn Bucket>,
    news: Sender<News>,
) {
    let Err(end) = async {
        let feed = client.feed(from.unwrap_or(0)).await;
        if feed.is_err() {
            sleep(REFUSAL_PAUSE).await;
        }

        let feed = feed?;
        let source = feed.source();
        let header = feed.header();
        let cluster = header.cluster_id;
        let revision = header.revision.cast_unsigned();
        let opened = Source { cluster, revision, has_random_id: source.is_mokv().await };
        let _ = news.send(News::Opened(source.clone(), opened)).await;

        let (queue, waiting) = unbounded_channel();
        let read = async {
            let Err(end) = tokio::select! {
                end = read_events(feed, &*clock, queue) => end,
                end = probe(&source, &*clock, &news) => end.map_err(Closed::from),
                never = ask_for_users(&source, &news) => Ok(never),
            };
            Ok(end)
        };

        // If the watch fails, drain the queue before reporting that: it may hold the last writes of a lost cluster.
        Err::<!, _>(tokio::try_join!(read, add_leases(&source, waiting, &news))?.0)
    }
    .await;
    let _ = news.send(News::Closed(end)).await;
}

async fn read_events(
    mut feed: Feed,
    clock: &dyn Bucket,
    queue: UnboundedSender<Arrival>,
) -> Result<!, Closed> {
    let memory = Arc::new(Semaphore::new(QUEUE_BYTES));
    let reserve = async |bytes: usize| {
        let permits = (bytes + size_of::<Arrival>()).min(QUEUE_BYTES) as u32;
        Arc::clone(&memory).acquire_many_owned(permits).await.expect("it is never closed")
    };
    loop {
        // Wait until a queued revision that takes the whole budget is consumed. It shares the buffer of its response, which cannot be reused for the next response until then.
        drop(reserve(0).await);
        let mut response = Events(feed.next_encoded().await.map_err(|end| match end {
            WatchError::Compacted { .. } => Closed::Compacted,
            WatchError::Interrupted(error) | WatchError::Refused(error) => error.into(),
            end => Closed::Failed(CliError::Failed(end.to_string())),
        })?);

        let time = now(clock);
        while let Some((revision, Events(bytes))) = response.take_revision() {
            let _memory = reserve(bytes.len()).await;
            // Copy a small revision, so that it does not keep the buffer of the whole response allocated.
            let bytes =
                if bytes.len() < QUEUE_BYTES { Bytes::copy_from_slice(&bytes) } else { bytes };
            let _ = queue.send(Arrival { time, revision: (revision, Events(bytes)), _memory });
        }
        if !response.0.is_empty() {
            return Err(Closed::Failed(failed!("it has sent an invalid event")));
        }
    }
}

/// Looks up the lease TTLs of the queued revisions, and sends both to the archiver, until the queue is closed and empty.
async fn add_leases(
    source: &FeedSource,
    mut queue: UnboundedReceiver<Arrival>,
    news: &Sender<News>,
) -> Result<(), Error> {
    let mut known = BTreeMap::new();
    let mut known_since_ms = 0;
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, MAX_BATCH).await > 0 {
        if known.len() > KNOWN_LEASES.0 || mono_ms() > known_since_ms + KNOWN_LEASES.1 {
            known = BTreeMap::new();
            known_since_ms = mono_ms();
        }

        let mut ids = BTreeSet::new();
        let mut oversized = None;
        for put in batch.iter().flat_map(|it| it.revision.1.iter()).filter(|it| it.version > 0) {
            ids.extend((put.lease != 0).then_some(put.lease));
            oversized = oversized.or_else(|| Oversized::of(&put.key, &put.value));
        }

        let began = Instant::now();
        while let Err(error) = look_up(source, &ids, &mut known).await {
            if queue.is_closed() {
                return Err(error);
            }
            pause_for_retry(began, error).await?;
        }

        if let Some(oversized) = oversized {
            let _ = news.send(News::Oversized(oversized)).await;
        }
        let leases = ids.into_iter().map(|id| (id, known[&id])).collect();
        let _ = news.send(News::Received(std::mem::take(&mut batch), leases)).await;
    }
    Ok(())
}

/// Looks up the TTL of each lease that `known` lacks or records as ended, and adds it there.
async fn look_up(
    source: &FeedSource,
    ids: &BTreeSet<i64>,
    known: &mut BTreeMap<i64, u64>,
) -> Result<(), Error> {
    let is_new = |id: &i64| known.get(id).is_none_or(|it| *it == 0);
    let new = Vec::from_iter(ids.iter().copied().filter(is_new));
    let ask = |id| async move { source.granted_ttl(id).await.map(|ttl_s| (id, ttl_s)) };

    let mut answers = stream::iter(new).map(ask).buffer_unordered(MAX_LEASE_CALLS);
    while let Some(answer) = answers.next().await {
        known.extend([answer?]);
    }
    Ok(())
}

/// Waits before the next attempt. Returns the error instead if it is about authentication or permissions, or if the retry timeout has passed.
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

async fn probe(source: &FeedSource, clock: &dyn Bucket, news: &Sender<News>) -> Result<!, Error> {
    loop {
        let began = Instant::now();
        let (sent, revision) = loop {
            match (now(clock), source.revision().await) {
                (sent, Ok(revision)) => break (sent, revision),
                (_, Err(error)) => pause_for_retry(began, error).await?,
            }
        };
        let _ = news.send(News::Probed { sent, answered: now(clock), revision }).await;
        sleep(PROBE_INTERVAL).await;
    }
}

/// Polls the fingerprint of the users and quotas. Failures are ignored: the probes detect a lost member, and the next base backup detects a missing permission.
async fn ask_for_users(source: &FeedSource, news: &Sender<News>) -> ! {
    loop {
        if let Ok(users) = users(source).await {
            let _ = news.send(News::Users(users)).await;
        }
        sleep(USERS_INTERVAL).await;
    }
}

/// Returns the value for [`Base::users`], which changes whenever the users, roles or quotas change.
///
/// The auth revision alone is not enough. Enabling access control does not raise it in etcd, and a change of the quotas does not either, since that would invalidate every JWT. So the enabled flag and a checksum of the quotas are mixed in. The result stays within the 48 bits that a number in an object's name may have.
async fn users(source: &FeedSource) -> Result<u64, Error> {
    let (status, quotas) = tokio::try_join!(source.auth_status(), source.quotas())?;
    let mut checksum = crc32fast::Hasher::new();
    for quota in &quotas {
        checksum.update(&quota.prefix);
        checksum.update(&quota.quota_bytes.to_le_bytes());
    }

    let count = status.map_or(0, |it| it.auth_revision << 1 | u64::from(it.enabled));
    Ok(count ^ u64::from(checksum.finalize()) << 16)
}

/// A downloaded backup: its description, its temporary file, and an example of a key that mökv cannot hold.
pub(super) type Download = (Base, File, Option<Oversized>);

/// Saves a backup in a temporary file, and verifies it.
pub(super) async fn download(
    source: FeedSource,
    clock: Arc<dyn Bucket>,
) -> Result<Download, CliError> {
    let unwritable = |error| CliError::Failed(in_temporary_directory(error).to_string());
    let mut file =
        temporary_file().map(Paced::new).map_err(|error| CliError::Failed(error.to_string()))?;

    let users = users(&source).await?;
    let mut backup = source.backup().await?;
    let time_ms = clock.now_ms();
    while let Some((bytes, _)) = backup.next().await? {
        // Write on another thread, so that a slow disk does not delay the watch and the log.
        let write = move || file.write_all(&bytes).map(|()| file);
        file = spawn_blocking(write).await.expect("a write does not panic").map_err(unwritable)?;
    }

    let file = file.file;
    let verify = move || backup::inspect(&file).map(|it| (it, file));
    let verified = spawn_blocking(verify).await.expect("a verification does not panic");
    let (Inspected { revision, compacted, oversized, .. }, file) =
        verified.map_err(|error| CliError::Failed(error.to_string()))?;
    Ok((Base { revision, time_ms, users, compacted, ..Base::default() }, file, oversized))
}
