// Builds and updates the page. Strings only ever become text nodes.

import { keyPieces, utf8, visible } from "./bytes.js";
import { Code, hasCode } from "./gateway.js";
import { below, END, fromFields } from "./ranges.js";

/** @import { Bytes, Piece } from "./bytes.js" */
/** @typedef {Node | string | false | undefined} Child */
/** @typedef {Record<string, string | number | false | undefined>} Attributes */

/**
 * Returns an element of `index.html`.
 * @template {Element} T
 * @param {string} id
 * @param {new () => T} type
 */
export function byId(id, type) {
  const element = document.getElementById(id);
  if (!(element instanceof type)) throw new TypeError(`the page lacks #${id}`);
  return element;
}

/**
 * Creates an element.
 * @param {string} tag
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
export function h(tag, attributes, ...children) {
  const isSvg = tag === "svg" || tag === "path";
  const element = isSvg ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false && value !== undefined) element.setAttribute(name, String(value));
  }
  for (const child of children) if (child) element.append(child);
  return element;
}

/**
 * Replaces the children of an element. It reuses their nodes, so that focus, selection and scrolling
 * survive live updates. The focus follows a link that has moved.
 * @param {Element | string} target  An element, or its id.
 * @param {Child[]} children
 */
export function show(target, ...children) {
  const parent = typeof target === "string" ? byId(target, Element) : target;
  const focused = parent.contains(document.activeElement) ? document.activeElement : null;
  const id = focused?.getAttribute("data-id");
  morph(parent, h("div", {}, ...children));
  if (id && document.activeElement?.getAttribute("data-id") !== id) {
    [...parent.querySelectorAll("a")].find((link) => link.dataset.id === id)?.focus({ preventScroll: true });
  }
}

/** @type {(target: Node, source: Node) => void} */
function morph(target, source) {
  const wanted = [...source.childNodes];
  const present = [...target.childNodes];
  present.slice(wanted.length).forEach((node) => node.remove());
  wanted.forEach((node, at) => {
    const old = present[at];
    if (!old) {
      target.appendChild(node);
    } else if (old.nodeName !== node.nodeName) {
      old.replaceWith(node);
    } else if (old instanceof Element && node instanceof Element) {
      for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      morph(old, node);
    } else if (old.nodeValue !== node.nodeValue) {
      old.nodeValue = node.nodeValue;
    }
  });
}

/**
 * Creates a button for `onAction`. A disabled one keeps the focus.
 * @param {string} label
 * @param {string} action
 * @param {Attributes} [attributes]
 */
export const button = (label, action, attributes) => h("button", { "data-action": action, ...attributes }, label);

/**
 * Handles the buttons within an element.
 * @param {string} id
 * @param {(action: string, event: UIEvent) => void} handle
 */
export function onAction(id, handle) {
  byId(id, HTMLElement).addEventListener("click", (event) => {
    const { target } = event;
    if (target instanceof HTMLElement && target.dataset.action && target.ariaDisabled !== "true") {
      handle(target.dataset.action, event);
    }
  });
}

/**
 * @param {Piece[]} pieces
 * @param {string} found  The text to highlight, whatever the case of ASCII letters.
 */
export function marked(pieces, found = "") {
  const lower = (/** @type {string} */ text) => text.replace(/[A-Z]/g, (letter) => letter.toLowerCase());
  const nodes = document.createDocumentFragment();
  for (const { text, isEscape } of pieces) {
    const at = found ? lower(text).lastIndexOf(lower(found)) : -1;
    if (isEscape) nodes.append(h("span", { class: "escape" }, text));
    else if (at < 0) nodes.append(text);
    else nodes.append(text.slice(0, at), h("mark", {}, text.slice(at, at + found.length)), text.slice(at + found.length));
  }
  return nodes;
}

/** @type {(key: Bytes, found?: string) => Element} */
export const keyLabel = (key, found) => h("span", { class: "bytes" }, marked(keyPieces(key), found));

/**
 * Names the keys of a request or a permission.
 * @param {{ key?: string, range_end?: string }} fields
 * @returns {Child[]}
 */
export function rangeLabel(fields) {
  const { start, end } = fromFields(fields);
  if (!fields.range_end) return ["key ", keyLabel(start)];
  if (start <= "\0" && end === END) return ["all keys"];
  if (end === below(start).end) return ["prefix ", keyLabel(start)];
  return ["from ", keyLabel(start), end !== END && " up to, but not including, ", end !== END && keyLabel(end)];
}

/**
 * Shows a name that a member or a user has chosen.
 * @param {string} name
 */
export const nameLabel = (name) => h("bdi", {}, marked(keyPieces(utf8(name.toWellFormed()))));

/** @type {(term: string, value: Child, tone?: string) => Element} */
export const fact = (term, value, tone) => h("div", {}, h("dt", {}, term), h("dd", { class: tone }, value));

/** @type {(text: Child, kind?: string) => Element} */
export const numberCell = (text, kind = "") => h("td", { class: `number ${kind}` }, text);

/**
 * Creates the header of a column, with a button that sorts by it.
 * @type {(label: string, action: string, order: "ascending" | "descending" | false, attributes?: Attributes) => Element}
 */
export const sortHeader = (label, action, order, attributes) => h("th", { ...attributes, "aria-sort": order }, button(label, action));

/**
 * Makes the columns and the field for revisions wide enough for this one. A restored cluster's have 13 digits.
 * @param {string} revision
 */
export const fitRevision = (revision) => document.documentElement.style.setProperty("--revision-digits", String(revision.length));

/** @type {(columns: number, text: string) => Element} */
export const emptyRow = (columns, text) => h("tr", {}, h("td", { class: "empty", colspan: columns }, text));

/**
 * Creates the link of a row in a list. Its tooltip has the label on one line.
 * @type {(id: string, href: string, isCurrent: boolean, label: Child, after?: Child) => Element}
 */
export function rowLink(id, href, isCurrent, label, after) {
  const title = label instanceof Element && (label.textContent ?? "");
  return h("td", {}, h("a", { href, title, "data-id": id, "aria-current": isCurrent && "true" }, label), after);
}

/**
 * Creates the link that closes the details beside a list, which then has the whole width.
 * @param {string} href
 */
export const closeLink = (href) => h("a", { href, class: "close", title: "Close", "aria-label": "Close" }, "×");

/**
 * Makes one row of each list a tab stop. The arrow keys reach the others.
 * @param {ParentNode} root
 */
export function setTabStops(root) {
  for (const list of root.querySelectorAll("table.list")) {
    const links = [...list.querySelectorAll("a")];
    const stop = links.find((it) => it === document.activeElement) ?? links.find((it) => it.ariaCurrent) ?? links[0];
    links.forEach((link) => (link.tabIndex = link === stop ? 0 : -1));
  }
}

/**
 * Hands a file to the browser's downloads.
 * @type {(name: string, parts: BlobPart[]) => void}
 */
export function saveFile(name, parts) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  link.download = name;
  link.click();
  URL.revokeObjectURL(link.href);
}

/**
 * Returns an error as a sentence.
 * @param {unknown} error
 * @param {string} [requirement]  A sentence that names the required permission. It is added if the request was denied.
 */
export function describe(error, requirement) {
  const text = visible(error instanceof Error ? error.message : String(error)).replace(/^etcdserver: (mvcc: )?/, "");
  const sentence = `${text.charAt(0).toUpperCase()}${text.slice(1)}.`;
  return requirement && hasCode(error, Code.DENIED) ? `${sentence} ${requirement}` : sentence;
}
