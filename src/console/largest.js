// Finds the largest entries of a list. Pages come in the order of keys, so it reads them all.

import { int } from "./format.js";
import { CALL_ENTRIES, countKeys, entryRange, isStale, PAGE_ENTRIES, readListing } from "./listing.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { Entry } from "./gateway.js" */
/** @import { Listing, Query } from "./listing.js" */
/** @typedef {"size_bytes" | "memory_bytes"} SortField */
/**
 * @typedef {object} Scan
 * @property {string} id  The query and the order.
 * @property {Listing | undefined} listing  The largest entries so far. Its `next` continues the scan.
 * @property {number} omittedBytes  The size of the largest entry that is not in `listing`, or 0 if it has all.
 * @property {number} names  The number of entries so far.
 * @property {bigint} keys  The number of their keys.
 * @property {bigint | undefined} total  The number of keys to read, if it is known.
 * @property {Set<Bytes>} written  The keys that the user has written, and whose entries must be read again.
 * @property {boolean} isUpdated  An entry was read again, so `names` may be wrong.
 */

/** A list with more entries takes too many calls to be read after each change. */
const MAX_FOLLOWED = 2_000;
/** A scan retains more than a page, so that the next largest entries replace those that the user deletes. */
const RETAINED_ENTRIES = 4 * PAGE_ENTRIES;

/**
 * The last scan. It outlives a change of the address, so that selecting a key does not restart it.
 * @type {Scan | undefined}
 */
let last;

export function forgetLargest() {
  last = undefined;
}

/**
 * Makes the next `readLargest` update the entry of a key, instead of scanning the whole list again.
 * @param {Bytes} key
 */
export function markWritten(key) {
  last?.written.add(key);
}

/** @type {(entries: Entry[]) => bigint} */
const keysOf = (entries) => entries.reduce((sum, it) => sum + int(it.keys), 0n);

/**
 * Returns the largest of the entries in order. One that is smaller than an omitted entry has no known rank, and is omitted too.
 * @type {(scan: Scan, entries: Entry[], field: SortField) => Entry[]}
 */
function retain(scan, entries, field) {
  const bytes = (/** @type {Entry | undefined} */ entry) => Number(entry?.[field] ?? 0);
  const sorted = entries.filter((it) => bytes(it) >= scan.omittedBytes).sort((a, b) => bytes(b) - bytes(a) || (atob(a.name) < atob(b.name) ? -1 : 1));
  scan.omittedBytes = Math.max(scan.omittedBytes, bytes(sorted[RETAINED_ENTRIES]));
  return sorted.slice(0, RETAINED_ENTRIES);
}

/**
 * Returns the last scan if it is unfinished, too long to repeat, or awaits an update. Otherwise starts a new one.
 * @type {(id: string) => Scan}
 */
function scanOf(id) {
  if (last?.id === id && (last.listing?.next || last.names > MAX_FOLLOWED || last.written.size)) return last;
  return (last = { id, listing: undefined, omittedBytes: 0, names: 0, keys: 0n, total: undefined, written: new Set(), isUpdated: false });
}

/**
 * Returns one page of the largest entries, and the number of all entries if it is known. A result with `isKept` is
 * returned again until `forgetLargest`.
 * @param {Query} query
 * @param {SortField} field
 * @param {AbortSignal} signal
 * @param {(keys: bigint, total: bigint | undefined) => void} showProgress
 * @returns {Promise<Listing & { hasSmaller: boolean, names: number | undefined, isKept: boolean }>}
 */
export async function readLargest(query, field, signal, showProgress) {
  const scan = scanOf(JSON.stringify([query, field, isStale()]));
  const onCall = (/** @type {Entry[]} */ entries) => showProgress(scan.keys + keysOf(entries), scan.total);
  while (!scan.listing || scan.listing.next) {
    // A page ends only between two entries, so it has all parts of its folders.
    const page = await readListing({ ...query, from: scan.listing?.next ?? "" }, signal, { pageEntries: CALL_ENTRIES, onCall });
    const entries = retain(scan, [...(scan.listing?.entries ?? []), ...page.entries], field);
    scan.listing = { ...page, entries, readAt: scan.listing?.readAt ?? page.readAt };
    scan.names += page.entries.length;
    scan.keys += keysOf(page.entries);
    if (page.next && !query.search) scan.total ??= await countKeys(page.ranges, query.revision, signal);
  }

  for (const key of scan.written) {
    const { start, end } = entryRange(key, query);
    const { entries } = await readListing({ ...query, from: start }, signal, { end });
    const others = scan.listing.entries.filter(({ name }) => atob(name) < start || atob(name) >= end);
    scan.listing.entries = retain(scan, [...others, ...entries], field);
    scan.isUpdated = true;
    scan.written.delete(key);
  }

  const { entries } = scan.listing;
  if (scan.omittedBytes && entries.length < PAGE_ENTRIES) {
    forgetLargest();
    return readLargest(query, field, signal, showProgress);
  }
  return {
    ...scan.listing,
    entries: entries.slice(0, PAGE_ENTRIES),
    hasSmaller: scan.omittedBytes > 0 || entries.length > PAGE_ENTRIES,
    names: scan.isUpdated ? undefined : scan.names,
    isKept: scan.names > MAX_FOLLOWED,
  };
}
