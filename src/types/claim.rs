//! Defines lock claims, as stored in the log and in snapshots. `store/lease/lock_claims.rs`
//! explains the protocol.
//!
//! A *claim* records that a `Lock` or `Campaign` call relies on a key, so that cancelling one call
//! does not delete a key that its retry still needs. A call that does not obtain the lock logs a
//! *withdrawal*, and the key is deleted with its last claim.
//!
//! A claim may reach the log after its own withdrawal, and would then stay forever. So the store
//! has a counter, the *claim epoch*. A withdrawal can raise it, and claims from earlier epochs are
//! ignored.
//!
//! The protobuf field numbers and the transaction that a claim expands to are part of the on-disk
//! format and must not change.

use bytes::Bytes;
use prost::Message;

use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};

/// Creates the key with which a client queues for a lock or an election, unless it exists, and
/// records the call that relies on that key.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LockClaim {
    /// The key that represents the client in the queue of the lock or election.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The lease of the key.
    #[prost(int64, tag = "2")]
    pub lease: i64,
    /// The value of the key. `None` keeps the value of an existing key.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub value: Option<Bytes>,
    /// The unique id of the call that makes the claim.
    #[prost(uint64, tag = "4")]
    pub id: u64,
    /// The store's claim epoch (a counter that invalidates claims in flight) when the member
    /// proposed this claim. The claim is ignored if a withdrawal has raised the epoch since.
    #[prost(uint64, tag = "5")]
    pub epoch: u64,
    /// The id of an earlier claim on the key whose call already holds the lock. If the key has that
    /// claim, the key is in use, so cancelled calls no longer delete it.
    #[prost(uint64, optional, tag = "6")]
    pub granted: Option<u64>,
}

/// Removes a claim (the record that one call relies on a lock's key), and deletes the key if no
/// other claim remains.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClaimWithdrawal {
    /// The key of the claim.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The id of the claim.
    #[prost(uint64, tag = "2")]
    pub id: u64,
    /// Raises the store's claim epoch to at least this number. Claims that were proposed in earlier
    /// epochs are then ignored, so the withdrawn claim has no effect if it is still in flight.
    #[prost(uint64, tag = "3")]
    pub min_epoch: u64,
}

/// One part of the lock claims in a snapshot. A claim records that a `Lock` or `Campaign` call
/// relies on a key.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClaimSnapshotPart {
    /// The store's claim epoch; claims that were proposed in an earlier one are ignored. It is
    /// repeated in every part.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The claims in this part.
    #[prost(message, repeated, tag = "2")]
    pub claims: Vec<StoredClaim>,
}

/// A lock claim as stored in a snapshot: the record that one `Lock` or `Campaign` call relies on a
/// key.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StoredClaim {
    /// The key of the claim.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The id of the claim.
    #[prost(uint64, tag = "2")]
    pub id: u64,
}

impl LockClaim {
    /// Returns the transaction that puts the key unless it is present, and then reads it.
    #[must_use]
    pub fn txn(&self) -> TxnRequest {
        let (target, result, expected) = match self.value.clone() {
            Some(value) => (CompareTarget::Value, CompareResult::Equal, TargetUnion::Value(value)),
            None => (CompareTarget::Create, CompareResult::Greater, TargetUnion::CreateRevision(0)),
        };
        let is_present = Compare {
            key: self.key.clone(),
            target: target.into(),
            result: result.into(),
            target_union: Some(expected),
            ..Compare::default()
        };
        let value = self.value.clone().unwrap_or_default();
        let put =
            PutRequest { key: self.key.clone(), value, lease: self.lease, ..Default::default() };
        let get = RangeRequest { key: self.key.clone(), keys_only: true, ..Default::default() };
        let [put, get] = [Request::RequestPut(put), Request::RequestRange(get)]
            .map(|request| RequestOp { request: Some(request) });
        TxnRequest {
            compare: vec![is_present],
            success: vec![get.clone()],
            failure: vec![put, get],
        }
    }
}
