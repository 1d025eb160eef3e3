//! Measures by how much a write would enlarge the present keys and values, so that quotas can refuse it before the log.
//!
//! A put counts with the bytes by which it exceeds the present version of its key. Earlier writes may change the
//! result of a transaction's compares, so its larger branch counts. Its deletes and shrinking puts earn it nothing,
//! because many transactions in flight could all count on the same bytes.

use std::collections::BTreeMap;

use super::{Store, Version};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use crate::types::Command;

/// The puts of one write.
#[derive(Clone, Copy, Debug)]
pub enum Puts<'a> {
    /// A single put.
    One {
        /// Its key.
        key: &'a [u8],
        /// The length of its value, or 0 if it keeps the present one.
        value_bytes: usize,
    },
    /// Those of a transaction, which may have none.
    Txn(&'a TxnRequest),
}

impl<'a> Puts<'a> {
    /// Returns the puts of a command, unless it is of a kind that has none.
    #[must_use]
    pub fn of(command: &'a Command) -> Option<Puts<'a>> {
        match command {
            Command::Set { key, value } | Command::SetBy { key, value, .. } => {
                Some(Puts::One { key, value_bytes: value.len() })
            }
            Command::Claim(claim) => {
                let value_bytes = claim.value.as_ref().map_or(0, |value| value.len());
                Some(Puts::One { key: &claim.key, value_bytes })
            }
            Command::Txn(request) => Some(Puts::Txn(request)),
            Command::By(_, command) => Puts::of(command),
            Command::Delete { .. }
            | Command::Compact(_)
            | Command::Upgrade(_)
            | Command::Lease(_)
            | Command::Auth(_)
            | Command::Withdraw(_)
            | Command::Batch(_) => None,
        }
    }

    /// Returns the put of a request.
    #[must_use]
    pub fn of_request(put: &'a PutRequest) -> Puts<'a> {
        Puts::One { key: &put.key, value_bytes: put.value.len() }
    }

    fn of_operation(operation: &'a RequestOp) -> Option<Puts<'a>> {
        match operation.request.as_ref()? {
            Request::RequestPut(put) => Some(Puts::of_request(put)),
            Request::RequestTxn(txn) => Some(Puts::Txn(txn)),
            Request::RequestRange(_) | Request::RequestDeleteRange(_) => None,
        }
    }
}

impl Store {
    /// Returns whether a put in any branch creates a key, or makes one larger.
    #[must_use]
    pub fn grows(&self, puts: Puts<'_>) -> bool {
        match puts {
            Puts::One { key, value_bytes } => self.growth_bytes(key, value_bytes) > 0,
            Puts::Txn(txn) => {
                let operations = txn.success.iter().chain(&txn.failure);
                operations.filter_map(Puts::of_operation).any(|puts| self.grows(puts))
            }
        }
    }

    /// Passes the position of each [summed](Store::summing) prefix that covers a put to `visit`, with the bytes by which
    /// it may grow. Those may be 0. A prefix comes before the shorter ones with which it begins.
    pub fn visit_growth(&self, puts: Puts<'_>, visit: &mut dyn FnMut(usize, usize)) {
        match puts {
            Puts::One { key, value_bytes } => {
                let mut bytes = None;
                for position in self.sizes.prefixes.covering(key) {
                    let bytes = bytes.get_or_insert_with(|| self.growth_bytes(key, value_bytes));
                    visit(position, *bytes);
                }
            }
            Puts::Txn(txn) => {
                let mut most = self.growth_of_branch(&txn.success);
                for (position, bytes) in self.growth_of_branch(&txn.failure) {
                    let known = most.entry(position).or_default();
                    *known = bytes.max(*known);
                }
                most.into_iter().rev().for_each(|(position, bytes)| visit(position, bytes));
            }
        }
    }

    fn growth_of_branch(&self, operations: &[RequestOp]) -> BTreeMap<usize, usize> {
        let mut sums = BTreeMap::new();
        for puts in operations.iter().filter_map(Puts::of_operation) {
            self.visit_growth(puts, &mut |position, bytes| {
                *sums.entry(position).or_default() += bytes;
            });
        }
        sums
    }

    fn growth_bytes(&self, key: &[u8], value_bytes: usize) -> usize {
        (key.len() + value_bytes).saturating_sub(self.get(key).map_or(0, Version::payload_bytes))
    }
}
