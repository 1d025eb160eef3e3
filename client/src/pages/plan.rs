//! Chooses the key range and the limit of each page, so that a paginated read costs the server
//! little more than a single read of the whole range.
//!
//! To fill in the response's `count`, etcd visits every key up to the end of the requested range,
//! regardless of the limit. If every page ran to the end of the whole range, the total cost would
//! be quadratic in the number of pages. So on etcd, a page requests only a *window*: a sub-range
//! that ends earlier.
//!
//! The keys ahead are unknown, so the windows are guessed from the keys that were already read.
//! Think of all keys as a binary trie. The first and the last key of a page lie in a smallest
//! common subtree, and the next page requests only the rest of that subtree. Each subtree is the
//! smallest one of at most one page, so a key is counted about once for each branch above it. A
//! wrong guess costs one more request, but never skips a key.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::adaptive::AdaptiveLimit;

/// The number of keys in the smallest page. It is two because the first key may repeat the last key
/// of the previous page.
pub(super) const MIN_PAGE_KEYS: usize = 2;
/// The number of keys in the first page. It is small because the size of the values is not known
/// yet.
const FIRST_PAGE_KEYS: usize = 4;
/// A page of this many keys fits into one response even if all values have the maximum size. If the
/// values of the first page are small, the second page has this many keys.
pub(super) const SAFE_PAGE_KEYS: usize = 128;
/// The size limit of a response with more than `SAFE_PAGE_KEYS` keys. The client aborts a larger
/// response, and reads its keys in smaller pages.
pub(super) const MAX_PAGE_BYTES: usize = 16 << 20;
/// The largest number of keys in a page. Pages double in size until they reach it.
const MAX_PAGE_KEYS: usize = 8192;
/// The intended size of a page, on the slowest and on the fastest link.
const PAGE_BYTES: RangeInclusive<usize> = 32 << 10..=2 << 20;
/// The longest key that mökv accepts, also as the start of a range.
const MAX_KEY_BYTES: usize = 4 << 10;
/// The number of keys that etcd can count for the cost of one extra request. A window that saves
/// less is not worth that request.
const COUNTED_PER_REQUEST: usize = 2048;
/// The number of keys that a page may make etcd count, per key that it returns. Counting a key
/// costs a tenth as much as reading it.
const COUNTED_PER_KEY: usize = 4;

/// The state of a paginated read, from which its next request follows.
#[derive(Debug)]
pub(super) struct PagePlan {
    /// The start key of the next request.
    pub(super) start: Vec<u8>,
    pub(super) limit: usize,
    page_bytes: AdaptiveLimit,
    /// The end of the range, as in a request.
    range_end: Vec<u8>,
    /// The end keys of the pending windows (sub-ranges), all between `start` and the end of the
    /// range. The next request ends at the smallest one.
    window_ends: BTreeSet<Vec<u8>>,
    /// The last key that was read.
    last: Option<Vec<u8>>,
    /// The number of keys in the range that were not read yet.
    unread: usize,
    /// The number of upcoming keys that belong to a page which has failed, perhaps because it was
    /// too large. They are read in pages of at most `SAFE_PAGE_KEYS`, so that the server does not
    /// read them in vain again.
    cautious_keys: usize,
}

/// The summary of a response.
pub(super) struct PageSummary<'a> {
    /// The first and the last key, or `None` for an empty page.
    pub(super) bounds: Option<(&'a [u8], &'a [u8])>,
    pub(super) keys: usize,
    pub(super) bytes: usize,
    /// The number of keys in the requested sub-range, regardless of the limit.
    pub(super) count: usize,
    /// True if the requested sub-range has more keys than the limit allowed.
    pub(super) has_more: bool,
    pub(super) elapsed: Duration,
    /// True if the server visits each key to count it, as etcd does.
    pub(super) is_count_costly: bool,
}

impl PagePlan {
    pub(super) fn new(key: &[u8], range_end: &[u8], timeout: Duration) -> PagePlan {
        PagePlan {
            start: key.to_vec(),
            limit: FIRST_PAGE_KEYS,
            page_bytes: AdaptiveLimit::new(PAGE_BYTES, timeout),
            range_end: range_end.to_vec(),
            window_ends: BTreeSet::new(),
            last: None,
            unread: 0,
            cautious_keys: 0,
        }
    }

    /// Returns the end of the next request.
    pub(super) fn end(&self) -> &[u8] {
        self.window_ends.first().unwrap_or(&self.range_end)
    }

    /// Returns whether `key` is the last key of the previous page, and so a duplicate.
    pub(super) fn has_read(&self, key: &[u8]) -> bool {
        self.last.as_deref() == Some(key)
    }

    /// Shrinks the next request to the smallest page, after a request has failed. The cause may be
    /// that the values have become much larger.
    pub(super) fn shrink_after_failure(&mut self) {
        self.cautious_keys = self.cautious_keys.max(self.limit);
        self.limit = MIN_PAGE_KEYS;
        self.page_bytes.reset();
    }

    /// Advances the plan past `page`, and chooses the next request. Returns false at the end of the
    /// range.
    pub(super) fn advance(&mut self, page: &PageSummary<'_>) -> bool {
        let is_repeated = page.bounds.is_some_and(|(first, _)| self.has_read(first));
        let new_keys = page.keys - usize::from(is_repeated);
        if self.window_ends.is_empty() {
            self.unread = page.count.saturating_sub(page.keys);
        } else {
            self.unread = self.unread.saturating_sub(new_keys);
        }
        self.cautious_keys = self.cautious_keys.saturating_sub(new_keys);
        self.resize(page);
        let max_cheap_count = COUNTED_PER_REQUEST + COUNTED_PER_KEY * self.limit;

        match page.bounds {
            Some((first, last)) if page.has_more => {
                // The next page normally starts at the last key plus `\0`. For a key of the maximum
                // length, mökv rejects that start, so the next page starts at the last key and
                // repeats it. If this page had only such a repeated key, repeating it again would
                // loop forever, so the longer start is sent, and the caller gets the server's
                // error.
                let must_repeat = last.len() >= MAX_KEY_BYTES && new_keys > 0;
                self.start = if must_repeat { last.to_vec() } else { [last, &[0]].concat() };
                if page.is_count_costly && page.count > max_cheap_count {
                    self.add_window(subtree_end(last, common_bits(first, last)));
                }
            }
            _ => {
                let Some(end) = self.window_ends.pop_first() else { return false };
                self.start = end;

                // This window had keys, so guess that the adjacent subtree has about as many, and
                // make it the next window.
                if new_keys > 0 {
                    self.add_window(sibling_end(&self.start));
                }
            }
        }

        // The keys of this page may lie in another subtree than those of the previous page. Add a
        // window for the subtree that contains both, so that requests stay bounded after the
        // current window ends.
        if let Some((_, last)) = page.bounds
            && let Some(previous) = self.last.replace(last.to_vec())
            && let Some(end) = subtree_end(last, common_bits(&previous, last))
            && self.window_ends.first().is_some_and(|window_end| end > *window_end)
        {
            self.add_window(Some(end));
        }

        // So few keys remain that counting all of them is cheaper than the extra requests for
        // windows.
        if self.unread <= max_cheap_count {
            self.window_ends.clear();
        }
        true
    }

    /// Sizes the next page by the mean size of this page's key-value pairs. With the maximum size
    /// instead, one large value would shrink the page to a few keys.
    fn resize(&mut self, page: &PageSummary<'_>) {
        let Some(mean_bytes) = page.bytes.checked_div(page.keys) else { return };
        self.page_bytes.observe(self.page_bytes.get(), page.bytes, page.elapsed);

        let grown = self.limit * if page.has_more { 2 } else { 1 };
        let max_keys = if self.cautious_keys > 0 { SAFE_PAGE_KEYS } else { MAX_PAGE_KEYS };
        let wanted = self.page_bytes.get() / (mean_bytes + 1);
        self.limit = wanted.clamp(MIN_PAGE_KEYS, grown.clamp(SAFE_PAGE_KEYS, max_keys));
    }

    fn add_window(&mut self, end: Option<Vec<u8>>) {
        let is_unbounded = self.range_end == [0];
        let is_within =
            |end: &Vec<u8>| *end > self.start && (is_unbounded || *end < self.range_end);
        self.window_ends.extend(end.filter(is_within));
    }
}

/// Returns the number of leading bits that two keys share.
fn common_bits(one: &[u8], other: &[u8]) -> usize {
    let bytes = one.iter().zip(other).take_while(|(one, other)| one == other).count();
    let difference = one.get(bytes).zip(other.get(bytes)).map(|(one, other)| one ^ other);
    8 * bytes + difference.map_or(0, |bits| bits.leading_zeros() as usize)
}

/// Returns the smallest key after all keys that share the first `bits` bits of `key`, or `None` if
/// there is no such key.
fn subtree_end(key: &[u8], bits: usize) -> Option<Vec<u8>> {
    let mut end = key[..bits.div_ceil(8)].to_vec();
    *end.last_mut()? |= (1 << (bits.next_multiple_of(8) - bits)) - 1;
    end.truncate(end.iter().rposition(|byte| *byte < u8::MAX)? + 1);
    *end.last_mut()? += 1;
    Some(end)
}

/// Returns the end of the largest subtree of the key trie that begins at `start`, which is the end
/// of another subtree.
fn sibling_end(start: &[u8]) -> Option<Vec<u8>> {
    subtree_end(start, 8 * start.len() - start.last()?.trailing_zeros() as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The nanoseconds that etcd spends on a request, on counting a key, on reading one, and on a
    /// byte.
    const COSTS: [usize; 4] = [300_000, 150, 1900, 2];
    const KEYS: usize = 200_000;
    const TIMEOUT: Duration = Duration::from_secs(5);

    /// Reads sorted keys in pages from a model of etcd. Returns the cost as a multiple of the cost
    /// of one unpaginated read.
    fn relative_cost(keys: &[Vec<u8>], size_of: fn(usize) -> usize) -> f64 {
        let [per_request, per_count, per_key, per_byte] = COSTS;
        let mut plan = PagePlan::new(&[0], &[0], TIMEOUT);
        let mut read = 0;
        let mut cost = 0;
        loop {
            let position = |bound: &[u8]| keys.partition_point(|key| key[..] < *bound);
            let from = position(&plan.start);
            let end = if plan.end() == [0] { keys.len() } else { position(plan.end()) };
            let to = end.min(from + plan.limit);
            let bytes = (from..to).map(size_of).sum();
            cost +=
                per_request + per_count * (end - from) + per_key * (to - from) + per_byte * bytes;
            if plan.limit > SAFE_PAGE_KEYS && bytes > MAX_PAGE_BYTES {
                plan.shrink_after_failure();
                continue;
            }

            let is_repeated = from < to && plan.has_read(&keys[from]);
            assert_eq!(from + usize::from(is_repeated), read, "no key is missing or repeated");
            read = to;
            let page = PageSummary {
                bounds: (from < to).then(|| (&keys[from][..], &keys[to - 1][..])),
                keys: to - from,
                bytes,
                count: end - from,
                has_more: to < end,
                elapsed: Duration::from_millis(10),
                is_count_costly: true,
            };
            if !plan.advance(&page) {
                assert_eq!(read, keys.len());
                let bytes: usize = (0..read).map(size_of).sum();
                return cost as f64 / ((per_count + per_key) * read + per_byte * bytes) as f64;
            }
        }
    }

    fn scatter(number: usize) -> u64 {
        let product = (number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (product ^ product >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9)
    }

    #[test]
    fn a_range_costs_etcd_less_than_four_reads_whatever_its_names_and_values() {
        let names: [fn(usize) -> Vec<u8>; 6] = [
            |n| format!("app/{n:09}").into(),
            |n| format!("{n}").into(),
            |n| format!("sessions/{:016x}", scatter(n)).into(),
            |n| scatter(n).to_be_bytes().into(),
            |n| [vec![0xff; n % 7], (n as u32).to_be_bytes().into()].concat(),
            |n| {
                let team = scatter((scatter(n) % 3000).isqrt() as usize);
                format!("/registry/{}/team-{team:x}/a-long-name-of-a-pod-{n}", n % 3).into()
            },
        ];
        let sizes: [fn(usize) -> usize; 8] = [
            |_| 60,
            |_| 10_000,
            |n| if n % 5000 == 0 { 300_000 } else { 60 },
            |n| if n % 100 == 0 { 300_000 } else { 60 },
            |n| if n < 500 { 1_000_000 } else { 60 },
            |n| if n % 20_000 >= 19_800 { 300_000 } else { 60 },
            |n| if n % 8000 >= 7980 { 1_000_000 } else { 60 },
            |n| 60 + 1_000_000 / (1 + scatter(n) as usize % 20_000),
        ];
        for (shape, name) in names.into_iter().enumerate() {
            let mut keys = Vec::from_iter((0..KEYS).map(name));
            keys.sort_unstable();
            let costs = sizes.map(|size_of| relative_cost(&keys, size_of));
            assert!(costs.iter().all(|cost| *cost < 3.5), "names {shape}: {costs:.1?}");
        }
    }

    /// Returns a page of the given keys, after which the server has more keys.
    fn partial_page<'a>(keys: &[&'a [u8]], bytes: usize, elapsed_ms: u64) -> PageSummary<'a> {
        PageSummary {
            bounds: Some((keys[0], keys[keys.len() - 1])),
            keys: keys.len(),
            bytes,
            count: 1000,
            has_more: true,
            elapsed: Duration::from_millis(elapsed_ms),
            is_count_costly: false,
        }
    }

    #[test]
    fn only_a_longest_key_is_repeated_and_a_response_with_more_never_ends_the_range() {
        let longest = &[b'z'; MAX_KEY_BYTES][..];
        let after_longest = &[longest, &[0]].concat()[..];
        let mut plan = PagePlan::new(&[0], &[0], TIMEOUT);
        for (keys, start) in [
            (&[&b"a"[..]][..], &b"a\0"[..]),
            (&[b"b", longest], longest),
            (&[longest], after_longest),
        ] {
            assert!(plan.advance(&partial_page(keys, 100, 1)));
            assert_eq!(plan.start, start);
        }
    }

    #[test]
    fn pages_of_large_values_grow_only_on_a_fast_link() {
        for (elapsed_ms, keys) in [(2, 7), (2200, MIN_PAGE_KEYS)] {
            let mut plan = PagePlan::new(&[0], &[0], TIMEOUT);
            plan.advance(&partial_page(&[b"a", b"b"], 200_000, elapsed_ms));
            assert_eq!(plan.limit, keys);

            // After a failure, one quick page of small values does not restore the size.
            plan.shrink_after_failure();
            plan.advance(&partial_page(&[b"c", b"d"], 2000, 2));
            assert_eq!(plan.limit, 32);
        }
    }

    #[test]
    fn a_window_ends_with_a_subtree_and_within_the_range() {
        assert_eq!(common_bits(b"a/1", b"a/2"), 22);
        assert_eq!(common_bits(b"a/", b"a/2"), 16);
        assert_eq!(subtree_end(b"a/2", 22), Some(b"a/4".into()));
        assert_eq!(subtree_end(b"a\xff2", 16), Some(b"b".into()));
        assert_eq!([subtree_end(b"\xff\xf0", 12), subtree_end(b"a", 0)], [None, None]);
        assert_eq!(sibling_end(b"a/4"), Some(b"a/8".into()));

        let mut plan = PagePlan::new(b"a/", b"a0", TIMEOUT);
        for (end, expected) in [("a/", "a0"), ("b", "a0"), ("a/4", "a/4")] {
            plan.add_window(Some(end.into()));
            assert_eq!(plan.end(), expected.as_bytes());
        }
    }
}
