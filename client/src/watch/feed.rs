//! A watch of all keys that stays on one member, for programs that copy a cluster.
//!
//! Unlike a [`Watch`](super::Watch), a feed never resumes elsewhere: it ends with its connection.
//! So its events, reads and backups all come from the same history, even if the cluster is restored
//! in the meantime.

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tonic::{Code, Status, Streaming};

use super::parts::{self, decode};
use super::{WatchError, probe, status_of_cancel_reason};
use crate::attempts::MAX_LOGINS;
use crate::backup::Backup;
use crate::client::Client;
use crate::failure::{AttemptFailure, CallKind, Error};
use crate::keys::Keys;
use crate::proto::api::kv_client::KvClient;
use crate::proto::etcdserverpb::auth_client::AuthClient;
use crate::proto::etcdserverpb::lease_client::LeaseClient;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{
    AuthStatusRequest, AuthStatusResponse, LeaseTimeToLiveRequest, ResponseHeader,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use crate::proto::mvccpb::Event;
use crate::proto::v1::admin_client::AdminClient;
use crate::proto::v1::{BrowseQuota, QuotasRequest};
use crate::request::CallAttempt;

/// The changes of all keys, from one member. Dropping it ends the watch.
pub struct Feed {
    header: ResponseHeader,
    responses: Streaming<Bytes>,
    source: FeedSource,
}

/// The fields of a `WatchResponse` that show that the watch has ended. Decoding only these skips
/// the events.
#[derive(Message)]
struct WatchCancelFields {
    #[prost(bool, tag = "4")]
    canceled: bool,
    #[prost(uint64, tag = "5")]
    compact_revision: u64,
    #[prost(string, tag = "6")]
    cancel_reason: String,
}

async fn receive(responses: &mut Streaming<Bytes>) -> Result<(WatchCancelFields, Bytes), Status> {
    let bytes =
        responses.message().await?.ok_or_else(|| Status::unavailable("the watch has ended"))?;
    Ok((decode(bytes.clone())?, bytes))
}

/// Makes calls to the member of a [`Feed`], on the feed's connection. A call is retried only if its
/// token has expired, after a new login on the same connection.
#[derive(Clone)]
pub struct FeedSource {
    client: Client,
    member: CallAttempt,
}

impl Client {
    /// Watches all keys on one member, from `start_revision` on, or from now on if that is 0. Each
    /// feed logs in separately.
    ///
    /// # Errors
    /// When no member created the watch in time, or the user may not read all keys.
    pub async fn feed(&self, start_revision: u64) -> Result<Feed, Error> {
        // Log in anew for each feed. A restored etcd does not reject a token from before the
        // restore: it blocks until it reaches the Raft index in that token.
        let client = self
            .login
            .as_ref()
            .map_or(self.clone(), |login| self.with_credentials(login.credentials.clone()));
        let open =
            |member| Feed::open(FeedSource { client: client.clone(), member }, start_revision);
        client.call(CallKind::Read, open).await
    }
}

impl Feed {
    async fn open(source: FeedSource, start_revision: u64) -> Result<Feed, Status> {
        let mut request = WatchCreateRequest::new(Keys::all()).start_revision(start_revision);
        let header = probe(&source.member, request.key.clone()).await?;
        if start_revision == 0 {
            request.start_revision = header.revision + 1;
        }
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) };
        let requests = tokio_stream::once(request).chain(tokio_stream::pending());
        let mut responses = parts::open(&source.member, requests).await?;
        match receive(&mut responses).await?.0 {
            WatchCancelFields { canceled: true, cancel_reason, .. } => {
                Err(status_of_cancel_reason(&cancel_reason))
            }
            _ => Ok(Feed { header, responses, source }),
        }
    }

    /// Returns the header of the linearizable read that was made just before the watch was created.
    #[must_use]
    pub fn header(&self) -> ResponseHeader {
        self.header
    }

    /// Returns a handle for calls to the member that serves this feed.
    #[must_use]
    pub fn source(&self) -> FeedSource {
        self.source.clone()
    }

    /// Waits for the events of one or more whole revisions. A partitioned member sends nothing and
    /// this call keeps waiting, so call [`FeedSource::revision`] regularly to detect that.
    ///
    /// # Errors
    /// When the feed has ended. After [`WatchError::Interrupted`], a new feed can resume.
    pub async fn next(&mut self) -> Result<Vec<Event>, WatchError> {
        loop {
            match decode::<WatchResponse>(self.next_encoded().await?) {
                Ok(response) if response.events.is_empty() => {}
                Ok(response) => return Ok(response.events),
                Err(status) => {
                    return Err(WatchError::Interrupted(self.source.record_failure(&status)));
                }
            }
        }
    }

    /// Waits for the next `WatchResponse`, and returns it still encoded. It contains only whole
    /// revisions, or no events. This saves memory: the decoded events of a large delete need five
    /// times as much.
    ///
    /// # Errors
    /// As for [`next`](Feed::next).
    pub async fn next_encoded(&mut self) -> Result<Bytes, WatchError> {
        let status = match receive(&mut self.responses).await {
            Ok((WatchCancelFields { compact_revision: revision @ 1.., .. }, _)) => {
                return Err(WatchError::Compacted { revision });
            }
            Ok((WatchCancelFields { canceled: true, cancel_reason, .. }, _)) => {
                status_of_cancel_reason(&cancel_reason)
            }
            Ok((_, bytes)) => return Ok(bytes),
            Err(status) => status,
        };
        Err(WatchError::Interrupted(self.source.record_failure(&status)))
    }
}

impl FeedSource {
    /// Returns the cluster's revision, by a linearizable read.
    ///
    /// # Errors
    /// When the member reaches no majority in time.
    pub async fn revision(&self) -> Result<u64, Error> {
        let read =
            |member: CallAttempt| async move { probe(&member, Bytes::from_static(&[0])).await };
        Ok(self.call(read).await?.revision.cast_unsigned())
    }

    /// Returns true if the member runs mökv. Returns false for etcd, or if the call fails.
    pub async fn is_mokv(&self) -> bool {
        let mut client = KvClient::new(self.member.channel.separate());
        let call = client.get_servers(self.member.stream_request(()));
        matches!(self.with_idle_timeout(call).await, Some(Ok(_)))
    }

    /// Returns the state of access control, or `None` if the server lacks this call, as etcd 3.4
    /// does.
    ///
    /// # Errors
    /// When the member does not respond in time, or rejects the user.
    pub async fn auth_status(&self) -> Result<Option<AuthStatusResponse>, Error> {
        self.call(|member| async move {
            let request = member.stream_request(AuthStatusRequest {});
            match AuthClient::new(member.channel).auth_status(request).await {
                Err(status) if status.code() == Code::Unimplemented => Ok(None),
                result => Ok(Some(result?.into_inner())),
            }
        })
        .await
    }

    /// Returns all quotas. A server without them, such as etcd, has none.
    ///
    /// # Errors
    /// When the member does not respond in time, or rejects the user.
    pub async fn quotas(&self) -> Result<Vec<BrowseQuota>, Error> {
        self.call(|member| async move {
            let request = member.stream_request(QuotasRequest::default());
            match AdminClient::new(member.channel).quotas(request).await {
                Err(status) if status.code() == Code::Unimplemented => Ok(Vec::new()),
                result => Ok(result?.into_inner().quotas),
            }
        })
        .await
    }

    /// Returns the time to live that a lease was granted, in seconds, or 0 if it is gone.
    ///
    /// # Errors
    /// When the member does not respond in time.
    pub async fn granted_ttl(&self, id: i64) -> Result<u64, Error> {
        let send = |member: CallAttempt| async move {
            let request = member.stream_request(LeaseTimeToLiveRequest { id, keys: false });
            LeaseClient::new(member.channel).lease_time_to_live(request).await
        };
        Ok(self.call(send).await?.into_inner().granted_ttl.try_into().unwrap_or(0))
    }

    /// Takes a backup of the member's store, which contains every revision that the feed has
    /// returned.
    ///
    /// # Errors
    /// When the member does not begin to respond in time, or rejects the user.
    pub async fn backup(&self) -> Result<Backup, Error> {
        self.revision().await?;
        let channel = &self.member.channel;
        let open =
            |member| self.client.open_backup(CallAttempt { channel: channel.clone(), ..member });
        let messages = self.call(open).await?;
        Ok(Backup { messages, is_current: true })
    }

    async fn call<T, Fut>(&self, send: impl Fn(CallAttempt) -> Fut) -> Result<T, Error>
    where
        Fut: Future<Output = Result<T, Status>>,
    {
        match self.with_idle_timeout(self.call_as_user(send)).await {
            Some(Ok(response)) => Ok(response),
            Some(Err(failure)) => {
                self.client.pool.start_cool_down(&self.member.addr);
                Err(failure.into_error(CallKind::Read))
            }
            None => Err(self.record_failure(&Status::unavailable("no answer in time"))),
        }
    }

    /// Waits for `call`. Returns `None` once neither the feed nor its backups have received data
    /// for the timeout.
    ///
    /// On a slow link, a response can be queued for many seconds behind the bytes of those streams,
    /// so their traffic extends the timeout. A partitioned member soon has nothing left to send, so
    /// it is still detected.
    async fn with_idle_timeout<F: Future>(&self, call: F) -> Option<F::Output> {
        self.member
            .channel
            .transfer
            .with_idle_timeout(self.client.pool.options().timeout, call)
            .await
    }

    async fn call_as_user<T, Fut>(
        &self,
        send: impl Fn(CallAttempt) -> Fut,
    ) -> Result<T, AttemptFailure>
    where
        Fut: Future<Output = Result<T, Status>>,
    {
        let to_failure = |status: Status| AttemptFailure::from_status(&self.member.addr, &status);
        let deadline = Instant::now() + self.client.pool.options().timeout;
        let with_token = |token| CallAttempt {
            channel: self.member.channel.separate(),
            token,
            deadline,
            ..self.member.clone()
        };

        let Some(login) = &self.client.login else {
            return send(with_token(None)).await.map_err(to_failure);
        };

        let mut invalid_session = None;
        let mut logins = 0;
        loop {
            let log_in = || async {
                login.credentials.exchange_for_token(with_token(None)).await.map_err(to_failure)
            };
            let session = login.session(invalid_session.as_ref(), log_in).await?;
            match send(with_token(session.token.clone())).await.map_err(to_failure) {
                Err(failure) if session.is_invalidated_by(&failure) && logins < MAX_LOGINS => {
                    invalid_session = Some(session);
                    logins += 1;
                }
                result => return result,
            }
        }
    }

    /// Converts `status` to an error, and makes the next feed prefer another member.
    fn record_failure(&self, status: &Status) -> Error {
        self.client.pool.start_cool_down(&self.member.addr);
        AttemptFailure::from_status(&self.member.addr, status).into_error(CallKind::Read)
    }
}
