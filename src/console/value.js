// Draws a value, or its difference from another revision.

import { indentJson, isCrlf, isText, keyPieces, previewPieces, valuePieces, withLf } from "./bytes.js";
import { diff } from "./diff.js";
import { button, fact, h, keyLabel, marked } from "./dom.js";
import { counted, int, revisionText, size } from "./format.js";
import { kubernetesObject } from "./kubernetes.js";

/** @import { Bytes, Notation } from "./bytes.js" */
/** @import { Line } from "./diff.js" */
/** @import { KeyValue } from "./gateway.js" */

/** The most bytes of a value, or of a difference, on the screen. */
export const MAX_SHOWN_BYTES = 64 << 10;
/** The most lines of a difference on the screen. */
const MAX_LINES = 2_000;
/** The unchanged lines that are shown on each side of a change. */
const CONTEXT_LINES = 3;
/** The same for the bytes within a line. */
const CONTEXT_BYTES = 512;

/** @param {Bytes} value */
const asJson = (value) => (value.length <= MAX_SHOWN_BYTES && isText(value) ? indentJson(value) : undefined);

/**
 * Draws the start of a value for a row of a list. A binary value is only named.
 * @type {(start: Bytes, isCut: boolean) => Element}
 */
export function preview(start, isCut) {
  const pieces = previewPieces(start, isCut);
  if (pieces) return h("span", { class: "bytes" }, marked(pieces), isCut && "…");
  const kind = kubernetesObject(start)?.kind;
  return h("span", { class: "tag" }, kind ? marked(keyPieces(kind)) : "binary");
}

/** @param {Bytes} value */
export function objectPart(value) {
  const object = kubernetesObject(value);
  if (!object) return undefined;
  const facts = Object.entries({ Kind: object.kind, Name: object.name, Namespace: object.namespace, "API version": object.apiVersion });
  return h("dl", { id: "object", class: "facts", "aria-label": "Kubernetes object" }, ...facts.map(([term, it]) => it && fact(term, keyLabel(it))));
}

/** @type {(value: Bytes, chosenFormat: string | undefined) => (Element | false)[]} */
export function valuePart(value, chosenFormat) {
  const json = asJson(value);
  const formats = [...(json ? ["JSON"] : []), isText(value) ? "Text" : "Escaped", "Hex"];
  const format = formats.find((it) => it === chosenFormat) ?? formats[0];
  const notation = /** @type {Notation} */ (format === "JSON" ? "text" : format?.toLowerCase());
  const bytes = format === "JSON" && json ? json : (format === "Text" ? withLf(value) : value).slice(0, MAX_SHOWN_BYTES);
  return [
    h(
      "div",
      { class: "part" },
      h("h3", {}, "Value", format === "Text" && isCrlf(value) && h("span", { class: "tag", title: "Each line ends with CRLF" }, "CRLF")),
      ...formats.map((it) => button(it, `format ${it}`, { class: "quiet", "aria-pressed": String(it === format) })),
      button("Download", "download", { class: "quiet" }),
    ),
    h("pre", { id: "value", tabindex: 0, role: "region", "aria-label": "Value" }, marked(valuePieces(bytes, notation))),
    value.length > MAX_SHOWN_BYTES && h("p", { class: "remark" }, `Only the first ${size(MAX_SHOWN_BYTES)} are shown. Edit or download the value to see all of it.`),
  ];
}

/**
 * Draws the changed lines with their context. `isCut` is true if there are more.
 * @type {(lines: Line[], notation: Notation) => { rows: Element[], isCut: boolean }}
 */
function changeRows(lines, notation) {
  /** @type {Element[]} */
  const rows = [];
  let [skipped, leftBytes] = [0, MAX_SHOWN_BYTES];
  const endGap = () => {
    if (skipped) rows.push(h("span", { class: "line gap" }, counted(skipped, "unchanged line")));
    skipped = 0;
  };
  /** @param {Bytes} bytes */
  const draw = (bytes) => {
    const shown = bytes.slice(0, Math.max(leftBytes, 0));
    leftBytes -= bytes.length;
    return marked(valuePieces(shown, notation));
  };
  for (const [at, { sign, text, change }] of lines.entries()) {
    if (lines.slice(Math.max(at - CONTEXT_LINES, 0), at + CONTEXT_LINES + 1).every((it) => it.sign === " ")) {
      skipped++;
      continue;
    }
    if (leftBytes < 0 || rows.length >= MAX_LINES) return { rows, isCut: true };
    endGap();
    const [start, end] = change ?? [0, sign === " " ? 0 : text.length];
    const [first, last] = [Math.max(start - CONTEXT_BYTES, 0), end + CONTEXT_BYTES];
    const parts = [draw(text.slice(first, start)), h(change ? "mark" : "span", {}, draw(text.slice(start, end))), draw(text.slice(end, last))];
    const dots = () => h("span", { class: "escape" }, "…");
    rows.push(h({ "-": "del", "+": "ins", " ": "span" }[sign], { class: "line" }, first > 0 && dots(), ...parts, last < text.length && dots()));
  }
  endGap();
  return { rows, isCut: leftBytes < 0 };
}

/**
 * Draws the lines in which two values differ. `isCut` is true if there are more.
 * @type {(old: Bytes, now: Bytes) => { rows: Element[], isCut: boolean }}
 */
export function difference(old, now) {
  // A change of the line endings must stay visible.
  const [before, after] = isCrlf(old) && isCrlf(now) ? [withLf(old), withLf(now)] : [old, now];
  if (before === after) return { rows: [h("span", { class: "line gap" }, "The values are equal.")], isCut: false };

  const [oldJson, newJson] = [asJson(before), asJson(after)];
  const lines = oldJson && newJson && oldJson !== newJson ? diff(oldJson, newJson) : diff(before, after);
  return changeRows(lines, isText(before) && isText(after) ? "text" : "escaped");
}

/** @type {(one: KeyValue, other: KeyValue) => (Element | false)[]} */
export function changesPart(one, other) {
  const [old, now] = int(one.mod_revision) < int(other.mod_revision) ? [one, other] : [other, one];
  const { rows, isCut } = difference(atob(old.value ?? ""), atob(now.value ?? ""));
  const title = `Changes from revision ${revisionText(old.mod_revision)} to ${revisionText(now.mod_revision)}`;
  return [
    h("div", { class: "part" }, h("h3", {}, title), button("Show the value", "versus", { class: "quiet" })),
    h("pre", { id: "changes", tabindex: 0, role: "region", "aria-label": title }, ...rows),
    isCut && h("p", { class: "remark" }, "Only the first changes are shown. Download both values to compare them in full."),
  ];
}
