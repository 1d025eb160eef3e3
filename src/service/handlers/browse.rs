//! Handles `mokv.v1.Admin/Browse`: lists keys as folders, searches their names, and finds the
//! queues of locks.
//!
//! An *entry* of a response is a key, or a *folder*: all keys that share a name up to a separator.
//! The *queue* of a lock is the keys `NAME/LEASE` of its holder and its waiting candidates.
//!
//! Folder sizes and searches require visiting every key. A call runs in *time slices*, between
//! which other calls run. A time slice visits few keys, and a call gets a limited number of them.
//! The client continues at the response's `next` key, and adds up the partial results of a folder.

use bytes::Bytes;
use prost::Message;

use crate::proto::mokv::v1::browse_request::Grouping;
use crate::proto::mokv::v1::{BrowseEntry, BrowseQuota, BrowseRequest, BrowseResponse};
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerReply, HandlerResult, ReadConsistency,
    StreamStep, Suspend,
};
use crate::service::error::Error;
use crate::store::{
    INDEX_BYTES, KeyAccess, QuotaUse, RangeScan, UserPermissions, Version, VersionFields,
};
use crate::types::{MAX_KEY_BYTES, Revision};

/// The number of entries in a response if the request sets no limit.
const DEFAULT_ENTRIES: usize = 200;
/// The most entries of a response.
const MAX_ENTRIES: usize = 8192;
/// A response is full once its names total this many bytes for each entry that the request's limit
/// allows.
const TEXT_BYTES_PER_ENTRY: usize = 128;
/// A `Browse` response is full once its key and folder names reach a total size that follows from
/// the request's limit on entries. That size is at least this large, so that a small limit still
/// leaves room for long names.
const MIN_TEXT_BYTES: usize = 32 << 10;
/// An entry includes at most this many bytes of its key's value.
const MAX_VALUE_BYTES: usize = 128;
/// The longest text of a search. It bounds the work for one key.
const MAX_SEARCH_BYTES: usize = 256;
/// The longest separator.
const MAX_SEPARATOR_BYTES: usize = 16;
/// The maximum number of time slices (bounded runs) for one call. After that, the call returns what
/// it has found.
const MAX_SLICES: usize = 256;
/// Up to this many quotas are listed at once. With more, the call first waits for its turn to do
/// longer work.
const FEW_QUOTAS: usize = 16;

/// Returns the keys that a request reads, as the `key` and `range_end` of a range.
pub(crate) fn bounds(request: &BrowseRequest) -> [Vec<u8>; 2] {
    // The range is the intersection of the keys with `prefix` and those from `from` to `end`. As in
    // etcd, a range end of `[0]` means no upper bound.
    let BrowseRequest { prefix, from, end, .. } = request;
    let start = (&prefix[..]).max(from).max(&[0]);
    let after_prefix = prefix.iter().rposition(|byte| *byte < u8::MAX);
    let after_prefix = after_prefix.map(|at| [&prefix[..at], &[prefix[at] + 1]].concat());
    let end = Some(end.to_vec()).filter(|end| !matches!(end[..], [] | [0]));
    [start.to_vec(), after_prefix.into_iter().chain(end).min().unwrap_or(vec![0])]
}

/// Validates the request, reserves memory for the largest possible response, and starts the scan.
pub(crate) fn browse(
    request: &BrowseRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<BrowseRequest, BrowseResponse>> {
    let malformed = |text: String| Suspend::from(Error::MalformedMessage(text));
    let grouping =
        Grouping::try_from(request.grouping).map_err(|error| malformed(error.to_string()))?;
    if request.search.len() > MAX_SEARCH_BYTES {
        return Err(malformed(format!("a search has at most {MAX_SEARCH_BYTES} bytes")));
    }
    if request.separator.len() > MAX_SEPARATOR_BYTES {
        return Err(malformed(format!("a separator has at most {MAX_SEPARATOR_BYTES} bytes")));
    }

    cx.wait_until_readable(ReadConsistency::stale_if(request.stale))?;
    let quotas =
        if request.with_quotas { overlapping_quotas(&request.prefix, cx)? } else { Vec::new() };
    let quota_bytes: usize =
        quotas.iter().map(|quota| size_of_val(quota) + quota.prefix.len()).sum();

    let limit =
        if request.limit == 0 { DEFAULT_ENTRIES } else { MAX_ENTRIES.min(request.limit as usize) };
    let max_text_bytes = MIN_TEXT_BYTES.max(limit * TEXT_BYTES_PER_ENTRY);
    let entry_bytes = limit * (size_of::<BrowseEntry>() + MAX_VALUE_BYTES);
    let response_bytes = max_text_bytes + 2 * MAX_KEY_BYTES + entry_bytes + quota_bytes;
    cx.reserve(BudgetKind::ResponseBytes, response_bytes)?;

    let [next, range_end] = bounds(request);
    let revision = (request.revision > 0).then(|| Revision(request.revision.cast_unsigned()));
    Ok(HandlerReply::Stream(Box::new(BrowseStream {
        scan: RangeScan { next, range_end, revision, passes: 1 + request.search.len() },
        start_revision: cx.replica.store().revision(),
        slice_count: 0,
        quotas,
        listing: BrowseEntries {
            grouping,
            prefix_bytes: request.prefix.len(),
            search: request.search.clone(),
            separator: if request.separator.is_empty() {
                "/".into()
            } else {
                request.separator.clone()
            },
            limit,
            max_text_bytes,
            entries: Vec::new(),
            text_bytes: 0,
            is_full: false,
        },
    })))
}

/// Scans the keys of one `Browse` call in short steps, between which other calls run. It responds
/// when the response is full, the range ends, or `MAX_SLICES` steps are done. The client can then
/// continue with another call.
struct BrowseStream {
    scan: RangeScan,
    start_revision: Revision,
    slice_count: usize,
    quotas: Vec<BrowseQuota>,
    listing: BrowseEntries,
}

impl CallStream<BrowseRequest, BrowseResponse> for BrowseStream {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<BrowseResponse>> {
        cx.wait_for_time_slice()?;
        cx.wait_until_caught_up()?;
        let store = cx.replica.store();
        let max_work = cx.shared.limits.keys_per_slice;
        let is_complete =
            store.scan(&mut self.scan, max_work, |version| self.listing.add(version))?;
        self.slice_count += 1;
        if !is_complete && !self.listing.is_full && self.slice_count < MAX_SLICES {
            return Err(Suspend::Yield);
        }

        let response = BrowseResponse {
            entries: std::mem::take(&mut self.listing.entries),
            next: if is_complete { Bytes::new() } else { Bytes::copy_from_slice(&self.scan.next) },
            revision: self.start_revision.0,
            history_bytes: store.history_bytes() as u64,
            quotas: std::mem::take(&mut self.quotas),
            lease_bytes: store.lease_bytes() as u64,
        };
        // The call has already reserved at least this amount, so this only shrinks the reservation
        // and never waits.
        cx.reserve(BudgetKind::ResponseBytes, response.encoded_len())?;
        Ok(StreamStep::Last(response))
    }
}

/// Groups the visited keys into the entries of a response.
struct BrowseEntries {
    grouping: Grouping,
    prefix_bytes: usize,
    search: Bytes,
    separator: Bytes,
    limit: usize,
    max_text_bytes: usize,
    entries: Vec<BrowseEntry>,
    text_bytes: usize,
    /// True if a key was left out because the response is full.
    is_full: bool,
}

impl BrowseEntries {
    /// Adds a key to its entry. Returns false if the key needs a new entry and the response is
    /// full.
    fn add(&mut self, version: &Version) -> bool {
        let item = version.fields();
        let Some((name, is_folder)) = self.entry_of(&item) else { return true };

        if self.entries.last().is_none_or(|last| last.name != name) {
            self.is_full =
                self.entries.len() >= self.limit || self.text_bytes >= self.max_text_bytes;
            if self.is_full {
                return false;
            }
            self.text_bytes += name.len();
            let name = Bytes::copy_from_slice(name);
            self.entries.push(BrowseEntry { name, is_folder, ..BrowseEntry::default() });
        }

        // An entry of the response may stand for many keys, such as a folder or the waiters of a
        // lock. It shows the revisions and the lease of the oldest, which for a lock is the
        // holder's key.
        let entry = self.entries.last_mut().expect("the key has an entry");
        if entry.keys == 0 || item.created.0 < entry.create_revision {
            entry.create_revision = item.created.0;
            entry.mod_revision = item.revision.0;
            entry.version = item.writes;
            entry.lease = item.lease;
            if !is_folder || self.grouping == Grouping::Queues {
                let value = item.value.unwrap_or_default();
                entry.value = Bytes::copy_from_slice(&value[..value.len().min(MAX_VALUE_BYTES)]);
            }
        }

        entry.keys += 1;
        entry.size_bytes += version.payload_bytes() as u64;
        entry.memory_bytes += (version.memory_bytes() + INDEX_BYTES) as u64;
        true
    }

    /// Returns the length of a name up to the end of its first separator.
    fn folder_bytes(&self, name: &[u8]) -> Option<usize> {
        let separator = &self.separator[..];
        let is_separator = |part: &[u8]| part[0] == separator[0] && part == separator;
        Some(name.windows(separator.len()).position(is_separator)? + separator.len())
    }

    /// Returns the name of the entry that a key belongs to, and whether that entry is a folder.
    /// Returns `None` to omit the key.
    fn entry_of<'a>(&self, item: &VersionFields<'a>) -> Option<(&'a [u8], bool)> {
        let key = item.key;
        let search = &self.search[..];
        let rest = &key[self.prefix_bytes..];
        let is_match = |part: &[u8]| part.eq_ignore_ascii_case(search);
        if !search.is_empty() && !rest.windows(search.len()).any(is_match) {
            return None;
        }

        let is_slash = |byte: &u8| *byte == b'/';
        match self.grouping {
            Grouping::Folders => Some(match self.folder_bytes(rest) {
                Some(len) => (&key[..self.prefix_bytes + len], true),
                None => (key, false),
            }),
            Grouping::Keys => Some((key, false)),
            Grouping::Queues if item.lease == 0 => None,
            Grouping::Queues => {
                // The key of a lock candidate is `NAME/LEASE`, with the id of its own lease in hex.
                let (name, id) = key.split_at(key.iter().rposition(is_slash)? + 1);
                let id = i64::from_str_radix(str::from_utf8(id).ok()?, 16).ok()?;
                (id == item.lease).then_some((name, true))
            }
        }
    }
}

/// Returns the quotas that cover any key with `prefix`. A quota's usage reveals information on all
/// its keys, so a quota is omitted unless the caller may read all of them.
pub(super) fn overlapping_quotas(
    prefix: &[u8],
    cx: &HandlerContext<'_>,
) -> HandlerResult<Vec<BrowseQuota>> {
    let permissions = cx.permissions()?;
    let quotas = cx.replica.store().quotas();
    if quotas.len() > FEW_QUOTAS {
        cx.wait_for_time_slice()?;
    }

    let overlaps =
        |quota: &&QuotaUse| quota.prefix.starts_with(prefix) || prefix.starts_with(&quota.prefix);
    let is_readable = |quota: &&QuotaUse| may_see_quota(permissions, quota);
    let describe = |quota: &QuotaUse| BrowseQuota {
        prefix: quota.prefix.clone(),
        size_bytes: quota.used_bytes,
        quota_bytes: quota.limit_bytes,
    };
    Ok(quotas.iter().filter(overlaps).filter(is_readable).map(describe).collect())
}

/// Returns whether a caller may read all keys that a quota counts. Its usage reveals the sizes of
/// their values.
pub(in crate::service) fn may_see_quota(
    permissions: UserPermissions<'_>,
    quota: &QuotaUse,
) -> bool {
    let request = BrowseRequest { prefix: quota.prefix.clone(), ..BrowseRequest::default() };
    let [key, end] = bounds(&request);
    permissions.check(KeyAccess::Read, &key, &end).is_ok()
}
