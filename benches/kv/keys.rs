//! The keys that the benchmarks use, and the requests of each workload.
//!
//! A key is its number in 16 digits, and a value has 64 bytes unless the workload says otherwise.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use mokv::prng::Prng;
use mokv::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use mokv::proto::etcdserverpb::request_op::Request;
use mokv::proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

use crate::http2::{self, BenchEndpoint, GrpcConnection};
use crate::store::BenchStore;
use crate::{Result, load};

/// The default number of keys in a store under test.
pub(crate) const KEYS: usize = 100_000;
pub(crate) const VALUE: [u8; 64] = [b'v'; 64];
static LARGEST_VALUE: [u8; 20 << 10] = [b'v'; 20 << 10];
const SMALLEST_MIXED_BYTES: f64 = 300.0;
/// The size of one key plus its value.
pub(crate) const PAYLOAD_BYTES: usize = 16 + VALUE.len();
const PAGE_KEYS: usize = 100;
pub(crate) const LIST_KEYS: usize = 10_000;
/// The keys with values of the size of a Kubernetes object. Only [`fill_objects`] creates them.
pub(crate) const OBJECTS: Range<usize> = KEYS..KEYS + 2000;
const OBJECT_BYTES: usize = 2 << 10;
/// The number of keys created in one transaction, which then fits in mökv's smallest stream window.
const BATCH: usize = 32;
/// The transactions in flight while the keys are created.
const FILLERS: usize = 16;
/// The time limit for creating keys, per key.
const FILL_LIMIT: Duration = Duration::from_millis(1);

pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
pub(crate) const COMPACT: &str = "/etcdserverpb.KV/Compact";
pub(crate) const TXN: &str = "/etcdserverpb.KV/Txn";
const EXTENDED_TXN: &str = "/mokv.v1.KV/Txn";
pub(crate) const PIPELINE: &str = "/mokv.v1.Pipeline/Run";
pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";

/// A kind of call. The variants are ordered by how much background work they cause afterwards, and
/// all reads precede all writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CallWorkload {
    Get,
    StaleGet,
    ApiGet,
    Page,
    /// A range of the first [`LIST_KEYS`] keys.
    List,
    /// A range of all [`OBJECTS`].
    ObjectList,
    Put,
    ApiSet,
    /// The transaction with which Kubernetes changes an object.
    Update,
    /// Like `Update`, but the transaction requires only that the key exists.
    Replace,
    /// Like `Replace`, for one of the [`OBJECTS`].
    ObjectReplace,
    /// A put of 4 KiB.
    LargePut,
    /// A put of 300 bytes to 20 KiB, depending on the key. The sizes are log-uniformly distributed.
    MixedPut,
}

impl CallWorkload {
    pub(crate) fn path(self) -> &'static str {
        match self {
            CallWorkload::Get | CallWorkload::StaleGet => RANGE,
            CallWorkload::Page | CallWorkload::List | CallWorkload::ObjectList => RANGE,
            CallWorkload::Put | CallWorkload::LargePut | CallWorkload::MixedPut => PUT,
            CallWorkload::Update | CallWorkload::Replace | CallWorkload::ObjectReplace => TXN,
            CallWorkload::ApiGet => "/api.KV/Get",
            CallWorkload::ApiSet => "/api.KV/Set",
        }
    }

    pub(crate) fn writes(self) -> bool {
        self >= CallWorkload::Put
    }

    /// Returns the value that is put for a key.
    pub(crate) fn value(self, key: usize) -> &'static [u8] {
        match self {
            CallWorkload::LargePut => &LARGEST_VALUE[..4096],
            CallWorkload::ObjectReplace => &LARGEST_VALUE[..OBJECT_BYTES],
            CallWorkload::MixedPut => {
                let share = Prng::new(key as u64).next_u64() as f64 / u64::MAX as f64;
                let range = LARGEST_VALUE.len() as f64 / SMALLEST_MIXED_BYTES;
                &LARGEST_VALUE[..(SMALLEST_MIXED_BYTES * range.powf(share)) as usize]
            }
            _ => &VALUE,
        }
    }

    /// Encodes the request for `key` into `message`, replacing its contents. Only `Update` uses
    /// `revisions`, the keys' last known revisions.
    ///
    /// Both APIs have the key in field 1, and the value or the end of the range in field 2.
    pub(crate) fn request(self, key: usize, revisions: &[Cell<i64>], message: &mut Vec<u8>) {
        message.clear();
        match self {
            CallWorkload::Get | CallWorkload::ApiGet => fields(&[&digits(key)], message),
            CallWorkload::Put
            | CallWorkload::ApiSet
            | CallWorkload::LargePut
            | CallWorkload::MixedPut => {
                fields(&[&digits(key), self.value(key)], message);
            }
            CallWorkload::Page => {
                let first = key - key % PAGE_KEYS;
                fields(&[&digits(first), &digits(first + PAGE_KEYS)], message);
            }
            CallWorkload::StaleGet => {
                RangeRequest { serializable: true, ..range(key) }.encode_raw(message)
            }
            CallWorkload::List => fields(&[&digits(0), &digits(LIST_KEYS)], message),
            CallWorkload::ObjectList => {
                fields(&[&digits(OBJECTS.start), &digits(OBJECTS.end)], message)
            }
            CallWorkload::Replace => replace(key, self.value(key)).encode_raw(message),
            CallWorkload::ObjectReplace => {
                replace(OBJECTS.start + key % OBJECTS.len(), self.value(key)).encode_raw(message);
            }
            CallWorkload::Update => {
                update(name(key).into(), VALUE[..].into(), revisions[key].get()).encode_raw(message)
            }
        }
    }

    /// Checks the response to the request for `key`. Puts always pass, because the caller checks
    /// them through the store's revision.
    pub(crate) fn check(self, key: usize, revisions: &[Cell<i64>], response: &[u8]) -> Result<()> {
        let is_valid = match self {
            CallWorkload::Put
            | CallWorkload::ApiSet
            | CallWorkload::LargePut
            | CallWorkload::MixedPut => true,
            CallWorkload::Get | CallWorkload::StaleGet => response.len() > PAYLOAD_BYTES,
            CallWorkload::ApiGet => response.len() > VALUE.len(),
            CallWorkload::Page => response.len() > PAGE_KEYS * PAYLOAD_BYTES,
            CallWorkload::List => response.len() > LIST_KEYS * PAYLOAD_BYTES,
            CallWorkload::ObjectList => response.len() > OBJECTS.len() * OBJECT_BYTES,
            CallWorkload::Replace | CallWorkload::ObjectReplace => {
                TxnResponse::decode(response)?.succeeded
            }
            CallWorkload::Update => {
                let response = TxnResponse::decode(response)?;
                revisions[key].set(response.header.unwrap_or_default().revision);
                response.succeeded
            }
        };
        let wrong = || format!("wrong response to {self:?} of {key}: {}", response.escape_ascii());
        if is_valid { Ok(()) } else { Err(wrong().into()) }
    }
}

/// Creates the first `keys` keys.
pub(crate) fn fill(store: &BenchStore, keys: usize) -> Result<()> {
    create(&store.leader, 0..keys)
}

/// Creates the [`OBJECTS`].
pub(crate) fn fill_objects(store: &BenchStore) -> Result<()> {
    let mut keys = OBJECTS;
    let next = |_, _: Option<&[u8]>| {
        let value = LARGEST_VALUE[..OBJECT_BYTES].into();
        Some(PutRequest { value, ..put(keys.next()?) }.encode_to_vec())
    };
    load::block_on(Duration::ZERO, http2::call(&store.leader, PUT, FILLERS, next)).map(drop)
}

/// Creates `keys` in the given order.
pub(crate) fn create(member: &str, keys: impl ExactSizeIterator<Item = usize>) -> Result<()> {
    put_all(member, keys.map(put))
}

/// Executes `puts` in the given order, batched into transactions. Either all or none of them must
/// have a TTL.
pub(crate) fn put_all(member: &str, puts: impl ExactSizeIterator<Item = PutRequest>) -> Result<()> {
    let limit = FILL_LIMIT * puts.len() as u32;
    let mut puts = puts.peekable();
    let path = if puts.peek().is_some_and(|put| put.ttl.is_some()) { EXTENDED_TXN } else { TXN };

    let next = |_, _: Option<&[u8]>| {
        let batch = puts.by_ref().take(BATCH).map(|put| operation(Request::RequestPut(put)));
        let success = Some(Vec::from_iter(batch)).filter(|operations| !operations.is_empty())?;
        Some(TxnRequest { success, ..TxnRequest::default() }.encode_to_vec())
    };
    load::block_on(limit, http2::call(member, path, FILLERS, next)).map(drop)
}

/// Returns the revision of the store, and those of its first `keys` keys.
pub(crate) async fn revisions(
    member: &BenchEndpoint,
    keys: usize,
) -> Result<(i64, Vec<Cell<i64>>)> {
    let range_end = name(keys.max(1)).into();
    let request = RangeRequest { range_end, keys_only: true, ..range(0) }.encode_to_vec();
    let response = GrpcConnection::open(member, RANGE).await?.call(&request).await?;
    let RangeResponse { header, kvs, .. } = RangeResponse::decode(&response[..])?;
    let revisions = kvs.iter().take(keys).map(|pair| Cell::new(pair.mod_revision)).collect();
    Ok((header.ok_or("a response without a header")?.revision, revisions))
}

/// Returns the transaction with which Kubernetes changes an object.
pub(crate) fn update(key: Bytes, value: Bytes, revision: i64) -> TxnRequest {
    TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Compare::default()
        }],
        success: vec![operation(Request::RequestPut(PutRequest {
            key: key.clone(),
            value,
            ..<_>::default()
        }))],
        failure: vec![operation(Request::RequestRange(RangeRequest { key, ..<_>::default() }))],
    }
}

/// Returns a transaction that puts a key if it exists.
pub(crate) fn replace(key: usize, value: &'static [u8]) -> TxnRequest {
    let mut request = update(name(key).into(), value.into(), 0);
    request.compare[0].result = CompareResult::Greater.into();
    request
}

/// Appends `values` to `message` as length-delimited protobuf fields with the numbers 1, 2 and so
/// on.
pub(crate) fn fields(values: &[&[u8]], message: &mut Vec<u8>) {
    for (number, value) in (1..).zip(values) {
        encode_key(number, WireType::LengthDelimited, message);
        encode_varint(value.len() as u64, message);
        message.extend_from_slice(value);
    }
}

fn digits(mut key: usize) -> [u8; 16] {
    let mut digits = [b'0'; 16];
    for digit in digits.iter_mut().rev() {
        *digit += (key % 10) as u8;
        key /= 10;
    }
    digits
}

pub(crate) fn name(key: usize) -> String {
    String::from_utf8_lossy(&digits(key)).into_owned()
}

pub(crate) fn put(key: usize) -> PutRequest {
    PutRequest { key: name(key).into(), value: VALUE[..].into(), ..PutRequest::default() }
}

pub(crate) fn range(key: usize) -> RangeRequest {
    RangeRequest { key: name(key).into(), ..RangeRequest::default() }
}

pub(crate) fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}
