//! Reads values as numbers, for adds and numeric comparisons.
//!
//! A *number* is a signed 64-bit decimal integer. White space around it is ignored, because `echo 5
//! | mokv set` stores a newline. A missing key counts as 0.

use bytes::Bytes;

use crate::proto::mokv::v1::AddRequest;
use crate::store::work_meter::VISIT_BYTES;
use crate::store::{Store, StoreError, Version};

/// The length of the longest number, `i64::MIN`.
pub(super) const MAX_DECIMAL_LEN: usize = 20;

impl Store {
    /// Returns the number in a live version, or 0 for a missing key.
    pub(super) fn number_in(&self, version: Option<&Version>) -> Result<i64, StoreError> {
        let Some(version) = version else { return Ok(0) };
        // Verify the value first, or a corrupt number would be written with a valid checksum.
        self.verify_version(version);
        self.work.charge(version.value_bytes() / VISIT_BYTES);

        parse_number(version.value())
            .ok_or_else(|| StoreError::NotANumber(error_key(version.key())))
    }

    /// Returns the value that `add` gives its key, whose version is `current`.
    pub(super) fn sum(
        &self,
        add: &AddRequest,
        current: Option<&Version>,
    ) -> Result<i64, StoreError> {
        let sum = self.number_in(current)?.checked_add(add.amount);
        sum.ok_or_else(|| StoreError::NumberOverflow(error_key(&add.key)))
    }
}

/// Returns the number in a value, or `None` if it is not one.
#[must_use]
pub fn parse_number(value: &[u8]) -> Option<i64> {
    str::from_utf8(value.trim_ascii()).ok()?.parse().ok()
}

/// Returns the length of `number` in decimal.
pub(super) fn decimal_len(number: i64) -> usize {
    number.format_into(&mut core::fmt::NumBuffer::new()).len()
}

fn error_key(key: &[u8]) -> Box<Bytes> {
    Box::new(Bytes::copy_from_slice(key))
}
