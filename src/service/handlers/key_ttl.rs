//! Handles keys that expire: `PUT /kv/KEY?ttl` and `POST /kv/KEY?renew`. Each such key has a lease,
//! which its client never sees.
//!
//! A put grants a new lease, and then writes the key in a transaction. If that is rejected, it
//! revokes the lease again. If the key already has a suitable lease, the put renews that lease
//! instead, and falls back to a new one if the lease turns out to be gone.
//!
//! A renewal waits for a read index, renews the key's lease, and then checks that the key still has
//! it.
//!
//! Revoking a lease deletes its key, so a new lease is revoked only if the put has definitely
//! failed. After an unknown outcome, the lease is left to expire. A lease that has had a key is
//! never revoked: the command `mokv undo` needs it to restore that key, and another put may be
//! about to use it.
//!
//! A rewritten key normally keeps its lease, because otherwise each put would leave an empty lease
//! behind until its expiry. The key gets a new lease if its `ttl` changes, or after a delete. The
//! old lease takes memory until it expires, which the command `mokv du` shows. A put whose
//! precondition is already false renews nothing, and no put reuses a lease that another key shares.
//!
//! A put must not reuse a lease that a client has granted either, since that client may renew or
//! revoke it. The leases of this module are recognized by their ids:
//!
//! ```text
//!   | 0 | 1 | serial number | CRC-32 of that number and the key, truncated |
//!                38 bits                     24 bits
//! ```

use bytes::Bytes;
use prost::Message;

use super::{kv, lease, txn_admission};
use crate::proto::etcdserverpb::compare::TargetUnion;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest, TxnRequest, TxnResponse,
};
use crate::service::admission::limits::ClientLimits;
use crate::service::context::{
    CallStream, HandlerContext, HandlerReply, HandlerResult, ReadConsistency, StreamStep, Suspend,
};
use crate::service::error::{Error, OverloadCause, WriteOutcome};
use crate::store::{CommandEffect, StoreError};
use crate::types::{Command, LeaseCommand};

const SERIAL_BITS: u32 = 38;
const CHECKSUM_BITS: u32 = 24;

/// A put that gets a lease of its own.
#[derive(Clone, PartialEq, Message)]
pub struct PutTtlRequest {
    /// The put with its preconditions. One branch of the transaction has the put, and the other is
    /// empty.
    #[prost(message, required, tag = "1")]
    pub(in crate::service) txn: TxnRequest,
    #[prost(int64, tag = "2")]
    pub(in crate::service) ttl_s: i64,
}

/// A renewal of the lease of a key.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RenewKeyRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub(in crate::service) key: Bytes,
}

impl PutTtlRequest {
    fn put(&self) -> Option<&PutRequest> {
        match self.txn.success.first().or(self.txn.failure.first())?.request.as_ref()? {
            Request::RequestPut(put) => Some(put),
            _ => None,
        }
    }

    fn key(&self) -> &[u8] {
        self.put().map_or(&[], |put| &put.key)
    }

    /// Returns the revisions that the preconditions name. Each compare is true if the key's
    /// `mod_revision` differs from its revision.
    fn compared_revisions(&self) -> impl Iterator<Item = u64> {
        self.txn.compare.iter().filter_map(|compare| match compare.target_union {
            Some(TargetUnion::ModRevision(revision)) => Some(revision.cast_unsigned()),
            _ => None,
        })
    }

    /// Returns the key's current lease if the put may renew and reuse it.
    ///
    /// A put that will be rejected must not renew the lease. Clients may elect a leader with
    /// conditional puts of one key. The losers' failed attempts would otherwise keep the key of a
    /// dead leader alive.
    fn reusable_lease(&self, cx: &HandlerContext<'_>) -> Option<i64> {
        let store = cx.replica.store();
        let current = store.get(self.key())?.fields();
        let lease = store.lease(current.lease)?;

        let is_own = lease.id == lease_id(lease.id >> CHECKSUM_BITS, self.key())
            && lease.ttl_s.cast_signed() == self.ttl_s.max(ClientLimits::MIN_TTL_S)
            && store.leased_keys(lease.id).nth(1).is_none();

        // The lease is renewed before the put is applied, but a put that fails must not extend the
        // key's life. So predict whether the put will pass its preconditions, the quotas and the
        // alarms.
        let is_listed = self.compared_revisions().any(|revision| revision == current.revision.0);
        let branch = if is_listed { &self.txn.failure } else { &self.txn.success };
        let alarms = cx.replica.alarms();
        let is_exempt_from_quota = alarms.quota
            && !alarms.disk
            && !cx.replica.is_memory_full()
            && !store.txn_grows(&self.txn);
        let fits_prefix = store.check_quotas(self.key(), self.put()?.value.len()).is_ok();
        let is_accepted =
            !branch.is_empty() && fits_prefix && (!alarms.any() || is_exempt_from_quota);

        (is_own && is_accepted).then_some(lease.id)
    }

    fn txn_with_lease(&self, lease: i64) -> TxnRequest {
        let mut txn = self.txn.clone();
        for operation in txn.success.iter_mut().chain(&mut txn.failure) {
            if let Some(Request::RequestPut(put)) = &mut operation.request {
                put.lease = lease;
            }
        }
        txn
    }
}

/// Returns the id for a lease of `key`, from the low bits of `serial` and a checksum that ties the
/// id to the key.
fn lease_id(serial: i64, key: &[u8]) -> i64 {
    let serial = 1 << SERIAL_BITS | serial & ((1 << SERIAL_BITS) - 1);

    let mut checksum = crc32fast::Hasher::new();
    checksum.update(&serial.to_be_bytes());
    checksum.update(key);
    serial << CHECKSUM_BITS | i64::from(checksum.finalize() >> (u32::BITS - CHECKSUM_BITS))
}

pub(crate) fn put(
    request: &PutTtlRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<PutTtlRequest, TxnResponse>> {
    // Validate with the largest lease id, because the real id is not known yet.
    txn_admission::check(&request.txn_with_lease(i64::MAX), cx.shared.limits.txn)?;

    // If a precondition names a revision that is not applied here, the client got its ETag from a
    // member that is further ahead. Catch up first.
    let applied = cx.replica.store().revision().0;
    if request.compared_revisions().any(|revision| revision > applied) {
        cx.wait_until_readable(ReadConsistency::Linearizable)?;
    }
    cx.wait_until_caught_up()?;

    let stage = request.reusable_lease(cx).map_or(PutStage::Granting, PutStage::Renewing);
    Ok(HandlerReply::Stream(Box::new(LeasedPut { request: request.clone(), stage })))
}

/// Renews the lease of a key. The response is false if the key has no lease.
pub(crate) fn renew(
    request: &RenewKeyRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<RenewKeyRequest, bool>> {
    cx.wait_until_readable(ReadConsistency::Linearizable)?;
    Ok(HandlerReply::Stream(Box::new(KeyRenewal { key: request.key.clone(), renewed_lease: None })))
}

/// Runs the steps of a put with a TTL: gets or renews a lease, writes the key, and revokes a new
/// lease if the write fails.
struct LeasedPut {
    request: PutTtlRequest,
    stage: PutStage,
}

/// The current step of a put with a TTL. The `i64` in a variant is the id of the lease.
enum PutStage {
    /// Renews the key's existing lease.
    Renewing(i64),
    /// Writes with the renewed lease.
    Rewriting(i64),
    Granting,
    /// Puts the key with the lease that this call has just granted for it.
    Writing(i64),
    /// Revokes the new lease after a rejected write. Holds the result that the client then gets.
    Revoking(i64, Result<TxnResponse, Error>),
    Done,
}

impl LeasedPut {
    /// Moves to `stage`, and runs it at once.
    fn enter(
        &mut self,
        stage: PutStage,
        cx: &mut HandlerContext<'_>,
    ) -> HandlerResult<StreamStep<TxnResponse>> {
        self.stage = stage;
        self.next(cx)
    }

    fn grant(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<TxnResponse>> {
        let id = lease_id(cx.replica.generate_id(), self.request.key());
        match lease::grant(&LeaseGrantRequest { ttl: self.request.ttl_s, id }, cx) {
            // The generated lease id is already in use, so try again with the next one.
            Err(Suspend::Fail(Error::Store(StoreError::LeaseExists))) => self.grant(cx),
            granted => self.enter(PutStage::Writing(granted?.id), cx),
        }
    }

    /// Writes the key with the newly granted lease `id`. Revokes that lease if the write definitely
    /// had no effect.
    fn write(
        &mut self,
        id: i64,
        cx: &mut HandlerContext<'_>,
    ) -> HandlerResult<StreamStep<TxnResponse>> {
        let result = match kv::commit_txn(&self.request.txn_with_lease(id), cx) {
            Ok(response) => Ok(response),
            Err(Suspend::Fail(Error::Store(StoreError::LeaseNotFound))) => {
                Err(Error::Overloaded(OverloadCause::KeyLease))
            }
            Err(Suspend::Fail(error)) => Err(error),
            Err(wait) => return Err(wait),
        };

        let is_rejected = match &result {
            Ok(response) => response.responses.is_empty(),
            Err(error) => error.outcome() == WriteOutcome::NotDone,
        };
        if is_rejected {
            return self.enter(PutStage::Revoking(id, result), cx);
        }
        self.stage = PutStage::Done;
        Ok(StreamStep::Last(result?))
    }
}

impl CallStream<PutTtlRequest, TxnResponse> for LeasedPut {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<TxnResponse>> {
        match &self.stage {
            &PutStage::Renewing(id) => {
                cx.commit(|_| Ok(Command::Lease(LeaseCommand::Renew([id].into()))))?;
                self.enter(PutStage::Rewriting(id), cx)
            }
            PutStage::Rewriting(id) => {
                match kv::commit_txn(&self.request.txn_with_lease(*id), cx) {
                    Err(Suspend::Fail(Error::Store(StoreError::LeaseNotFound))) => {
                        self.enter(PutStage::Granting, cx)
                    }
                    written => Ok(StreamStep::Last(written?)),
                }
            }
            PutStage::Granting => self.grant(cx),
            PutStage::Writing(id) => self.write(*id, cx),
            PutStage::Revoking(id, rejection) => {
                let rejection = rejection.clone();
                match lease::revoke(&LeaseRevokeRequest { id: *id }, cx) {
                    Ok(_) => self.stage = PutStage::Done,
                    Err(Suspend::Fail(_)) => {}
                    Err(wait) => return Err(wait),
                }
                Ok(StreamStep::Last(rejection?))
            }
            PutStage::Done => unreachable!("the call has responded"),
        }
    }

    /// Revokes the newly granted lease if the call ends without a successful put, for example
    /// because it was cancelled, denied or failed.
    fn close(&mut self, cx: &mut HandlerContext<'_>) {
        let result = cx.state.applied.as_ref().map(|applied| &applied.result);
        let id = match (&self.stage, result) {
            (PutStage::Granting, Some(Ok(CommandEffect::Granted(id)))) => *id,
            (PutStage::Writing(id), None) if !cx.state.is_write_unresolved => *id,
            (PutStage::Writing(id), Some(Ok(CommandEffect::Txn(txn))))
                if txn.responses.is_empty() =>
            {
                *id
            }
            (PutStage::Writing(id), Some(Err(_))) | (PutStage::Revoking(id, _), _) => *id,
            (PutStage::Renewing(_), _) => {
                // The call ends before its put, and `applied` may hold the result of renewing the
                // key's lease. Clear it, or the audit log would report the put as executed.
                cx.state.applied = None;
                return;
            }
            _ => return,
        };

        // The key was not written, but `applied` may hold the successful result of granting its
        // lease. Clear it, or the audit log would report the put as executed.
        cx.state.applied = None;

        // The unused lease must be revoked although this call is ending. `claims` retries a write
        // until it is applied, normally to clean up after a `Lock` call, and files it under that
        // call's id. Use the lease id instead. The two cannot collide: this lease id has bit 62
        // set, and the ids of `Lock` calls come from `generate_id`, which counts up from below
        // 2^62.
        let revoke = Some(Command::Lease(LeaseCommand::Revoke(id)));
        cx.shared.claims.borrow_mut().close(id.cast_unsigned(), revoke, cx.replica, cx.now_ms);
    }
}

/// Renews the lease of a key, and then checks that the key still has that lease.
struct KeyRenewal {
    key: Bytes,
    /// The lease that the key had when its renewal was proposed, or `None` before that. The call
    /// succeeds only if the key still has this lease once the renewal is applied.
    renewed_lease: Option<i64>,
}

impl CallStream<RenewKeyRequest, bool> for KeyRenewal {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<bool>> {
        cx.wait_until_caught_up()?;
        if let Some(id) = self.renewed_lease {
            cx.commit(|_| Ok(Command::Lease(LeaseCommand::Renew([id].into()))))?;
        }

        // The key may have expired before the renewal was applied, or may have another lease by
        // now.
        let id = cx.replica.get(&self.key).ok_or(Error::KeyNotFound)?.fields().lease;
        if cx.replica.store().lease(id).is_none() {
            return Ok(StreamStep::Last(false));
        }
        // The first pass only finds the key's lease, so call `next` again to renew it. If the key
        // has another lease after the renewal, sleep and then renew that one.
        match self.renewed_lease.replace(id) {
            None => self.next(cx),
            Some(renewed) if renewed == id => Ok(StreamStep::Last(true)),
            Some(_) => Err(cx.sleep_or_fail(Error::Overloaded(OverloadCause::KeyLease))),
        }
    }
}
