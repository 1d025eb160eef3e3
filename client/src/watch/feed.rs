//! A watch of all keys that stays with one member, for programs that copy a cluster.
//!
//! Unlike a [`Watch`](super::Watch), a feed ends with its connection. So its events, its reads and its
//! backups all belong to one history, even if the cluster is restored meanwhile.

use bytes::Bytes;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{Stream, WatchError, probe, refusal};
use crate::backup::Backup;
use crate::client::Client;
use crate::failure::{Error, Failure, Intent};
use crate::keys::Keys;
use crate::proto::etcdserverpb::auth_client::AuthClient;
use crate::proto::etcdserverpb::lease_client::LeaseClient;
use crate::proto::etcdserverpb::{
    AuthStatusRequest, AuthStatusResponse, LeaseTimeToLiveRequest, ResponseHeader,
    WatchCreateRequest,
};
use crate::proto::mvccpb::Event;
use crate::tries::Try;

/// The changes of all keys, from one member. Dropping it ends the watch.
pub struct Feed {
    stream: Stream,
    source: FeedSource,
}

/// Makes calls on the connection of a [`Feed`]. It retries none.
#[derive(Clone)]
pub struct FeedSource {
    client: Client,
    member: Try,
}

impl Client {
    /// Watches all keys on one member, from `start_revision` on, or from now on if that is 0. Each feed
    /// has a login of its own.
    ///
    /// # Errors
    /// When no member created the watch in time, or the user may not read all keys.
    pub async fn feed(&self, start_revision: u64) -> Result<Feed, Error> {
        let request = WatchCreateRequest::new(Keys::all()).start_revision(start_revision);
        // A restored etcd does not refuse an earlier token, but waits for the index in it.
        let client = self
            .login
            .as_ref()
            .map_or(self.clone(), |it| self.with_credentials(it.credentials.clone()));
        let stream = client.call(Intent::Read, |this| Stream::open(this, request.clone())).await?;
        let source = FeedSource { client, member: stream.member.clone() };
        Ok(Feed { stream, source })
    }
}

impl Feed {
    /// Returns the header of a linearizable read that came just before the watch.
    #[must_use]
    pub fn header(&self) -> ResponseHeader {
        self.stream.header
    }

    /// Returns the member.
    #[must_use]
    pub fn source(&self) -> FeedSource {
        self.source.clone()
    }

    /// Waits for the events of one or more whole revisions. A member that is cut off sends nothing, so
    /// call [`FeedSource::revision`] regularly.
    ///
    /// # Errors
    /// When the feed has ended. After [`WatchError::Interrupted`], a new one can resume.
    pub async fn next(&mut self) -> Result<Vec<Event>, WatchError> {
        let status = loop {
            match self.stream.responses.message().await {
                Ok(Some(response)) if response.compact_revision > 0 => {
                    let revision = response.compact_revision.cast_unsigned();
                    return Err(WatchError::Compacted { revision });
                }
                Ok(Some(response)) if response.canceled => break refusal(&response.cancel_reason),
                Ok(Some(response)) if response.events.is_empty() => {}
                Ok(Some(response)) => return Ok(response.events),
                Ok(None) => break Status::unavailable("the watch has ended"),
                Err(status) => break status,
            }
        };
        Err(WatchError::Interrupted(self.source.failed(&status)))
    }
}

impl FeedSource {
    /// Returns the cluster's revision, by a linearizable read.
    ///
    /// # Errors
    /// When the member reaches no majority in time.
    pub async fn revision(&self) -> Result<u64, Error> {
        Ok(self
            .within_timeout(probe(&self.member, Bytes::from_static(&[0])))
            .await?
            .revision
            .cast_unsigned())
    }

    /// Returns the state of access control, or `None` if the server lacks this call, as etcd 3.4 does.
    ///
    /// # Errors
    /// When the member does not answer in time, or refuses the user.
    pub async fn auth_status(&self) -> Result<Option<AuthStatusResponse>, Error> {
        let request = self.member.stream_request(AuthStatusRequest {});
        self.within_timeout(async {
            match AuthClient::new(self.member.channel.clone()).auth_status(request).await {
                Err(status) if status.code() == Code::Unimplemented => Ok(None),
                answer => Ok(Some(answer?.into_inner())),
            }
        })
        .await
    }

    /// Returns the time to live that a lease was granted, in seconds, or 0 if it is gone.
    ///
    /// # Errors
    /// When the member does not answer in time.
    pub async fn granted_ttl(&self, id: i64) -> Result<u64, Error> {
        let request = self.member.stream_request(LeaseTimeToLiveRequest { id, keys: false });
        let mut client = LeaseClient::new(self.member.channel.clone());
        let found = self.within_timeout(client.lease_time_to_live(request)).await?;
        Ok(found.into_inner().granted_ttl.try_into().unwrap_or(0))
    }

    /// Copies the member's store, which has every revision that the feed has returned.
    ///
    /// # Errors
    /// When the member does not begin in time, or refuses the user.
    pub async fn backup(&self) -> Result<Backup, Error> {
        self.revision().await?;
        let messages = self.within_timeout(self.client.open_backup(self.member.clone())).await?;
        Ok(Backup { messages, is_current: true })
    }

    async fn within_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Error> {
        let answer = timeout(self.client.pool.options().timeout, call).await;
        let answer = answer.unwrap_or_else(|_| Err(Status::unavailable("no answer in time")));
        answer.map_err(|status| self.failed(&status))
    }

    /// Makes the next feed prefer another member.
    fn failed(&self, status: &Status) -> Error {
        self.client.pool.cool(&self.member.addr);
        Failure::judge(&self.member.addr, status).into_error(Intent::Read)
    }
}
