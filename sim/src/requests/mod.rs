//! Generates random API requests for the calls in the client history, and for watches.
//!
//! Transactions write only their own keys (`t0`, `t1`, ...), so that the history of the plain keys
//! (`k0`, `k1`, ...) stays simple to check. Transactions read all keys, at the current and at
//! earlier revisions. Many are rejected, and those errors are checked too.
//!
//! A transaction begins with a *marker*: a compare that is always true, because its key never
//! exists. That key is unique, so the checks can find the transaction's result and its caller.

mod extensions;

use bytes::Bytes;
use mokv::prng::Prng;
use mokv::proto::api;
use mokv::proto::etcdserverpb::compare::TargetUnion;
use mokv::proto::etcdserverpb::request_op::Request;
use mokv::proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest, WatchCreateRequest,
};
use mokv::service;
use mokv::store::{TxnLimits, check_txn, has_filters, is_by_key};

pub(super) use self::extensions::{branch_of, txn_of};
use crate::history::{ClientCall, WorkloadKey};
use crate::model::StoreModel;
use crate::values::encode_value;

/// The number of keys that transactions write: `t0`, `t1` and so on.
const TXN_KEY_COUNT: u64 = 12;
/// The prefix of the keys of all markers.
const MARKER_PREFIX: &str = "request";
/// The prefix of the markers of sessions, whose transactions are not in the client history.
const SESSION_MARKER_PREFIX: &str = "request of a session";

/// Generates random requests for one call, deterministically from the seed and the call's number.
#[derive(Debug)]
pub(super) struct RequestGenerator {
    prng: Prng,
    /// The number of the call. It goes into compares and values, so that no two generated
    /// transactions are equal.
    request_id: u64,
    /// A recent revision of the store.
    revision: i64,
    /// A recent lease, or 0.
    lease: i64,
    value_bytes: usize,
    /// True if the request may name only single keys and no ranges. Only such a transaction can
    /// join a worker's group of writes.
    has_only_single_keys: bool,
    /// True if transactions may use the extensions of `mokv.v1.KV.Txn`.
    has_extensions: bool,
}

/// Returns the key of a transaction's marker. Transactions that the service builds have none.
pub(super) fn marker_of(request: &TxnRequest) -> Option<&Bytes> {
    let key = &request.compare.first()?.key;
    key.starts_with(MARKER_PREFIX.as_bytes()).then_some(key)
}

/// Returns whether a transaction has the marker of a session.
pub(super) fn is_of_session(request: &TxnRequest) -> bool {
    marker_of(request).is_some_and(|key| key.starts_with(SESSION_MARKER_PREFIX.as_bytes()))
}

/// Returns the request for a session's transaction, with a marker that `number` makes unique.
pub(super) fn session_request(txn: TxnRequest, number: u64) -> service::Request {
    service::Request::ExtendedTxn(with_marker(txn, SESSION_MARKER_PREFIX, number))
}

fn with_marker(mut txn: TxnRequest, prefix: &str, number: u64) -> TxnRequest {
    let marker = Compare {
        key: format!("{prefix} {number}").into(),
        target_union: Some(TargetUnion::Version(0)),
        ..Compare::default()
    };
    txn.compare.insert(0, marker);
    txn
}

impl RequestGenerator {
    pub(super) fn new(
        seed: u64,
        request_id: u64,
        model: &StoreModel,
        value_bytes: usize,
    ) -> RequestGenerator {
        let prng = Prng::new(seed ^ (request_id << 20) ^ 0x7265_7173);
        let lease = model.leases.keys().next().copied().unwrap_or(0);
        RequestGenerator {
            prng,
            request_id,
            revision: model.revision(),
            lease,
            value_bytes,
            has_only_single_keys: false,
            has_extensions: false,
        }
    }

    /// Draws the API request for a call of the history. Most calls can use either mökv's own method
    /// or etcd's equivalent.
    pub(super) fn request(&mut self, call: ClientCall) -> service::Request {
        use service::Request as To;
        let key = call.key().as_ref().map_or_default(WorkloadKey::to_string);
        let stale = matches!(call, ClientCall::StaleGet { .. });
        match (call, self.prng.below(2) == 0) {
            (ClientCall::Set { value, .. }, true) => {
                To::Set(api::SetRequest { key, value: encode_value(value, self.value_bytes) })
            }
            (ClientCall::Set { value, .. }, false) => {
                let value = encode_value(value, self.value_bytes);
                To::Put(PutRequest { key: key.into(), value, ..Default::default() })
            }
            (ClientCall::Delete { .. }, true) => To::Delete(api::DeleteRequest { key }),
            (ClientCall::Delete { .. }, false) => {
                To::DeleteRange(DeleteRangeRequest { key: key.into(), ..Default::default() })
            }
            (ClientCall::Get { .. } | ClientCall::StaleGet { .. }, true) => {
                To::Get(api::GetRequest { key, stale })
            }
            (ClientCall::Get { .. } | ClientCall::StaleGet { .. }, false) => {
                To::Range(RangeRequest {
                    key: key.into(),
                    serializable: stale,
                    ..Default::default()
                })
            }
            (ClientCall::List, _) => To::List(()),
            (ClientCall::Txn, _) => self.write(),
            (ClientCall::Range, streams) => match self.range() {
                range if streams && is_by_key(&range) && !has_filters(&range) => {
                    To::RangeStream(range)
                }
                range => To::Range(range),
            },
        }
    }

    /// Draws a get of any key.
    pub(super) fn get(&mut self, serializable: bool) -> service::Request {
        let letter = if self.prng.below(2) == 0 { 'k' } else { 't' };
        let key = format!("{letter}{}", self.prng.below(TXN_KEY_COUNT)).into();
        service::Request::Range(RangeRequest { key, serializable, ..Default::default() })
    }

    /// Draws a watch.
    pub(super) fn watch(&mut self) -> WatchCreateRequest {
        let (key, range_end) = self.bounds(b"kt");
        WatchCreateRequest {
            range_end: if range_end > key || *range_end == [0] { range_end } else { Bytes::new() },
            key,
            start_revision: if self.prng.below(3) == 0 { 0 } else { self.nearby_revision() },
            filters: (0..2).filter(|_| self.prng.below(6) == 0).collect(),
            prev_kv: self.prng.below(2) == 0,
            progress_notify: self.prng.below(4) == 0,
            ..WatchCreateRequest::default()
        }
    }

    /// Draws a transaction or a compaction.
    fn write(&mut self) -> service::Request {
        if self.prng.below(12) == 0 {
            return service::Request::Compact(CompactionRequest {
                revision: self.nearby_revision(),
                physical: false,
            });
        }

        let txn = with_marker(self.valid_txn(), MARKER_PREFIX, self.request_id);
        if self.has_extensions {
            service::Request::ExtendedTxn(txn)
        } else {
            service::Request::Txn(txn)
        }
    }

    fn valid_txn(&mut self) -> TxnRequest {
        self.has_only_single_keys = self.prng.below(2) == 0;
        loop {
            let request = self.txn(2);
            if check_txn(&request, TxnLimits::DEFAULT).is_ok() {
                return request;
            }
        }
    }

    /// Draws a range read.
    fn range(&mut self) -> RangeRequest {
        let (key, range_end) = self.bounds(b"kt");
        let is_rare = |prng: &mut Prng| prng.below(4) == 0;
        let prng = &mut self.prng;
        let has_limit = is_rare(prng);
        let has_order = is_rare(prng);
        let has_filter = is_rare(prng);
        let keys_only = is_rare(prng);
        let count_only = is_rare(prng);
        let is_historical = is_rare(prng);
        let sort_target = if has_order { self.prng.below(5) as i32 } else { 0 };

        RangeRequest {
            key,
            range_end,
            limit: if has_limit { 1 + self.prng.below(6) as i64 } else { 0 },
            revision: if is_historical { self.nearby_revision() } else { 0 },
            sort_order: if has_order { self.prng.below(3) as i32 } else { 0 },
            sort_target,
            keys_only,
            count_only,
            min_mod_revision: if has_filter { self.nearby_revision() } else { 0 },
            max_create_revision: if has_filter { self.nearby_revision() } else { 0 },
            ..RangeRequest::default()
        }
    }

    /// Draws a revision near the current one. It may already be compacted, or not exist yet.
    fn nearby_revision(&mut self) -> i64 {
        let magnitude = self.prng.below(7);
        let offset = self.prng.below(1 << magnitude) as i64;
        (self.revision + 2 - offset).max(1)
    }

    /// Draws one of the keys that transactions write. The linearizability history does not cover
    /// these keys.
    pub(super) fn key(&mut self) -> Bytes {
        Bytes::from(format!("t{}", self.prng.below(TXN_KEY_COUNT)))
    }

    /// Draws the `key` and `range_end` of a single key or of a range, among the keys that begin
    /// with one of `letters`.
    fn bounds(&mut self, letters: &[u8]) -> (Bytes, Bytes) {
        let letter = letters[self.prng.below(letters.len() as u64) as usize] as char;
        let first = format!("{letter}{}", self.prng.below(TXN_KEY_COUNT));
        let second = format!("{letter}{}", self.prng.below(TXN_KEY_COUNT));
        match self.prng.below(4) {
            choice if choice == 0 || self.has_only_single_keys => (first.into(), Bytes::new()),
            1 => (first.into(), second.into()),
            2 => (letter.to_string().into(), Bytes::from(vec![letter as u8 + 1])),
            _ if letters.len() > 1 => (Bytes::from_static(&[0]), Bytes::from_static(&[0])),
            _ => (first.into(), Bytes::from(vec![letter as u8 + 1])),
        }
    }

    fn txn(&mut self, depth: u32) -> TxnRequest {
        let compare = (0..self.prng.below(3)).map(|_| self.compare()).collect();
        let success = self.operations(depth);
        TxnRequest { compare, success, failure: self.operations(depth) }
    }

    fn operations(&mut self, depth: u32) -> Vec<RequestOp> {
        let count = self.prng.below(4);
        (0..count).map(|_| RequestOp { request: Some(self.operation(depth)) }).collect()
    }

    fn operation(&mut self, depth: u32) -> Request {
        if self.has_extensions && self.prng.below(3) == 0 {
            return self.extension();
        }

        match self.prng.below(8) {
            0 if depth > 0 => Request::RequestTxn(self.txn(depth - 1)),
            0..2 => Request::RequestRange(self.range()),
            2 => {
                let (key, range_end) = self.bounds(b"t");
                let prev_kv = self.prng.below(2) == 0;
                Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv })
            }
            _ => {
                let ignore_value = self.prng.below(8) == 0;
                let value = vec![b'v'; self.prng.below(1 + self.value_bytes as u64) as usize];
                let value = [&self.request_id.to_le_bytes()[..], &value].concat();
                let lease = match self.prng.below(50) {
                    0 => 1,
                    1..16 => self.lease,
                    _ => 0,
                };
                Request::RequestPut(PutRequest {
                    key: self.key(),
                    value: if ignore_value { Bytes::new() } else { value.into() },
                    lease,
                    prev_kv: self.prng.below(4) == 0,
                    ignore_value,
                    ignore_lease: lease == 0 && self.prng.below(16) == 0,
                    ..PutRequest::default()
                })
            }
        }
    }

    fn compare(&mut self) -> Compare {
        if self.has_extensions && self.prng.below(2) == 0 {
            return self.numeric_compare();
        }

        let (key, range_end) = self.bounds(b"t");
        let (target, target_union) = match self.prng.below(5) {
            0 => (0, TargetUnion::Version(self.prng.below(3) as i64)),
            1 => (1, TargetUnion::CreateRevision(self.nearby_revision())),
            2 => (2, TargetUnion::ModRevision(self.nearby_revision())),
            3 => (3, TargetUnion::Value(Bytes::from(self.request_id.to_le_bytes().to_vec()))),
            _ => (4, TargetUnion::Lease(self.lease)),
        };
        let result = self.prng.below(4) as i32;
        Compare { result, target, key, range_end, target_union: Some(target_union) }
    }
}
