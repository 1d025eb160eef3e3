// Lists locks and elections, and the queue of one. Each candidate has a key `NAME/LEASE`. The oldest key below `NAME/` holds
// the lock, even if it is a plain key, or belongs to a lock with a longer name. Such keys wait for nothing.

import { keyText, read } from "./bytes.js";
import { byId, closeLink, describe, emptyRow, fact, h, keyLabel, numberCell, rowLink, setTabStops, show } from "./dom.js";
import { count, counted, int, leaseId, revisionText } from "./format.js";
import { call, Code, hasCode } from "./gateway.js";
import { CALL_ENTRIES, follow, isStale, MAX_RANGES, readListing, showStaleness } from "./listing.js";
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

/** @type {(folder: Bytes, kv: KeyValue) => boolean} */
function isCandidate(folder, { key, lease }) {
  const [, sign, digits] = /^(-?)([\da-f]+)$/i.exec(atob(key).slice(folder.length)) ?? [];
  return digits !== undefined && `${sign}${BigInt(`0x${digits}`)}` === lease;
}

/**
 * Shows the value of a key in a queue. Names the key if it is no candidate of this lock, since revoking its lease would end something else.
 * @type {(folder: Bytes, kv: KeyValue) => Element}
 */
function valueCell(folder, kv) {
  const { key, value = "" } = kv;
  const blocker = !isCandidate(folder, kv) && h("div", { class: "blocker muted" }, "from the key ", keyLabel(atob(key)));
  return h("td", {}, preview(atob(value).slice(0, MAX_VALUE_BYTES), atob(value).length > MAX_VALUE_BYTES), blocker);
}

/**
 * Reads the oldest keys below a lock's name.
 * @type {(folder: Bytes, bounds: { limit: number, min_create_revision?: string }, signal: AbortSignal) => Promise<RangeResponse>}
 */
const readOldest = (folder, bounds, signal) =>
  call("kv/range", { ...toFields(below(folder)), ...bounds, sort_target: "CREATE", sort_order: "ASCEND", serializable: isStale() }, signal);

/**
 * Reads the holder of a lock, and counts the candidates that wait. None of them was created before `since`.
 * @type {(folder: Bytes, signal: AbortSignal) => Promise<{ holder: KeyValue | undefined, waiting: bigint, since: string, readAt: bigint }>}
 */
async function readQueue(folder, signal) {
  const { header, kvs: [holder] = [], count: keys } = await readOldest(folder, { limit: 1 }, signal);
  const readAt = int(header.revision);
  if (!holder || int(keys) === 1n) return { holder, waiting: 0n, since: "0", readAt };

  // Locks with longer names may divide the candidates into several entries.
  const parts = [];
  for (let from = folder; from; ) {
    const page = await readListing({ prefix: folder, from, search: "", grouping: "QUEUES", revision: "0" }, signal, { pageEntries: CALL_ENTRIES });
    parts.push(...page.entries.filter(({ name }) => atob(name) === folder));
    from = page.next;
  }

  const candidates = parts.reduce((sum, part) => sum + int(part.keys), 0n);
  const waiting = candidates > 0n && isCandidate(folder, holder) ? candidates - 1n : candidates;
  const [oldest] = parts.toSorted((one, other) => Number(int(one.create_revision) - int(other.create_revision)));
  return { holder, waiting, since: oldest?.create_revision ?? "0", readAt };
}

/**
 * Reads the holder of a queue. Returns no row if the queue has ended meanwhile.
 * @type {(folder: Bytes, selected: string | undefined, signal: AbortSignal) => Promise<Element | undefined>}
 */
async function queueRow(folder, selected, signal) {
  const queue = keyText(folder);
  const link = rowLink(btoa(folder), here({ queue }), queue === selected, queueLabel(folder));
  try {
    const { holder, waiting } = await readQueue(folder, signal);
    if (!holder) return undefined;
    const lease = h("td", { class: "mono wide" }, holder.lease ? leaseId(holder.lease) : "no lease");
    return h("tr", {}, link, lease, valueCell(folder, holder), numberCell(count(waiting)));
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
    numberCell(revisionText(create_revision), "muted wide"),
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
    const { holder, waiting, since, readAt } = await readQueue(folder, signal);
    const { kvs = [] } = waiting ? await readOldest(folder, { limit: MAX_CANDIDATES, min_create_revision: since }, signal) : {};
    const waiters = kvs.filter((kv) => kv.key !== holder?.key && isCandidate(folder, kv));
    const title = h("div", { class: "bar" }, h("h2", { class: "title" }, queueLabel(folder)), isStale() && h("span", { class: "tag warn" }, "stale"), close());
    if (holder) {
      const facts = [fact("Fencing revision", revisionText(holder.create_revision)), fact("Waiting", count(waiting))];
      const columns = Object.entries({ Position: "short", Lease: "id", Value: "", Created: "number revision wide" });
      const head = h("thead", {}, h("tr", {}, ...columns.map(([text, kind]) => h("th", { class: kind }, text))));
      const list = h("table", { class: "list", "aria-label": "Queue" }, head, h("tbody", {}, ...[holder, ...waiters].map((kv, at) => candidateRow(folder, kv, at))));
      const remark = waiting > waiters.length && h("p", { class: "remark" }, `The list omits the last ${counted(waiting - int(waiters.length), "candidate")}.`);
      show("lock-detail", title, h("dl", { class: "facts" }, ...facts), h("div", { class: "scroll" }, list, remark));
    } else {
      show("lock-detail", title, h("p", { class: "empty" }, "This lock or election has no candidates."));
    }
    setTabStops(document);
    return { ranges: [below(folder)], readAt };
  };
  follow(signal, step, (error) => {
    const message = describe(error, "Viewing a queue requires read permission on its whole prefix.");
    show("lock-detail", h("div", { class: "bar" }, h("h2", {}, "Queue"), close()), h("p", { class: "empty" }, message));
  });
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
    show(rows, ...(found.length ? found : [emptyRow(4, `There are no ${from ? "more " : ""}locks or elections.`)]));
    setTabStops(document);
    const cut = isCut ? `, in the first ${MAX_RANGES} key ranges that your roles allow` : "";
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
