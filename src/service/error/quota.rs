//! Words the refusal by a quota, with or without its figures. `denial.rs` chooses between the two.

use bytes::Bytes;

use super::quoted;
use crate::store::QuotaUse;
use crate::types::KEY_CHARGE_BYTES;

/// The quota that has refused a write.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum QuotaRefusal {
    /// The caller gets the limit and the usage.
    #[error(
        "the keys with the prefix {} take {} of {} bytes, with their values and {KEY_CHARGE_BYTES} bytes \
         for each; nothing was done. Delete some of them, or have the quota raised",
        quoted(&.0.prefix), .0.used_bytes, .0.limit_bytes
    )]
    Shown(QuotaUse),
    /// The caller gets only the prefix, with which its own key begins.
    #[error(
        "the write does not fit the quota of the prefix {}; nothing was done. Delete some keys with that \
         prefix, or have the quota raised",
        quoted(.0)
    )]
    Hidden(Bytes),
}
