//! Defines the reasons why the store rejects a request.

use bytes::Bytes;
use strum::IntoStaticStr;
use thiserror::Error;

use super::{AuthError, MAX_QUOTAS, MAX_TXN_VISITS, QuotaUse};
use crate::types::Lease;

/// A message shows at most this much of a key, because gRPC sends it in a header of limited size.
const MAX_QUOTED_BYTES: usize = 256;

/// The reason why the store rejects a request. The messages of errors that etcd also has match
/// etcd's, because clients compare them.
#[derive(
    Clone, Debug, Error, IntoStaticStr, PartialEq, Eq, strum::EnumCount, strum::EnumMessage,
)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum StoreError {
    /// A key is empty.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// A key is too long.
    #[error("etcdserver: key of {0} bytes is too long, 4096 are allowed")]
    LongKey(usize),
    /// A put with `ignore_value` or `ignore_lease` refers to a key that does not exist, or an
    /// operation is empty.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// A put with `ignore_value` also specifies a value.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// A put with `ignore_lease` also specifies a lease.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// A transaction has more operations than `max-txn-ops`. Split it.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOperations,
    /// A transaction accesses too many keys. Split it.
    #[error("etcdserver: a transaction may read about {MAX_TXN_VISITS} keys or 32 MiB; split it")]
    LargeTxn,
    /// A transaction writes the same key twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// The sort order or target is unknown.
    #[error("etcdserver: invalid sort option")]
    InvalidSort,
    /// The lease has expired or was revoked. Grant a new one.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// A lease with this id already exists. Choose another id, or pass 0 to let the server choose.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// The revision has been compacted.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// The revision does not exist yet.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// The response would be too large. Set a limit, or read a smaller range.
    #[error("etcdserver: response is too large; set a limit or read a smaller range")]
    LargeResponse,
    /// The store has reached the maximum number of quotas. Delete some of them.
    #[error(
        "a store has at most {MAX_QUOTAS} quotas, whose prefixes take at most 2 MiB; delete some"
    )]
    TooManyQuotas,
    /// A write would exceed the quota of this prefix.
    #[error("prefix quota exceeded")]
    PrefixQuotaExceeded(Box<QuotaUse>),
    /// An add or a numeric comparison found a value that is not a 64-bit decimal integer.
    #[error("the value of {} is not a 64-bit integer; nothing was done", quoted(.0))]
    NotANumber(Box<Bytes>),
    /// The result of an add does not fit in 64 bits.
    #[error("adding to {} would overflow 64 bits; nothing was done", quoted(.0))]
    NumberOverflow(Box<Bytes>),
    /// The TTL of a put or an add is out of range.
    #[error(
        "a ttl must be from 1 to {} seconds, and remaining_ttl from 1 to ttl",
        Lease::MAX_TTL_S
    )]
    InvalidTtl,
    /// A put specifies both a TTL and a lease. Use only one of them.
    #[error("a put with a ttl gets its own lease, so it cannot have lease or ignore_lease")]
    TtlWithLease,
    /// A put specifies the lease of another key with a TTL, while 65,536 or more leases have no
    /// keys. Grant a new lease for both keys.
    #[error("this lease belongs to another key, and too many leases are unused; grant a new one")]
    LeaseOfOtherKey,
    /// The version of a put is out of range.
    #[error("the version of a put must be from 1 to 2^62")]
    InvalidVersion,
    /// Access control rejected the request.
    #[error(transparent)]
    Auth(#[from] AuthError),
}

/// Quotes a key for a message, with escapes for everything but printable characters.
fn quoted(key: &[u8]) -> String {
    let shown = &key[..key.len().min(MAX_QUOTED_BYTES)];
    let ellipsis = if shown.len() < key.len() { "..." } else { "" };
    match str::from_utf8(shown) {
        Ok(text) => format!("{text:?}{ellipsis}"),
        Err(_) => format!("\"{}\"{ellipsis}", shown.escape_ascii()),
    }
}
