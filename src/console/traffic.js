// Derives rates and percentiles from the counts of calls that the members report, and ranks their causes.

/** @import { Load, Member, Report, TopRow } from "./gateway.js" */
/** @typedef {{ maxUs: number, reads: number, writes: number }} Rates  Calls per second in one bucket. */
/** @typedef {"reads" | "writes"} Kind */

/** The time that the plots show. */
export const WINDOW_MS = 120_000;
/** Reports that are further apart give no rate, and no line in a plot. */
export const MAX_GAP_MS = 5_000;
/** A smaller amount counts as none. Otherwise the fading average of one old error would be a share of 100%. */
const MIN_AMOUNT = 0.05;

/** @type {(buckets: Rates[], kind: Kind) => number} */
export const total = (buckets, kind) => buckets.reduce((sum, bucket) => sum + bucket[kind], 0);

/**
 * Estimates a percentile in microseconds, as Prometheus does. Returns `undefined` without calls.
 * @param {Rates[]} buckets
 * @param {Kind} kind
 * @param {number} share
 */
export function percentile(buckets, kind, share) {
  let [rank, lowUs] = [total(buckets, kind) * share, 0];
  for (const { maxUs, [kind]: calls } of buckets) {
    if (calls > 0 && rank <= calls) return lowUs + ((maxUs - lowUs) * rank) / calls;
    [rank, lowUs] = [rank - calls, maxUs];
  }
  return undefined;
}

/**
 * Returns the rates between two reports of a member, unless it has restarted or was silent.
 * @type {(before: Report, after: Report) => Rates[] | undefined}
 */
function between(before, after) {
  const ms = Number(after.uptime_ms) - Number(before.uptime_ms);
  if (!(ms > 0 && ms <= MAX_GAP_MS)) return undefined;
  const rates = after.calls?.map((bucket, at) => {
    /** @param {Kind} kind */
    const rate = (kind) => (Number(BigInt(bucket[kind] ?? 0) - BigInt(before.calls?.[at]?.[kind] ?? 0)) * 1000) / ms;
    return { maxUs: Number(bucket.max_us), reads: rate("reads"), writes: rate("writes") };
  });
  return rates?.every((it) => it.reads >= 0 && it.writes >= 0) ? rates : undefined;
}

/**
 * Returns one rate of a load, with times in milliseconds.
 * @type {(load: Load | undefined, name: keyof Load) => number}
 */
export function amount(load, name) {
  const value = (load?.[name] ?? 0) * (name === "seconds" ? 1000 : 1);
  return value < MIN_AMOUNT ? 0 : value;
}

/**
 * Returns rows with their greatest share of a total, and the rate that leads to it. They are in descending
 * order of the rate `order`, and then of that share.
 * @param {TopRow[]} rows
 * @param {Load | undefined} totals
 * @param {keyof Load} [order]
 */
export function rank(rows, totals, order) {
  const names = /** @type {const} */ (["calls", "bytes", "seconds", "errors"]);
  const ranked = rows.map((row) => {
    const shares = names.map((name) => amount(row.rates, name) / Math.max(amount(totals, name), amount(row.rates, name), MIN_AMOUNT));
    const share = Math.max(...shares);
    return { row, share, leading: share ? names[shares.indexOf(share)] : undefined };
  });
  // Rows arrive in any order, and equal ones must not swap with each response.
  const byName = (/** @type {TopRow} */ a, /** @type {TopRow} */ b) => (atob(a.name ?? "") < atob(b.name ?? "") ? -1 : 1);
  return ranked.sort((a, b) => (order && amount(b.row.rates, order) - amount(a.row.rates, order)) || b.share - a.share || byName(a.row, b.row));
}

export class Traffic {
  /** The last report of each member that answers, by its id. */
  members = /** @type {Map<string, { report: Report, rates: Rates[] | undefined }>} */ (new Map());
  /** The sums of all members. */
  samples = /** @type {{ atMs: number, buckets: Rates[] }[]} */ ([]);

  /**
   * @param {Member[]} members
   * @param {number} nowMs
   */
  add(members, nowMs) {
    const known = this.members;
    this.members = new Map();
    /** @type {Map<number, Rates>} */
    const sums = new Map();
    for (const { node_id, report } of members) {
      if (!report) continue;
      const last = known.get(node_id);
      const rates = last && (last.report.uptime_ms === report.uptime_ms ? last.rates : between(last.report, report));
      this.members.set(node_id, { report, rates });
      for (const { maxUs, reads, writes } of rates ?? []) {
        const sum = sums.get(maxUs) ?? { reads: 0, writes: 0 };
        sums.set(maxUs, { maxUs, reads: sum.reads + reads, writes: sum.writes + writes });
      }
    }
    this.samples = this.samples.filter((sample) => sample.atMs >= nowMs - WINDOW_MS);
    if (sums.size) this.samples.push({ atMs: nowMs, buckets: [...sums.values()].sort((a, b) => a.maxUs - b.maxUs) });
  }
}
