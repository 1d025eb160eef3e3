//! Handles `v3electionpb.Election`, with which clients elect a leader among themselves. It is
//! unrelated to Raft's elections.
//!
//! An election is a lock whose holder publishes a value. Each candidate creates a key below the
//! election's name (`queue.rs`). The candidate with the oldest key is the leader, and the value of
//! that key is the published value.
//!
//! The service runs a call again after each wait, which a [`Suspend`] names. Long work is divided
//! into *time slices*, between which other calls run. A *watcher* wakes a waiting call when a key
//! changes.
//!
//! | method | effect |
//! |---|---|
//! | `Campaign` | creates the caller's key, and responds once it is the oldest |
//! | `Proclaim` | changes the value of the caller's key |
//! | `Resign` | deletes the caller's key, so that the next candidate leads |
//! | `Leader` | returns the leader's key and value once |
//! | `Observe` | streams the leader's key and value, now and after each change |

use super::kv;
use super::queue::{LockCandidate, LockQueue, proclaim_txn, resign_txn};
use crate::proto::v3electionpb::{self as pb, LeaderRequest, LeaderResponse};
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerReply, HandlerResult, ReadConsistency,
    StreamStep, Suspend,
};
use crate::service::error::Error;
use crate::store::{KeyValueContent, Version, messages};

/// Enters the caller as a candidate, and responds once it is the leader. The response identifies
/// the caller's key, which `Proclaim` and `Resign` need.
pub(crate) fn campaign(
    request: &pb::CampaignRequest,
    _: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<pb::CampaignRequest, pb::CampaignResponse>> {
    let pb::CampaignRequest { name, lease, value } = request.clone();
    let respond = |header, leader_key| pb::CampaignResponse {
        header: Some(header),
        leader: Some(leader_key),
    };
    Ok(HandlerReply::Stream(Box::new(LockCandidate::new(name, lease, Some(value), respond))))
}

/// Publishes a new value without a new election. Fails if the caller's key was deleted or recreated
/// since its campaign.
pub(crate) fn proclaim(
    request: &pb::ProclaimRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::ProclaimResponse> {
    let leader_key = request.leader.as_ref().ok_or(Error::MissingLeaderKey)?;
    let response = kv::commit_txn(&proclaim_txn(leader_key, request.value.clone()), cx)?;
    if !response.succeeded {
        return Err(Error::NotElected.into());
    }
    Ok(pb::ProclaimResponse { header: response.header })
}

/// Gives up leadership by deleting the caller's key. Succeeds without effect if that key was
/// deleted or recreated since the campaign.
pub(crate) fn resign(
    request: &pb::ResignRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::ResignResponse> {
    let leader_key = request.leader.as_ref().ok_or(Error::MissingLeaderKey)?;
    Ok(pb::ResignResponse { header: kv::commit_txn(&resign_txn(leader_key), cx)?.header })
}

/// Returns the key and value of the current leader, or fails if the election has no candidate.
pub(crate) fn leader(
    request: &LeaderRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<LeaderRequest, LeaderResponse>> {
    begin_leader_stream(request, false, cx)
}

/// Streams the key and value of the current leader, and then each new value and each new leader.
pub(crate) fn observe(
    request: &LeaderRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<LeaderRequest, LeaderResponse>> {
    begin_leader_stream(request, true, cx)
}

/// Waits for a read index, and then starts the stream that serves both `Leader` and `Observe`.
/// `Leader` needs a stream too, because the search for the oldest key may be too long for one run,
/// and must keep its state between runs.
fn begin_leader_stream(
    request: &LeaderRequest,
    is_observing: bool,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<LeaderRequest, LeaderResponse>> {
    cx.wait_until_readable(ReadConsistency::Linearizable)?;
    Ok(HandlerReply::Stream(Box::new(LeaderStream {
        queue: LockQueue::new(&request.name),
        is_observing,
        last_sent: None,
        pending: None,
    })))
}

/// Finds the leader of an election and sends its key and value: once for `Leader`, and after each
/// change for `Observe`.
struct LeaderStream {
    /// The keys of the election's candidates.
    queue: LockQueue,
    /// True for `Observe`, which keeps sending changes. False for `Leader`, which ends after one
    /// response.
    is_observing: bool,
    /// The version of the leader's key in the last response. `None` before the first response and
    /// after that key was deleted, when the leader must be searched for.
    last_sent: Option<Version>,
    /// The next version to send, while the call waits for the memory budget of its response.
    pending: Option<Version>,
}

impl LeaderStream {
    /// Returns the next version of a leader's key to send: the next value of the known leader, or
    /// else the key of a new leader. Suspends the call if there is none yet.
    fn next_leader_version(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<Version> {
        cx.wait_until_caught_up()?;

        // Register a watcher before reading, so that any later change wakes the call. It covers the
        // leader's key, or all candidates if no leader is known. A search that is still running
        // keeps the watcher from its start.
        if !self.queue.is_searching() {
            self.queue.reset(cx);
            self.queue.watch(self.last_sent.as_ref().map(Version::key), cx);
        }

        let Some(last_sent) = &self.last_sent else { return self.find_leader(cx) };

        let store = cx.replica.store();
        let is_unchanged = store
            .get(last_sent.key())
            .is_some_and(|current| current.revision() == last_sent.revision());
        if is_unchanged {
            return Err(Suspend::WaitForEvent(None));
        }

        // Take the version that follows the sent one, rather than the newest, so that the client
        // sees every value that is still in the history.
        match store.version_from(last_sent.key(), last_sent.revision().next()) {
            // The same creation revision means that the same leader has proclaimed a new value.
            Some(next) if next.fields().created == last_sent.fields().created => Ok(next.clone()),
            // The leader's key was deleted. Search for the new leader in the next time slice.
            _ => {
                self.last_sent = None;
                Err(Suspend::Yield)
            }
        }
    }

    /// Searches for the oldest key of the election, which is the leader's. If there is no
    /// candidate, `Leader` fails and `Observe` waits for one.
    fn find_leader(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<Version> {
        match self.queue.find(None, cx)? {
            Some(leader) => Ok(leader),
            None if !self.is_observing => Err(Error::NoElectedLeader.into()),
            // The search found no candidate, but one of the election's keys changed while it ran.
            // The watcher has already fired and will not wake the call again, so repeat the search
            // instead of waiting.
            None if cx.watchers.has_woken(cx.id) => Err(Suspend::Yield),
            None => Err(Suspend::WaitForEvent(None)),
        }
    }
}

impl CallStream<LeaderRequest, LeaderResponse> for LeaderStream {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<LeaderResponse>> {
        if self.pending.is_none() {
            // The client has taken the previous response, so its memory is free again.
            cx.release(BudgetKind::EventBytes);
            self.pending = Some(self.next_leader_version(cx)?);
        }

        // Reserve memory for the response. If that suspends the call, the leader's key stays in
        // `pending`, and is sent when the call runs again.
        cx.reserve(BudgetKind::EventBytes, self.pending.iter().map(Version::payload_bytes).sum())?;
        self.last_sent = self.pending.take();

        let kv = messages(self.last_sent.as_slice(), KeyValueContent::Full).pop();
        let response = LeaderResponse { header: Some(cx.replica.header()), kv };
        Ok(if self.is_observing { StreamStep::More(response) } else { StreamStep::Last(response) })
    }

    fn close(&mut self, cx: &mut HandlerContext<'_>) {
        self.queue.reset(cx);
    }
}
