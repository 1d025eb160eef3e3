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
    /// The unique id of the `Lock` or `Campaign` call. The store records it with the key, and
    /// deletes the key only once all calls recorded there were cancelled.
    #[prost(uint64, tag = "4")]
    pub id: u64,
    /// The value that the store's cancellation counter had when this command was proposed.
    /// Cancelling a `Lock` or `Campaign` call whose command may still be in flight raises the
    /// counter. Commands with a lower value are ignored, so that a cancelled call cannot join the
    /// lock's queue afterwards.
    #[prost(uint64, tag = "5")]
    pub epoch: u64,
    /// The id of an earlier `Lock` or `Campaign` call with the same key that has already obtained
    /// the lock, if there is one. If the store still lists that call for the key, it stops tracking
    /// the key's calls, so that cancelling one of them never deletes a key that holds the lock.
    #[prost(uint64, optional, tag = "6")]
    pub granted: Option<u64>,
}

/// Removes a claim (the record that one call relies on a lock's key), and deletes the key if no
/// other claim remains.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClaimWithdrawal {
    /// The key with which the cancelled `Lock` or `Campaign` call queued for the lock or election.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The id of the `Lock` or `Campaign` call that ended without obtaining the lock.
    #[prost(uint64, tag = "2")]
    pub id: u64,
    /// Raises the store's cancellation counter to at least this number. Each command that queues a
    /// `Lock` or `Campaign` call carries the counter's value from when it was proposed, and is
    /// ignored if that is lower. So the cancelled call's own command has no effect if it reaches
    /// the log after this one.
    #[prost(uint64, tag = "3")]
    pub min_epoch: u64,
}

/// Snapshot data that lists which `Lock` and `Campaign` calls wait with which key, so that a key is
/// deleted only when its last call is cancelled. A long list is split over several of these
/// messages.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClaimSnapshotPart {
    /// The store's cancellation counter. A command that queues a `Lock` or `Campaign` call is
    /// ignored if it was proposed at a lower value, so that it cannot take effect after its own
    /// cancellation. Every part of the snapshot repeats it.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The waiting `Lock` and `Campaign` calls in this part of the snapshot, each as its key and
    /// its id.
    #[prost(message, repeated, tag = "2")]
    pub claims: Vec<StoredClaim>,
}

/// A snapshot's record that one `Lock` or `Campaign` call waits with a key. A cancelled call and
/// its retry can share a key, so the key is deleted only when the last such record is removed.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StoredClaim {
    /// The key with which the `Lock` or `Campaign` call queues for the lock or election.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The unique id of the `Lock` or `Campaign` call that relies on the key.
    #[prost(uint64, tag = "2")]
    pub id: u64,
}

impl LockClaim {
    /// Returns the transaction that queues a `Lock` or `Campaign` call. It puts the call's key,
    /// unless the key exists and has `value` (any value, if that is `None`). In both cases it then
    /// reads the key's metadata.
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
