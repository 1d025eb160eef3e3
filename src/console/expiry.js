// Shows the time that expiring keys have left. A renewal changes no key, so a watch cannot follow that time.

import { h, show } from "./dom.js";
import { duration, leaseId } from "./format.js";
import { call, repeat } from "./gateway.js";

const INTERVAL_MS = 1_000;
/** The most leases that are read in an interval. The others count down meanwhile. */
const MAX_READS = 10;

/** The leases on the screen, with the seconds that they had left at their last read. */
const leases = /** @type {Map<string, { seconds: number, readMs: number }>} */ (new Map());

/** @param {string} id */
function timeText(id) {
  const lease = leases.get(id);
  if (!lease) return "leased";
  if (lease.seconds < 0) return "expired";
  return `${duration(Math.max(lease.seconds - Math.floor((performance.now() - lease.readMs) / 1000), 0))} left`;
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
  const readMs = (/** @type {string} */ id) => leases.get(id)?.readMs ?? 0;
  const draw = () => tags().forEach(({ tag, id }) => show(tag, timeText(id)));

  const step = async () => {
    const shown = new Set(tags().map(({ id }) => id));
    for (const id of leases.keys()) if (!shown.has(id)) leases.delete(id);

    for (const id of [...shown].sort((one, other) => readMs(one) - readMs(other)).slice(0, MAX_READS)) {
      const { TTL = "0" } = await call("lease/timetolive", { ID: id }, signal);
      leases.set(id, { seconds: Number(TTL), readMs: performance.now() });
    }
    draw();
  };

  // Without a leader, no lease expires, so a countdown would mislead.
  void repeat(INTERVAL_MS, signal, step, () => {
    leases.clear();
    draw();
  });
}
