//! Decides how much a caller learns about a quota.
//!
//! The usage of a prefix reveals the sizes of its values. So lists and errors show a quota only to a user who may read
//! the whole prefix.

use bytes::Bytes;
use thiserror::Error;

use super::error::quoted;
use super::handlers::browse;
use crate::proto::mokv::v1::BrowseRequest;
use crate::store::{QuotaUse, Rights, Use};
use crate::types::KEY_CHARGE_BYTES;

/// The quota that has refused a write.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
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

impl QuotaRefusal {
    /// Removes the figures, unless a caller with these rights may see them.
    pub(super) fn restrict_to(&mut self, rights: Option<Rights<'_>>) {
        if let QuotaRefusal::Shown(quota) = self
            && !rights.is_some_and(|rights| may_see(rights, quota))
        {
            *self = QuotaRefusal::Hidden(quota.prefix.clone());
        }
    }
}

/// Returns whether a caller may read all keys that a quota counts.
pub(super) fn may_see(rights: Rights<'_>, quota: &QuotaUse) -> bool {
    let request = BrowseRequest { prefix: quota.prefix.clone(), ..BrowseRequest::default() };
    let [key, end] = browse::bounds(&request);
    rights.check(Use::Read, &key, &end).is_ok()
}
