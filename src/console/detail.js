// Shows one key: its value and its past revisions, also after it was deleted.
// The page shows the first 64 KiB of a value; the editor and the download have all of it. A restored version that had
// its own TTL gets that TTL again, as long as it is known. Otherwise a restore creates a deleted key without a lease.

import { fileName, keyText, toArray } from "./bytes.js";
import { button, byId, closeLink, describe, fact, h, keyLabel, numberCell, onAction, rowLink, saveFile, setTabStops, show } from "./dom.js";
import { edit } from "./editor.js";
import { explainRead } from "./errors.js";
import { leaseTag, readKeyTtl } from "./expiry.js";
import { count, duration, int, leaseId, revisionText, size } from "./format.js";
import { call, Code, deletesOf, hasCode } from "./gateway.js";
import { isStale } from "./listing.js";
import { address, here } from "./place.js";
import { only } from "./ranges.js";
import { mayWrite } from "./session.js";
import { changesPart, objectPart, valuePart } from "./value.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { KeyValue } from "./gateway.js" */

/**
 * The key, the revision of the whole view, and that of the shown value. A revision of "0" is the newest.
 * The value is compared with that at revision `versus`, unless this is "0".
 * @typedef {{ key: Bytes, revision: string, at: string, versus: string }} Selection
 * @typedef {object} Detail
 * @property {Selection} selection
 * @property {{ kv: KeyValue, at: string }[]} history  Newest first, without values. `at` can be read. A delete has version "0".
 * @property {"created" | "compacted" | "more"} end  What comes after the history.
 * @property {string} newestAt  A revision at which the first version of the history can be read.
 * @property {boolean} mayEdit
 * @property {KeyValue | undefined} shown
 * @property {string} [ttl]  The seconds of the shown version's own TTL, if it has one.
 * @property {KeyValue | undefined} [compared]
 */

/** The revisions that are read at once. Each takes a call. */
const HISTORY_STEP = 10;

/** @type {Detail | undefined} */
let detail;
let depth = HISTORY_STEP;
/** @type {string | undefined} */
let chosenFormat;
/** The address whose settings the links on the screen have. */
let renderedFor = "";
/** Reads the selected key again. */
let reload = () => {};

/** @type {(key: Bytes, revision: string, keys_only: boolean, signal: AbortSignal) => Promise<import("./gateway.js").RangeResponse>} */
const readKey = (key, revision, keys_only, signal) => call("kv/range", { key: btoa(key), revision, keys_only, serializable: isStale() }, signal);

/** @param {KeyValue | undefined} kv */
const isDelete = (kv) => kv?.version === "0";

/**
 * Walks back from the key at revision `last`. The previous version is the key just before a revision, and
 * a creation follows the last delete before it.
 * @type {(key: Bytes, newest: KeyValue | undefined, last: bigint, signal: AbortSignal) => Promise<Pick<Detail, "history" | "end">>}
 */
async function readHistory(key, newest, last, signal) {
  const history = newest ? [{ kv: newest, at: "0" }] : [];
  /** @type {string[] | undefined} */
  let deletes;
  for (;;) {
    const kv = history.at(-1)?.kv;
    const at = kv ? String(int(kv.mod_revision) - 1n) : String(last);
    const isFirst = !kv || kv.create_revision === kv.mod_revision;
    if (isFirst) deletes ??= isStale() ? [] : await deletesOf(key, int(at), signal);
    const deletedAt = isFirst && deletes?.pop();
    if (isFirst && !deletedAt) return { history, end: "created" };
    if (history.length >= depth) return { history, end: "more" };
    if (deletedAt) {
      history.push({ kv: { key: btoa(key), create_revision: "0", mod_revision: deletedAt, version: "0" }, at: "" });
      continue;
    }
    let earlier = detail?.history.find((it) => it.at === at)?.kv;
    try {
      earlier ??= (await readKey(key, at, true, signal)).kvs?.[0];
    } catch (error) {
      if (!hasCode(error, Code.OUT_OF_RANGE)) throw error;
    }
    if (!earlier) return { history, end: "compacted" };
    history.push({ kv: earlier, at });
  }
}

/** @param {Detail} it */
function historyPart({ history, end, shown, compared, newestAt }) {
  /** @type {(kv: KeyValue, at: string) => Element} */
  const compare = (kv, at) => {
    const isPressed = kv.mod_revision === compared?.mod_revision;
    return button("Compare", `versus ${isPressed ? "" : at === "0" ? newestAt : at}`, { class: "quiet", "aria-pressed": String(isPressed) });
  };
  /** @type {(kv: KeyValue, at: string) => Element[]} */
  const cells = (kv, at) => [
    rowLink(kv.mod_revision, here({ at: at === "0" ? "" : at }), kv.mod_revision === shown?.mod_revision, `Revision ${revisionText(kv.mod_revision)}`),
    numberCell(kv.create_revision === kv.mod_revision ? "created" : `version ${count(kv.version)}`, "muted"),
    numberCell(kv.mod_revision !== shown?.mod_revision && compare(kv, at), "medium"),
  ];
  /** @param {KeyValue} kv */
  const deleteCells = (kv) => [h("td", { class: "muted" }, `Revision ${revisionText(kv.mod_revision)}`), numberCell("deleted", "muted"), numberCell(false, "medium")];
  const rows = history.map(({ kv, at }) => h("tr", {}, ...(isDelete(kv) ? deleteCells(kv) : cells(kv, at))));
  return [
    h("div", { class: "part" }, h("h3", {}, "History"), end === "more" && button("Show older", "older", { class: "quiet" })),
    h("table", { class: "list history", "aria-label": "History" }, h("tbody", {}, ...rows)),
    end === "compacted" && h("p", { class: "remark" }, "Earlier revisions have been compacted."),
  ];
}

/** @type {(key: Bytes, ...buttons: (Element | false)[]) => Element} */
const titleBar = (key, ...buttons) =>
  h("div", { class: "bar" }, h("h2", { class: "title grow" }, keyLabel(key)), ...buttons, closeLink(here({ key: "", at: "", versus: "" })));

function render() {
  if (!detail) return;
  const { selection, history, shown, ttl, compared, mayEdit } = detail;
  if (!shown) {
    const text = selection.revision === "0" ? "This key does not exist." : "This key did not exist at this revision.";
    return show("key-detail", titleBar(selection.key, mayEdit && button("Create", "create")), h("p", { class: "empty" }, text));
  }
  const value = atob(shown.value ?? "");
  const isNewest = shown.mod_revision === history[0]?.kv.mod_revision;
  const lease = shown.lease && h("a", { class: "mono", href: address("leases", { lease: leaseId(shown.lease) }) }, leaseId(shown.lease));
  const facts = [
    fact("Revision", revisionText(shown.mod_revision)),
    fact("Created", revisionText(shown.create_revision)),
    fact("Version", count(shown.version)),
    fact("Value", size(value.length)),
    fact("Lease", lease || "none"),
    ttl && fact("TTL", duration(Number(ttl))),
    shown.lease && isNewest && selection.revision === "0" && !isStale() && fact("Expires", leaseTag(shown.lease, true)),
  ];
  const content = compared && compared.mod_revision !== shown.mod_revision ? changesPart(compared, shown) : valuePart(value, chosenFormat);
  const absent = selection.versus !== "0" && !compared && h("p", { class: "remark" }, `The key did not exist at revision ${revisionText(selection.versus)}.`);
  const tag = isStale() ? "stale" : isDelete(history[0]?.kv) && "deleted";
  const change = isNewest ? button("Edit", "edit") : button("Restore", "restore");
  show(
    "key-detail",
    titleBar(selection.key, tag !== false && h("span", { class: "tag warn" }, tag), mayEdit && change, mayEdit && isNewest && button("Delete", "delete")),
    h("div", { class: "scroll" }, h("dl", { class: "facts" }, ...facts), h("div", {}, objectPart(value), ...content, absent), h("div", {}, ...historyPart(detail))),
  );
  setTabStops(document);
}

/**
 * Reads and shows a key. Returns the revision of the store, if the key could be read.
 * @param {Selection} selection
 * @param {AbortSignal} signal
 */
export async function showDetail(selection, signal) {
  const { key, revision, at, versus } = selection;
  reload = () => void showDetail(selection, signal).catch(() => {});
  if (detail?.selection.key !== key) [detail, depth] = [undefined, HISTORY_STEP];
  if (!key) return void show("key-detail");
  try {
    const { header, kvs: [newest] = [] } = await readKey(key, revision, true, signal);
    const newestAt = revision !== "0" ? revision : header.revision;
    const mayEdit = revision === "0" && !isStale() && (await mayWrite([only(key)], signal));
    /** @type {Detail} */
    const next = { selection, newestAt, mayEdit, shown: undefined, ...(await readHistory(key, newest, int(newestAt), signal)) };
    const lastValue = next.history.find((it) => !isDelete(it.kv));
    if (lastValue) {
      const wantedAt = at !== "0" ? at : lastValue.at;
      const wanted = next.history.find((it) => it.at === wantedAt)?.kv.mod_revision;
      const valueAt = wantedAt !== "0" ? wantedAt : newestAt;
      const isKnown = wanted && wanted === detail?.shown?.mod_revision;
      next.shown = isKnown ? detail?.shown : (await readKey(key, valueAt, false, signal)).kvs?.[0];
      const lease = next.shown?.lease;
      // A lease never changes its TTL, and the known one is still useful after the key has expired.
      if (lease && !isStale()) next.ttl = (lease === detail?.shown?.lease && detail.ttl) || (await readKeyTtl(lease, signal));
      const known = versus === detail?.selection.versus ? detail.compared : undefined;
      if (versus !== "0") next.compared = known ?? (await readKey(key, versus, false, signal)).kvs?.[0];
    }
    signal.throwIfAborted();
    const isSame = JSON.stringify([detail?.selection, detail?.history, detail?.end, detail?.mayEdit, detail?.ttl]) === JSON.stringify([selection, next.history, next.end, mayEdit, next.ttl]);
    detail = next;
    if (!isSame || renderedFor !== location.hash || !byId("key-detail", Element).hasChildNodes()) render();
    renderedFor = location.hash;
    return int(header.revision);
  } catch (cause) {
    const error = await explainRead(cause, signal);
    if (signal.aborted) return undefined;
    detail = undefined;
    const present = (at !== "0" || versus !== "0") && h("a", { href: here({ at: "", versus: "" }) }, "Show the latest value");
    show("key-detail", titleBar(key), h("p", { class: "empty" }, `${describe(error, "Your roles do not allow you to read this key.")} `, present));
    // The caller tries again.
    if (!hasCode(error, Code.DENIED, Code.OUT_OF_RANGE)) throw error;
    return undefined;
  }
}

onAction("key-detail", (action) => {
  if (!detail) return;
  const { selection, history, shown, ttl } = detail;
  const value = atob(shown?.value ?? "");
  if (action === "create" || action === "edit" || action === "restore" || action === "delete") {
    const base = isDelete(history[0]?.kv) ? undefined : history[0]?.kv;
    edit({ action, keyText: keyText(selection.key), value, base, lease: shown?.lease, ttl });
  } else if (action === "download") {
    saveFile(fileName(selection.key, value), [toArray(value)]);
  } else if (action.startsWith("versus")) {
    location.hash = here({ versus: action.split(" ")[1] });
  } else if (action === "older") {
    depth += HISTORY_STEP;
    reload();
  } else {
    chosenFormat = action.replace("format ", "");
    render();
  }
});
