//! Requests a backup, and chooses the member that sends it.
//!
//! A server sends a copy of its own store, even while it is partitioned from the cluster and its data is stale. So the client first makes a linearizable read on the same connection: a member that serves this read has applied every acknowledged write. The method needs only etcd's API. [`Client::backup_stale`] skips the read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::metadata::AsciiMetadataValue;

use crate::client::Client;
use crate::failure::{Error, Intent};
use crate::list::Messages;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::etcdserverpb::{RangeRequest, SnapshotRequest, SnapshotResponse, StatusRequest};
use crate::request::{MAX_RESPONSE_BYTES, Try, connect_etcd};
use crate::transfer::TimeLimits;
use crate::tries::LONGEST_PAUSE;

/// The latest store format that this release can restore. Each backup request announces it to the server.
const STORE_FORMAT: u16 = 6;
/// The delay between the requests to two consecutive members. The followers are asked before the leader, which has the most work.
const HEAD_START: Duration = Duration::from_millis(50);
const UNCONFIRMED: &str = "no member has confirmed that it has every acknowledged write";

/// A backup of the store, as the bytes of a file.
#[derive(Debug)]
pub struct Backup {
    pub(crate) messages: Messages<SnapshotResponse>,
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

    /// Returns whether the backup is known to have every write that was acknowledged before the call.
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
    /// Takes a backup from a member that has applied every write which was acknowledged before the call.
    ///
    /// # Errors
    /// When no member reaches a quorum in time. [`Client::backup_stale`] needs no quorum.
    pub async fn backup(&self) -> Result<Backup, Error> {
        let deadline = Instant::now() + self.pool.options().timeout;
        self.meet_cluster().await?;
        Ok(Backup { messages: self.current_backup(deadline).await?, is_current: true })
    }

    /// Takes a backup from one of the client's endpoints, without a quorum. The backup may lack acknowledged writes. If there are several endpoints, the one with the newest data sends it.
    ///
    /// # Errors
    /// When no endpoint began to respond in time.
    pub async fn backup_stale(&self) -> Result<Backup, Error> {
        self.meet_cluster().await?;
        Ok(Backup { messages: self.newest_backup().await?, is_current: false })
    }

    /// Makes one call, which binds the client to a cluster, logs in, and fetches the member list. etcd does not serve that list, so its failure is ignored.
    async fn meet_cluster(&self) -> Result<(), Error> {
        let meet = |this| async move { Ok(self.learn_members(this).await.ok()) };
        self.call(Intent::Read, meet).await.map(drop)
    }

    /// Makes linearizable reads on all members concurrently, and returns the backup stream of the first member whose read succeeds.
    async fn current_backup(&self, deadline: Instant) -> Result<Messages<SnapshotResponse>, Error> {
        let turn = Arc::new(Mutex::new(()));
        let mut tasks = JoinSet::new();
        let (refusals, last_refusal) = watch::channel(String::new());

        for (position, addr) in (0..).zip(self.pool.addresses()) {
            let client = self.clone();
            let turn = Arc::clone(&turn);
            let refusals = refusals.clone();
            tasks.spawn(async move {
                sleep(HEAD_START * position).await;
                loop {
                    let open = |this| client.open_if_current(this, Arc::clone(&turn));
                    match client.try_at(&addr, TimeLimits::until(deadline), open).await {
                        Err(Error::Unavailable { message, .. }) => {
                            refusals.send_replace(format!(": {message}"));
                        }
                        Err(error) if error.is_transient() => {}
                        result => return result,
                    }
                    sleep(LONGEST_PAUSE).await;
                }
            });
        }

        let mut error = None;
        while let Ok(Some(ended)) = timeout_at(deadline, tasks.join_next()).await {
            match ended.expect("a try does not panic") {
                Ok((messages, _turn)) => {
                    tasks.shutdown().await;
                    return Ok(messages);
                }
                Err(refusal) => error = Some(refusal),
            }
        }
        let message = format!("{UNCONFIRMED}{}", *last_refusal.borrow());
        Err(error.unwrap_or(Error::Unavailable { message, is_tls_failure: false }))
    }

    /// Makes a linearizable read, and then opens a backup stream on the same connection.
    ///
    /// The stream is opened under the lock, whose guard is returned, so that concurrent attempts do not start several backups.
    async fn open_if_current(
        &self,
        this: Try,
        turn: Arc<Mutex<()>>,
    ) -> Result<(Messages<SnapshotResponse>, OwnedMutexGuard<()>), tonic::Status> {
        let key = Bytes::from_static(b"\0");
        let read = this.request(RangeRequest { key, count_only: true, ..RangeRequest::default() });
        let read = connect_etcd(this.channel.clone()).range(read).await?.into_inner();

        let turn = turn.lock_owned().await;
        let transfer = this.channel.transfer.clone();
        let opened = transfer.unless_silent(self.try_limit(Intent::Read), self.open_backup(this));
        let messages =
            opened.await.ok_or_else(|| tonic::Status::unavailable("no backup began"))??;

        // A proxy may have routed the read and the backup to different members, so compare their revisions. etcd's backup has no header, and cannot be checked.
        let sent = messages.first.as_ref().and_then(|message| message.header);
        if sent.zip(read.header).is_some_and(|(sent, read)| sent.revision < read.revision) {
            return Err(tonic::Status::unavailable("the backup is outdated"));
        }
        Ok((messages, turn))
    }

    /// Opens a backup stream on the seed endpoint that has applied the most, or on the next best one if that fails.
    async fn newest_backup(&self) -> Result<Messages<SnapshotResponse>, Error> {
        let limits = || TimeLimits {
            silence: self.try_limit(Intent::Read),
            deadline: Instant::now() + self.pool.options().timeout,
        };
        let ask = |addr: String| async move {
            let status = self.try_at(&addr, limits(), |this| async move {
                let request = this.request(StatusRequest {});
                Ok(MaintenanceClient::new(this.channel).status(request).await?.into_inner())
            });
            let status = status.await.ok();
            (status.and_then(|it| Some((it.header?.revision, it.raft_applied_index))), addr)
        };

        let mut members = join_all(self.pool.seeds().iter().cloned().map(ask)).await;
        members.sort_unstable();

        let mut first_error = None;
        for (_, addr) in members.iter().rev() {
            match self.try_at(addr, limits(), |this| self.open_backup(this)).await {
                Ok(opened) => return Ok(opened),
                Err(error) => _ = first_error.get_or_insert(error),
            }
        }
        Err(first_error.expect("a pool has a seed"))
    }

    /// Opens a backup stream on the member of this attempt, and waits for its first message.
    pub(crate) async fn open_backup(
        &self,
        this: Try,
    ) -> Result<Messages<SnapshotResponse>, tonic::Status> {
        let mut request = this.stream_request(SnapshotRequest {});
        let metadata = request.metadata_mut();
        metadata.insert("mokv-backup-format", AsciiMetadataValue::from_static("mokv"));
        metadata.insert("mokv-store-format", STORE_FORMAT.into());
        let client = MaintenanceClient::new(this.channel.clone());
        let stream = client.max_decoding_message_size(MAX_RESPONSE_BYTES).snapshot(request).await?;
        Messages::start(this, self.pool.options(), stream.into_inner()).await
    }
}
