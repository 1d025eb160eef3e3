//! Defines the error for a write that exceeds a prefix quota, with or without the quota's usage.
//! `denial.rs` chooses the form that a caller may see.

use bytes::Bytes;

use super::quoted;
use crate::store::QuotaUse;
use crate::types::KEY_CHARGE_BYTES;

/// The error for a write that exceeds the quota of a prefix.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum PrefixQuotaError {
    /// Reports the limit and the usage, to a caller who may read all keys with the prefix.
    #[error(
        "the keys with the prefix {} take {} of {} bytes, with their values and {KEY_CHARGE_BYTES} bytes \
         for each; nothing was done. Delete some of them, or have the quota raised",
        quoted(&.0.prefix), .0.used_bytes, .0.limit_bytes
    )]
    WithUsage(QuotaUse),
    /// Reports only the prefix. That reveals nothing, because the caller's own key begins with it.
    #[error(
        "the write does not fit the quota of the prefix {}; nothing was done. Delete some keys with that \
         prefix, or have the quota raised",
        quoted(.0)
    )]
    PrefixOnly(Bytes),
}
