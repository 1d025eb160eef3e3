//! Counts the elements of a request's repeated fields before it is decoded.
//!
//! An operation of two bytes takes hundreds once it is decoded. Other fields take no more than their
//! bytes. Only transactions and the filters of watches are repeated in requests.

use prost::encoding::{WireType, decode_key, decode_varint};

use super::error::Error;
use crate::proto::etcdserverpb::{Compare, RequestOp};
use crate::store::{MAX_ALL_OPERATIONS, StoreError};

/// The most elements of a request.
const MAX_ELEMENTS: usize = MAX_ALL_OPERATIONS;
/// The memory of a decoded operation or compare, in a vector that grows by doubling.
const OPERATION_BYTES: usize = 2 * size_of::<RequestOp>();
/// The depth at which prost refuses a message.
const MAX_DEPTH: usize = 100;

const _: () = assert!(size_of::<Compare>() <= size_of::<RequestOp>());

/// A message that has repeated fields, or contains one that has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Nesting {
    Txn,
    Operation,
    Watch,
    WatchCreate,
}

impl Nesting {
    /// Returns the memory of a decoded message beside its bytes. Without the message, it returns the
    /// most that one of this length can have.
    pub(super) fn element_bytes(self, len_bytes: usize, message: Option<&[u8]>) -> usize {
        let most = MAX_ELEMENTS.min(len_bytes);
        let elements = message.map_or(most, |message| self.check(message).unwrap_or(0));
        elements * if self == Nesting::Txn { OPERATION_BYTES } else { 2 * size_of::<i32>() }
    }

    /// Returns the number of elements. Decoding reports what is malformed.
    pub(super) fn check(self, message: &[u8]) -> Result<usize, Error> {
        let mut elements = 0;
        let _is_whole = self.count(message, 0, &mut elements);
        match self {
            _ if elements <= MAX_ELEMENTS => Ok(elements),
            Nesting::Txn | Nesting::Operation => Err(StoreError::TooManyOperations.into()),
            Nesting::Watch | Nesting::WatchCreate => Err(Error::RequestTooLarge),
        }
    }

    /// Adds the elements of a message, up to the first malformed field or just beyond the limit.
    fn count(self, mut rest: &[u8], depth: usize, elements: &mut usize) -> Option<()> {
        while !rest.is_empty() && *elements <= MAX_ELEMENTS && depth <= MAX_DEPTH {
            let (number, wire_type) = decode_key(&mut rest).ok()?;
            let len_bytes = match wire_type {
                WireType::Varint => decode_varint(&mut rest).map(|_| 0).ok()?,
                WireType::LengthDelimited => {
                    usize::try_from(decode_varint(&mut rest).ok()?).ok()?
                }
                WireType::ThirtyTwoBit => 4,
                WireType::SixtyFourBit => 8,
                // Decoding skips a group. Its fields are counted like those around it.
                WireType::StartGroup | WireType::EndGroup => 0,
            };
            let field = rest.split_off(..len_bytes)?;
            let (added, inner) = match (self, number) {
                (Nesting::Txn, 1) => (1, None),
                (Nesting::Txn, 2 | 3) => (1, Some(Nesting::Operation)),
                (Nesting::Operation, 4) => (0, Some(Nesting::Txn)),
                (Nesting::Watch, 1) => (0, Some(Nesting::WatchCreate)),
                // A packed filter has at least one byte.
                (Nesting::WatchCreate, 5) => (field.len().max(1), None),
                _ => (0, None),
            };
            *elements += added;
            // A malformed field may lie in a group, and decoding then goes on behind it.
            let _is_whole = inner.map(|inner| inner.count(field, depth + 1, elements));
        }
        Some(())
    }
}
