//! Answers reads of one key on another executor, from its copy of a part of the store.
//!
//! ```text
//!   stale:          connection ─────────────────────────────> owner of the key ──> connection
//!   linearizable:   connection ──> service: read index ─────> owner of the key ──> connection
//!                                    behind the changes that the read must see
//! ```
//!
//! A shard has no budget and knows no leader. It passes calls that need either to the service.

use super::call::Head;
use super::error::Error;
use super::limits::Limits;
use super::methods::{Request, Response};
use super::native::checked_key;
use super::range::is_plain_get;
use super::response::Values;
use crate::store::{Table, Version};
use crate::types::Slot;

/// The executor that runs the service. It has the whole store, and needs no copy.
pub const SERVICE_EXECUTOR: usize = 0;

/// One executor's copy of its part of the store.
pub struct Shard {
    /// The present versions. They share their memory with the store.
    pub keys: Table<Version>,
    /// True while the copy may be read.
    pub has_caught_up: bool,
}

impl Shard {
    /// Returns the executor whose part of the store contains `key`.
    #[must_use]
    pub fn owner(key: &[u8], executors: usize) -> usize {
        usize::from(Slot::of(key).0) % executors
    }

    /// Returns the executor whose shard may answer a request now, if any.
    #[must_use]
    pub fn serving(
        head: &Head,
        request: &Request,
        has_read_index: bool,
        executors: usize,
    ) -> Option<usize> {
        let Request::Get(get) = request else { return None };
        if !has_read_index && (!get.stale || head.requires_leader) {
            return None;
        }
        let owner = Shard::owner(checked_key(&get.key).ok()?, executors);
        (owner != SERVICE_EXECUTOR).then_some(owner)
    }

    /// Answers a request that it is [serving](Shard::serving). Returns `None` if the service must
    /// [resume](super::Service::resume) the call.
    #[must_use]
    pub fn answer(&self, request: &Request, limits: &Limits) -> Option<Result<Response, Error>> {
        let Request::Get(get) = request else { return None };
        match self.keys.get(get.key.as_bytes()) {
            _ if !self.has_caught_up => None,
            Some(version) if version.payload_bytes() > limits.small_response_bytes => None,
            Some(version) => Some(Ok(Response::Get(Values([version.clone()].into())))),
            None => Some(Err(Error::KeyNotFound)),
        }
    }
}

/// Returns the key of a request that reads the present version of one key.
pub(super) fn point_key(request: &Request) -> Option<&[u8]> {
    match request {
        Request::Get(get) => Some(get.key.as_bytes()),
        Request::Range(range) if is_plain_get(range) => Some(&range.key),
        _ => None,
    }
}
