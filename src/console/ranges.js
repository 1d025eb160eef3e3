// Computes with ranges of keys.

/** @import { Bytes } from "./bytes.js" */
/** @typedef {{ start: Bytes, end: Bytes }} KeyRange  It has the keys from `start` on, and before `end`. */

/** Sorts after every key. */
export const END = "\u0100";

/** @type {(key: Bytes) => KeyRange} */
export const only = (key) => ({ start: key, end: key + "\0" });

/**
 * Returns the keys that begin with a prefix.
 * @param {Bytes} prefix
 * @returns {KeyRange}
 */
export function below(prefix) {
  let length = prefix.length;
  while (prefix[length - 1] === "\xff") length--;
  const end = length ? prefix.slice(0, length - 1) + String.fromCharCode(prefix.charCodeAt(length - 1) + 1) : END;
  return { start: prefix || "\0", end };
}

/**
 * Returns the parts of ranges that are within bounds, in order and without overlap.
 * @param {KeyRange[]} ranges
 * @param {KeyRange} bounds
 */
export function clip(ranges, bounds) {
  /** @type {KeyRange[]} */
  const parts = [];
  for (const range of ranges.toSorted((a, b) => (a.start < b.start ? -1 : 1))) {
    const first = parts.at(-1)?.end ?? bounds.start;
    const start = range.start > first ? range.start : first;
    const end = range.end < bounds.end ? range.end : bounds.end;
    if (start < end) parts.push({ start, end });
  }
  return parts;
}

/**
 * Returns the fields of a request for a range.
 * @param {KeyRange} range
 */
export function toFields({ start, end }) {
  return { key: btoa(start), range_end: btoa(end === END ? "\0" : end === start + "\0" ? "" : end) };
}

/**
 * Reverses `toFields`.
 * @param {{ key?: string, range_end?: string }} fields
 * @returns {KeyRange}
 */
export function fromFields({ key = "", range_end = "" }) {
  const [start, end] = [atob(key), atob(range_end)];
  return end ? { start, end: end === "\0" ? END : end } : only(start);
}
