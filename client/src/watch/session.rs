//! Reads a watch on one member, and notices when that member fails.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::parts::{self, Undecoded};
use super::release::Release;
use super::sentinel::Sentinel;
use super::{WatchError, probe, refusal};
use crate::failure::{Failure, Intent};
use crate::keys::Keys;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use crate::request::Try;

/// The time without a response after which a member is probed.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The number of probes that other members may answer while a stream owes its progress. It doubles with each
/// stream that is left so, because a member that is busy with a large revision looks the same.
pub(super) const PATIENCE: u32 = 2;
/// The time without a response after which a history asks for its progress again. etcd drops such a request
/// while a watch is behind, and serves those watches at this interval.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

const PROGRESS_REQUEST: WatchRequest =
    WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) };

/// A watch on one member.
pub(super) struct Session {
    pub(super) member: Try,
    pub(super) release: Release,
    /// The id of the member that has created the watch.
    member_id: u64,
    /// The id of the watch in its stream.
    pub(super) watch_id: i64,
    /// The header of a linearizable read just before the creation.
    pub(super) header: ResponseHeader,
    pub(super) start_revision: i64,
    /// The cluster lacks changes that the reader has seen.
    pub(super) has_gone_back: bool,
    pub(super) ending: Ending,
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<Bytes>,
    undecoded: Undecoded,
}

/// The sign that a session has sent all past events.
pub(super) enum Ending {
    /// It is no history, and needs none.
    Never,
    /// The answer to a progress request.
    Progress,
    /// An event of the last revision. The session has the events of all keys: see [`history`](super::history).
    LastEvent,
    /// The event of this revision, which has put the present value of the only key.
    LastPut(i64),
    Sentinel(Sentinel),
}

impl Ending {
    /// Returns the request that makes a quiet stream respond. `is_unconfirmed` says that another member has
    /// answered its probe.
    fn prompt(&self, release: Release, is_unconfirmed: bool) -> Option<WatchRequest> {
        match self {
            Ending::Never | Ending::Progress if !release.sends_progress_early() => {
                Some(PROGRESS_REQUEST)
            }
            // The refusal of an empty range shows that the stream is alive, and claims no progress.
            Ending::Never if is_unconfirmed => {
                let empty = WatchCreateRequest::new(Keys::between([1], [1]));
                Some(WatchRequest { request_union: Some(RequestUnion::CreateRequest(empty)) })
            }
            _ => None,
        }
    }

    /// Returns whether a stream that still owes its last put has moved past it. `etcd grpc-proxy` does that
    /// when it merges a watch that is catching up into another client's.
    pub(super) fn is_skipped_by(&self, response: &WatchResponse) -> bool {
        let Ending::LastPut(put) = self else { return false };
        response.events.first().is_some_and(|event| event.revision().cast_signed() > *put)
    }
}

impl Session {
    pub(super) async fn create(
        member: Try,
        release: Release,
        header: ResponseHeader,
        mut request: WatchCreateRequest,
    ) -> Result<Session, Status> {
        if request.start_revision == 0 {
            request.start_revision = header.revision + 1;
        }
        let start_revision = request.start_revision;

        // etcd measures a fragment again after each event that it adds, which takes 20 s for 2 MB of deletes.
        // For one key, it sends at most 1,000 events at a time.
        request.fragment = member.is_mokv() || request.range_end.is_empty();
        // A periodic notification keeps its place among the events on every release.
        request.progress_notify |= release.sends_progress_early();

        let (requests, receiver) = mpsc::channel(1);
        let request_union = Some(RequestUnion::CreateRequest(request));
        requests.try_send(WatchRequest { request_union }).expect("the channel is empty");
        let mut responses = parts::open(&member, ReceiverStream::new(receiver)).await?;
        match responses.message().await?.map(parts::decode::<WatchResponse>).transpose()? {
            Some(response) if response.canceled => Err(refusal(&response.cancel_reason)),
            Some(created) => Ok(Session {
                member,
                release,
                member_id: created.header.unwrap_or_default().member_id,
                watch_id: created.watch_id,
                header,
                start_revision,
                has_gone_back: false,
                ending: Ending::Never,
                requests,
                responses,
                undecoded: Undecoded::default(),
            }),
            None => Err(Status::unavailable("the watch ended before it was created")),
        }
    }

    /// Makes this the session of a history.
    pub(super) fn ending_with(self, ending: Ending) -> Session {
        let session = Session { ending, ..self };
        let first_request = match &session.ending {
            Ending::Progress => PROGRESS_REQUEST,
            Ending::Sentinel(sentinel) => sentinel.request(),
            Ending::Never | Ending::LastEvent | Ending::LastPut(_) => return session,
        };
        let _ = session.requests.try_send(first_request);
        session
    }

    /// Returns the next response or a part of it, or `None` if the stream ends or hangs, or a probe fails
    /// within `limit`.
    pub(super) async fn next(
        &mut self,
        key: &Bytes,
        limit: Duration,
        patience: &mut u32,
    ) -> Result<Option<WatchResponse>, WatchError> {
        loop {
            if self.undecoded.is_empty() {
                let Some(bytes) = self.receive(key, limit, patience).await? else {
                    return Ok(None);
                };
                self.undecoded = Undecoded::new(bytes);
            }
            let Ok(response) = self.undecoded.take() else { return Ok(None) };

            let response = match &mut self.ending {
                Ending::Sentinel(sentinel) => sentinel.translate(response, &self.requests),
                // This is the refusal of the empty range.
                _ if response.created => Some(WatchResponse::default()),
                _ => Some(response),
            };
            if response.is_some() {
                return Ok(response);
            }
        }
    }

    async fn receive(
        &mut self,
        key: &Bytes,
        limit: Duration,
        patience: &mut u32,
    ) -> Result<Option<Bytes>, WatchError> {
        let failed_probe = async {
            // A large response may take long on a slow link, and the answer to a probe would wait behind it.
            let transfer = &self.member.channel.transfer;
            let mut unanswered = 0;
            while unanswered <= *patience {
                transfer.unless_silent(PROBE_INTERVAL, pending::<()>()).await;
                let prober = Try { channel: self.member.channel.separate(), ..self.member.clone() };
                let answer = transfer.unless_silent(limit, probe(&prober, key.clone())).await;
                let Some(Ok(header)) = answer else { return };
                let is_unconfirmed = header.member_id != self.member_id;
                if let Some(request) = self.ending.prompt(self.release, is_unconfirmed) {
                    let _ = self.requests.try_send(request);
                }

                // A watch of a future revision reports no progress.
                let is_owed = header.revision >= self.start_revision;
                // `etcd grpc-proxy` can lose a watch of one key, while the member is healthy.
                let may_be_lost = matches!(self.ending, Ending::LastPut(_));
                unanswered += u32::from(is_owed && (is_unconfirmed || may_be_lost));
            }
            *patience = patience.saturating_mul(2);
        };
        let keep_asking = async {
            if !matches!(self.ending, Ending::Progress) {
                return pending().await;
            }
            loop {
                sleep(PROGRESS_INTERVAL).await;
                let _ = self.requests.try_send(PROGRESS_REQUEST);
            }
        };
        let message = tokio::select! {
            message = self.responses.message() => message,
            () = failed_probe => Ok(None),
            never = keep_asking => never,
        };
        message.or_else(|status| {
            let failure = Failure::judge(&self.member.addr, &status);
            // A revision that is too large for one message is so on every member.
            let is_too_large = matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted);
            match is_too_large && !failure.allows_retry(Intent::Read) {
                true => Err(WatchError::Refused(failure.into_error(Intent::Read))),
                false => Ok(None),
            }
        })
    }
}
