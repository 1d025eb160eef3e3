// Shows the clients, prefixes and keys with the most load, and the watches that are furthest behind.

import { keyText } from "./bytes.js";
import { button, byId, describe, emptyRow, fact, h, keyLabel, nameLabel, numberCell, onAction, rangeLabel, setTabStops, show, sortHeader } from "./dom.js";
import { count, fine, size } from "./format.js";
import { call, Code, hasCode, repeat } from "./gateway.js";
import { address, here, place } from "./place.js";
import { below, fromFields } from "./ranges.js";
import { amount, rank } from "./traffic.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { Child } from "./dom.js" */
/** @import { Load, Top, TopCall, TopRow, TopWatch } from "./gateway.js" */
/** @typedef {"clients" | "prefixes" | "keys"} Table */

const INTERVAL_MS = 1_000;
/** Members that have counted for a shorter time have no rates yet. */
const COUNTING_MS = 500;
/** The rows of a table, unless the user asks for all. */
const FIRST_ROWS = 10;
/** The server cuts keys to this length. */
const MAX_KEY_BYTES = 256;
/** @type {{ name: keyof Load, title: string, hint?: string, format: (amount: number) => string }[]} */
const RATES = [
  { name: "calls", title: "Calls/s", format: fine },
  { name: "bytes", title: "Bytes/s", hint: "Requests and responses", format: (bytes) => size(Math.round(bytes)) },
  { name: "seconds", title: "Time, ms/s", hint: "The total duration of the calls", format: fine },
  { name: "errors", title: "Errors/s", format: fine },
];

/** @type {(id: string, settings: Record<string, Bytes>, ...label: Child[]) => Element} */
function keysLink(id, settings, ...label) {
  const texts = Object.entries(settings).map(([name, bytes]) => [name, keyText(bytes)]);
  const isCut = Object.values(settings).some((it) => it.length >= MAX_KEY_BYTES);
  return h("a", { href: address("keys", Object.fromEntries(texts)), "data-id": id }, ...label, isCut && "…");
}

/**
 * Returns the settings of the keys page for a key. A key that may be cut serves only as a prefix.
 * @type {(key: Bytes) => Record<string, Bytes>}
 */
const selecting = (key) => ({ prefix: key, key: key.length < MAX_KEY_BYTES ? key : "" });

/** @type {(id: string, call: TopCall) => Child} */
function rangeLink(id, call) {
  if (!call.key && !call.range_end) return undefined;
  const { start, end } = fromFields(call);
  /** @type {Record<string, Bytes>} */
  const range = end === below(start).end ? { prefix: start } : { from: start > "\0" ? start : "" };
  return keysLink(id, call.range_end ? range : selecting(start), ...rangeLabel(call));
}

/** @type {(call: TopCall) => Child[]} */
const caller = ({ address = "", user }) => [h("span", { class: "mono" }, nameLabel(address)), " ", user && h("span", { class: "tag user" }, nameLabel(user)), " "];
/** @type {(call: TopCall) => Element} */
const clientCell = (call) => h("td", {}, ...caller(call), h("span", { class: "muted agent" }, nameLabel(call.agent ?? "")));

/**
 * Returns the first and the last cell of a row.
 * @type {(table: Table, row: TopRow) => Element[]}
 */
function textCells(table, { name = "", example = {} }) {
  const method = nameLabel(example.method ?? "");
  if (table === "clients") return [clientCell(example), h("td", {}, method, " ", rangeLink(JSON.stringify([name, example.user, example.agent]), example))];
  const key = atob(name);
  const link = keysLink(`:${name}`, table === "keys" ? selecting(key) : { prefix: key }, key ? keyLabel(key) : "all keys");
  return [h("td", {}, link), h("td", {}, ...caller(example), method)];
}

/**
 * Shows the first rows of a table, or all.
 * @type {<T>(table: string, head: Element[], items: T[], cells: (item: T) => Child[], nothing: string) => void}
 */
function showTable(table, head, items, cells, nothing) {
  const isWhole = Boolean(place().settings[table]);
  const rows = (isWhole ? items : items.slice(0, FIRST_ROWS)).map((it) => h("tr", {}, ...cells(it)));
  show(`top-${table}`, h("thead", {}, h("tr", {}, ...head)), h("tbody", {}, ...(rows.length ? rows : [emptyRow(head.length, nothing)])));
  const more = button(isWhole ? `Show the first ${FIRST_ROWS}` : `Show all ${count(items.length)}`, `more ${table}`, { class: "quiet" });
  show(`top-${table}-more`, items.length > FIRST_ROWS && more);
}

/** @type {(table: Table, titles: [string, string], top: Top, nothing: string) => void} */
function showLoad(table, [first, last], top, nothing) {
  const order = RATES.find((it) => it.name === place().settings.sort)?.name;
  const head = [
    h("th", {}, first),
    sortHeader("Share", "sort", !order && "descending", { class: "number share", title: "The largest share of any of the four totals" }),
    ...RATES.map(({ name, title, hint }) => sortHeader(title, `sort ${name}`, name === order && "descending", { class: "number rate", title: hint })),
    h("th", {}, last),
  ];
  /** @param {ReturnType<typeof rank>[number]} ranked */
  const cells = ({ row, share, leading }) => {
    const [name, example] = textCells(table, row);
    const bar = h("td", { class: "number share" }, h("progress", { value: share, class: leading === "errors" && "bad", "aria-hidden": "true" }), h("span", {}, `${Math.round(100 * share)}%`));
    return [name, bar, ...RATES.map((it) => numberCell(it.format(amount(row.rates, it.name)), it.name === leading ? "rate leading" : "rate")), example];
  };
  showTable(table, head, rank(top[table] ?? [], top.total, order), cells, nothing);
}

/** @type {(watch: TopWatch) => Element[]} */
const watchCells = ({ call = {}, behind_revisions }) => [
  clientCell(call),
  numberCell(count(behind_revisions), behind_revisions ? "behind leading" : "behind"),
  h("td", { class: "member" }, nameLabel(call.member ?? "")),
  h("td", {}, rangeLink(JSON.stringify(call), call)),
];

/** @param {Top} top */
function showTables(top) {
  const isCounting = Number(top.counted_ms ?? 0) < COUNTING_MS;
  const totals = RATES.map(({ name, title, format }) => (isCounting ? fact(title, "counting…", "pending") : fact(title, format(amount(top.total, name)))));
  show("top-totals", ...totals, fact("Watches", count(top.watch_count)));
  const nothing = isCounting ? "counting…" : "There were no such calls in the last few seconds.";
  showLoad("clients", ["Address, user and user agent", "Example call"], top, nothing);
  showLoad("prefixes", ["Prefix", "Main client"], top, nothing);
  showLoad("keys", ["Key", "Main client"], top, nothing);
  const head = Object.entries({ Client: "", "Revisions behind": "number behind", Member: "member", "Key or range": "" }).map(([text, kind]) => h("th", { class: kind }, text));
  const watches = (top.watches ?? []).toSorted((a, b) => Number(b.behind_revisions ?? 0) - Number(a.behind_revisions ?? 0));
  showTable("watches", head, watches, watchCells, isCounting ? nothing : "There are no watches.");
  const missing = (top.missing_members ?? []).flatMap((name, at) => [at > 0 && ", ", nameLabel(name)]);
  show("top-note", missing.length > 0 && h("span", {}, "The figures exclude members that are not responding: ", ...missing, "."));
  show("top-error");
  byId("top-tables", HTMLElement).hidden = false;
  byId("top-tables", Element).classList.remove("stale");
  setTabStops(document);
}

/** @param {unknown} error */
function showFailure(error) {
  const isDenied = hasCode(error, Code.DENIED);
  show("top-error", isDenied ? "This view requires the root role, because it shows the keys and clients of all users." : describe(error));
  show("top-note");
  byId("top-tables", Element).classList.add("stale");
  if (isDenied) byId("top-tables", HTMLElement).hidden = true;
}

/**
 * Shows the view until `signal` aborts. The members count only while it asks.
 * @param {AbortSignal} signal
 */
export function showTop(signal) {
  void repeat(INTERVAL_MS, signal, async () => showTables(await call("mokv/top", {}, signal)), showFailure);
}

onAction("top", (action) => {
  const [verb, name = ""] = action.split(" ");
  location.hash = here(verb === "sort" ? { sort: name } : { [name]: place().settings[name] ? "" : "all" });
});
