// Shows the state of the cluster above every view, and the remedies that it links to.

import { byId, h, show } from "./dom.js";
import { address, place } from "./place.js";

/** @import { Child } from "./dom.js" */
/** @import { Finding } from "./health.js" */

/** @type {(tone: string, label: Child, isLeaderless: boolean, rows: Element[]) => void} */
function showState(tone, label, isLeaderless, rows) {
  byId("connection", Element).className = `state ${tone}`;
  document.body.classList.toggle("leaderless", isLeaderless);
  show("connection", label);
  show("banner", ...rows);
}

/**
 * @param {Child} label  The name of the page's member.
 * @param {Finding[]} findings  The grave ones first.
 */
export function showFindings(label, findings) {
  const rows = findings.map(({ tone, title, text, topic }) =>
    h("p", { class: `notice ${tone}` }, h("b", {}, title), ` ${text} `, h("a", { href: address("help", { topic }) }, "What to do")),
  );
  showState(findings[0]?.tone ?? "good", label, findings.some((it) => it.topic === "quorum"), rows);
}

/** @param {Child[]} text */
export function showDisconnected(...text) {
  showState("bad", "disconnected", false, [h("p", { class: "notice bad" }, ...text)]);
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
