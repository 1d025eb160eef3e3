// Lists locks and elections, and the queue of one. Each candidate has a key `NAME/LEASE`. The oldest key below `NAME/` holds
// the lock, even if it is a plain key, or belongs to a lock with a longer name.

import { keyText, read } from "./bytes.js";
import { byId, closeLink, describe, emptyRow, fact, h, keyLabel, numberCell, rowLink, setTabStops, show } from "./dom.js";
import { count, counted, int, leaseId } from "./format.js";
import { call, Code, hasCode } from "./gateway.js";
import { follow, isStale, MAX_RANGES, readListing, showStaleness } from "./listing.js";
import { address, here, Pager, place } from "./place.js";
import { below, toFields } from "./ranges.js";
import { preview } from "./value.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { KeyValue, RangeResponse } from "./gateway.js" */

/** The most candidates of a queue on the screen. */
const MAX_CANDIDATES = 50;
/** The most bytes of a candidate's value on the screen. */
const MAX_VALUE_BYTES = 128;

const rows = byId("lock-rows", Element);
const pager = new Pager("lock-pager");

/** @type {(folder: Bytes) => Element} */
const queueLabel = (folder) => keyLabel(folder.slice(0, -1) || folder);

/**
 * Shows the value of a key in a queue. Names the key if it is no candidate of this lock, since revoking its lease would end something else.
 * @type {(folder: Bytes, kv: KeyValue) => Element}
 */
function valueCell(folder, { key, lease, value = "" }) {
  const isCandidate = lease && /^-?[\da-f]+$/.test(atob(key).slice(folder.length));
  const blocker = !isCandidate && h("div", { class: "blocker muted" }, "of the key ", keyLabel(atob(key)));
  return h("td", {}, preview(atob(value).slice(0, MAX_VALUE_BYTES), atob(value).length > MAX_VALUE_BYTES), blocker);
}

/**
 * Reads the first keys of a queue, the holder first.
 * @type {(folder: Bytes, limit: number, signal: AbortSignal) => Promise<RangeResponse>}
 */
const readQueue = (folder, limit, signal) =>
  call("kv/range", { ...toFields(below(folder)), sort_target: "CREATE", sort_order: "ASCEND", limit, serializable: isStale() }, signal);

/**
 * Reads the holder of a queue. Returns no row if the queue has ended meanwhile.
 * @type {(folder: Bytes, selected: string | undefined, signal: AbortSignal) => Promise<Element | undefined>}
 */
async function queueRow(folder, selected, signal) {
  const queue = keyText(folder);
  const link = rowLink(btoa(folder), here({ queue }), queue === selected, queueLabel(folder));
  try {
    const { kvs: [holder] = [], count: all } = await readQueue(folder, 1, signal);
    if (!holder) return undefined;
    const lease = h("td", { class: "mono wide" }, holder.lease ? leaseId(holder.lease) : "no lease");
    return h("tr", {}, link, lease, valueCell(folder, holder), numberCell(count(int(all) - 1n)));
  } catch (error) {
    // The user may read only a part of the queue.
    if (!hasCode(error, Code.DENIED)) throw error;
    return h("tr", {}, link, h("td", { class: "wide" }), h("td", { class: "muted" }, "not readable"), numberCell(false));
  }
}

/** @type {(folder: Bytes, kv: KeyValue, position: number) => Element} */
function candidateRow(folder, kv, position) {
  const { key, lease, create_revision } = kv;
  const href = lease ? address("leases", { lease: leaseId(lease) }) : address("keys", { key: keyText(atob(key)) });
  return h(
    "tr",
    {},
    h("td", {}, position ? count(position) : h("span", { class: "tag good" }, "holder")),
    rowLink(key, href, false, h("span", { class: "mono" }, lease ? leaseId(lease) : "no lease")),
    valueCell(folder, kv),
    numberCell(count(create_revision), "muted wide"),
  );
}

/**
 * Shows a queue until `signal` aborts.
 * @param {string} name
 * @param {AbortSignal} signal
 */
function followQueue(name, signal) {
  const close = () => closeLink(here({ queue: "" }));
  const step = async () => {
    const folder = read(name, "escaped");
    const { header, kvs = [], count: all } = await readQueue(folder, MAX_CANDIDATES, signal);
    const title = h("div", { class: "bar" }, h("h2", { class: "title" }, queueLabel(folder)), isStale() && h("span", { class: "tag warn" }, "stale"), close());
    if (kvs[0]) {
      const facts = [fact("Fencing revision", count(kvs[0].create_revision)), fact("Waiting", count(int(all) - 1n))];
      const columns = Object.entries({ Position: "short", Lease: "id", Value: "", Created: "number medium wide" });
      const head = h("thead", {}, h("tr", {}, ...columns.map(([text, kind]) => h("th", { class: kind }, text))));
      const list = h("table", { class: "list", "aria-label": "Queue" }, head, h("tbody", {}, ...kvs.map((kv, at) => candidateRow(folder, kv, at))));
      const remark = int(all) > kvs.length && h("p", { class: "remark" }, `These are the first ${MAX_CANDIDATES} candidates.`);
      show("lock-detail", title, h("dl", { class: "facts" }, ...facts), h("div", { class: "scroll" }, list, remark));
    } else {
      show("lock-detail", title, h("p", { class: "empty" }, "This lock or election has no candidate."));
    }
    setTabStops(document);
    return { ranges: [below(folder)], readAt: int(header.revision) };
  };
  follow(signal, step, (error) => show("lock-detail", h("div", { class: "bar" }, h("h2", {}, "Queue"), close()), h("p", { class: "empty" }, describe(error))));
}

/**
 * Shows the view until `signal` aborts.
 * @param {AbortSignal} signal
 */
export function showLocks(signal) {
  const { from = "", queue } = place().settings;
  if (queue) followQueue(queue, signal);
  else show("lock-detail");
  showStaleness("locks-stale");
  const step = async () => {
    const { entries, next, ranges, readAt, isCut } = await readListing({ prefix: "", from: read(from, "escaped"), search: "", grouping: "QUEUES", revision: "0" }, signal);
    const found = (await Promise.all(entries.map(({ name }) => queueRow(atob(name), queue, signal)))).filter(Boolean);
    show(rows, ...(found.length ? found : [emptyRow(4, `There are no ${from ? "further " : ""}locks or elections.`)]));
    setTabStops(document);
    const cut = isCut ? `, in the first ${MAX_RANGES} ranges of your roles` : "";
    pager.show(`${counted(found.length, "queue")}${next || from ? " on this page" : ""}${cut}`, keyText(next));
    showStaleness("locks-stale", readAt);
    show("locks-error");
    rows.classList.remove("stale");
    return { ranges, readAt };
  };
  follow(signal, step, (error) => {
    show("locks-error", describe(error));
    rows.classList.add("stale");
  });
}
