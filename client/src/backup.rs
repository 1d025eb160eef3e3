//! Chooses the member that sends a backup.
//!
//! A server sends its own store, also while it is cut off. So the client first makes a linearizable
//! read on the same connection: the member that answers has applied every acknowledged write. This
//! needs nothing but etcd's API. If no member answers, the one with the newest data sends the backup.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::metadata::AsciiMetadataValue;

use crate::client::Client;
use crate::failure::{Error, Intent};
use crate::list::Messages;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::etcdserverpb::{RangeRequest, SnapshotRequest, SnapshotResponse, StatusRequest};
use crate::request::{MAX_RESPONSE_BYTES, Try, connect_etcd};
use crate::tries::LONGEST_PAUSE;

/// The latest store format of the backups that this release restores.
const STORE_FORMAT: u16 = 4;
/// The head start of each member over the next one. The leader has the most work, and comes late.
const HEAD_START: Duration = Duration::from_millis(50);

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
    /// Copies the store of a member that has every acknowledged write. If no member reaches a quorum in
    /// time, copies the newest store: see [`Backup::is_current`].
    ///
    /// # Errors
    /// When no member began to respond in time.
    pub async fn backup(&self) -> Result<Backup, Error> {
        let options = self.pool.options();
        // The rest of the time is for the two calls without a quorum.
        let rest = options.try_timeout.saturating_mul(2).min(options.timeout / 2);
        let quorum_limit = options.timeout - rest;
        // This chooses the cluster and logs in. etcd lists no members here.
        let meet = |this| async move { Ok(self.learn_members(this).await.ok()) };
        self.call(Intent::Read, meet).await?;
        Ok(match self.current_backup(Instant::now() + quorum_limit).await {
            Some(messages) => Backup { messages, is_current: true },
            None => Backup { messages: self.newest_backup().await?, is_current: false },
        })
    }

    /// Asks all members at once, and returns the backup of the first that reaches a quorum.
    async fn current_backup(&self, deadline: Instant) -> Option<Messages<SnapshotResponse>> {
        let (turn, mut tasks) = (Arc::new(Mutex::new(())), JoinSet::new());
        for (position, addr) in (0..).zip(self.pool.addresses()) {
            let (client, turn) = (self.clone(), Arc::clone(&turn));
            tasks.spawn(async move {
                sleep(HEAD_START * position).await;
                loop {
                    let open = |this| client.open_if_current(this, Arc::clone(&turn));
                    match client.try_at(&addr, deadline, open).await {
                        Ok(opened) => return Some(opened),
                        Err(error) if error.is_transient() => sleep(LONGEST_PAUSE).await,
                        Err(_) => return None,
                    }
                }
            });
        }
        while let Ok(Some(ended)) = timeout_at(deadline, tasks.join_next()).await {
            if let Ok(Some((messages, _turn))) = ended {
                tasks.shutdown().await;
                return Some(messages);
            }
        }
        None
    }

    /// Begins a backup after a linearizable read. Only the holder of `turn` begins one.
    async fn open_if_current(
        &self,
        this: Try,
        turn: Arc<Mutex<()>>,
    ) -> Result<(Messages<SnapshotResponse>, OwnedMutexGuard<()>), tonic::Status> {
        let key = Bytes::from_static(b"\0");
        let read = this.request(RangeRequest { key, count_only: true, ..RangeRequest::default() });
        let read = connect_etcd(this.channel.clone()).range(read).await?.into_inner();
        let turn = turn.lock_owned().await;
        let opened = timeout(self.pool.options().try_timeout, self.open_backup(this)).await;
        let messages = opened.map_err(|_| tonic::Status::unavailable("no backup began"))??;
        // A proxy may have sent the two calls to different members. etcd sends no header here.
        let sent = messages.first.as_ref().and_then(|message| message.header);
        if sent.zip(read.header).is_some_and(|(sent, read)| sent.revision < read.revision) {
            return Err(tonic::Status::unavailable("the backup is outdated"));
        }
        Ok((messages, turn))
    }

    /// Returns the backup of the member that has applied the most. Needs no quorum.
    async fn newest_backup(&self) -> Result<Messages<SnapshotResponse>, Error> {
        let deadline = || Instant::now() + self.pool.options().try_timeout;
        let ask = |addr: String| async move {
            let status = self.try_at(&addr, deadline(), |this| async move {
                let request = this.request(StatusRequest {});
                Ok(MaintenanceClient::new(this.channel).status(request).await?.into_inner())
            });
            let status = status.await.ok()?;
            Some((status.header?.revision, status.raft_applied_index, addr))
        };
        let answers = join_all(self.pool.addresses().into_iter().map(ask)).await;
        let mut members = Vec::from_iter(answers.into_iter().flatten());
        members.sort_unstable();
        for (.., addr) in members.iter().rev() {
            if let Ok(opened) = self.try_at(addr, deadline(), |this| self.open_backup(this)).await {
                return Ok(opened);
            }
        }
        self.call(Intent::Read, |this| self.open_backup(this)).await
    }

    pub(crate) async fn open_backup(
        &self,
        this: Try,
    ) -> Result<Messages<SnapshotResponse>, tonic::Status> {
        let mut request = this.stream_request(SnapshotRequest {});
        let metadata = request.metadata_mut();
        metadata.insert("mokv-backup-format", AsciiMetadataValue::from_static("mokv"));
        metadata.insert("mokv-store-format", STORE_FORMAT.into());
        let client = MaintenanceClient::new(this.channel);
        let stream = client.max_decoding_message_size(MAX_RESPONSE_BYTES).snapshot(request).await?;
        Messages::start(this.addr, self.pool.options().clone(), stream.into_inner()).await
    }
}
