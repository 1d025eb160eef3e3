// Lists the leases, a page at a time, and the keys of one. Revokes a lease, if the user may also read its keys.

import { keyText } from "./bytes.js";
import { button, byId, closeLink, describe, emptyRow, fact, h, keyLabel, nameLabel, numberCell, onAction, rowLink, setTabStops, show } from "./dom.js";
import { count, counted, duration, leaseId } from "./format.js";
import { call, Code, hasCode, repeat } from "./gateway.js";
import { address, here, Pager, place, revisit } from "./place.js";
import { only } from "./ranges.js";
import { mayWrite } from "./session.js";

/** @import { Lease } from "./gateway.js" */

const PAGE_LEASES = 50;
/** The server counts the keys of a lease up to this number, and the page lists as many. */
const MAX_KEYS = 100;
/** The server cuts the first key of a lease to this length. */
const MAX_KEY_BYTES = 256;
const INTERVAL_MS = 1_000;

const rows = byId("lease-rows", Element);
const pager = new Pager("lease-pager");
const dialog = byId("revoke", HTMLDialogElement);

/** The id of the lease that the dialog asks about. */
let doomed = "";

/** @param {string} hex */
function readId(hex) {
  if (!/^[\da-f]{1,16}$/i.test(hex)) throw new SyntaxError("a lease ID must consist of 1 to 16 hex digits");
  return String(BigInt.asIntN(64, BigInt(`0x${hex}`)));
}

/** @type {(lease: Lease, selected: string | undefined) => Element} */
function leaseRow({ id, granted_ttl = "0", left_ms = "0", keys = 0, first_key = "", user }, selected) {
  const [hex, granted, left] = [leaseId(id), Number(granted_ttl), Number(left_ms) / 1000];
  const key = atob(first_key);
  return h(
    "tr",
    { title: keyText(key) },
    rowLink(hex, here({ lease: hex }), hex === selected, hex),
    h("td", {}, keyLabel(key), key.length === MAX_KEY_BYTES && "…"),
    numberCell(keys < MAX_KEYS ? count(keys) : `${MAX_KEYS}+`),
    h("td", { class: "user wide" }, user && nameLabel(user)),
    numberCell(duration(granted), "muted wide"),
    numberCell(duration(left)),
    numberCell(h("progress", { value: left, max: granted, "aria-hidden": "true" }), "wide"),
  );
}

/**
 * Returns the user that has taken a lease. It is empty unless the page's user has the role root.
 * @type {(id: string, signal: AbortSignal) => Promise<string>}
 */
async function readUser(id, signal) {
  try {
    const { leases: [lease] = [] } = await call("mokv/leases", { from: id, limit: 1, omits_keys: true }, signal);
    return (lease?.id === id && lease.user) || "";
  } catch (error) {
    if (hasCode(error, Code.DENIED)) return "";
    throw error;
  }
}

/**
 * Shows a lease until `signal` aborts.
 * @param {string} hex
 * @param {AbortSignal} signal
 */
function followLease(hex, signal) {
  /** @param {(Element | false)[]} buttons */
  const title = (...buttons) =>
    h("div", { class: "bar" }, h("h2", { class: "title" }, "Lease ", h("span", { class: "bytes" }, hex.replace(/\W/g, "?"))), ...buttons, closeLink(here({ lease: "" })));
  /** @type {string[]} */
  let keys = [];
  let keyCount = 0;
  /** @type {string | undefined} */
  let user;
  const step = async () => {
    // The call has no limit for the keys, so a long list is read only once.
    const readsKeys = keyCount <= MAX_KEYS;
    const lease = await call("lease/timetolive", { ID: readId(hex), keys: readsKeys }, signal);
    if (lease.TTL === "-1") return show("lease-detail", title(), h("p", { class: "empty" }, "This lease has expired or was revoked."));
    if (readsKeys) [keys, keyCount] = [lease.keys?.slice(0, MAX_KEYS) ?? [], lease.keys?.length ?? 0];
    user ??= await readUser(readId(hex), signal);
    const facts = [fact("Granted", duration(Number(lease.grantedTTL ?? 0))), fact("Left", duration(Number(lease.TTL ?? 0))), fact("Keys", count(keyCount))];
    if (user) facts.push(fact("User", nameLabel(user)));
    const keyRows = keys.map((key) => h("tr", {}, rowLink(key, address("keys", { key: keyText(atob(key)) }), false, keyLabel(atob(key)))));
    const list = h("table", { class: "list", "aria-label": "Keys of the lease" }, h("tbody", {}, ...keyRows));
    const remark = keyCount > MAX_KEYS && h("p", { class: "remark" }, `Only the first ${MAX_KEYS} keys are shown.`);
    const mayRevoke = await mayWrite(keys.map((key) => only(atob(key))), signal);
    show("lease-detail", title(mayRevoke && button("Revoke", `${hex} ${keyCount}`)), h("dl", { class: "facts" }, ...facts), h("div", { class: "scroll" }, list, remark));
    setTabStops(document);
  };
  void repeat(INTERVAL_MS, signal, step, (error) => show("lease-detail", title(), h("p", { class: "empty" }, describe(error, "Viewing a lease requires read permission on all of its keys."))));
}

/**
 * Shows the view until `signal` aborts.
 * @param {AbortSignal} signal
 */
export function showLeases(signal) {
  const { from = "0", lease: selected } = place().settings;
  if (selected) followLease(selected, signal);
  else show("lease-detail");
  const step = async () => {
    const { leases = [], next, count: all } = await call("mokv/leases", { from: readId(from), limit: PAGE_LEASES }, signal);
    show(rows, ...(leases.length ? leases.map((it) => leaseRow(it, selected)) : [emptyRow(7, `There are no ${all ? "more " : ""}leases.`)]));
    setTabStops(document);
    pager.show(counted(all, "lease"), next ? leaseId(next) : "");
    show("leases-error");
    rows.classList.remove("stale");
  };
  void repeat(INTERVAL_MS, signal, step, (error) => {
    // A key or a lock leads here, and its user may see that one lease.
    if (hasCode(error, Code.DENIED)) return show(rows, emptyRow(7, "Listing leases requires read permission on all keys."));
    show("leases-error", describe(error));
    rows.classList.add("stale");
  });
}

onAction("lease-detail", (action) => {
  const [hex = "", keys = "0"] = action.split(" ");
  doomed = readId(hex);
  show("revoke-title", "Revoke lease ", h("span", { class: "mono" }, hex));
  show("revoke-text", `This ends the lease and deletes ${Number(keys) > MAX_KEYS ? "all its keys" : `its ${counted(keys, "key")}`}. Any locks that depend on it are released.`);
  show("revoke-error");
  dialog.showModal();
});

byId("revoke-cancel", Element).addEventListener("click", () => dialog.close());
byId("revoke-form", Element).addEventListener("submit", async (event) => {
  event.preventDefault();
  show("revoke-error");
  try {
    await call("lease/revoke", { ID: doomed });
  } catch (error) {
    // A lease that is gone needs no revocation.
    if (!hasCode(error, Code.NOT_FOUND)) return show("revoke-error", describe(error, "Revoking a lease requires write permission on all of its keys."));
  }
  revisit();
  dialog.close();
});
