// Finds the largest entries of a list. Pages come in the order of keys, so it reads them all.

import { int } from "./format.js";
import { CALL_ENTRIES, countKeys, isStale, PAGE_ENTRIES, readListing } from "./listing.js";

/** @import { Entry } from "./gateway.js" */
/** @import { Listing, Query } from "./listing.js" */
/**
 * @typedef {object} Scan
 * @property {string} id  The query and the order.
 * @property {Listing | undefined} listing  The largest entries so far. Its `next` continues the scan.
 * @property {number} names  The number of entries so far.
 * @property {bigint} keys  The number of their keys.
 * @property {bigint | undefined} total  The number of keys to read, if it is known.
 */

/** A list with more entries takes too many calls to be read after each change. */
const MAX_FOLLOWED = 2_000;

/**
 * The last scan. It outlives a change of the address, so that selecting a key does not restart it.
 * @type {Scan | undefined}
 */
let last;

export function forgetLargest() {
  last = undefined;
}

/** @type {(entries: Entry[]) => bigint} */
const keysOf = (entries) => entries.reduce((sum, it) => sum + int(it.keys), 0n);

/**
 * Returns one page of the largest entries, and the number of all. A result with `isKept` is returned
 * again until `forgetLargest`.
 * @param {Query} query
 * @param {"size_bytes" | "memory_bytes"} field
 * @param {AbortSignal} signal
 * @param {(keys: bigint, total: bigint | undefined) => void} showProgress
 * @returns {Promise<Listing & { names: number, isKept: boolean }>}
 */
export async function readLargest(query, field, signal, showProgress) {
  const id = JSON.stringify([query, field, isStale()]);
  const scan = (last = last?.id === id ? last : { id, listing: undefined, names: 0, keys: 0n, total: undefined });
  const onCall = (/** @type {Entry[]} */ entries) => showProgress(scan.keys + keysOf(entries), scan.total);
  while (!scan.listing || scan.listing.next) {
    // A page ends only between two entries, so it has all parts of its folders.
    const page = await readListing({ ...query, from: scan.listing?.next ?? "" }, signal, { pageEntries: CALL_ENTRIES, onCall });
    const entries = [...(scan.listing?.entries ?? []), ...page.entries].sort((a, b) => Number(b[field] ?? 0) - Number(a[field] ?? 0));
    scan.listing = { ...page, entries: entries.slice(0, PAGE_ENTRIES), readAt: scan.listing?.readAt ?? page.readAt };
    scan.names += page.entries.length;
    scan.keys += keysOf(page.entries);
    if (page.next && !query.search) scan.total ??= await countKeys(page.ranges, query.revision, signal);
  }
  const isKept = scan.names > MAX_FOLLOWED;
  if (!isKept) forgetLargest();
  return { ...scan.listing, names: scan.names, isKept };
}
