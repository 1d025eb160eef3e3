// Lists the keys with a prefix as folders, or those that a search finds, and follows their changes.
//
// A search ignores ASCII case, and sorting by size shows the 50 largest entries. Both scan the whole prefix, so large lists
// refresh less often. Without a quorum, Keys and Locks offer the member's own data, read-only and marked as stale, unless
// the member has restarted since the loss. `/` searches, and the arrow keys choose a row.

import { keyText, read, visible } from "./bytes.js";
import { showDetail } from "./detail.js";
import { button, byId, describe, emptyRow, h, keyLabel, numberCell, onAction, rowLink, setTabStops, show, sortHeader } from "./dom.js";
import { edit, onWrite } from "./editor.js";
import { explainRead } from "./errors.js";
import { followExpiry, leaseTag } from "./expiry.js";
import { count, counted, int, revisionText, size } from "./format.js";
import { Code, deletesOf, hasCode } from "./gateway.js";
import { forgetLargest, markWritten, readLargest } from "./largest.js";
import { countKeys, folderNames, follow, isStale, MAX_RANGES, readListing, showStaleness } from "./listing.js";
import { address, here, Pager, place, revisit } from "./place.js";
import { followQuotas, hideQuotas, quotaTag } from "./quotas.js";
import { below, clip, only } from "./ranges.js";
import { mayWrite } from "./session.js";
import { preview } from "./value.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { Entry } from "./gateway.js" */
/** @import { Listing, Query } from "./listing.js" */
/** @import { KeyRange } from "./ranges.js" */

/** The pause in typing after which the search begins. */
const TYPING_MS = 150;
/** The time after which sorting shows its progress. */
const PROGRESS_MS = 300;
/** The server's limit. */
const MAX_SEARCH_BYTES = 256;

const inputs = { prefix: byId("prefix", HTMLInputElement), search: byId("find", HTMLInputElement), revision: byId("revision", HTMLInputElement) };
const flatInput = byId("flat", HTMLInputElement);
const newKey = byId("new-key", HTMLButtonElement);
const rows = byId("key-rows", Element);
const pager = new Pager("key-pager");

/** The query of the list on the screen. */
let listed = "";
/** The prefix that was last looked up in the history, and the revision up to which that was done. */
let lookedUp = { key: "", last: 1n, hasDelete: false };
/** @type {ReturnType<typeof setTimeout> | undefined} */
let typing;
/** Resolves once the view has shown its first read, or the error of that read. */
let firstRead = Promise.resolve();

/** @type {(prefix: Bytes) => Bytes} */
const folderOf = (prefix) => folderNames(prefix).join("");
/** @type {(folder: Bytes) => string} */
const folderAddress = (folder) => here({ prefix: keyText(folder), search: "", from: "" });
/** Returns the field by which the address sorts the list, unless that is the name. */
const sortField = () => /** @type {const} */ (["size_bytes", "memory_bytes"]).find((it) => it === `${place().settings.sort}_bytes`);

const currentKeysLink = () => h("a", { href: here({ revision: "", at: "" }) }, "Show the current keys");

/** Returns the settings of the address that choose the list. */
const wantedList = () => JSON.stringify(["prefix", "from", "search", "flat", "revision", "sort", "stale"].map((name) => place().settings[name]));

/** @param {Entry} entry */
function valueLabel({ name, value = "", size_bytes }) {
  const start = atob(value);
  return h("span", { class: "preview muted" }, preview(start, atob(name).length + start.length < Number(size_bytes)));
}

/** @type {(entry: Entry, query: Query, selected: Bytes) => Element} */
function entryRow(entry, { prefix, search, revision }, selected) {
  const name = atob(entry.name);
  const label = keyLabel(name.slice(folderOf(prefix).length) || name, keyText(search));
  const href = entry.is_folder ? folderAddress(name) : here({ key: keyText(name), at: "", versus: "" });
  return h(
    "tr",
    { class: entry.is_folder ? "folder" : "key" },
    rowLink(entry.name, href, !entry.is_folder && name === selected, label, entry.is_folder ? quotaTag(entry.name) : valueLabel(entry)),
    numberCell(entry.is_folder ? count(entry.keys) : entry.lease && leaseTag(entry.lease, revision === "0" && !isStale())),
    numberCell(size(Number(entry.size_bytes)), entry.is_folder ? "" : "muted"),
    numberCell(sortField() ? size(Number(entry.memory_bytes ?? 0)) : !entry.is_folder && revisionText(entry.mod_revision), "muted wide"),
  );
}

function showHead() {
  const field = sortField();
  const memory = sortHeader("Memory", "memory", field === "memory_bytes" && "descending", { class: "number medium wide", title: "Excluding earlier versions" });
  const name = sortHeader("Name", "name", !field && "ascending");
  name.append(h("span", { class: "preview" }, "Value"));
  show(
    "key-head",
    name,
    h("th", { class: "number medium" }, "Keys"),
    sortHeader("Size", "size", field === "size_bytes" && "descending", { class: "number short", title: "Keys and values" }),
    field ? memory : h("th", { class: "number revision wide" }, "Revision"),
  );
}

/** @type {(keys: bigint, total: bigint | undefined) => void} */
function showProgress(keys, total) {
  const bar = total ? h("progress", { value: Number(keys), max: Number(total), "aria-hidden": "true" }) : undefined;
  const text = h("span", {}, `Sorting: read ${count(keys)}${total ? ` of ${count(total)}` : ""} keys. `);
  show("keys-progress", h("a", { href: here({ sort: "" }) }, "Cancel"), bar, text);
}

/** @param {Bytes} prefix */
function showPath(prefix) {
  const parts = folderNames(prefix);
  const links = parts.map((part, at) => h("a", { href: folderAddress(parts.slice(0, at + 1).join("")) }, keyLabel(part)));
  show("path", h("a", { href: folderAddress("") }, "All keys"), ...links);
}

/** @param {string} text */
function readRevision(text = "") {
  const digits = text.replace(/[,\s]/g, "");
  if (!/^\d*$/.test(digits) || int(digits) >= 2n ** 63n) throw new SyntaxError("the revision must be a whole number below 2^63");
  return String(int(digits));
}

/**
 * Returns the text below the list.
 * @type {(query: Query, listing: Listing & { hasSmaller?: boolean, names?: number }, signal: AbortSignal) => Promise<string>}
 */
async function summarize({ prefix, from, search, revision }, { entries, next, ranges, hasSmaller, names }, signal) {
  const [all, before = 0n] = await Promise.all([ranges, search ? [] : clip(ranges, { start: "", end: from })].map((it) => countKeys(it, revision, signal)));
  const isLimited = ranges[0]?.start !== below(prefix).start || ranges[0]?.end !== below(prefix).end;
  const total = `${counted(all, "key")}${isLimited ? " that you can read" : ""}`;
  if (hasSmaller) return `The ${entries.length} largest ${names ? `of ${count(names)} ` : ""}${search ? "matches" : "entries"}, among ${total}`;
  if (search) return `${count(entries.length)} found${next || from ? " on this page" : ""}, among ${total}`;
  const shown = entries.reduce((sum, it) => sum + int(it.keys), 0n);
  return shown && (next || from) ? `${count(before + 1n)}–${count(before + shown)} of ${total}` : total;
}

/** @type {(query: Query, selected: Bytes, signal: AbortSignal) => Promise<Pick<Listing, "ranges" | "readAt">>} */
async function showList(query, selected, signal) {
  const { prefix, from, search, revision } = query;
  const [field, beganMs] = [sortField(), performance.now()];
  const wanted = wantedList();
  if (listed !== wanted) rows.classList.add("busy");
  newKey.hidden = isStale() || !(await mayWrite([below(prefix)], signal));
  const isAwaited = () => listed !== wanted && performance.now() > beganMs + PROGRESS_MS;
  const largest = field && (await readLargest(query, field, signal, (keys, total) => isAwaited() && showProgress(keys, total)));
  const listing = largest ?? (await readListing(query, signal));
  const { entries, ranges } = listing;
  pager.show(await summarize(query, listing, signal), keyText(listing.next));
  const absent = search ? "No key name contains this text." : prefix ? "No key has this prefix." : "There are no keys.";
  const nothing = !ranges.length ? "You do not have permission to read these keys." : from ? "There are no more keys." : absent;
  const hadFocus = rows.contains(document.activeElement);
  show(rows, ...(entries.length ? entries.map((it) => entryRow(it, query, selected)) : [emptyRow(4, nothing)]));
  showHead();
  showPath(prefix);
  show("keys-progress");
  showStaleness("keys-stale", listing.readAt);
  show(
    "keys-note",
    listing.isCut && `Only the first ${MAX_RANGES} key ranges that your roles allow are listed. Enter a longer prefix. `,
    largest?.isKept && revision === "0" && h("span", {}, "This sorted list is too long to update automatically, so it reflects only your own edits. ", button("Refresh", "read")),
    revision !== "0" && h("span", {}, `These are the keys at revision ${revisionText(revision)}. `, currentKeysLink()),
  );
  if (listed !== wanted) {
    rows.closest(".scroll")?.scrollTo(0, 0);
    if (hadFocus) rows.querySelector("a")?.focus();
  }
  listed = wanted;
  rows.classList.remove("busy");
  setTabStops(document);
  return largest?.isKept ? { ranges: [], readAt: undefined } : listing;
}

/**
 * Offers the history of the key that the prefix names, if that key is deleted.
 * @type {(key: Bytes, ranges: KeyRange[], last: bigint, signal: AbortSignal) => Promise<void>}
 */
async function offerHistory(key, ranges, last, signal) {
  if (ranges[0]?.start !== key || (await countKeys([only(key)], "0", signal))) return show("keys-deleted");

  // The list refreshes after each change, and the whole history is long.
  const known = lookedUp.key === key && lookedUp.last <= last ? lookedUp : { last: 1n, hasDelete: false };
  const hasDelete = known.hasDelete || (await deletesOf(key, last, signal, known.last)).length > 0;
  signal.throwIfAborted();
  lookedUp = { key, last, hasDelete };

  const link = h("a", { href: here({ key: keyText(key), at: "", versus: "" }) }, "show its history");
  show("keys-deleted", hasDelete && h("span", {}, "A key with this name was deleted. You can ", link, "."));
}

/** @param {unknown} error */
function showFailure(error) {
  const current = hasCode(error, Code.OUT_OF_RANGE) && h("span", {}, " ", currentKeysLink());
  show("keys-error", describe(error, "Enter a prefix that your roles allow you to read."), current);
  show("keys-progress");
  rows.classList.add("stale");
  if (listed === wantedList()) return;

  // The list on the screen is that of another prefix or revision, and would pass for the answer.
  listed = "";
  for (const part of [rows, "path", "keys-note", "key-pager"]) show(part);
}

/**
 * Shows the view until `signal` aborts.
 * @param {AbortSignal} signal
 */
export function showKeys(signal) {
  const { settings } = place();
  if (typing === undefined) {
    for (const [name, input] of Object.entries(inputs)) input.value = visible(settings[name] ?? "");
    flatInput.checked = Boolean(settings.flat);
  }
  showStaleness("keys-stale");
  show("keys-progress");
  show("keys-deleted");
  if (!listed) showHead();
  signal.addEventListener("abort", () => (place().view === "keys" && sortField()) || forgetLargest());

  /** @type {PromiseWithResolvers<void>} */
  const { promise, resolve: endFirstRead } = Promise.withResolvers();
  firstRead = promise;
  signal.addEventListener("abort", () => endFirstRead());

  const step = async () => {
    const [prefix = "", from = "", search = "", key = ""] = ["prefix", "from", "search", "key"].map((name) => read(settings[name] ?? "", "escaped"));
    if (search.length > MAX_SEARCH_BYTES) throw new SyntaxError(`the search text exceeds the limit of ${MAX_SEARCH_BYTES} bytes; shorten it`);
    const revision = readRevision(settings.revision);
    const detail = showDetail({ key, revision, at: readRevision(settings.at), versus: readRevision(settings.versus) }, signal);
    // Sorting a new list can take minutes, and shows its own progress.
    if (sortField() && listed !== wantedList()) detail.then(() => endFirstRead(), () => {});
    const list = showList({ prefix, from: sortField() ? "" : from, search, grouping: search || settings.flat ? "KEYS" : "FOLDERS", revision }, key, signal);
    const [{ ranges, readAt }, detailAt] = await Promise.all([list, detail]).catch(async (error) => Promise.reject(await explainRead(error, signal)));
    endFirstRead();
    show("keys-error");
    rows.classList.remove("stale");
    if (prefix && prefix !== key && !search && revision === "0" && !isStale() && readAt) await offerHistory(prefix, ranges, readAt, signal);
    // The past does not change.
    const watched = revision === "0" ? [...ranges, ...(detailAt ? [only(key)] : [])] : [];
    const since = readAt && detailAt && detailAt < readAt ? detailAt : (readAt ?? detailAt ?? 0n);
    return { ranges: watched, readAt: since };
  };
  follow(signal, step, (error) => {
    showFailure(error);
    endFirstRead();
  });
  followExpiry(signal);

  // Quotas have no history, and are read with a quorum.
  if (settings.revision || isStale()) hideQuotas();
  else followQuotas(settings.prefix ?? "", signal);
}

function applyInputs() {
  clearTimeout(typing);
  typing = undefined;
  const { prefix, search, revision } = inputs;
  location.replace(here({ prefix: prefix.value, search: search.value, flat: flatInput.checked ? "1" : "", revision: revision.value, from: "", at: "", versus: "" }));
}

export function focusSearch() {
  if (place().view !== "keys") location.hash = address("keys", {});
  byId("keys", HTMLElement).hidden = false;
  inputs.search.focus();
  inputs.search.select();
}

const form = byId("search", HTMLFormElement);
form.addEventListener("submit", (event) => event.preventDefault());
form.addEventListener("input", () => {
  clearTimeout(typing);
  typing = setTimeout(() => (place().view === "keys" ? applyInputs() : (typing = undefined)), TYPING_MS);
});
form.addEventListener("keydown", (event) => {
  if (event.key !== "ArrowDown") return;
  event.preventDefault();
  rows.querySelector("a")?.focus();
});
onAction("key-head", (sort) => (location.hash = here({ sort: sort === "name" ? "" : sort, from: "" })));
onAction("keys-note", () => {
  forgetLargest();
  listed = "";
  revisit();
});
// A restart ends the pause between two reads, and cancels a read that began before the write.
onWrite(async (key, isDone) => {
  if (place().view !== "keys") return;
  markWritten(key);
  rows.classList.add("busy");
  revisit(isDone ? here({ key: keyText(key), at: "", versus: "", revision: "" }) : location.hash);
  await firstRead;
});
newKey.addEventListener("click", () => edit({ action: "create", keyText: inputs.prefix.value }));
