//! `v3electionpb.Election`. An election is a lock whose holder publishes a value.

use super::kv;
use super::queue::{Candidate, Queue, proclamation, resignation};
use crate::proto::v3electionpb::{self as pb, LeaderRequest, LeaderResponse};
use crate::service::context::{Context, Halt, Handled, Next, Reply, Resource, Stream};
use crate::service::error::Error;
use crate::store::{Version, messages};

pub(crate) fn campaign(
    request: &pb::CampaignRequest,
    _: &mut Context<'_>,
) -> Handled<Reply<pb::CampaignRequest, pb::CampaignResponse>> {
    let pb::CampaignRequest { name, lease, value } = request.clone();
    let respond = |header, own| pb::CampaignResponse { header: Some(header), leader: Some(own) };
    Ok(Reply::Stream(Box::new(Candidate::new(name, lease, Some(value), respond))))
}

pub(crate) fn proclaim(
    request: &pb::ProclaimRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::ProclaimResponse> {
    let own = request.leader.as_ref().ok_or(Error::MissingLeaderKey)?;
    let response = kv::commit_txn(&proclamation(own, request.value.clone()), cx)?;
    if !response.succeeded {
        return Err(Error::NotElected.into());
    }
    Ok(pb::ProclaimResponse { header: response.header })
}

pub(crate) fn resign(
    request: &pb::ResignRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::ResignResponse> {
    let own = request.leader.as_ref().ok_or(Error::MissingLeaderKey)?;
    Ok(pb::ResignResponse { header: kv::commit_txn(&resignation(own), cx)?.header })
}

pub(crate) fn leader(
    request: &LeaderRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<LeaderRequest, LeaderResponse>> {
    observer(request, false, cx)
}

pub(crate) fn observe(
    request: &LeaderRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<LeaderRequest, LeaderResponse>> {
    observer(request, true, cx)
}

fn observer(
    request: &LeaderRequest,
    follows: bool,
    cx: &mut Context<'_>,
) -> Handled<Reply<LeaderRequest, LeaderResponse>> {
    cx.read(false)?;
    Ok(Reply::Stream(Box::new(Observer {
        queue: Queue::new(&request.name),
        follows,
        sent: None,
        unsent: None,
    })))
}

struct Observer {
    queue: Queue,
    /// False to end after the first response.
    follows: bool,
    /// The leader's version in the last response, until that leader is gone.
    sent: Option<Version>,
    /// The version that waits for its budget.
    unsent: Option<Version>,
}

impl Observer {
    /// Waits for the leader's next value, or for the next leader.
    fn next_version(&mut self, cx: &mut Context<'_>) -> Handled<Version> {
        cx.whole_store()?;
        if !self.queue.is_searching() {
            self.queue.reset(cx);
            self.queue.watch(self.sent.as_ref().map(Version::key), cx);
        }
        let Some(sent) = &self.sent else {
            return self.queue.find(None, cx)?.ok_or_else(|| match self.follows {
                false => Error::NoElectedLeader.into(),
                true if cx.watchers.has_woken(cx.id) => Halt::Turn,
                true => Halt::Idle(None),
            });
        };
        let store = cx.replica.store();
        if store.get(sent.key()).is_some_and(|present| present.revision() == sent.revision()) {
            return Err(Halt::Idle(None));
        }
        match store.version_from(sent.key(), sent.revision().next()) {
            Some(next) if next.item().created == sent.item().created => Ok(next.clone()),
            _ => {
                self.sent = None;
                Err(Halt::Turn)
            }
        }
    }
}

impl Stream<LeaderRequest, LeaderResponse> for Observer {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<LeaderResponse>> {
        if self.unsent.is_none() {
            cx.release(Resource::EventBytes);
            self.unsent = Some(self.next_version(cx)?);
        }
        cx.reserve(Resource::EventBytes, self.unsent.iter().map(Version::payload_bytes).sum())?;
        self.sent = self.unsent.take();
        let kv = messages(self.sent.as_slice(), true).pop();
        let response = LeaderResponse { header: Some(cx.replica.header()), kv };
        Ok(if self.follows { Next::More(response) } else { Next::Last(response) })
    }

    fn close(&mut self, cx: &mut Context<'_>) {
        self.queue.reset(cx);
    }
}
