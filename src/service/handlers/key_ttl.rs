//! Handles the calls of `/kv/KEY` for keys that expire: `PUT ?ttl`, `GET ?ttl` and `POST ?renew`.
//! Each such key has a lease, which its client never sees.
//!
//! `POST ?renew` is a heartbeat. It logs the same command as `LeaseKeepAlive`, which overtakes
//! other writes, so a bulk load cannot make the key expire. It waits for a read index, renews the
//! key's lease, and then checks that the key still has that lease.
//!
//! A renewal in a transaction, as for `GET ?renew`, has no such priority. Applications make one for
//! each read of a session, and that much traffic must not bypass flow control. It queues with the
//! deletes, so it still passes puts that wait for memory or disk space.

use bytes::Bytes;
use prost::Message;

use super::{kv, legacy_ttl};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse};
use crate::proto::mokv::v1::{RenewRequest, TxnRequest, TxnResponse};
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerReply, HandlerResult, ReadConsistency,
    StreamStep,
};
use crate::service::error::{Error, OverloadCause};
use crate::store::{KeyValueContent, Version, messages};
use crate::types::{Command, LeaseCommand, StoreFormat};

/// A key with its remaining time.
#[derive(Clone, PartialEq, Message)]
pub struct ReadTtlResponse {
    #[prost(message, required, tag = "1")]
    pub(in crate::service) range: RangeResponse,
    /// The seconds until the key expires, rounded up. `None` if it is missing or has no lease.
    #[prost(int64, optional, tag = "2")]
    pub(in crate::service) ttl_s: Option<i64>,
}

/// Commits a put with a TTL. One branch of the transaction has the put, and the other is empty.
pub(crate) fn put(
    request: &TxnRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<TxnRequest, TxnResponse>> {
    if cx.replica.store().format() < StoreFormat::EXTENDED_TXNS {
        return legacy_ttl::put(request, cx);
    }
    kv::commit_request(request, cx).map(HandlerReply::Done)
}

/// Reads one key, and the remaining time of its lease.
pub(crate) fn read(
    request: &RangeRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<ReadTtlResponse> {
    cx.wait_until_readable(ReadConsistency::stale_if(request.serializable))?;
    let version = cx.replica.get(&request.key).cloned();
    cx.reserve(BudgetKind::ResponseBytes, version.as_ref().map_or(0, Version::payload_bytes))?;

    let lease =
        version.as_ref().and_then(|version| cx.replica.store().lease(version.fields().lease));
    let ttl_s = lease.map(|lease| cx.replica.lease_left_ms(lease).div_ceil(1000).cast_signed());
    let kvs = messages(version.as_slice(), KeyValueContent::Full);
    let range = RangeResponse { header: Some(cx.replica.header()), kvs, ..Default::default() };
    Ok(ReadTtlResponse { range, ttl_s })
}

/// Renews the lease of a key. The response is its TTL in seconds, or 0 if the key has no lease.
pub(crate) fn renew(
    request: &RenewRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<RenewRequest, i64>> {
    cx.wait_until_readable(ReadConsistency::Linearizable)?;
    Ok(HandlerReply::Stream(Box::new(KeyRenewal { key: request.key.clone(), renewed_lease: None })))
}

/// Renews the lease of a key, and then checks that the key still has that lease.
struct KeyRenewal {
    key: Bytes,
    /// The lease that the key had when its renewal was proposed, or `None` before that. The call
    /// succeeds only if the key still has this lease once the renewal is applied.
    renewed_lease: Option<i64>,
}

impl CallStream<RenewRequest, i64> for KeyRenewal {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<i64>> {
        cx.wait_until_caught_up()?;
        if let Some(id) = self.renewed_lease {
            cx.commit(|_| Ok(Command::Lease(LeaseCommand::Renew([id].into()))))?;
        }

        // The key may have expired before the renewal was applied, or may have another lease by
        // now.
        let id = cx.replica.get(&self.key).ok_or(Error::KeyNotFound)?.fields().lease;
        let Some(lease) = cx.replica.store().lease(id) else { return Ok(StreamStep::Last(0)) };

        // The first pass only finds the key's lease, so call `next` again to renew it. If the key
        // has another lease after the renewal, sleep and then renew that one.
        match self.renewed_lease.replace(id) {
            None => self.next(cx),
            Some(renewed) if renewed == id => Ok(StreamStep::Last(lease.ttl_s.cast_signed())),
            Some(_) => Err(cx.sleep_or_fail(Error::Overloaded(OverloadCause::KeyLease))),
        }
    }
}
