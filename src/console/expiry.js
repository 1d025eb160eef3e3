// Shows the time that expiring keys have left. A renewal changes no key, so a watch cannot follow that time.

import { h, show } from "./dom.js";
import { duration, leaseId } from "./format.js";
import { call, repeat } from "./gateway.js";

/** @import { LeaseTtl } from "./gateway.js" */

const INTERVAL_MS = 1_000;

/** The leases on the screen, as last read. */
let leases = /** @type {Map<string, LeaseTtl | undefined>} */ (new Map());

/** @param {string} id */
function timeText(id) {
  const lease = leases.get(id);
  if (!lease) return "leased";
  return lease.granted_ttl ? `${duration(Number(lease.remaining_ms ?? 0) / 1000)} left` : "expired";
}

/**
 * Returns the seconds of a key's own TTL. Returns nothing if the lease is an ordinary one, or has ended.
 * @type {(id: string, signal: AbortSignal) => Promise<string | undefined>}
 */
export async function readKeyTtl(id, signal) {
  const { leases: [lease] = [] } = await call("mokv/leasettls", { ids: [id] }, signal);
  return lease?.belongs_to_key ? lease.granted_ttl : undefined;
}

/**
 * Creates the tag of a key with a lease. Only a key of the present has a time left.
 * @type {(id: string, isPresent: boolean) => Element}
 */
export const leaseTag = (id, isPresent) => h("span", { class: "tag", title: leaseId(id), "data-lease": isPresent && id }, isPresent ? timeText(id) : "leased");

/**
 * Keeps the tags current until `signal` aborts.
 * @param {AbortSignal} signal
 */
export function followExpiry(signal) {
  const tags = () => [...document.querySelectorAll("[data-lease]")].map((tag) => ({ tag, id: tag.getAttribute("data-lease") ?? "" }));
  const draw = () => tags().forEach(({ tag, id }) => show(tag, timeText(id)));

  const step = async () => {
    const ids = [...new Set(tags().map(({ id }) => id))];
    const { leases: found = [] } = ids.length ? await call("mokv/leasettls", { ids }, signal) : {};
    leases = new Map(ids.map((id, at) => [id, found[at]]));
    draw();
  };

  // Without a leader, no lease expires, so a countdown would mislead.
  void repeat(INTERVAL_MS, signal, step, () => {
    leases.clear();
    draw();
  });
}
