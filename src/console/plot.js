// Draws a plot of the last two minutes.

import { h } from "./dom.js";
import { MAX_GAP_MS, WINDOW_MS } from "./traffic.js";

/** @typedef {{ name: string, tone: string, points: { atMs: number, value: number | undefined }[] }} Series */

/** The number of intervals between the lines of the grid. */
const STEPS = 4;

/**
 * Returns the least round number that is not below a value.
 * @param {number} value
 */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 3, 5].find((factor) => factor * power >= value) ?? 10);
}

/**
 * Draws a series as lines, and its points without a neighbour as dots.
 * @type {(series: Series, top: number, nowMs: number) => Element[]}
 */
function draw({ tone, points }, top, nowMs) {
  /** @type {string[][]} */
  const runs = [];
  let lastMs = -Infinity;
  for (const { atMs, value } of points) {
    if (value === undefined) continue;
    if (atMs - lastMs > MAX_GAP_MS) runs.push([]);
    runs.at(-1)?.push(`${(100 - (100 * (nowMs - atMs)) / WINDOW_MS).toFixed(2)} ${(100 - (100 * value) / top).toFixed(2)}`);
    lastMs = atMs;
  }
  return [
    h("path", { class: tone, d: runs.map((run) => `M${run.join("L")}`).join("") }),
    h("path", { class: `dots ${tone}`, d: runs.map((run) => (run.length === 1 ? `M${run[0]}h0` : "")).join("") }),
  ];
}

/**
 * @param {string} title
 * @param {Series[]} series
 * @param {{ format: (value: number) => string, minStep: number, nowMs: number }} scale
 */
export function plot(title, series, { format, minStep, nowMs }) {
  const highest = Math.max(0, ...series.flatMap(({ points }) => points.map((point) => point.value ?? 0)));
  const step = roundUp(Math.max(highest / STEPS, minStep));
  const lines = Array.from({ length: STEPS + 1 }, (_, line) => line);
  const legend = series.map(({ name, tone, points }) => {
    const value = points.at(-1)?.value;
    return h("span", { class: `legend state ${tone}` }, name, h("b", {}, value === undefined ? "–" : format(value)));
  });
  const picture = h(
    "svg",
    { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": `${title}, at most ${format(highest)}` },
    h("path", { class: "grid", d: lines.map((line) => `M0 ${(100 * line) / STEPS}H100`).join("") }),
    ...series.flatMap((it) => draw(it, step * STEPS, nowMs)),
  );
  /** @type {(kind: string, labels: string[]) => Element} */
  const axis = (kind, labels) => h("div", { class: `axis ${kind}`, "aria-hidden": "true" }, ...labels.map((it) => h("span", {}, it)));
  return h(
    "div",
    { class: "card" },
    h("div", { class: "bar" }, h("h2", {}, title), ...legend),
    h("div", { class: "plot" }, axis("y", lines.map((line) => format(step * (STEPS - line)))), picture, axis("x", ["−2 min", "−1 min", "now"])),
  );
}
