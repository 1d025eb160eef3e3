//! Batches gets (reads of single keys), so that the service's work does not grow with their number.
//!
//! The *service* runs on the first executor (thread), and has the store. A *worker* is any other
//! executor. Each worker has some of the connections, and a *shard*: a copy of the current versions
//! of some keys. It is the *owner* of those keys. The service *admits* a batch by checking its
//! caller and waiting for a read index. The words on the arrows are variants of `ExecutorMessage`:
//!
//! ```text
//!   connection's worker       service                          owner of the keys
//!   Gets ───────────────────> read index, permissions, header
//!                             Changes ───────────────────────> updates its shard
//!                             LookUp ────────────────────────> checks and finds each key
//!   responds <──────────────────────────────────────────────── Found
//!   Reopen ─────────────────> an ordinary call for each forbidden key, and each value beyond the worker's budget
//! ```
//!
//! The first get of a batch is an *ordinary call*, which runs its own handler in the service. Its
//! checks apply to the whole batch (`dispatch/batches.rs`). Stale (serializable) gets take the same
//! path without the read index, so they see every write that this member has acknowledged.

use std::sync::Arc;

use super::layout::ExecutorLayout;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::service::auth::token::CallerCredential;
use crate::service::call::CallEnvelope;
use crate::service::call_id::CallId;
use crate::service::error::Error;
use crate::service::guard::allows_stale_read;
use crate::service::handlers::range::{is_plain_get, point_response};
use crate::service::methods::{Request, Response};
use crate::service::response::GetResponses;
use crate::store::{PREFETCH_KEYS, ReadableKeys, Version, check_range};
use crate::types::MAX_KEY_BYTES;

/// Single-key reads that a worker thread received in one iteration of its event loop, with the same
/// credential and options. They are sent to the store's thread together, and share one
/// authentication and one read index.
#[derive(Debug)]
pub struct GetBatch {
    pub(in crate::service) first: BatchedGet,
    /// The gets after the first, grouped by the index of the thread that looks up their keys. Keys
    /// are divided among the threads by hash.
    pub(in crate::service) rest: Vec<(usize, Vec<BatchedGet>)>,
    /// The longest time that one of the gets took from the arrival of its headers until its request
    /// was read. It counts toward the threshold for logging slow calls.
    pub(in crate::service) request_ms: u32,
}

/// Single-key reads whose caller is authenticated and whose read index, if they need one, is
/// reached. They are sent together to the one thread that keeps a copy of their keys. There is at
/// least one.
#[derive(Debug)]
pub struct ShardGets {
    pub(in crate::service) gets: Vec<BatchedGet>,
    /// The response header. It describes the state of the store in which the keys are looked up.
    /// The executor that looks them up receives all changes up to that state first.
    pub(in crate::service) header: ResponseHeader,
    /// The key ranges that the caller may read, at the revision in `header`. The thread that looks
    /// up the keys has no users or roles, so it checks each key against these.
    pub(in crate::service) readable: ReadableKeys,
    /// The time at which the batch reached the service. Deadlines count from it.
    pub(in crate::service) opened_ms: u64,
    pub(in crate::service) has_read_index: bool,
}

/// A valid read of the current version of one key, which can be part of a batch.
#[derive(Debug)]
pub(in crate::service) struct BatchedGet {
    pub(in crate::service) id: CallId,
    pub(in crate::service) envelope: Arc<CallEnvelope>,
    /// The result of the look-up.
    lookup: KeyLookup,
}

/// The result of looking up the key of a get.
#[derive(Debug, Default)]
enum KeyLookup {
    /// The key has not been looked up yet, or was skipped because the caller may not read it.
    #[default]
    NotDone,
    /// The key was looked up. It has this current version, or does not exist.
    Done(Option<Version>),
}

impl BatchedGet {
    /// Wraps a new call if it is a valid read of the current version of one key, which can share a
    /// read index with others. Otherwise gives the request back as `Err`.
    pub(super) fn new(
        id: CallId,
        envelope: Arc<CallEnvelope>,
    ) -> Result<BatchedGet, Arc<CallEnvelope>> {
        let is_valid = match &envelope.request {
            Request::Get(get) => (1..=MAX_KEY_BYTES).contains(&get.key.len()),
            Request::Range(range) => is_plain_get(range) && check_range(range).is_ok(),
            _ => false,
        };
        if is_valid {
            Ok(BatchedGet { id, envelope, lookup: KeyLookup::NotDone })
        } else {
            Err(envelope)
        }
    }

    /// Takes the result for the client. Returns `None` if the caller may not read the key.
    pub(super) fn take_result(
        &mut self,
        header: ResponseHeader,
    ) -> Option<Result<Response, Error>> {
        let KeyLookup::Done(version) = std::mem::take(&mut self.lookup) else { return None };
        Some(match (&self.envelope.request, version) {
            (Request::Range(range), version) => {
                Ok(Response::Range(point_response(range, version, header)))
            }
            (_, Some(version)) => Ok(Response::Get(GetResponses([version].into()))),
            (_, None) => Err(Error::KeyNotFound),
        })
    }

    pub(in crate::service) fn key(&self) -> &[u8] {
        point_key(&self.envelope.request).expect("a get has one key")
    }

    /// Returns everything that the service's checks depend on, apart from the key. Gets can share a
    /// batch only if these values are equal.
    fn batch_key(&self) -> (impl PartialEq, &CallerCredential) {
        let CallEnvelope { head, request, .. } = &*self.envelope;
        ((head.access, head.requires_leader, allows_stale_read(request)), &head.credential)
    }
}

impl GetBatch {
    pub(super) fn new(first: BatchedGet) -> GetBatch {
        GetBatch { request_ms: first.envelope.head.request_ms, first, rest: Vec::new() }
    }

    /// Returns whether `get` may join this batch. Only the first get is authenticated and waits for
    /// a read index, so all must have the same credential and options.
    pub(super) fn accepts(&self, get: &BatchedGet) -> bool {
        self.first.batch_key() == get.batch_key()
    }

    pub(super) fn push(&mut self, get: BatchedGet, layout: ExecutorLayout) {
        self.request_ms = self.request_ms.max(get.envelope.head.request_ms);

        let owner = layout.owner(get.key());
        match self.rest.iter_mut().find(|(other, _)| *other == owner) {
            Some((_, group)) => group.push(get),
            None => self.rest.push((owner, vec![get])),
        }
    }
}

impl ShardGets {
    /// Returns the index of the thread that has the client connections of these gets, and so must
    /// receive their results.
    pub(in crate::service) fn origin(&self) -> usize {
        self.gets[0].id.executor.into()
    }

    /// Looks up the key of each get with `find`, and stores the result in the get. Skips the keys
    /// that the caller may not read. `prefetch` loads the next few keys into the CPU cache.
    pub(in crate::service) fn look_up<'a>(
        &mut self,
        prefetch: impl Fn(&[BatchedGet]),
        find: impl Fn(&[u8]) -> Option<&'a Version>,
    ) {
        for gets in self.gets.chunks_mut(PREFETCH_KEYS) {
            prefetch(gets);
            for get in gets {
                if self.readable.contains(get.key()) {
                    get.lookup = KeyLookup::Done(find(get.key()).cloned());
                }
            }
        }
    }
}

/// Returns the key of a request that reads the current version of one key.
pub(crate) fn point_key(request: &Request) -> Option<&[u8]> {
    match request {
        Request::Get(get) => Some(get.key.as_bytes()),
        Request::Range(range) if is_plain_get(range) => Some(&range.key),
        _ => None,
    }
}
