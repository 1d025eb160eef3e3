//! Serves `PUT /kv/KEY?ttl` with ordinary leases until the upgrade to
//! [`StoreFormat::EXTENDED_TXNS`](crate::types::StoreFormat::EXTENDED_TXNS) is finalized. Delete
//! this module once that format is automatic.
//!
//! A put grants a new lease, and then writes the key in a transaction. If that is rejected, it
//! revokes the lease again. If the key already has a suitable lease, the put renews that lease
//! instead, and falls back to a new one if the lease turns out to be gone.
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

use super::{kv, lease, txn_admission};
use crate::proto::etcdserverpb::compare::TargetUnion;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, ResponseOp, TxnRequest, TxnResponse,
};
use crate::proto::mokv::v1::RenewResponse;
use crate::service::admission::limits::ClientLimits;
use crate::service::context::{
    CallStream, HandlerContext, HandlerReply, HandlerResult, ReadConsistency, StreamStep, Suspend,
};
use crate::service::error::{Error, OverloadCause, WriteOutcome};
use crate::store::{CommandEffect, StoreError};
use crate::types::{Command, LeaseCommand};

const SERIAL_BITS: u32 = 38;
const CHECKSUM_BITS: u32 = 24;

/// A put with a TTL and its preconditions. One branch of the transaction has the put, and the other
/// is empty.
struct ConditionalPut {
    txn: TxnRequest,
}

impl ConditionalPut {
    fn key(&self) -> &[u8] {
        kv::only_put(&self.txn).map_or(&[], |put| &put.key)
    }

    fn ttl_s(&self) -> i64 {
        kv::only_put(&self.txn).and_then(|put| put.ttl).unwrap_or(0)
    }

    /// Returns whether the key gets a longer TTL than requested, because of the minimum for
    /// ordinary leases.
    fn is_ttl_raised(&self) -> bool {
        self.ttl_s() < ClientLimits::MIN_TTL_S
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
            && lease.ttl_s.cast_signed() == self.ttl_s().max(ClientLimits::MIN_TTL_S)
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
        let value_bytes = kv::only_put(&self.txn)?.value.len();
        let fits_prefix = store.check_quotas(self.key(), value_bytes).is_ok();
        let is_accepted =
            !branch.is_empty() && fits_prefix && (!alarms.any() || is_exempt_from_quota);

        (is_own && is_accepted).then_some(lease.id)
    }

    fn txn_with_lease(&self, lease: i64) -> TxnRequest {
        let mut txn = self.txn.clone();
        for operation in txn.success.iter_mut().chain(&mut txn.failure) {
            if let Some(Request::RequestPut(put)) = &mut operation.request {
                put.lease = lease;
                put.ttl = None;
            }
        }
        txn
    }

    /// Commits the put with `lease`. If the key gets a longer TTL than requested, the response
    /// reports that as a renewal, from which the client gets the header `Mokv-TTL`.
    fn commit(&self, lease: i64, cx: &mut HandlerContext<'_>) -> HandlerResult<TxnResponse> {
        let mut response = kv::commit_txn(&self.txn_with_lease(lease), cx)?;
        if self.is_ttl_raised() && !response.responses.is_empty() {
            let raised = RenewResponse { header: None, exists: true, ttl: ClientLimits::MIN_TTL_S };
            response.responses.push(ResponseOp { response: Some(Response::ResponseRenew(raised)) });
        }
        Ok(response)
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

pub(super) fn put(
    txn: &TxnRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<TxnRequest, TxnResponse>> {
    let request = ConditionalPut { txn: txn.clone() };
    // Validate with the largest lease id, because the real id is not known yet.
    txn_admission::check(&request.txn_with_lease(i64::MAX), cx.shared.limits.txn)?;

    // If a precondition names a revision that is not applied here, the client got its ETag from a
    // member that is further ahead. Catch up first. Also do so before raising a TTL, because the
    // upgrade may just have been finalized through another member.
    let applied = cx.replica.store().revision().0;
    if request.is_ttl_raised() || request.compared_revisions().any(|revision| revision > applied) {
        cx.wait_until_readable(ReadConsistency::Linearizable)?;
    }
    cx.wait_until_caught_up()?;

    let stage = request.reusable_lease(cx).map_or(PutStage::Granting, PutStage::Renewing);
    Ok(HandlerReply::Stream(Box::new(LeasedPut { request, stage })))
}

/// Runs the steps of a put with a TTL: gets or renews a lease, writes the key, and revokes a new
/// lease if the write fails.
struct LeasedPut {
    request: ConditionalPut,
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
        match lease::grant(&LeaseGrantRequest { ttl: self.request.ttl_s(), id }, cx) {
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
        let result = match self.request.commit(id, cx) {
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

impl CallStream<TxnRequest, TxnResponse> for LeasedPut {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<TxnResponse>> {
        match &self.stage {
            &PutStage::Renewing(id) => {
                cx.commit(|_| Ok(Command::Lease(LeaseCommand::Renew([id].into()))))?;
                self.enter(PutStage::Rewriting(id), cx)
            }
            PutStage::Rewriting(id) => match self.request.commit(*id, cx) {
                Err(Suspend::Fail(Error::Store(StoreError::LeaseNotFound))) => {
                    self.enter(PutStage::Granting, cx)
                }
                written => Ok(StreamStep::Last(written?)),
            },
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
