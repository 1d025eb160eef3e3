// Reads pages of `mokv/browse` within the user's rights, with a quorum or stale, and follows changes.

import { fitRevision, h, show } from "./dom.js";
import { int, revisionText } from "./format.js";
import { call, changed, Code, hasCode, repeat, sleep } from "./gateway.js";
import { here, place } from "./place.js";
import { below, clip, END, only, toFields } from "./ranges.js";
import { readableRanges } from "./session.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { Entry } from "./gateway.js" */
/** @import { KeyRange } from "./ranges.js" */
/**
 * @typedef {{ prefix: Bytes, from: Bytes, search: Bytes, grouping: "FOLDERS" | "KEYS" | "QUEUES", revision: string }} Query
 * @typedef {object} Listing
 * @property {Entry[]} entries
 * @property {Bytes} next  The first key of the next page, or empty on the last one.
 * @property {bigint | undefined} readAt  The revision of the store at the first call.
 * @property {KeyRange[]} ranges  The keys with the prefix that the user may read.
 * @property {boolean} isCut  The user's roles have further ranges.
 */
/**
 * @typedef {object} Options
 * @property {number} [pageEntries]
 * @property {Bytes} [end]  The page has only keys before this one.
 * @property {(entries: Entry[]) => void} [onCall]  Gets the page so far.
 */

export const PAGE_ENTRIES = 50;
/** The server's limit for one call. */
export const CALL_ENTRIES = 200;
/** The most ranges of a user's roles that one list covers. Each takes a call. */
export const MAX_RANGES = 100;
/** The least time between two reads of keys that keep changing. */
const INTERVAL_MS = 500;
/** A list is read again only after this many times the duration of its last read, which may visit all keys. */
const REST_FACTOR = 5;
const MAX_REST_MS = 10_000;
/** The time between two stale reads. */
const STALE_MS = 2_000;

/** Returns whether the address asks for reads without a quorum. */
export const isStale = () => Boolean(place().settings.stale);

/**
 * Returns the folders in a name, each with its separator.
 * @type {(name: Bytes) => Bytes[]}
 */
export const folderNames = (name) => name.match(/[^/:]*[/:]/gy) ?? [];

/**
 * Returns the folder of the list that contains a key, or nothing.
 * @type {(key: Bytes, query: Pick<Query, "prefix" | "grouping">) => Bytes}
 */
function folderOfKey(key, { prefix, grouping }) {
  const [first] = grouping === "FOLDERS" && key.startsWith(prefix) ? folderNames(key.slice(prefix.length)) : [];
  return first ? prefix + first : "";
}

/**
 * Returns the keys that share an entry of the list with a key.
 * @type {(key: Bytes, query: Query) => KeyRange}
 */
export function entryRange(key, query) {
  const folder = folderOfKey(key, query);
  return folder ? below(folder) : only(key);
}

/**
 * Returns the folder that an entry is counted in, or nothing. A call groups by one separator, so the other may come first.
 * @type {(entry: Entry, query: Pick<Query, "prefix" | "grouping">) => Bytes}
 */
function folderOfEntry(entry, query) {
  const name = atob(entry.name);
  return folderOfKey(name, query) || (entry.is_folder ? name : "");
}

/**
 * Adds up two parts of a folder.
 * @type {(one: Entry, other: Entry) => Entry}
 */
function merge(one, other) {
  const oldest = int(other.create_revision) < int(one.create_revision) ? other : one;
  const sum = (/** @type {"keys" | "size_bytes" | "memory_bytes"} */ field) => String(int(one[field]) + int(other[field]));
  return { ...oldest, keys: sum("keys"), size_bytes: sum("size_bytes"), memory_bytes: sum("memory_bytes") };
}

/** @type {(query: Query, ranges: KeyRange[], signal: AbortSignal, options: Options) => Promise<Pick<Listing, "entries" | "next" | "readAt">>} */
async function readPage({ prefix, from, search, grouping, revision }, ranges, signal, { pageEntries = PAGE_ENTRIES, end: pageEnd = END, onCall }) {
  /** @type {Map<string, Entry>} */
  const entries = new Map();
  let [folder, readAt] = ["", /** @type {bigint | undefined} */ (undefined)];
  for (const { start, end } of clip(ranges, { start: from, end: pageEnd })) {
    for (let next = start; next; ) {
      // A folder may go on in the next call, or in the next range.
      const isInFolder = folder !== "" && next.startsWith(folder);
      if (entries.size >= pageEntries && !isInFolder) return { entries: [...entries.values()], next, readAt };
      const limit = Math.max(pageEntries - entries.size + Number(isInFolder), 1);
      const bounds = { prefix: btoa(prefix), from: btoa(next), end: end === END ? "" : btoa(end) };
      const separator = btoa(isInFolder ? folder.slice(-1) : "/");
      const response = await call("mokv/browse", { ...bounds, separator, search: btoa(search), grouping, limit, revision, stale: isStale() }, signal);
      next = atob(response.next ?? "");
      readAt ??= int(response.revision);
      fitRevision(revisionText(readAt));

      for (const [at, entry] of (response.entries ?? []).entries()) {
        // A single key such as `10.0.0.1:8080` makes no folder. The next call gives its whole name.
        const name = atob(entry.name);
        const own = folderOfEntry(entry, { prefix, grouping });
        if (at > 0 && entry.is_folder && own === name && name.endsWith(":") && int(entry.keys) === 1n) {
          next = name;
          break;
        }

        folder = own;
        const id = btoa(folder || name);
        const known = entries.get(id);
        const isFolder = known !== undefined || entry.is_folder || folder.endsWith("/");
        entries.set(id, isFolder ? { ...(known ? merge(known, entry) : entry), name: id, is_folder: true } : entry);
      }
      onCall?.([...entries.values()]);
    }
  }
  return { entries: [...entries.values()], next: "", readAt };
}

/**
 * Reads a page of the keys that the user may read.
 * @param {Query} query
 * @param {AbortSignal} signal
 * @param {Options} options
 * @returns {Promise<Listing>}
 */
export async function readListing(query, signal, options = {}, isRetry = false) {
  const readable = clip(await readableRanges({ isOutdated: isRetry, isStale: isStale() }, signal), below(query.prefix));
  const ranges = readable.slice(0, MAX_RANGES);
  try {
    return { ...(await readPage(query, ranges, signal, options)), ranges, isCut: readable.length > ranges.length };
  } catch (error) {
    if (hasCode(error, Code.DENIED) && !isRetry) return readListing(query, signal, options, true);
    throw error;
  }
}

/**
 * Counts the keys of ranges. The store does not visit them for that.
 * @type {(ranges: KeyRange[], revision: string, signal: AbortSignal) => Promise<bigint>}
 */
export async function countKeys(ranges, revision, signal) {
  const counts = ranges.map((it) => call("kv/range", { ...toFields(it), revision, count_only: true, serializable: isStale() }, signal));
  return (await Promise.all(counts)).reduce((sum, it) => sum + int(it.count), 0n);
}

/**
 * Runs `read` until `signal` aborts: at once, and after each change of the ranges that it returns.
 * @param {AbortSignal} signal
 * @param {() => Promise<Pick<Listing, "ranges" | "readAt">>} read
 * @param {(error: unknown) => void} fail
 */
export function follow(signal, read, fail) {
  let lastMs = 0;
  const step = async () => {
    const beganMs = performance.now();
    const { ranges, readAt = 0n } = await read();
    const tookMs = performance.now() - beganMs;
    // A single long read may have waited for a login or an election.
    const restMs = Math.min(REST_FACTOR * Math.min(tookMs, lastMs), MAX_REST_MS);
    lastMs = tookMs;
    await Promise.all([sleep(restMs), isStale() ? sleep(STALE_MS) : changed(ranges, readAt, signal)]);
  };
  void repeat(INTERVAL_MS, signal, step, fail);
}

/**
 * Marks a stale read, or offers one. The style sheet shows the offer only while there is no leader.
 * @param {string} id
 * @param {bigint} [readAt]
 */
export function showStaleness(id, readAt) {
  const link = h("a", { href: here({ stale: isStale() ? "" : "1" }) }, isStale() ? "Read with a quorum" : "Read this member's data, which may be stale");
  const text = ` This data comes from a single member${readAt ? `, at revision ${revisionText(readAt)}` : ""}. The cluster may have newer data. `;
  show(id, isStale() ? h("p", { class: "notice warn" }, h("b", {}, "Stale read."), text, link) : h("p", { class: "notice offer" }, "Reads wait for a quorum. ", link));
}
