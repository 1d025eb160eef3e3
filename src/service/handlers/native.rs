//! Handles `api.KV`, the five-call API of the Go program that mökv replaces. Also builds the first
//! message of a *pipeline*, which is a stream that carries many unary calls.
//!
//! `Get` can request a stale read. `List` cannot, because its request type must remain
//! `google.protobuf.Empty`.

use bytes::Bytes;

use crate::proto::api;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::proto::mokv::v1::{PipelineLimits, PipelineResponse};
use crate::replica::ServerView;
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerReply, HandlerResult, POLL_MS, ReadConsistency,
    StreamStep, Suspend,
};
use crate::service::error::Error;
use crate::service::response::GetResponses;
use crate::store::{CommandEffect, StoreView, Version, ViewPage};
use crate::types::{Command, MAX_KEY_BYTES, MAX_VALUE_BYTES};

pub(crate) fn get(
    request: &api::GetRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<GetResponses> {
    let key = checked_key(&request.key)?;
    cx.wait_until_readable(ReadConsistency::stale_if(request.stale))?;
    let version = cx.replica.get(key).ok_or(Error::KeyNotFound)?.clone();
    cx.reserve(BudgetKind::ResponseBytes, version.payload_bytes())?;
    Ok(GetResponses([version].into()))
}

pub(crate) fn set(
    request: &api::SetRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<api::SetResponse> {
    let (header, _) = cx.commit(|_| Ok(set_command(request)?))?;
    Ok(set_response(header))
}

pub(crate) fn set_command(request: &api::SetRequest) -> Result<Command, Error> {
    if request.value.len() > MAX_VALUE_BYTES {
        return Err(Error::ValueTooLarge(request.value.len()));
    }
    let key = Bytes::copy_from_slice(checked_key(&request.key)?);
    Ok(Command::Set { key, value: request.value.clone() })
}

pub(crate) fn set_response(header: ResponseHeader) -> api::SetResponse {
    api::SetResponse { ok: true, revision: header.revision.cast_unsigned() }
}

pub(crate) fn delete(
    request: &api::DeleteRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<api::DeleteResponse> {
    let (header, effect) = cx.commit(|_| Ok(delete_command(request)?))?;
    Ok(delete_response(header, &effect))
}

pub(crate) fn delete_command(request: &api::DeleteRequest) -> Result<Command, Error> {
    Ok(Command::Delete { key: Bytes::copy_from_slice(checked_key(&request.key)?) })
}

pub(crate) fn delete_response(
    header: ResponseHeader,
    effect: &CommandEffect,
) -> api::DeleteResponse {
    let revision = header.revision.cast_unsigned();
    api::DeleteResponse { ok: true, revision, deleted: *effect == CommandEffect::Changed }
}

pub(crate) fn list(
    (): &(),
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<(), GetResponses>> {
    cx.wait_until_readable(ReadConsistency::Linearizable)?;

    Ok(HandlerReply::Stream(Box::new(ListPageStream {
        view: cx.replica.reader().open_view(None)?,
        page: ViewPage::default(),
    })))
}

/// Lists the members. `servers` has the voters and the learners, and this member in any case. Those
/// of them without a known address go to `unconfirmed` instead. Permanent non-voters are listed in
/// `non_voters`.
pub(crate) fn get_servers(
    (): &(),
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<api::GetServersResponse> {
    let server = |server: ServerView| api::Server {
        id: server.name,
        rpc_addr: server.rpc_addr,
        is_leader: server.is_leader,
        node_id: server.id.to_string(),
        is_voter: server.is_voter,
    };

    let own_id = cx.replica.storage().identity().node;
    let all = cx.replica.listed_servers().into_iter();
    if cx.state.keeps_server_list && !all.as_slice().iter().any(|member| member.is_leader) {
        await_leader(cx)?;
    }

    let listed = all.clone().filter(|member| !member.is_non_voter || member.id == own_id);
    let (unconfirmed, servers) = listed.map(server).partition(|member| member.rpc_addr.is_empty());
    let non_voters = all.filter(|member| member.is_non_voter).map(server).collect();
    Ok(api::GetServersResponse { servers, non_voters, unconfirmed })
}

/// Waits for a leader to be elected, until the call runs out of time or a stopping server stops
/// waiting for that election.
///
/// The client of mökv's Go predecessor calls `GetServers` when a connection breaks, which is during
/// the election, and does not call it again. If the list has no leader, that client sends no more
/// writes. An error has the same effect, so this wait never fails.
fn await_leader(cx: &HandlerContext<'_>) -> HandlerResult<()> {
    let stop_ms = cx.shared.handover_ends_ms(cx.replica).unwrap_or(u64::MAX);
    match cx.state.give_up_ms.min(stop_ms).saturating_sub(cx.now_ms) {
        0 => Ok(()),
        left_ms => Err(Suspend::Sleep(left_ms.min(POLL_MS))),
    }
}

/// Returns the first message of a pipeline (a stream that carries many unary calls), which
/// announces its limits. This needs no permission, because each call in the pipeline is checked
/// individually.
pub(crate) fn pipeline_limits(
    (): &(),
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<PipelineResponse> {
    let limits = &cx.shared.limits;
    let limits = PipelineLimits {
        max_calls: limits.max_pipeline_calls() as u32,
        max_message_bytes: limits.txn.message_bytes() as u32,
        window_bytes: limits.stream_window_bytes,
        max_range_bytes: limits.txn.message_bytes() as u32,
    };
    Ok(PipelineResponse { limits: Some(limits), ..PipelineResponse::default() })
}

fn checked_key(key: &str) -> Result<&[u8], Error> {
    match key.len() {
        1..=MAX_KEY_BYTES => Ok(key.as_bytes()),
        len => Err(Error::InvalidKey(len)),
    }
}

/// Sends all keys at one revision, a bounded number of them (a page) at a time.
struct ListPageStream {
    view: StoreView,
    /// The next page to send, while the call waits for the memory budget of its response.
    page: ViewPage,
}

impl CallStream<(), GetResponses> for ListPageStream {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<GetResponses>> {
        if self.page.versions.is_empty() {
            cx.release(BudgetKind::ResponseBytes);
            let page = cx.replica.reader().next_page(&mut self.view, cx.shared.limits.chunk_bytes);
            self.page = page.ok_or(Error::ReadEnded)?;
            // Skip keys that are not UTF-8. Keys are strings in this API, but etcd's API can write
            // any bytes.
            self.page.versions.retain(|version| str::from_utf8(version.key()).is_ok());
        }
        cx.reserve(
            BudgetKind::ResponseBytes,
            self.page.versions.iter().map(Version::memory_bytes).sum(),
        )?;
        let page = std::mem::take(&mut self.page);
        let values = GetResponses(page.versions.into());
        Ok(if page.is_last { StreamStep::Last(values) } else { StreamStep::More(values) })
    }

    fn close(&mut self, cx: &mut HandlerContext<'_>) {
        cx.replica.reader().close(&self.view);
    }
}
