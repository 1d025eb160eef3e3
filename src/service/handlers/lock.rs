//! Handles `v3lockpb.Lock`, etcd's distributed mutex. `queue.rs` implements the queue of waiting
//! callers.

use super::kv;
use super::queue::LockCandidate;
use crate::proto::etcdserverpb::DeleteRangeRequest;
use crate::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use crate::service::context::{HandlerContext, HandlerReply, HandlerResult};

pub(crate) fn lock(
    request: &LockRequest,
    _: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<LockRequest, LockResponse>> {
    let candidate =
        LockCandidate::new(request.name.clone(), request.lease, None, |header, leader_key| {
            LockResponse { header: Some(header), key: leader_key.key }
        });
    Ok(HandlerReply::Stream(Box::new(candidate)))
}

pub(crate) fn unlock(
    request: &UnlockRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<UnlockResponse> {
    let delete = DeleteRangeRequest { key: request.key.clone(), ..DeleteRangeRequest::default() };
    Ok(UnlockResponse { header: kv::commit_delete(&delete, cx)?.header })
}
