// Lists locks and elections, and the queue of one. Each candidate has a key `NAME/LEASE`, and the oldest one holds the lock.

import { keyText, read } from "./bytes.js";
import { byId, closeLink, describe, emptyRow, fact, h, keyLabel, numberCell, rowLink, setTabStops, show } from "./dom.js";
import { count, counted, int, leaseId } from "./format.js";
import { call } from "./gateway.js";
import { follow, isStale, MAX_RANGES, readListing, showStaleness } from "./listing.js";
import { address, here, Pager, place } from "./place.js";
import { below, toFields } from "./ranges.js";
import { preview } from "./value.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { Entry, KeyValue } from "./gateway.js" */

/** The most candidates of a queue on the screen. */
const MAX_CANDIDATES = 50;
/** The most bytes of a candidate's value on the screen. */
const MAX_VALUE_BYTES = 128;

const rows = byId("lock-rows", Element);
const pager = new Pager("lock-pager");

/** @type {(folder: Bytes) => Element} */
const queueLabel = (folder) => keyLabel(folder.slice(0, -1) || folder);
/** @type {(value: string | undefined) => Element} */
const valueCell = (value = "") => h("td", {}, preview(atob(value).slice(0, MAX_VALUE_BYTES), atob(value).length >= MAX_VALUE_BYTES));

/** @type {(entry: Entry, selected: string | undefined) => Element} */
function queueRow({ name, keys, lease, value }, selected) {
  const queue = keyText(atob(name));
  return h(
    "tr",
    {},
    rowLink(name, here({ queue }), queue === selected, queueLabel(atob(name))),
    h("td", { class: "mono wide" }, leaseId(lease)),
    valueCell(value),
    numberCell(count(int(keys) - 1n)),
  );
}

/** @type {(kv: KeyValue, position: number) => Element} */
function candidateRow({ key, lease, value, create_revision }, position) {
  const href = lease ? address("leases", { lease: leaseId(lease) }) : address("keys", { key: keyText(atob(key)) });
  return h(
    "tr",
    {},
    h("td", {}, position ? count(position) : h("span", { class: "tag good" }, "holder")),
    rowLink(key, href, false, h("span", { class: "mono" }, lease ? leaseId(lease) : "no lease")),
    valueCell(value),
    numberCell(count(create_revision), "muted wide"),
  );
}

/**
 * Shows a queue until `signal` aborts. As for the server, each key below its name is a candidate.
 * @param {string} name
 * @param {AbortSignal} signal
 */
function followQueue(name, signal) {
  const close = () => closeLink(here({ queue: "" }));
  const step = async () => {
    const folder = read(name, "escaped");
    const order = { sort_target: "CREATE", sort_order: "ASCEND", limit: MAX_CANDIDATES, serializable: isStale() };
    const { header, kvs = [], count: all } = await call("kv/range", { ...toFields(below(folder)), ...order }, signal);
    const title = h("div", { class: "bar" }, h("h2", { class: "title" }, queueLabel(folder)), isStale() && h("span", { class: "tag warn" }, "stale"), close());
    if (kvs[0]) {
      const facts = [fact("Fencing revision", count(kvs[0].create_revision)), fact("Waiting", count(int(all) - 1n))];
      const columns = Object.entries({ Position: "short", Lease: "id", Value: "", Created: "number medium wide" });
      const head = h("thead", {}, h("tr", {}, ...columns.map(([text, kind]) => h("th", { class: kind }, text))));
      const list = h("table", { class: "list", "aria-label": "Queue" }, head, h("tbody", {}, ...kvs.map(candidateRow)));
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
    show(rows, ...(entries.length ? entries.map((it) => queueRow(it, queue)) : [emptyRow(4, `There are no ${from ? "further " : ""}locks or elections.`)]));
    setTabStops(document);
    const cut = isCut ? `, in the first ${MAX_RANGES} ranges of your roles` : "";
    pager.show(`${counted(entries.length, "queue")}${next || from ? " on this page" : ""}${cut}`, keyText(next));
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
