// Formats numbers. A 64-bit integer is a string or a bigint, and never passes through a float.

/** @typedef {string | undefined} Int64  The gateway omits zero. */

const exact = new Intl.NumberFormat("en");
const rounded = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

/** @param {Int64 | bigint | number} value */
export const int = (value) => BigInt(value ?? 0);

/** @param {Int64 | bigint | number} value */
export const count = (value) => exact.format(int(value));

/** @type {(value: Int64 | bigint | number, noun: string) => string} */
export const counted = (value, noun) => `${count(value)} ${noun}${int(value) === 1n ? "" : "s"}`;

/**
 * Returns a revision without separators, so that a double click selects it, and a command accepts it.
 * @param {Int64 | bigint} revision
 */
export const revisionText = (revision) => String(int(revision));

/**
 * Returns the id of a lease as `mokv lease` and etcdctl print it.
 * @param {Int64} id
 */
export const leaseId = (id) => BigInt.asUintN(64, int(id)).toString(16).padStart(16, "0");

/** @param {number} perSecond */
export function rate(perSecond) {
  return perSecond >= 1e4 ? `${rounded.format(perSecond / 1e3)}k` : count(Math.round(perSecond));
}

/**
 * Returns a rate like `rate`, but with a decimal if it is below 10.
 * @param {number} perSecond
 */
export const fine = (perSecond) => (perSecond < 10 ? String(Math.round(perSecond * 10) / 10) : rate(perSecond));

/** @param {number} us */
export function latency(us) {
  if (us === 0) return "0";
  return us >= 1e6 ? `${rounded.format(us / 1e6)} s` : `${rounded.format(Math.round(us / 5) / 200)} ms`;
}

/** @param {number} bytes */
export function size(bytes) {
  if (bytes < 1024) return `${count(bytes)} B`;
  const power = Math.min(Math.floor(Math.log2(bytes) / 10), 6);
  const units = bytes / 1024 ** power;
  // With three digits, 1,023 would read as 1,020.
  return `${units < 1000 ? rounded.format(units) : count(Math.floor(units))} ${"KMGTPE"[power - 1]}iB`;
}

/** @param {number} seconds */
export function duration(seconds) {
  const [s, m, h, d] = [seconds % 60, (seconds / 60) % 60, (seconds / 3600) % 24, seconds / 86400].map(Math.floor);
  const two = (/** @type {number | undefined} */ value) => String(value).padStart(2, "0");
  return d ? `${count(d)}d ${two(h)}h` : h ? `${h}h ${two(m)}m` : m ? `${m}m ${two(s)}s` : `${s}s`;
}
