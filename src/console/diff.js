// Finds the lines in which two values differ.

/** @import { Bytes } from "./bytes.js" */
/**
 * @typedef {object} Line
 * @property {" " | "-" | "+"} sign
 * @property {Bytes} text
 * @property {[start: number, end: number]} [change]  The bytes that differ from the line's counterpart.
 */

/** The largest table for the common lines. Beyond it, all lines between the first and the last change count as changed. */
const MAX_CELLS = 4 << 20;

/**
 * Returns the lengths of the common start and the common end, which do not overlap.
 * @type {<T>(one: ArrayLike<T>, other: ArrayLike<T>) => [number, number]}
 */
function commonEnds(one, other) {
  const most = Math.min(one.length, other.length);
  let [start, end] = [0, 0];
  while (start < most && one[start] === other[start]) start++;
  while (start + end < most && one[one.length - 1 - end] === other[other.length - 1 - end]) end++;
  return [start, end];
}

/** @type {(sign: Line["sign"], texts: Bytes[]) => Line[]} */
const signed = (sign, texts) => texts.map((text) => ({ sign, text }));

/**
 * Aligns lines by their longest common subsequence.
 * @type {(old: Bytes[], now: Bytes[]) => Line[]}
 */
function align(old, now) {
  const width = now.length + 1;
  if ((old.length + 1) * width > MAX_CELLS) return [...signed("-", old), ...signed("+", now)];
  const table = new Uint16Array((old.length + 1) * width);
  /** @type {(i: number, j: number) => number} */
  const common = (i, j) => table[i * width + j] ?? 0;
  for (let i = old.length - 1; i >= 0; i--) {
    for (let j = now.length - 1; j >= 0; j--) {
      table[i * width + j] = old[i] === now[j] ? common(i + 1, j + 1) + 1 : Math.max(common(i + 1, j), common(i, j + 1));
    }
  }
  /** @type {Line[]} */
  const lines = [];
  for (let [i, j] = [0, 0]; i < old.length || j < now.length; ) {
    const isRemoved = j === now.length || (i < old.length && common(i + 1, j) >= common(i, j + 1));
    const sign = old[i] === now[j] ? " " : isRemoved ? "-" : "+";
    lines.push({ sign, text: (sign === "+" ? now[j] : old[i]) ?? "" });
    [i, j] = [i + Number(sign !== "+"), j + Number(sign !== "-")];
  }
  return lines;
}

/**
 * Marks the bytes in which two lines differ. It splits no character of UTF-8.
 * @type {(old: Line, now: Line) => void}
 */
function markChange(old, now) {
  let [start, end] = commonEnds(old.text, now.text);
  const isWithinCharacter = (/** @type {string | undefined} */ byte) => /[\x80-\xbf]/.test(byte ?? "");
  while (start > 0 && (isWithinCharacter(old.text[start]) || isWithinCharacter(now.text[start]))) start--;
  while (end > 0 && isWithinCharacter(old.text.at(-end))) end--;
  for (const line of [old, now]) line.change = [start, line.text.length - end];
}

/**
 * Returns all lines of both values.
 * @param {Bytes} before
 * @param {Bytes} after
 * @returns {Line[]}
 */
export function diff(before, after) {
  const [old, now] = [before.split("\n"), after.split("\n")];
  const [start, end] = commonEnds(old, now);
  const middle = align(old.slice(start, old.length - end), now.slice(start, now.length - end));
  // As many added lines as removed ones are likely to be their new forms.
  for (const { index, 1: removed = "", 2: added = "" } of middle.map((line) => line.sign).join("").matchAll(/(-+)(\+*)/g)) {
    const pairs = removed.length === added.length ? middle.slice(index, index + removed.length) : [];
    pairs.forEach((line, at) => markChange(line, middle[index + removed.length + at] ?? line));
  }
  return [...signed(" ", old.slice(0, start)), ...middle, ...signed(" ", old.slice(old.length - end))];
}
