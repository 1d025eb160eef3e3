//! `mokv.v1.Admin/SetQuota`, `DeleteQuota` and `Quotas`. The store enforces the quotas (`store/quotas.rs`).

use bytes::Bytes;
use prost::Message;

use super::browse::bounds;
use crate::proto::mokv::v1::{self, BrowseQuota, BrowseRequest};
use crate::service::context::{Context, Handled, Resource};
use crate::service::error::Error;
use crate::store::{Effect, QuotaUse, Use};
use crate::types::{Command, Format, MAX_KEY_BYTES, Quota};

/// Up to this many quotas are listed without a turn.
const FEW_QUOTAS: usize = 16;

pub(crate) fn set(
    request: &v1::SetQuotaRequest,
    cx: &mut Context<'_>,
) -> Handled<v1::SetQuotaResponse> {
    if request.quota_bytes == 0 {
        return Err(Error::MalformedMessage("a quota has at least 1 byte".to_owned()).into());
    }
    commit(&request.prefix, request.quota_bytes, cx)?;
    let quota = cx.replica.store().quota(&request.prefix);
    Ok(v1::SetQuotaResponse { size_bytes: quota.map_or(0, |quota| quota.used_bytes) })
}

pub(crate) fn delete(
    request: &v1::DeleteQuotaRequest,
    cx: &mut Context<'_>,
) -> Handled<v1::DeleteQuotaResponse> {
    Ok(v1::DeleteQuotaResponse { deleted: commit(&request.prefix, 0, cx)? == Effect::Changed })
}

pub(crate) fn list(
    request: &v1::QuotasRequest,
    cx: &mut Context<'_>,
) -> Handled<v1::QuotasResponse> {
    cx.read(false)?;
    let response = v1::QuotasResponse { quotas: around(&request.prefix, cx)? };
    cx.reserve(Resource::ResponseBytes, response.encoded_len())?;
    Ok(response)
}

fn commit(prefix: &Bytes, limit_bytes: u64, cx: &mut Context<'_>) -> Handled<Effect> {
    if !(1..=MAX_KEY_BYTES).contains(&prefix.len()) {
        return Err(Error::InvalidKey(prefix.len()).into());
    }
    let (_, effect) = cx.commit(|cx| {
        cx.require_format(Format::SHARED)?;
        Ok(Command::Quota(Quota { prefix: prefix.clone(), limit_bytes }))
    })?;
    Ok(effect)
}

/// Returns the quotas that cover a key with this prefix. A size tells about all keys of its quota, so the caller
/// must be able to read those.
pub(super) fn around(prefix: &[u8], cx: &Context<'_>) -> Handled<Vec<BrowseQuota>> {
    let (rights, quotas) = (cx.rights()?, cx.replica.store().quotas());
    if quotas.len() > FEW_QUOTAS {
        cx.turn()?;
    }

    let overlaps = |it: &&QuotaUse| it.prefix.starts_with(prefix) || prefix.starts_with(&it.prefix);
    let is_readable = |quota: &&QuotaUse| {
        let [key, end] = bounds(&BrowseRequest { prefix: quota.prefix.clone(), ..<_>::default() });
        rights.check(Use::Read, &key, &end).is_ok()
    };
    let describe = |quota: &QuotaUse| BrowseQuota {
        prefix: quota.prefix.clone(),
        size_bytes: quota.used_bytes,
        quota_bytes: quota.limit_bytes,
    };
    Ok(quotas.iter().filter(overlaps).filter(is_readable).map(describe).collect())
}
