//! Lists keys, and long-polls for their changes: `GET /kv/KEY` with `prefix` or `since`.
//!
//! A *page* is the keys of one response. A *watcher* wakes a waiting call when one of its keys
//! changes. A call runs in *time slices*, between which other calls run.
//!
//! ```text
//!   read index ──> with `since`: a watcher, until its first event or the timeout ──> one page
//! ```
//!
//! The response contains the current state of the keys, not events. So compacted history merely
//! ends the wait early, and the server keeps nothing between requests. The state after the wait is
//! at least as new as the read index, so no second read index is needed.

use bytes::{Buf, BufMut, Bytes};
use prost::Message;

use super::{browse, watch};
use crate::proto::mokv::v1::BrowseRequest;
use crate::service::admission::budget::BudgetPermit;
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerReply, HandlerResult, ReadConsistency,
    StreamStep, Suspend,
};
use crate::service::error::{Error, OverloadCause};
use crate::service::watchers::WatcherSlot;
use crate::store::{EventCursor, EventFilter, RangeScan, Version, WorkBudget};
use crate::types::{Revision, StoreFormat};

/// The most keys of a page.
const PAGE_KEYS: u64 = 10_000;
/// The maximum size of a page. A page with a single key may be larger.
const PAGE_BYTES: usize = 1 << 20;
/// The bytes that an encoded item takes in addition to its key and value: the revision and the two
/// lengths.
const ITEM_BYTES: usize = 16;

/// A read of one key, or of a page of a prefix.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeysRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub(in crate::service) key: Bytes,
    #[prost(bool, tag = "2")]
    pub(in crate::service) is_prefix: bool,
    #[prost(bool, tag = "3")]
    pub(in crate::service) keys_only: bool,
    #[prost(uint64, optional, tag = "4")]
    pub(in crate::service) limit: Option<u64>,
    /// When requesting a later page, the revision at which the first page was read.
    #[prost(uint64, optional, tag = "5")]
    pub(in crate::service) revision: Option<u64>,
    /// When requesting a later page, the key at which it starts, without the prefix.
    #[prost(bytes = "bytes", tag = "6")]
    pub(in crate::service) from: Bytes,
    /// The request waits for a change after this revision. With 0, it does not wait.
    #[prost(uint64, tag = "7")]
    pub(in crate::service) since: u64,
    #[prost(uint64, tag = "8")]
    pub(in crate::service) wait_ms: u64,
    /// Reads this member's data, without a read index.
    #[prost(bool, tag = "9")]
    pub(in crate::service) is_stale: bool,
}

/// A page of keys, all read at the same revision.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeysResponse {
    #[prost(uint64, tag = "1")]
    pub(in crate::service) revision: u64,
    /// The encoded keys and values. [`KeyItems`] decodes them.
    #[prost(bytes = "bytes", tag = "2")]
    pub(in crate::service) items: Bytes,
    /// The first key of the next page, or empty on the last one.
    #[prost(bytes = "bytes", tag = "3")]
    pub(in crate::service) next: Bytes,
}

/// Iterates over the key, value and `mod_revision` of each item of a page. All items share one
/// buffer, so the size of a response equals its memory use.
#[derive(Debug)]
pub struct KeyItems(pub(in crate::service) Bytes);

impl Iterator for KeyItems {
    type Item = (Bytes, Bytes, u64);

    fn next(&mut self) -> Option<Self::Item> {
        let revision = self.0.try_get_u64().ok()?;
        let mut part = || {
            let len = self.0.get_u32();
            self.0.split_to(len as usize)
        };
        Some((part(), part(), revision))
    }
}

impl KeysRequest {
    /// Returns the range that the request covers across all its pages, as etcd's `key` and
    /// `range_end`.
    pub(in crate::service) fn bounds(&self) -> [Vec<u8>; 2] {
        if !self.is_prefix {
            return [self.key.to_vec(), Vec::new()];
        }
        browse::bounds(&BrowseRequest { prefix: self.key.clone(), ..BrowseRequest::default() })
    }
}

pub(crate) fn read(
    request: &KeysRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<KeysRequest, KeysResponse>> {
    cx.wait_until_readable(ReadConsistency::stale_if(request.is_stale))?;
    if cx.replica.store().format() == StoreFormat::FIRST {
        return Err(Error::NotUpgraded.into());
    }

    let waiter = ChangeWaiter::begin(request, cx)?;
    Ok(HandlerReply::Stream(Box::new(KeysStream { request: request.clone(), waiter, page: None })))
}

/// Waits for a change if the request has `since`, and then reads one page.
struct KeysStream {
    request: KeysRequest,
    waiter: Option<ChangeWaiter>,
    /// The partly read page, if it needs more time slices.
    page: Option<PartialPage>,
}

impl CallStream<KeysRequest, KeysResponse> for KeysStream {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<KeysResponse>> {
        cx.wait_for_time_slice()?;
        cx.wait_until_caught_up()?;
        if let Some(waiter) = &mut self.waiter {
            waiter.wait(cx)?;
            self.close(cx);
        }

        // The partly read page is taken out of `self`, so each early return drops it. A call that
        // must wait for response memory thus holds no keys meanwhile, and starts the page again.
        let store = cx.replica.store();
        let request = &self.request;
        let PartialPage { mut scan, mut items } =
            self.page.take().unwrap_or_else(|| PartialPage::new(request, store.revision()));
        let add = |version: &Version| items.add(version, request);
        let is_last = match store.scan(&mut scan, cx.shared.limits.keys_per_slice, add) {
            // The revision was compacted during the scan. A first page can simply start again at
            // the current revision.
            Err(_) if request.revision.is_none() => return Err(cx.sleep_or_fail(Error::ReadEnded)),
            scanned => scanned?,
        };

        if !is_last && !items.is_full {
            cx.reserve(BudgetKind::ResponseBytes, PAGE_BYTES.max(items.encoded.len()))?;
            self.page = Some(PartialPage { scan, items });
            return Err(Suspend::Yield);
        }

        cx.reserve(BudgetKind::ResponseBytes, items.encoded.len())?;
        Ok(StreamStep::Last(KeysResponse {
            revision: scan.revision.expect("a page has one revision").0,
            items: items.encoded.into_boxed_slice().into(),
            next: if is_last { Bytes::new() } else { scan.next.into() },
        }))
    }

    fn close(&mut self, cx: &mut HandlerContext<'_>) {
        if let Some(waiter) = self.waiter.take() {
            cx.watchers.remove_all(cx.id, std::iter::once(waiter.slot));
        }
    }
}

/// A watcher that waits for the first change after a revision, and the deadline of that wait.
struct ChangeWaiter {
    slot: WatcherSlot,
    cursor: EventCursor,
    until_ms: u64,
    _memory: BudgetPermit,
}

impl ChangeWaiter {
    /// Starts a long poll: a wait for a change of the requested keys after the revision
    /// `request.since`. Returns `None`, so that the call responds at once, if `since` is 0,
    /// compacted or in the future. The store then cannot tell whether the keys have changed since.
    fn begin(
        request: &KeysRequest,
        cx: &mut HandlerContext<'_>,
    ) -> Result<Option<ChangeWaiter>, Error> {
        let store = cx.replica.store();
        let current = store.revision();

        // A client may pass a key's ETag as `since`, and that revision can be older than the kept
        // history. If it equals the key's revision, the client has the current value, and can wait
        // from the store's current revision. A `since` above the key's revision proves nothing,
        // because restoring a backup can bring back an older value.
        let is_current = !request.is_prefix
            && store.get(&request.key).is_some_and(|version| version.revision().0 == request.since);
        let since = if is_current { current } else { Revision(request.since) };

        let oldest = store.first_event().min(current);
        if request.since == 0 || !(oldest..=current).contains(&since) {
            return Ok(None);
        }

        let [key, range_end] = request.bounds().map(Vec::into_boxed_slice);
        let filter = EventFilter { key, range_end, ..EventFilter::default() };
        let mut memory = watch::memory_permit(cx);
        if !memory.resize(watch::memory_bytes(&filter)) {
            return Err(Error::Overloaded(OverloadCause::Watches));
        }

        Ok(Some(ChangeWaiter {
            slot: cx.watchers.add(cx.id, filter, since.next(), current),
            cursor: EventCursor::at(since.next()),
            until_ms: cx.now_ms.saturating_add(request.wait_ms),
            _memory: memory,
        }))
    }

    /// Waits until a watched key has changed, the needed history is compacted, or the timeout
    /// expires.
    fn wait(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<()> {
        if cx.now_ms >= self.until_ms {
            return Ok(());
        }

        if let Some(slot) = cx.watchers.take_woken(cx.id).pop() {
            self.cursor.advance_to(cx.watchers.next_revision(slot));

            // The first event ends the wait, so a limit of one byte is enough.
            let work_budget = &mut WorkBudget { visits: cx.shared.limits.keys_per_slice, bytes: 1 };
            let store = cx.replica.store();
            let filter = &cx.watchers[slot].filter;
            let events = store.read_events(filter, &mut self.cursor, store.revision(), work_budget);
            if !events.is_ok_and(|events| events.is_empty()) {
                return Ok(());
            }
            cx.watchers.advance(slot, self.cursor.revision);
            cx.watchers.park_or_wake(slot);
        }
        Err(if cx.watchers.has_woken(cx.id) {
            Suspend::Yield
        } else {
            Suspend::WaitForEvent(Some(self.until_ms))
        })
    }
}

struct PartialPage {
    scan: RangeScan,
    items: ItemWriter,
}

impl PartialPage {
    fn new(request: &KeysRequest, current: Revision) -> PartialPage {
        let [key, range_end] = request.bounds();
        let scan = RangeScan {
            next: [&request.key[..], &request.from[..]].concat(),
            range_end: if request.is_prefix { range_end } else { [key, vec![0]].concat() },
            revision: Some(request.revision.map_or(current, Revision)),
            passes: 1,
        };
        PartialPage { scan, items: ItemWriter::default() }
    }
}

/// Encodes the items of a page in the format that [`KeyItems`] decodes.
#[derive(Default)]
struct ItemWriter {
    encoded: Vec<u8>,
    count: u64,
    /// True if a key was left out because the page is full.
    is_full: bool,
}

impl ItemWriter {
    /// Appends a key to the page. Returns false if the page is full.
    fn add(&mut self, version: &Version, request: &KeysRequest) -> bool {
        let value = if request.keys_only { &[] } else { version.value() };
        let bytes = self.encoded.len() + ITEM_BYTES + version.key().len() + value.len();
        let limit = request.limit.unwrap_or(PAGE_KEYS).min(PAGE_KEYS);
        self.is_full = self.count > 0 && (self.count >= limit || bytes > PAGE_BYTES);
        if self.is_full {
            return false;
        }

        self.count += 1;
        self.encoded.put_u64(version.revision().0);
        for part in [version.key(), value] {
            self.encoded.put_u32(part.len() as u32);
            self.encoded.put_slice(part);
        }
        true
    }
}
