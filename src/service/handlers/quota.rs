//! Handles `mokv.v1.Admin/SetQuota`, `DeleteQuota` and `Quotas`, which manage the size quotas of
//! key prefixes. The store enforces the quotas (`store/quotas.rs`).

use bytes::Bytes;
use prost::Message;

use super::browse::overlapping_quotas;
use crate::proto::mokv::v1;
use crate::service::context::{BudgetKind, HandlerContext, HandlerResult, ReadConsistency};
use crate::service::error::Error;
use crate::store::CommandEffect;
use crate::types::{Command, MAX_KEY_BYTES, PrefixQuota, StoreFormat};

pub(crate) fn set(
    request: &v1::SetQuotaRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<v1::SetQuotaResponse> {
    if request.quota_bytes == 0 {
        return Err(Error::MalformedMessage("a quota has at least 1 byte".to_owned()).into());
    }
    commit(&request.prefix, request.quota_bytes, cx)?;
    let quota = cx.replica.store().quota(&request.prefix);
    Ok(v1::SetQuotaResponse { size_bytes: quota.map_or(0, |quota| quota.used_bytes) })
}

pub(crate) fn delete(
    request: &v1::DeleteQuotaRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<v1::DeleteQuotaResponse> {
    Ok(v1::DeleteQuotaResponse {
        deleted: commit(&request.prefix, 0, cx)? == CommandEffect::Changed,
    })
}

pub(crate) fn list(
    request: &v1::QuotasRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<v1::QuotasResponse> {
    cx.wait_until_readable(ReadConsistency::Linearizable)?;
    let response = v1::QuotasResponse { quotas: overlapping_quotas(&request.prefix, cx)? };
    cx.reserve(BudgetKind::ResponseBytes, response.encoded_len())?;
    Ok(response)
}

/// Commits the quota of a prefix. A limit of 0 deletes the quota.
fn commit(
    prefix: &Bytes,
    limit_bytes: u64,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<CommandEffect> {
    if !(1..=MAX_KEY_BYTES).contains(&prefix.len()) {
        return Err(Error::InvalidKey(prefix.len()).into());
    }
    let (_, effect) = cx.commit(|cx| {
        cx.require_format(StoreFormat::QUOTAS)?;
        Ok(Command::Quota(PrefixQuota { prefix: prefix.clone(), limit_bytes }))
    })?;
    Ok(effect)
}
