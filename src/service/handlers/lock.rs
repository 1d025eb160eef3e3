//! Handles `v3lockpb.Lock`, etcd's distributed mutex. `queue.rs` implements the queue of waiting callers.

use super::kv;
use super::queue::Candidate;
use crate::proto::etcdserverpb::DeleteRangeRequest;
use crate::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use crate::service::context::{Context, Handled, Reply};

pub(crate) fn lock(
    request: &LockRequest,
    _: &mut Context<'_>,
) -> Handled<Reply<LockRequest, LockResponse>> {
    let candidate = Candidate::new(request.name.clone(), request.lease, None, |header, own| {
        LockResponse { header: Some(header), key: own.key }
    });
    Ok(Reply::Stream(Box::new(candidate)))
}

pub(crate) fn unlock(request: &UnlockRequest, cx: &mut Context<'_>) -> Handled<UnlockResponse> {
    let delete = DeleteRangeRequest { key: request.key.clone(), ..DeleteRangeRequest::default() };
    Ok(UnlockResponse { header: kv::commit_delete(&delete, cx)?.header })
}
