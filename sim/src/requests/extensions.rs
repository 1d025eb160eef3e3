//! Generates the extensions of `mokv.v1.KV.Txn`: adds, numeric comparisons, renewals by key, and
//! puts with a TTL or a version.
//!
//! Most adds and numeric comparisons use a few keys that usually hold numbers. The rest use the
//! keys of other transactions, and mostly fail.

use bytes::Bytes;
use mokv::proto::etcdserverpb::compare::{CompareResult, TargetUnion};
use mokv::proto::etcdserverpb::request_op::Request;
use mokv::proto::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};
use mokv::proto::mokv::v1::{AddRequest, RenewRequest};
use mokv::store::StoreError;
use mokv::types::Lease;

use super::RequestGenerator;
use crate::model::StoreModel;

/// The keys that usually hold numbers. Different quotas and permissions cover the two pairs.
const NUMBER_KEYS: [&str; 4] = ["t1n0", "t1n1", "t6n0", "t6n1"];
/// The ranges of numeric comparisons: one pair of [`NUMBER_KEYS`], and all keys of transactions.
const NUMBER_RANGES: [(&str, &str); 3] = [("t1n", "t1o"), ("t6n", "t6o"), ("t", "u")];
/// Values at the limits of what is a number, on both sides.
const UNUSUAL_VALUES: [&str; 7] = [
    " 41\r\n",
    "+1",
    "9223372036854775807",
    "-9223372036854775808",
    "9223372036854775808",
    "1.0",
    "",
];
/// The longest TTL, in seconds. It is short, because all leases must expire in the liveness phase.
const MAX_TTL_S: u64 = 3;

/// Returns a list of operations for a branch of a transaction.
pub(crate) fn branch_of(operations: impl IntoIterator<Item = Request>) -> Vec<RequestOp> {
    operations.into_iter().map(|request| RequestOp { request: Some(request) }).collect()
}

/// Returns a transaction without compares.
pub(crate) fn txn_of(operations: impl IntoIterator<Item = Request>) -> TxnRequest {
    TxnRequest { success: branch_of(operations), ..TxnRequest::default() }
}

impl RequestGenerator {
    /// Lets half of all generators draw extensions, or a few while the cluster still rejects them.
    /// Their puts may name any lease, also that of another key.
    pub(crate) fn with_extensions(mut self, model: &StoreModel) -> RequestGenerator {
        let odds = if model.allows_extensions { 2 } else { 8 };
        self.has_extensions = self.prng.below(odds) == 0;
        let position = self.prng.below(model.leases.len().max(1) as u64) as usize;
        self.lease = model.leases.keys().nth(position).copied().unwrap_or(0);
        self
    }

    /// Draws a valid transaction that probably has extensions. Most are a single operation, which
    /// is rarely rejected.
    pub(crate) fn extended_txn(&mut self) -> TxnRequest {
        self.has_extensions = true;
        match self.prng.below(8) {
            0 => self.bounded_add(),
            1..3 => self.valid_txn(),
            _ => txn_of([self.extension()]),
        }
    }

    /// Draws a transaction that is invalid on any store, and returns it with the expected error.
    pub(crate) fn invalid_txn(&mut self) -> (TxnRequest, StoreError) {
        use StoreError::{DuplicateKey, InvalidTtl, InvalidVersion, TtlWithLease};
        let add = self.add();
        let put = PutRequest { key: add.key.clone(), ttl: Some(2), ..PutRequest::default() };
        let bad_ttl = Some(self.pick(&[0, -1, Lease::MAX_TTL_S + 1]));
        let only = |put| txn_of([Request::RequestPut(put)]);

        match self.prng.below(7) {
            0 => (txn_of([Request::RequestAdd(AddRequest { ttl: bad_ttl, ..add })]), InvalidTtl),
            1 => (only(PutRequest { ttl: bad_ttl, ..put }), InvalidTtl),
            2 => (only(PutRequest { remaining_ttl: Some(self.pick(&[0, 3])), ..put }), InvalidTtl),
            3 => (only(PutRequest { lease: 1, ..put }), TtlWithLease),
            4 => (only(PutRequest { version: Some(0), ..put }), InvalidVersion),
            5 => (txn_of([Request::RequestPut(put), Request::RequestAdd(add)]), DuplicateKey),
            _ => (txn_of([add.clone(), add].map(Request::RequestAdd)), DuplicateKey),
        }
    }

    /// Draws a key for an extension. Half of them usually hold numbers.
    pub(crate) fn extension_key(&mut self) -> Bytes {
        if self.prng.below(2) == 0 { self.key() } else { self.pick(&NUMBER_KEYS).into() }
    }

    pub(super) fn extension(&mut self) -> Request {
        match self.prng.below(8) {
            0..3 => Request::RequestAdd(self.add()),
            3 => Request::RequestRenew(RenewRequest { key: self.extension_key() }),
            _ => Request::RequestPut(self.extended_put()),
        }
    }

    pub(super) fn numeric_compare(&mut self) -> Compare {
        let (key, range_end) = if self.has_only_single_keys || self.prng.below(2) == 0 {
            (self.number_key(), Bytes::new())
        } else {
            let (start, end) = self.pick(&NUMBER_RANGES);
            (start.into(), end.into())
        };
        Compare {
            result: self.prng.below(4) as i32,
            // The server must ignore the target.
            target: self.prng.below(5) as i32,
            key,
            range_end,
            target_union: Some(TargetUnion::Number(self.small_number())),
        }
    }

    /// Draws an add with a bound, as clients build it: if the sum would reach the bound, the
    /// transaction reads the key instead.
    fn bounded_add(&mut self) -> TxnRequest {
        let add = self.add();
        let result = if add.amount < 0 { CompareResult::Greater } else { CompareResult::Less };
        let limit = self.small_number().saturating_sub(add.amount);
        let compare = vec![Compare {
            result: result.into(),
            key: add.key.clone(),
            target_union: Some(TargetUnion::Number(limit)),
            ..Compare::default()
        }];

        let get = RangeRequest { key: add.key.clone(), ..RangeRequest::default() };
        let success = branch_of([Request::RequestAdd(add)]);
        TxnRequest { compare, success, failure: branch_of([Request::RequestRange(get)]) }
    }

    fn add(&mut self) -> AddRequest {
        let amount = match self.prng.below(16) {
            0 => self.pick(&[i64::MIN, i64::MAX]),
            _ => self.small_number(),
        };
        let ttl = (self.prng.below(2) == 0).then(|| self.seconds_up_to(MAX_TTL_S));
        AddRequest { key: self.number_key(), amount, ttl }
    }

    fn extended_put(&mut self) -> PutRequest {
        let ignore_value = self.prng.below(16) == 0;
        let value = match self.prng.below(4) {
            _ if ignore_value => Bytes::new(),
            0 => self.pick(&UNUSUAL_VALUES).into(),
            _ => self.small_number().to_string().into(),
        };
        let ttl = (self.prng.below(4) > 0).then(|| self.seconds_up_to(MAX_TTL_S));
        let remaining_ttl = ttl
            .filter(|_| self.prng.below(3) == 0)
            .map(|ttl| self.seconds_up_to(ttl.cast_unsigned()));

        // A key that exists can get version 1, and a new key a higher one.
        let version = (self.prng.below(3) == 0).then(|| self.pick(&[1, 1, 7, 1 << 62]));
        PutRequest {
            key: self.extension_key(),
            value,
            prev_kv: self.prng.below(4) == 0,
            ignore_value,
            ttl,
            remaining_ttl,
            version,
            ..PutRequest::default()
        }
    }

    fn number_key(&mut self) -> Bytes {
        if self.prng.below(8) == 0 { self.key() } else { self.pick(&NUMBER_KEYS).into() }
    }

    /// Draws a number that has one or two digits, so that their order as text differs.
    fn small_number(&mut self) -> i64 {
        self.prng.below(41).cast_signed() - 20
    }

    fn seconds_up_to(&mut self, max_s: u64) -> i64 {
        1 + self.prng.below(max_s).cast_signed()
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.prng.below(all.len() as u64) as usize]
    }
}
