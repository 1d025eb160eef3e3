//! Reads one watch stream from one member, and detects that the member has failed or hangs.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::parts::{self, EncodedResponse};
use super::release::EtcdRelease;
use super::sentinel::ProgressSentinel;
use super::{WatchError, probe, status_of_cancel_reason};
use crate::failure::{AttemptFailure, CallKind};
use crate::keys::Keys;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use crate::request::CallAttempt;

/// The time without a response after which a member is probed.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The number of probes that may succeed on other members, as behind a proxy, while the stream
/// itself reports no progress. After that, the stream is abandoned. The limit doubles with each
/// abandoned stream, because a healthy member that is busy with a large revision looks the same.
pub(super) const MAX_STALLED_PROBES: u32 = 2;
/// The interval at which a history repeats its progress request. etcd drops such a request while
/// the watch is still behind, and serves lagging watches at this same interval.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

const PROGRESS_REQUEST: WatchRequest =
    WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) };

/// One watch stream on one member.
pub(super) struct WatchSession {
    pub(super) member: CallAttempt,
    pub(super) release: EtcdRelease,
    /// The id of the member that has created the watch.
    member_id: u64,
    /// The id of the watch in its stream.
    pub(super) watch_id: i64,
    /// The header of the linearizable read that was made just before the watch was created.
    pub(super) header: ResponseHeader,
    pub(super) start_revision: i64,
    /// True if the cluster lacks changes that earlier streams of this watch have delivered.
    pub(super) is_rolled_back: bool,
    pub(super) history_end: HistoryEnd,
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<Bytes>,
    undecoded: EncodedResponse,
}

/// How the client detects that the stream of a history has delivered all past events.
pub(super) enum HistoryEnd {
    /// The stream is an ordinary watch, which does not end.
    Never,
    /// The history ends with the response to a progress request.
    Progress,
    /// The history ends with an event of the last revision. For that, the stream watches all keys:
    /// see [`history`](super::history).
    LastEvent,
    /// The history of a single key ends with the put at this revision, which set the key's current
    /// value.
    LastPut(i64),
    /// The history ends once extra watches show that an old etcd has no more events for it.
    Sentinel(ProgressSentinel),
}

impl HistoryEnd {
    /// Returns a request that makes a quiet but healthy stream respond. `is_other_member` is true
    /// if the probe was served by another member, and so says nothing about the stream's member.
    fn liveness_request(
        &self,
        release: EtcdRelease,
        is_other_member: bool,
    ) -> Option<WatchRequest> {
        match self {
            HistoryEnd::Never | HistoryEnd::Progress if !release.sends_progress_early() => {
                Some(PROGRESS_REQUEST)
            }
            // This release may send progress too early, so create a watch of an empty range
            // instead. The server's rejection shows that the stream is alive, without claiming any
            // progress.
            HistoryEnd::Never if is_other_member => {
                let empty = WatchCreateRequest::new(Keys::between([1], [1]));
                Some(WatchRequest { request_union: Some(RequestUnion::CreateRequest(empty)) })
            }
            _ => None,
        }
    }

    /// Returns whether the stream has skipped the put at which its history should end.
    /// `etcd grpc-proxy` does that when it merges a watch that is still catching up into another
    /// client's watch.
    pub(super) fn is_skipped_by(&self, response: &WatchResponse) -> bool {
        let HistoryEnd::LastPut(put) = self else { return false };
        response.events.first().is_some_and(|event| event.revision().cast_signed() > *put)
    }
}

impl WatchSession {
    pub(super) async fn create(
        member: CallAttempt,
        release: EtcdRelease,
        header: ResponseHeader,
        mut request: WatchCreateRequest,
    ) -> Result<WatchSession, Status> {
        if request.start_revision == 0 {
            request.start_revision = header.revision + 1;
        }
        let start_revision = request.start_revision;

        // Do not request fragments from etcd for a range. It measures a fragment again after each
        // event that it adds, which takes 20 s for 2 MB of deletes. For a single key that is
        // harmless, because it sends at most 1,000 events at a time.
        request.fragment = member.is_mokv() || request.range_end.is_empty();
        // Where a requested progress can overtake events, use periodic notifications instead. They
        // stay in order with the events on every release.
        request.progress_notify |= release.sends_progress_early();

        let (requests, receiver) = mpsc::channel(1);
        let request_union = Some(RequestUnion::CreateRequest(request));
        requests.try_send(WatchRequest { request_union }).expect("the channel is empty");
        let mut responses = parts::open(&member, ReceiverStream::new(receiver)).await?;
        match responses.message().await?.map(parts::decode::<WatchResponse>).transpose()? {
            Some(response) if response.canceled => {
                Err(status_of_cancel_reason(&response.cancel_reason))
            }
            Some(created) => Ok(WatchSession {
                member,
                release,
                member_id: created.header.unwrap_or_default().member_id,
                watch_id: created.watch_id,
                header,
                start_revision,
                is_rolled_back: false,
                history_end: HistoryEnd::Never,
                requests,
                responses,
                undecoded: EncodedResponse::default(),
            }),
            None => Err(Status::unavailable("the watch ended before it was created")),
        }
    }

    /// Turns this session into a history with the given end, and sends the first request that this
    /// end needs.
    pub(super) fn with_history_end(self, history_end: HistoryEnd) -> WatchSession {
        let session = WatchSession { history_end, ..self };
        let first_request = match &session.history_end {
            HistoryEnd::Progress => PROGRESS_REQUEST,
            HistoryEnd::Sentinel(sentinel) => sentinel.request(),
            HistoryEnd::Never | HistoryEnd::LastEvent | HistoryEnd::LastPut(_) => return session,
        };
        let _ = session.requests.try_send(first_request);
        session
    }

    /// Returns the next response, or the next part of a large one. Returns `None` if the stream has
    /// ended or hangs, or if a probe does not succeed within `limit`.
    pub(super) async fn next(
        &mut self,
        key: &Bytes,
        limit: Duration,
        max_stalled_probes: &mut u32,
    ) -> Result<Option<WatchResponse>, WatchError> {
        loop {
            if self.undecoded.is_empty() {
                let Some(bytes) = self.receive(key, limit, max_stalled_probes).await? else {
                    return Ok(None);
                };
                self.undecoded = EncodedResponse::new(bytes);
            }
            let Ok(response) = self.undecoded.decode_next_part() else { return Ok(None) };

            let response = match &mut self.history_end {
                HistoryEnd::Sentinel(sentinel) => sentinel.translate(response, &self.requests),
                // This is the server's rejection of the empty range that `liveness_request` has
                // requested. It only shows that the stream is alive.
                _ if response.created => Some(WatchResponse::default()),
                _ => Some(response),
            };
            if response.is_some() {
                return Ok(response);
            }
        }
    }

    /// Waits for the next encoded response, and probes the member while the stream is quiet.
    /// Returns `None` if the stream should be abandoned.
    async fn receive(
        &mut self,
        key: &Bytes,
        limit: Duration,
        max_stalled_probes: &mut u32,
    ) -> Result<Option<Bytes>, WatchError> {
        let failed_probe = async {
            // Probe only while no bytes arrive. A large response may take long on a slow link, and
            // the probe's response would be queued behind it.
            let transfer = &self.member.channel.transfer;
            let mut stalled_probes = 0;
            while stalled_probes <= *max_stalled_probes {
                transfer.with_idle_timeout(PROBE_INTERVAL, pending::<()>()).await;
                let prober =
                    CallAttempt { channel: self.member.channel.separate(), ..self.member.clone() };
                let probe_result =
                    transfer.with_idle_timeout(limit, probe(&prober, key.clone())).await;
                let Some(Ok(header)) = probe_result else { return };

                let is_other_member = header.member_id != self.member_id;
                if let Some(request) =
                    self.history_end.liveness_request(self.release, is_other_member)
                {
                    let _ = self.requests.try_send(request);
                }

                // A watch that starts at a future revision reports no progress, even if it is
                // healthy.
                let expects_progress = header.revision >= self.start_revision;
                // `etcd grpc-proxy` can lose a watch of one key, while the member is healthy.
                let may_be_lost = matches!(self.history_end, HistoryEnd::LastPut(_));
                if expects_progress && (is_other_member || may_be_lost) {
                    stalled_probes += 1;
                }
            }
            *max_stalled_probes = max_stalled_probes.saturating_mul(2);
        };

        let repeat_progress_request = async {
            if !matches!(self.history_end, HistoryEnd::Progress) {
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
            never = repeat_progress_request => never,
        };

        message.or_else(|status| {
            let failure = AttemptFailure::from_status(&self.member.addr, &status);
            // A revision that is too large for one message is too large on every member, so end the
            // watch instead of moving it.
            let is_too_large = matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted);
            match is_too_large && !failure.allows_retry(CallKind::Read) {
                true => Err(WatchError::Refused(failure.into_error(CallKind::Read))),
                false => Ok(None),
            }
        })
    }
}
