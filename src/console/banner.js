// Shows the state of the cluster above every view, and the remedies that it links to.

import { byId, h, show } from "./dom.js";
import { address, place } from "./place.js";

/** @import { Child } from "./dom.js" */
/** @import { Finding } from "./health.js" */

/** @param {string} topic */
const remedyLink = (topic) => h("a", { href: address("help", { topic }) }, "What to do");

/** @type {(tone: string, label: Child, state: "" | "leaderless" | "disconnected", rows: Element[]) => void} */
function showState(tone, label, state, rows) {
  byId("connection", Element).className = `state ${tone}`;
  document.body.className = state;
  show("connection", label);
  show("banner", ...rows);
}

/**
 * @param {Child} label  The name of the page's member.
 * @param {Finding[]} findings  The grave ones first.
 */
export function showFindings(label, findings) {
  const rows = findings.map(({ tone, title, text, topic }) =>
    h("p", { class: `notice ${tone}` }, h("b", {}, title), ` ${text} `, remedyLink(topic)),
  );
  showState(findings[0]?.tone ?? "good", label, findings.some((it) => it.topic === "quorum") ? "leaderless" : "", rows);
}

/**
 * Marks all data on the page as old.
 * @type {(text: string, others: Child[]) => void}
 */
export function showDisconnected(text, others) {
  const row = h("p", { class: "notice bad" }, text, remedyLink("disconnected"), others.length > 0 && " Other members:", ...others);
  showState("bad", "disconnected", "disconnected", [row]);
}

/** Marks the remedy that the address names. */
export function showRemedies() {
  for (const section of byId("help", Element).querySelectorAll("article")) {
    section.ariaCurrent = section.dataset.topic === place().settings.topic ? "true" : null;
    if (!section.ariaCurrent) continue;
    section.tabIndex = -1;
    section.focus();
  }
}
