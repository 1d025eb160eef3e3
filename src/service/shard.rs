//! Answers reads of one key on another executor, from its copy of a part of the store.
//!
//! ```text
//!   stale:          connection ─────────────────────────────> owner of the key ──> connection
//!   linearizable:   connection ──> service: read index ─────> owner of the key ──> connection
//!                                    behind the changes that the read must see
//! ```
//!
//! A shard has no budget and knows no leader. It passes calls that need either to the service. So
//! the service also answers etcd's serializable reads, whose header has the store's revision.

use super::call::Head;
use super::context::CallId;
use super::error::Error;
use super::limits::Limits;
use super::methods::{Request, Response};
use super::range::{is_plain_get, point_response};
use super::response::Values;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::store::{Table, Version};
use crate::types::MAX_KEY_BYTES;

/// The executor that runs the service. It has the whole store, and needs no copy.
pub const SERVICE_EXECUTOR: usize = 0;

/// One executor's copy of its part of the store.
pub struct Shard {
    /// The present versions. They share their memory with the store.
    pub keys: Table<Version>,
    /// True while the copy may be read.
    pub has_caught_up: bool,
}

/// A call that a shard may answer.
#[derive(Debug)]
pub struct ShardRead {
    /// The call.
    pub id: CallId,
    /// Its caller and options.
    pub head: Head,
    /// Its request, which reads one key.
    pub request: Request,
    /// The state of the store after the changes that the shard gets before this read.
    pub header: Option<ResponseHeader>,
}

impl Shard {
    /// Returns the executor whose part of the store contains `key`.
    #[must_use]
    pub fn owner(key: &[u8], executors: usize) -> usize {
        crc32fast::hash(key) as usize % executors
    }

    /// Returns the executor whose shard may answer a request now, if any.
    #[must_use]
    pub fn serving(
        head: &Head,
        request: &Request,
        has_read_index: bool,
        executors: usize,
    ) -> Option<usize> {
        let is_stale = matches!(request, Request::Get(get) if get.stale && !head.requires_leader);
        if executors == 1 || !has_read_index && !is_stale {
            return None;
        }
        let key = point_key(request).filter(|key| (1..=MAX_KEY_BYTES).contains(&key.len()))?;
        let owner = Shard::owner(key, executors);
        (owner != SERVICE_EXECUTOR).then_some(owner)
    }

    /// Answers a request that it is [serving](Shard::serving). Returns `None` if the service must
    /// [resume](super::Service::resume) the call.
    #[must_use]
    pub fn answer(&self, read: &ShardRead, limits: &Limits) -> Option<Result<Response, Error>> {
        let found = self.keys.get(point_key(&read.request)?);
        let is_large = |version: &Version| version.payload_bytes() > limits.small_response_bytes;
        if !self.has_caught_up || found.is_some_and(is_large) {
            return None;
        }
        Some(match (&read.request, found.cloned()) {
            (Request::Range(range), found) => {
                Ok(Response::Range(point_response(range, found, read.header?)))
            }
            (_, Some(version)) => Ok(Response::Get(Values([version].into()))),
            (_, None) => Err(Error::KeyNotFound),
        })
    }
}

/// Returns the key of a request that reads the present version of one key.
#[must_use]
pub fn point_key(request: &Request) -> Option<&[u8]> {
    match request {
        Request::Get(get) => Some(get.key.as_bytes()),
        Request::Range(range) if is_plain_get(range) => Some(&range.key),
        _ => None,
    }
}
