// Lists the drafts that the user has set aside, for example to delete other keys first. They exist only in this page's memory.

import { visible } from "./bytes.js";
import { button, h, onAction, show } from "./dom.js";

const MAX_DRAFTS = 10;

/** @type {{ keyText: string, resume: () => void }[]} */
const drafts = [];

function showDrafts() {
  const rows = drafts.map(({ keyText }, at) =>
    h(
      "p",
      { class: "notice warn row" },
      h("span", { class: "grow" }, "Unsaved draft: ", h("span", { class: "bytes" }, visible(keyText))),
      button("Discard", `discard ${at}`),
      button("Resume", `resume ${at}`),
    ),
  );
  show("keys-drafts", ...rows);
}

export const hasDrafts = () => drafts.length > 0;

/**
 * Adds a draft to the list. Throws if the list is full.
 * @param {string} keyText
 * @param {() => void} resume  Opens the draft in the editor.
 */
export function addDraft(keyText, resume) {
  if (drafts.length >= MAX_DRAFTS) throw new RangeError(`the console keeps at most ${MAX_DRAFTS} drafts. Save this one, or copy its text`);
  drafts.push({ keyText, resume });
  showDrafts();
}

onAction("keys-drafts", (action, event) => {
  // The second click of a double click would discard the draft that has moved up.
  if (event.detail > 1) return;
  const [verb, at] = action.split(" ");
  const [draft] = drafts.splice(Number(at), 1);
  showDrafts();
  if (verb === "resume") draft?.resume();
});
