// Lists the keys with a prefix, a page at a time, and follows their changes.

import { keyText, read } from "./bytes.js";
import { showDetail } from "./detail.js";
import { byId, describe, emptyRow, h, keyLabel, numberCell, rowLink, setTabStops, show } from "./dom.js";
import { edit } from "./editor.js";
import { count, int, leaseId } from "./format.js";
import { call, changed, Code, hasCode, repeat } from "./gateway.js";
import { address, here, Pager, place } from "./place.js";
import { below, clip, END, only, toFields } from "./ranges.js";
import { readableRanges } from "./session.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { KeyValue } from "./gateway.js" */
/** @import { Settings } from "./place.js" */
/** @import { KeyRange } from "./ranges.js" */

const PAGE_KEYS = 50;
/** The most ranges of a user's roles that one list covers. Each takes a call. */
const MAX_RANGES = 100;
/** The least time between two reads of a page whose keys keep changing. */
const INTERVAL_MS = 500;
/** The pause in typing after which the search begins. */
const TYPING_MS = 150;

const prefixInput = byId("prefix", HTMLInputElement);
const revisionInput = byId("revision", HTMLInputElement);
const rows = byId("key-rows", Element);
const pager = new Pager("key-pager");

/** The settings of the list on the screen. */
let listed = "";
/** @type {ReturnType<typeof setTimeout> | undefined} */
let typing;

/**
 * Reads the keys of a page without their values, and counts those before and after it.
 * @type {(ranges: KeyRange[], from: Bytes, revision: string, signal: AbortSignal) => Promise<{
 *   kvs: KeyValue[], before: bigint, rest: bigint, readAt: bigint | undefined }>}
 */
async function readPage(ranges, from, revision, signal) {
  const page = { kvs: /** @type {KeyValue[]} */ ([]), before: 0n, rest: 0n, readAt: /** @type {bigint | undefined} */ (undefined) };
  /** @type {(range: KeyRange, limit: number) => Promise<bigint>} */
  const readRange = async (range, limit) => {
    const request = { ...toFields(range), revision, limit, keys_only: true, count_only: limit === 0 };
    const response = await call("kv/range", request, signal);
    page.kvs.push(...(response.kvs ?? []));
    page.readAt ??= int(response.header.revision);
    return int(response.count);
  };
  for (const range of clip(ranges, { start: "", end: from })) page.before += await readRange(range, 0);
  for (const range of clip(ranges, { start: from, end: END })) {
    page.rest += await readRange(range, PAGE_KEYS + 1 - page.kvs.length);
  }
  return page;
}

/** @type {(kv: KeyValue, selected: Bytes) => Element} */
function keyRow(kv, selected) {
  const key = atob(kv.key);
  return h(
    "tr",
    {},
    rowLink(kv.key, here({ key: keyText(key), at: "" }), key === selected, keyLabel(key)),
    h("td", {}, kv.lease && h("span", { class: "tag", title: leaseId(kv.lease) }, "leased")),
    numberCell(count(kv.version), "muted"),
    numberCell(count(kv.mod_revision), "muted"),
  );
}

/** @param {string} text */
function readRevision(text) {
  const digits = text.replace(/[,\s]/g, "");
  if (!/^\d*$/.test(digits) || int(digits) >= 2n ** 63n) throw new SyntaxError("a revision is a whole number below 2^63");
  return String(int(digits));
}

/**
 * Shows a page of the keys that the user may read. Returns their ranges, and the store's revision.
 * @param {Settings} settings
 * @param {boolean} isRetry
 * @param {AbortSignal} signal
 * @returns {Promise<{ ranges: KeyRange[], readAt: bigint | undefined }>}
 */
async function showList(settings, isRetry, signal) {
  const { prefix = "", from = "", key = "", revision = "" } = settings;
  const [bounds, at] = [below(read(prefix, "escaped")), readRevision(revision)];
  const readable = clip(await readableRanges(isRetry, signal), bounds);
  const ranges = readable.slice(0, MAX_RANGES);
  let page;
  try {
    page = await readPage(ranges, read(from, "escaped"), at, signal);
  } catch (error) {
    if (hasCode(error, Code.DENIED) && !isRetry) return showList(settings, true, signal);
    throw error;
  }
  const [kvs, next] = [page.kvs.slice(0, PAGE_KEYS), page.kvs[PAGE_KEYS]];
  const isLimited = ranges[0]?.start !== bounds.start || ranges[0]?.end !== bounds.end;
  const nothing = from ? "There are no further keys." : prefix ? "No key has this prefix." : "There are no keys.";
  const selected = read(key, "escaped");
  show(rows, ...(kvs.length ? kvs.map((kv) => keyRow(kv, selected)) : [emptyRow(4, ranges.length ? nothing : "This user may not read these keys.")]));
  setTabStops(document);
  const span = kvs.length ? `${count(page.before + 1n)}–${count(page.before + int(kvs.length))} of ` : "";
  const all = page.before + page.rest;
  pager.show(`${span}${count(all)} ${all === 1n ? "key" : "keys"}${isLimited ? " that you may read" : ""}`, next ? keyText(atob(next.key)) : "");
  show(
    "keys-note",
    readable.length > ranges.length && `Only the first ${MAX_RANGES} ranges of your roles are listed. Type a longer prefix. `,
    at !== "0" && h("span", {}, `These are the keys at revision ${count(at)}. `, h("a", { href: here({ revision: "", at: "" }) }, "Show the present")),
  );
  const settled = JSON.stringify([prefix, from, revision]);
  if (listed !== settled) rows.closest(".scroll")?.scrollTo(0, 0);
  listed = settled;
  return { ranges, readAt: page.readAt };
}

/** @param {unknown} error */
function showFailure(error) {
  show("keys-error", describe(error));
  rows.classList.add("stale");
}

/**
 * Shows the view until `signal` aborts.
 * @param {AbortSignal} signal
 */
export function showKeys(signal) {
  const { settings } = place();
  if (typing === undefined) [prefixInput.value, revisionInput.value] = [settings.prefix ?? "", settings.revision ?? ""];
  const step = async () => {
    const [key, revision] = [read(settings.key ?? "", "escaped"), readRevision(settings.revision ?? "")];
    const [{ ranges, readAt }, detailAt] = await Promise.all([
      showList(settings, false, signal),
      showDetail({ key, revision, at: readRevision(settings.at ?? "") }, signal),
    ]);
    show("keys-error");
    rows.classList.remove("stale");
    // The past does not change.
    const watched = revision === "0" ? [...ranges, ...(detailAt ? [only(key)] : [])] : [];
    const since = readAt && detailAt && detailAt < readAt ? detailAt : (readAt ?? detailAt ?? 0n);
    await changed(watched, since, signal);
  };
  void repeat(INTERVAL_MS, signal, step, showFailure);
}

function search() {
  clearTimeout(typing);
  typing = undefined;
  location.replace(here({ prefix: prefixInput.value, revision: revisionInput.value, from: "", at: "" }));
}

export function focusSearch() {
  if (place().view !== "keys") location.hash = address("keys", {});
  byId("keys", HTMLElement).hidden = false;
  prefixInput.focus();
  prefixInput.select();
}

const form = byId("search", HTMLFormElement);
form.addEventListener("submit", (event) => event.preventDefault());
form.addEventListener("input", () => {
  clearTimeout(typing);
  typing = setTimeout(() => (place().view === "keys" ? search() : (typing = undefined)), TYPING_MS);
});
form.addEventListener("keydown", (event) => {
  if (event.key !== "ArrowDown") return;
  event.preventDefault();
  rows.querySelector("a")?.focus();
});
byId("new-key", Element).addEventListener("click", () => edit({ action: "create", keyText: prefixInput.value }));
