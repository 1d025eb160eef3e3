//! Requests a backup, and chooses the member that sends it.
//!
//! A server sends a copy of its own store, even while it is partitioned from the cluster and its
//! data is stale. So the client first makes a linearizable read on the same connection: a member
//! that serves this read has applied every acknowledged write. The method needs only etcd's API.
//! [`Client::backup_stale`] skips the read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::metadata::AsciiMetadataValue;

use crate::attempts::MAX_RETRY_DELAY;
use crate::client::Client;
use crate::failure::{CallKind, Error};
use crate::list::MessageStream;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::etcdserverpb::{RangeRequest, SnapshotRequest, SnapshotResponse, StatusRequest};
use crate::request::{CallAttempt, MAX_RESPONSE_BYTES, etcd_kv_client};
use crate::transfer::AttemptTimeouts;

/// The latest store format that this release can restore. Each backup request announces it to the
/// server.
const STORE_FORMAT: u16 = 6;
/// The delay between the requests to two consecutive members. The followers are asked before the
/// leader, which has the most work.
const STAGGER_DELAY: Duration = Duration::from_millis(50);
const UNCONFIRMED: &str = "no member has confirmed that it has every acknowledged write";

/// A backup of the store, as the bytes of a file.
#[derive(Debug)]
pub struct Backup {
    pub(crate) messages: MessageStream<SnapshotResponse>,
    pub(crate) is_current: bool,
}

impl Backup {
    /// Returns the next bytes and an estimate of how many will follow, or `None` at the end.
    ///
    /// # Errors
    /// When the stream broke or stalled. The file is incomplete then.
    pub async fn next(&mut self) -> Result<Option<(Bytes, u64)>, Error> {
        Ok(self.messages.next().await?.map(|message| (message.blob, message.remaining_bytes)))
    }

    /// Returns whether the backup is known to have every write that was acknowledged before the
    /// call.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.is_current
    }

    /// Returns the address of the member that sends the backup.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.messages.addr
    }
}

impl Client {
    /// Takes a backup from a member that has applied every write which was acknowledged before the
    /// call.
    ///
    /// # Errors
    /// When no member reaches a quorum in time. [`Client::backup_stale`] needs no quorum.
    pub async fn backup(&self) -> Result<Backup, Error> {
        let deadline = Instant::now() + self.pool.options().timeout;
        self.discover_cluster().await?;
        Ok(Backup { messages: self.current_backup(deadline).await?, is_current: true })
    }

    /// Takes a backup from one of the client's endpoints, without a quorum. The backup may lack
    /// acknowledged writes. If there are several endpoints, the one with the newest data sends it.
    ///
    /// # Errors
    /// When no endpoint began to respond in time.
    pub async fn backup_stale(&self) -> Result<Backup, Error> {
        self.discover_cluster().await?;
        Ok(Backup { messages: self.newest_backup().await?, is_current: false })
    }

    /// Makes one call, which binds the client to a cluster, logs in, and fetches the member list.
    /// etcd does not serve that list, so its failure is ignored.
    async fn discover_cluster(&self) -> Result<(), Error> {
        let discover = |attempt| async move { Ok(self.fetch_members(attempt).await.ok()) };
        self.call(CallKind::Read, discover).await.map(drop)
    }

    /// Makes linearizable reads on all members concurrently, and returns the backup stream of the
    /// first member whose read succeeds.
    async fn current_backup(
        &self,
        deadline: Instant,
    ) -> Result<MessageStream<SnapshotResponse>, Error> {
        let backup_lock = Arc::new(Mutex::new(()));
        let mut tasks = JoinSet::new();
        let (error_sender, last_error) = watch::channel(String::new());

        for (position, addr) in (0..).zip(self.pool.addresses()) {
            let client = self.clone();
            let backup_lock = Arc::clone(&backup_lock);
            let error_sender = error_sender.clone();
            tasks.spawn(async move {
                sleep(STAGGER_DELAY * position).await;
                loop {
                    let open = |attempt| client.open_if_current(attempt, Arc::clone(&backup_lock));
                    match client.read_at(&addr, AttemptTimeouts::until(deadline), open).await {
                        Err(Error::Unavailable { message, .. }) => {
                            error_sender.send_replace(format!(": {message}"));
                        }
                        Err(error) if error.is_transient() => {}
                        result => return result,
                    }
                    sleep(MAX_RETRY_DELAY).await;
                }
            });
        }

        let mut error = None;
        while let Ok(Some(joined)) = timeout_at(deadline, tasks.join_next()).await {
            match joined.expect("a try does not panic") {
                Ok((messages, _guard)) => {
                    tasks.shutdown().await;
                    return Ok(messages);
                }
                Err(task_error) => error = Some(task_error),
            }
        }
        let message = format!("{UNCONFIRMED}{}", *last_error.borrow());
        Err(error.unwrap_or(Error::Unavailable { message, is_tls_failure: false }))
    }

    /// Makes a linearizable read, and then opens a backup stream on the same connection.
    ///
    /// The stream is opened under the lock, whose guard is returned, so that concurrent attempts do
    /// not start several backups.
    async fn open_if_current(
        &self,
        attempt: CallAttempt,
        backup_lock: Arc<Mutex<()>>,
    ) -> Result<(MessageStream<SnapshotResponse>, OwnedMutexGuard<()>), tonic::Status> {
        let key = Bytes::from_static(b"\0");
        let read =
            attempt.request(RangeRequest { key, count_only: true, ..RangeRequest::default() });
        let read = etcd_kv_client(attempt.channel.clone()).range(read).await?.into_inner();

        let guard = backup_lock.lock_owned().await;
        let transfer = attempt.channel.transfer.clone();
        let opened = transfer
            .with_idle_timeout(self.idle_timeout(CallKind::Read), self.open_backup(attempt));
        let messages =
            opened.await.ok_or_else(|| tonic::Status::unavailable("no backup began"))??;

        // A proxy may have routed the read and the backup to different members, so compare their
        // revisions. etcd's backup has no header, and cannot be checked.
        let sent = messages.first.as_ref().and_then(|message| message.header);
        if sent.zip(read.header).is_some_and(|(sent, read)| sent.revision < read.revision) {
            return Err(tonic::Status::unavailable("the backup is outdated"));
        }
        Ok((messages, guard))
    }

    /// Opens a backup stream on the seed endpoint that has applied the most, or on the next best
    /// one if that fails.
    async fn newest_backup(&self) -> Result<MessageStream<SnapshotResponse>, Error> {
        let limits = || AttemptTimeouts {
            idle_timeout: self.idle_timeout(CallKind::Read),
            deadline: Instant::now() + self.pool.options().timeout,
        };
        let query_progress = |addr: String| async move {
            let status = self.read_at(&addr, limits(), |attempt| async move {
                let request = attempt.request(StatusRequest {});
                Ok(MaintenanceClient::new(attempt.channel).status(request).await?.into_inner())
            });
            let status = status.await.ok();
            (
                status
                    .and_then(|status| Some((status.header?.revision, status.raft_applied_index))),
                addr,
            )
        };

        let mut members = join_all(self.pool.seeds().iter().cloned().map(query_progress)).await;
        members.sort_unstable();

        let mut first_error = None;
        for (_, addr) in members.iter().rev() {
            match self.read_at(addr, limits(), |attempt| self.open_backup(attempt)).await {
                Ok(opened) => return Ok(opened),
                Err(error) => _ = first_error.get_or_insert(error),
            }
        }
        Err(first_error.expect("a pool has a seed"))
    }

    /// Opens a backup stream on the member of this attempt, and waits for its first message.
    pub(crate) async fn open_backup(
        &self,
        attempt: CallAttempt,
    ) -> Result<MessageStream<SnapshotResponse>, tonic::Status> {
        let mut request = attempt.stream_request(SnapshotRequest {});
        let metadata = request.metadata_mut();
        metadata.insert("mokv-backup-format", AsciiMetadataValue::from_static("mokv"));
        metadata.insert("mokv-store-format", STORE_FORMAT.into());
        let client = MaintenanceClient::new(attempt.channel.clone());
        let stream = client.max_decoding_message_size(MAX_RESPONSE_BYTES).snapshot(request).await?;
        MessageStream::start(attempt, self.pool.options(), stream.into_inner()).await
    }
}
