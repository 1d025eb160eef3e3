// Shows the quotas that the user may read: all of them in a view, and those of a folder in the list of keys.
// A new quota changes no key, so a watch cannot follow them.

import { keyText, read } from "./bytes.js";
import { byId, describe, emptyRow, h, keyLabel, numberCell, rowLink, setTabStops, show } from "./dom.js";
import { count, counted, int, size } from "./format.js";
import { call, repeat } from "./gateway.js";
import { address, Pager, place } from "./place.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { Quota } from "./gateway.js" */

const INTERVAL_MS = 2_000;
const PAGE_QUOTAS = 50;
/** The alert `MokvPrefixQuotaFilling` begins at this use. */
const FILLING_PERCENT = 90n;

const rows = byId("quota-rows", Element);
const pager = new Pager("quota-pager");

/** The quotas that cover only some of the listed keys, with their decoded prefixes. */
let partial = /** @type {{ prefix: Bytes, quota: Quota }[]} */ ([]);

/**
 * Returns the use in percent. It rounds down, as `mokv quota list` does.
 * @param {Quota} quota
 */
const percent = ({ size_bytes, quota_bytes }) => (100n * int(size_bytes)) / int(quota_bytes);
/** @param {Quota} quota */
const tone = (quota) => (percent(quota) >= 100n ? "bad" : percent(quota) >= FILLING_PERCENT ? "warn" : "");
/** @param {Quota} quota */
const freeBytes = ({ size_bytes, quota_bytes }) => Math.max(Number(int(quota_bytes) - int(size_bytes)), 0);
/** @param {Quota} quota */
const bar = (quota) => h("progress", { value: quota.size_bytes ?? 0, max: quota.quota_bytes, class: tone(quota), "aria-hidden": "true" });

/** @param {Quota} quota */
function quotaRow(quota) {
  const prefix = atob(quota.prefix);
  return h(
    "tr",
    {},
    rowLink(quota.prefix, address("keys", { prefix: keyText(prefix) }), false, keyLabel(prefix)),
    numberCell(size(Number(quota.size_bytes ?? 0))),
    numberCell(size(Number(quota.quota_bytes))),
    numberCell(size(freeBytes(quota)), "muted wide"),
    numberCell(h("span", { class: `tag ${tone(quota)}` }, `${count(percent(quota))}%`)),
    numberCell(bar(quota), "wide"),
  );
}

/**
 * Shows the view until `signal` aborts.
 * @param {AbortSignal} signal
 */
export function showQuotas(signal) {
  const first = Math.max(Number.parseInt(place().settings.from ?? "") || 0, 0);
  const step = async () => {
    const { quotas = [] } = await call("mokv/quotas", {}, signal);
    const end = first + PAGE_QUOTAS;
    const page = quotas.toSorted((one, other) => Number(percent(other) - percent(one))).slice(first, end);
    const nothing = quotas.length ? "There are no more quotas." : "There are no quotas on the prefixes that you can read.";
    show(rows, ...(page.length ? page.map(quotaRow) : [emptyRow(6, nothing)]));
    setTabStops(document);
    pager.show(counted(quotas.length, "quota"), end < quotas.length ? String(end) : "");
    show("quotas-error");
    rows.classList.remove("stale");
  };
  void repeat(INTERVAL_MS, signal, step, (error) => {
    show("quotas-error", describe(error));
    rows.classList.add("stale");
  });
}

/**
 * Creates a label for each quota that covers a folder. A quota with a shorter prefix also counts other keys, so it is named.
 * @param {string} folder  In base64.
 */
function shareLabels(folder) {
  const name = atob(folder);
  return partial
    .filter(({ prefix }) => name.startsWith(prefix))
    .map(({ prefix, quota }) => {
      const owner = prefix === name ? [] : [" for ", keyLabel(prefix)];
      return h("span", { class: `tag ${tone(quota)}` }, `${count(percent(quota))}% of ${size(Number(quota.quota_bytes))}`, ...owner);
    });
}

/**
 * Creates the tag of a folder, which is empty while no quota covers the folder.
 * @param {string} folder  In base64.
 */
export const quotaTag = (folder) => h("span", { "data-quota": folder }, ...shareLabels(folder));

/** @param {Quota} quota */
function quotaNotice(quota) {
  const use = `${size(Number(quota.size_bytes ?? 0))} of ${size(Number(quota.quota_bytes))} (${count(percent(quota))}%)`;
  const warning = tone(quota) && ` Writes that need more than the remaining ${size(freeBytes(quota))} are rejected.`;
  return h("p", { class: `notice ${tone(quota)}` }, bar(quota), h("span", {}, "Quota for ", keyLabel(atob(quota.prefix)), `: ${use}.`, warning));
}

/**
 * Shows the quotas that cover a prefix above the list of keys, and the others at the folders that they cover.
 * @type {(quotas: Quota[], prefix: Bytes) => void}
 */
function showNearby(quotas, prefix) {
  partial = quotas.map((quota) => ({ prefix: atob(quota.prefix), quota })).filter((it) => !prefix.startsWith(it.prefix));
  show("keys-quotas", ...quotas.filter((quota) => prefix.startsWith(atob(quota.prefix))).map(quotaNotice));
  for (const tag of document.querySelectorAll("[data-quota]")) show(tag, ...shareLabels(tag.getAttribute("data-quota") ?? ""));
}

export const hideQuotas = () => showNearby([], "");

/**
 * Keeps the quotas in the list of keys current until `signal` aborts.
 * @param {string} prefixText  The prefix as it was typed, with escapes.
 * @param {AbortSignal} signal
 */
export function followQuotas(prefixText, signal) {
  const step = async () => {
    const prefix = read(prefixText, "escaped");
    const { quotas = [] } = await call("mokv/quotas", { prefix: btoa(prefix) }, signal);
    showNearby(quotas, prefix);
  };
  // The list of keys reports the cause.
  void repeat(INTERVAL_MS, signal, step, hideQuotas);
}
