//! Counts the elements of a request's repeated fields before it is decoded, to bound the memory of
//! the decoded request.
//!
//! A transaction operation of two bytes takes hundreds once it is decoded. Other fields take no
//! more memory than their encoding. The only repeated fields in requests are those of transactions,
//! the filters of watches, the ids of leases and the URLs of members.

use prost::encoding::{WireType, decode_key, decode_varint};

use super::admission::limits::ClientLimits;
use super::error::Error;
use crate::proto::etcdserverpb::{Compare, RequestOp};
use crate::store::{StoreError, TxnLimits};
use crate::types::MemberChangeError;

/// The memory of a decoded operation or compare, in a vector that grows by doubling.
const OPERATION_BYTES: usize = 2 * size_of::<RequestOp>();
/// The nesting depth at which prost rejects a message.
const MAX_DEPTH: usize = 100;

const _: () = assert!(size_of::<Compare>() <= size_of::<RequestOp>());

/// A type of protobuf message that has repeated fields, directly or in a nested message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepeatedFields {
    Txn,
    Operation,
    Watch,
    WatchCreate,
    LeaseIds,
    /// A message with a repeated field of URLs, which has this field number.
    Urls(u32),
}

impl RepeatedFields {
    /// Returns the memory that the decoded elements need in addition to the encoded bytes. If
    /// `message` is `None`, returns the upper bound for any message of `len_bytes`.
    pub(super) fn element_bytes(
        self,
        len_bytes: usize,
        message: Option<&[u8]>,
        limits: TxnLimits,
    ) -> usize {
        let max_elements = self.max_elements(limits).min(len_bytes);
        let elements =
            message.map_or(max_elements, |message| self.check(message, limits).unwrap_or(0));
        elements
            * match self {
                RepeatedFields::Txn | RepeatedFields::Operation => OPERATION_BYTES,
                RepeatedFields::Watch | RepeatedFields::WatchCreate => 2 * size_of::<i32>(),
                RepeatedFields::LeaseIds => 2 * size_of::<i64>(),
                RepeatedFields::Urls(_) => 2 * size_of::<String>(),
            }
    }

    /// Returns the number of elements, or an error if there are too many. Malformed input is left
    /// for the decoder to report.
    pub(super) fn check(self, message: &[u8], limits: TxnLimits) -> Result<usize, Error> {
        let mut elements = 0;
        let max_elements = self.max_elements(limits);
        let _is_whole = self.count(message, 0, max_elements, &mut elements);
        match self {
            _ if elements <= max_elements => Ok(elements),
            RepeatedFields::Txn | RepeatedFields::Operation => {
                Err(StoreError::TooManyOperations.into())
            }
            RepeatedFields::Watch | RepeatedFields::WatchCreate => Err(Error::RequestTooLarge),
            RepeatedFields::Urls(_) => Err(MemberChangeError::InvalidUrls.into()),
            RepeatedFields::LeaseIds => Err(Error::TooManyLeaseIds),
        }
    }

    fn max_elements(self, limits: TxnLimits) -> usize {
        match self {
            RepeatedFields::LeaseIds => ClientLimits::MAX_LEASE_IDS,
            _ => limits.max_total_operations(),
        }
    }

    /// Adds the elements of a message to `elements`. Stops and returns `None` at the first
    /// malformed field. Also stops once the count exceeds `max_elements`.
    fn count(
        self,
        mut rest: &[u8],
        depth: usize,
        max_elements: usize,
        elements: &mut usize,
    ) -> Option<()> {
        while !rest.is_empty() && *elements <= max_elements && depth <= MAX_DEPTH {
            let (number, wire_type) = decode_key(&mut rest).ok()?;
            let len_bytes = match wire_type {
                WireType::Varint => decode_varint(&mut rest).map(|_| 0).ok()?,
                WireType::LengthDelimited => {
                    usize::try_from(decode_varint(&mut rest).ok()?).ok()?
                }
                WireType::ThirtyTwoBit => 4,
                WireType::SixtyFourBit => 8,
                // The decoder skips protobuf groups. Here their fields are counted as if they
                // belonged to the enclosing message.
                WireType::StartGroup | WireType::EndGroup => 0,
            };
            let field = rest.split_off(..len_bytes)?;

            // Each arm matches a field number in the proto files. It gives the number of
            // elements that the field adds, and the type of the nested message to count next.
            let (added, inner) = match (self, number) {
                (RepeatedFields::Txn, 1) => (1, None),
                (RepeatedFields::Txn, 2 | 3) => (1, Some(RepeatedFields::Operation)),
                (RepeatedFields::Operation, 4) => (0, Some(RepeatedFields::Txn)),
                (RepeatedFields::Watch, 1) => (0, Some(RepeatedFields::WatchCreate)),
                // In a packed field, each filter takes at least one byte, so the length bounds
                // their number.
                (RepeatedFields::WatchCreate, 5) => (field.len().max(1), None),
                (RepeatedFields::LeaseIds, 1) => (field.len() / size_of::<i64>(), None),
                (RepeatedFields::Urls(urls), _) => (usize::from(number == urls), None),
                _ => (0, None),
            };

            *elements += added;
            // Keep counting after a malformed nested message. It may lie in a protobuf group, which
            // the decoder skips without failing, so the fields after it may still be decoded.
            let _is_whole =
                inner.map(|inner| inner.count(field, depth + 1, max_elements, elements));
        }
        Some(())
    }
}
