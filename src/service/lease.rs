//! `etcdserverpb.Lease`. Renewals are logged like writes, so every member serves all calls.

use std::collections::VecDeque;

use bytes::Bytes;

use super::context::{Context, Halt, Handled, Next, Reply, Resource, Stream};
use super::error::Error;
use super::limits::Limits;
use super::response::Several;
use crate::proto::etcdserverpb::{self as pb, LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use crate::store::{Effect, Use, Version};
use crate::types::{Command, LeaseCommand};

/// The most responses of one turn. Together they are small.
const TURN_RESPONSES: usize = 128;
/// The memory of a lease or a key in a list, beside the bytes of the key.
const LISTED_BYTES: usize = 48;

pub(super) fn grant(
    request: &pb::LeaseGrantRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::LeaseGrantResponse> {
    let ttl = request.ttl.max(Limits::MIN_TTL_S);
    let committed = cx.commit(|cx| {
        if ttl > Limits::MAX_TTL_S {
            return Err(Error::TtlTooLarge.into());
        }
        if cx.replica.store().leases().len() >= Limits::MAX_LEASES {
            return Err(Error::TooManyLeases.into());
        }
        let id = if request.id == 0 { cx.replica.choose_id() } else { request.id };
        Ok(Command::Lease(LeaseCommand::Grant { id, ttl_s: ttl.cast_unsigned() }))
    });
    let (header, Effect::Granted(id)) = committed? else {
        return Err(Error::OutcomeUnknown.into());
    };
    Ok(pb::LeaseGrantResponse { header: Some(header), id, ttl, error: String::new() })
}

pub(super) fn revoke(
    request: &pb::LeaseRevokeRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::LeaseRevokeResponse> {
    let (header, _) = cx.commit(|_| Ok(Command::Lease(LeaseCommand::Revoke(request.id))))?;
    Ok(pb::LeaseRevokeResponse { header: Some(header) })
}

pub(super) fn time_to_live(
    request: &pb::LeaseTimeToLiveRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::LeaseTimeToLiveResponse> {
    cx.read(false)?;
    let keys = if request.keys { keys(request.id, cx)? } else { Vec::new() };
    let lease = cx.replica.store().lease(request.id);
    Ok(pb::LeaseTimeToLiveResponse {
        header: Some(cx.replica.header()),
        id: request.id,
        ttl: lease.map_or(-1, |lease| (cx.replica.lease_left_ms(lease) / 1000).cast_signed()),
        granted_ttl: lease.map_or(0, |lease| lease.ttl_s.cast_signed()),
        keys,
    })
}

pub(super) fn leases(
    _: &pb::LeaseLeasesRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::LeaseLeasesResponse> {
    cx.read(false)?;
    cx.turn()?;
    let (rights, store) = (cx.rights()?, cx.replica.store());
    if rights.check(Use::Read, &[0], &[0]).is_err() {
        store.lease_ids().try_for_each(|id| rights.check_lease(Use::Read, id, store))?;
    }
    let count = store.leases().len();
    cx.reserve(Resource::ResponseBytes, count * LISTED_BYTES)?;
    let leases = cx.replica.store().lease_ids().map(|id| pb::LeaseStatus { id }).collect();
    Ok(pb::LeaseLeasesResponse { header: Some(cx.replica.header()), leases })
}

pub(super) fn keep_alive(
    _: &LeaseKeepAliveRequest,
    _: &mut Context<'_>,
) -> Handled<Reply<LeaseKeepAliveRequest, Several<LeaseKeepAliveResponse>>> {
    Ok(Reply::Stream(Box::<Renewals>::default()))
}

fn keys(id: i64, cx: &mut Context<'_>) -> Handled<Vec<Bytes>> {
    cx.turn()?;
    if cx.replica.store().is_paused() {
        return Err(cx.poll_or(Error::Overloaded("the member is applying a large write")));
    }
    cx.rights()?.check_lease(Use::Read, id, cx.replica.store())?;
    let mut bytes = 0;
    for version in cx.replica.store().leased_keys(id) {
        bytes += LISTED_BYTES + version.key().len();
        if bytes > Limits::MAX_LISTED_BYTES {
            return Err(Error::TooManyLeasedKeys.into());
        }
    }
    cx.reserve(Resource::ResponseBytes, bytes)?;
    Ok(cx.replica.store().leased_keys(id).map(Version::key).map(Bytes::copy_from_slice).collect())
}

/// Renews the leases of all requests that have arrived with one command.
#[derive(Default)]
struct Renewals {
    /// Those of the unanswered requests.
    ids: VecDeque<i64>,
    is_committed: bool,
    has_ended: bool,
}

impl Stream<LeaseKeepAliveRequest, Several<LeaseKeepAliveResponse>> for Renewals {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<Several<LeaseKeepAliveResponse>>> {
        if self.ids.is_empty() {
            return if self.has_ended { Ok(Next::End) } else { Err(Halt::Idle(None)) };
        }
        if !self.is_committed {
            cx.commit(|_| Ok(Command::Lease(LeaseCommand::Renew(self.ids.clone().into()))))?;
            self.is_committed = true;
        }
        cx.whole_store()?;
        let header = Some(cx.replica.header());
        let response = |id| {
            let ttl = cx.replica.store().lease(id).map_or(0, |lease| lease.ttl_s.cast_signed());
            LeaseKeepAliveResponse { header, id, ttl }
        };
        let ids = self.ids.drain(..self.ids.len().min(TURN_RESPONSES));
        Ok(Next::More(Several(ids.map(response).collect())))
    }

    fn is_receptive(&self) -> bool {
        self.ids.is_empty()
    }

    fn receive(&mut self, messages: Vec<LeaseKeepAliveRequest>) {
        let ids = messages.iter().map(|request| request.id).collect();
        *self = Renewals { ids, is_committed: false, has_ended: messages.is_empty() };
    }
}
