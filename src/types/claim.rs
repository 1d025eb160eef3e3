//! Defines the claims on the keys of locks, as the log and snapshots hold them. `store/claim.rs`
//! explains their use. Field numbers, and the transaction of a claim, are a format on disk.

use bytes::Bytes;
use prost::Message;

use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};

/// Creates the key of a candidate unless it exists, and records the call that asked for it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Claim {
    /// The candidate's key.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The lease of the key.
    #[prost(int64, tag = "2")]
    pub lease: i64,
    /// The value of the key. `None` keeps the value of an existing key.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub value: Option<Bytes>,
    /// The id of the call, which no other call has.
    #[prost(uint64, tag = "4")]
    pub id: u64,
    /// The epoch that the member had applied. The claim has no effect in a later one.
    #[prost(uint64, tag = "5")]
    pub epoch: u64,
    /// An earlier claim on the key whose call was granted the lock.
    #[prost(uint64, optional, tag = "6")]
    pub granted: Option<u64>,
}

/// Removes a claim, and its key if that has no other.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Withdrawal {
    /// The key of the claim.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The id of the claim.
    #[prost(uint64, tag = "2")]
    pub id: u64,
    /// Raises the epoch to this number, so that a claim that is still in flight has no effect.
    #[prost(uint64, tag = "3")]
    pub min_epoch: u64,
}

/// Some claims of a snapshot.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClaimPart {
    /// The epoch, which is the same in each part.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The claims.
    #[prost(message, repeated, tag = "2")]
    pub claims: Vec<KeyClaim>,
}

/// A claim in a snapshot.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeyClaim {
    /// The key of the claim.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The id of the claim.
    #[prost(uint64, tag = "2")]
    pub id: u64,
}

impl Claim {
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
