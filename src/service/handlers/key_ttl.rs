//! Keys that expire: `PUT /kv/KEY?ttl` and `POST /kv/KEY?renew`. Their clients never see a lease.
//!
//! ```text
//!   put     grant ──> transaction ── refused ──> revoke
//!   renew   read index ──> renew the key's lease ──> check that the key still has it
//! ```
//!
//! A revocation deletes the key, so it follows only a certain failure. After an unknown outcome, the
//! lease expires by itself.

use bytes::Bytes;
use prost::Message;

use super::{kv, lease, txn_admission};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, TxnRequest, TxnResponse};
use crate::service::context::{Context, Halt, Handled, Next, Reply, Stream};
use crate::service::error::{Error, Outcome, Overload};
use crate::store::{Effect, StoreError};
use crate::types::{Command, LeaseCommand};

/// A put that gets a lease of its own.
#[derive(Clone, PartialEq, Message)]
pub struct PutTtlRequest {
    /// One branch has the put, and the other is empty.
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
    fn txn_with(&self, lease: i64) -> TxnRequest {
        let mut txn = self.txn.clone();
        for operation in txn.success.iter_mut().chain(&mut txn.failure) {
            if let Some(Request::RequestPut(put)) = &mut operation.request {
                put.lease = lease;
            }
        }
        txn
    }
}

pub(crate) fn put(
    request: &PutTtlRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<PutTtlRequest, TxnResponse>> {
    txn_admission::check(&request.txn_with(i64::MAX), cx.shared.limits.txn)?;
    Ok(Reply::Stream(Box::new(LeasedPut { request: request.clone(), stage: PutStage::Granting })))
}

/// Responds with false if the key has no lease.
pub(crate) fn renew(
    request: &RenewKeyRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<RenewKeyRequest, bool>> {
    cx.read(false)?;
    Ok(Reply::Stream(Box::new(KeyRenewal { key: request.key.clone(), logged: None })))
}

struct LeasedPut {
    request: PutTtlRequest,
    stage: PutStage,
}

/// Each number is the id of the lease.
enum PutStage {
    Granting,
    Writing(i64),
    /// Has the refusal, for the client.
    Revoking(i64, Result<TxnResponse, Error>),
    Done,
}

impl LeasedPut {
    fn write(&mut self, id: i64, cx: &mut Context<'_>) -> Handled<Next<TxnResponse>> {
        let result = match kv::commit_txn(&self.request.txn_with(id), cx) {
            Ok(response) => Ok(response),
            Err(Halt::Fail(Error::Store(StoreError::LeaseNotFound))) => {
                Err(Error::Overloaded(Overload::KeyLease))
            }
            Err(Halt::Fail(error)) => Err(error),
            Err(wait) => return Err(wait),
        };

        let is_refused = match &result {
            Ok(response) => response.responses.is_empty(),
            Err(error) => error.outcome() == Outcome::NotDone,
        };
        if is_refused {
            self.stage = PutStage::Revoking(id, result);
            return self.next(cx);
        }
        self.stage = PutStage::Done;
        Ok(Next::Last(result?))
    }
}

impl Stream<PutTtlRequest, TxnResponse> for LeasedPut {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<TxnResponse>> {
        match &self.stage {
            PutStage::Granting => {
                let id =
                    lease::grant(&LeaseGrantRequest { ttl: self.request.ttl_s, id: 0 }, cx)?.id;
                self.stage = PutStage::Writing(id);
                self.write(id, cx)
            }
            PutStage::Writing(id) => self.write(*id, cx),
            PutStage::Revoking(id, refusal) => {
                let refusal = refusal.clone();
                match lease::revoke(&LeaseRevokeRequest { id: *id }, cx) {
                    Ok(_) => self.stage = PutStage::Done,
                    Err(Halt::Fail(_)) => {}
                    Err(wait) => return Err(wait),
                }
                Ok(Next::Last(refusal?))
            }
            PutStage::Done => unreachable!("the call has responded"),
        }
    }

    /// Revokes the lease of a call that its client, the guard or the replica has ended before the put.
    fn close(&mut self, cx: &mut Context<'_>) {
        let result = cx.progress.applied.as_ref().map(|applied| &applied.result);
        let id = match (&self.stage, result) {
            (PutStage::Granting, Some(Ok(Effect::Granted(id)))) => *id,
            (PutStage::Writing(id), None) if !cx.progress.is_in_doubt => *id,
            (PutStage::Writing(id), Some(Ok(Effect::Txn(txn)))) if txn.responses.is_empty() => *id,
            (PutStage::Writing(id), Some(Err(_))) | (PutStage::Revoking(id, _), _) => *id,
            _ => return,
        };

        // The record of the call must not take the grant for the put.
        cx.progress.applied = None;

        // Leases and claims take their ids from one sequence.
        let revoke = Some(Command::Lease(LeaseCommand::Revoke(id)));
        cx.shared.claims.borrow_mut().close(id.cast_unsigned(), revoke, cx.replica, cx.now_ms);
    }
}

struct KeyRenewal {
    key: Bytes,
    /// The lease in the last command.
    logged: Option<i64>,
}

impl Stream<RenewKeyRequest, bool> for KeyRenewal {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<bool>> {
        cx.whole_store()?;
        if let Some(id) = self.logged {
            cx.commit(|_| Ok(Command::Lease(LeaseCommand::Renew([id].into()))))?;
        }

        // The key may have expired before the renewal, or have got another lease.
        let id = cx.replica.get(&self.key).ok_or(Error::KeyNotFound)?.item().lease;
        if cx.replica.store().lease(id).is_none() {
            return Ok(Next::Last(false));
        }
        match self.logged.replace(id) {
            None => self.next(cx),
            Some(renewed) if renewed == id => Ok(Next::Last(true)),
            Some(_) => Err(cx.poll_or(Error::Overloaded(Overload::KeyLease))),
        }
    }
}
