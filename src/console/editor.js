// Creates, changes and deletes a key. Each write is a transaction that compares the revision that
// the user has seen, so it never overwrites a change unnoticed.
//
// After a conflict, the editor marks the lines that differ, and asks. It also asks before it saves invalid JSON in a key
// that seems to hold JSON. An edit keeps the key's lease, unless the user clears that box or gives a time to live.
// A text whose lines all end with CRLF keeps them. One with mixed endings counts as binary, so that an edit changes no
// other line. Binary values are edited as hex, or with the escapes of keys and searches: `\xNN`, `\n`, `\r`, `\t` and `\\`.
// Ctrl+Enter saves. Escape closes the editor, but only Cancel discards a draft.

import { isCrlf, isText, jsonFault, keyText, read, valuePieces, visible, withLf, write } from "./bytes.js";
import { byId, describe, h, keyLabel, marked, show } from "./dom.js";
import { leaseId, revisionText, size } from "./format.js";
import { call, CallError, Code, hasCode } from "./gateway.js";
import { here, place } from "./place.js";
import { difference, MAX_SHOWN_BYTES } from "./value.js";

/** @import { Bytes, Notation } from "./bytes.js" */
/** @import { KeyValue } from "./gateway.js" */
/** @typedef {"create" | "edit" | "restore" | "delete"} Action */

const TITLES = { create: "New key", edit: "Edit key", restore: "Restore version", delete: "Delete key" };

const dialog = byId("editor", HTMLDialogElement);
const form = byId("editor-form", HTMLFormElement);
const keyInput = byId("editor-key", HTMLInputElement);
const valueInput = byId("editor-value", HTMLTextAreaElement);
const notationInput = byId("editor-notation", HTMLSelectElement);
const ttlInput = byId("editor-ttl", HTMLInputElement);
const keepsLeaseInput = byId("editor-keeps-lease", HTMLInputElement);
const saveButton = byId("editor-save", HTMLButtonElement);
const cancelButton = byId("editor-cancel", HTMLButtonElement);
const fillButton = byId("editor-fill", HTMLButtonElement);

const draft = {
  action: /** @type {Action} */ ("create"),
  notation: /** @type {Notation} */ ("text"),
  /** The lines of the value end with CRLF, which the text area cannot hold. */
  hasCrlf: false,
  /** The version that the write replaces. Without one, the key must not exist. */
  base: /** @type {KeyValue | undefined} */ (undefined),
  /** The base is a version that a write has not expected, and the editor shows it. */
  isInConflict: false,
  /** The version with which the editor opened had a lease. */
  hadLease: false,
  /** The label of the button that writes. */
  label: "",
  /** The value with which the editor opened. */
  former: "",
  /** The user was told that this input is invalid JSON. */
  isWarned: false,
  /** The leases that earlier attempts have granted, with their times to live. */
  leases: /** @type {Map<string, string>} */ (new Map()),
  isChanged: false,
  /** Cancels the write that is under way. */
  saving: /** @type {AbortController | undefined} */ (undefined),
};

/**
 * Returns whether a call that failed with this error may still have had its effect.
 * @param {unknown} error
 */
const isUnsettled = (error) => hasCode(error, Code.UNKNOWN, Code.DEADLINE, Code.UNAVAILABLE);

/** Says what the write does to the key's lease. */
function leaseFate() {
  const lease = draft.base?.lease;
  if (draft.action === "delete") return "";
  if (ttlInput.value.trim()) return " It gets a new lease.";
  if (lease) return keepsLeaseInput.checked ? ` It keeps lease ${leaseId(lease)}.` : ` It leaves lease ${leaseId(lease)}, so it will not expire.`;
  return draft.hadLease ? " It gets no lease, so it will not expire." : "";
}

/** @type {(base: KeyValue | undefined, label: string) => void} */
function setGuard(base, label) {
  Object.assign(draft, { base, label });
  byId("editor-lease", HTMLElement).hidden = !base?.lease || ttlInput.value.trim() !== "";
  const condition = base ? `is still at revision ${revisionText(base.mod_revision)}` : "does not exist";
  show("editor-guard", `Only if the key ${condition}.${leaseFate()}`);
  show(saveButton, label);
}

/** @type {(value: Bytes, notation: Notation) => void} */
function setValue(value, notation) {
  valueInput.value = write(value, notation);
  notationInput.value = draft.notation = notation;
  draft.hasCrlf = isCrlf(value);
  const hints = { text: draft.hasCrlf && "Each line is saved with CRLF.", escaped: "A backslash begins an escape; type \\\\ for a backslash.", hex: "" };
  show("editor-hint", hints[notation]);
}

const readValue = () => read(valueInput.value, draft.notation, draft.hasCrlf);

/** @param {boolean} fills */
function fillWindow(fills) {
  dialog.classList.toggle("full", fills);
  show(fillButton, fills ? "Shrink" : "Fill window");
}

/**
 * Locks the fields during a write. Text that is typed meanwhile would be lost when the editor closes.
 * @param {AbortController | undefined} saving
 */
function setSaving(saving) {
  const isSaving = Boolean(saving);
  draft.saving = saving;
  keyInput.readOnly = isSaving || draft.action !== "create";
  valueInput.readOnly = ttlInput.readOnly = isSaving;
  notationInput.disabled = keepsLeaseInput.disabled = isSaving;
  saveButton.ariaBusy = String(isSaving);
}

/**
 * Opens the editor.
 * @param {{ action: Action, keyText: string, value?: Bytes, base?: KeyValue | undefined, hadLease?: boolean }} start
 */
export function edit({ action, keyText, value = "", base, hadLease = false }) {
  Object.assign(draft, { action, former: value, hadLease, isInConflict: false, isWarned: false, leases: new Map(), isChanged: false });
  ttlInput.value = "";
  // A restored version that never expired must not expire with a later lease.
  keepsLeaseInput.checked = action !== "restore" || hadLease;
  setSaving(undefined);
  show("editor-title", TITLES[action]);
  show("editor-error");
  show("editor-kept");
  show("keys-unsettled");
  showTheirs();
  keyInput.value = visible(keyText);
  byId("editor-fields", HTMLElement).hidden = action === "delete";
  saveButton.classList.toggle("bad", action === "delete");
  setValue(action === "delete" ? "" : value, isText(value) ? "text" : "escaped");
  setGuard(base, action === "delete" ? "Delete" : "Save");
  fillWindow(false);
  dialog.showModal();
  ({ create: keyInput, edit: valueInput, restore: valueInput, delete: cancelButton })[action].focus();
}

/** Shows the other version of a conflict: for a write, the lines in which the draft differs from it. */
function showTheirs() {
  const theirs = draft.isInConflict ? draft.base : undefined;
  dialog.classList.toggle("conflict", Boolean(theirs) && draft.action !== "delete");
  if (!theirs) return show("editor-theirs");

  const [value, revision] = [atob(theirs.value ?? ""), revisionText(theirs.mod_revision)];
  if (draft.action === "delete") {
    const part = value.length > MAX_SHOWN_BYTES ? `, the first ${size(MAX_SHOWN_BYTES)}` : "";
    const pieces = valuePieces((isText(value) ? withLf(value) : value).slice(0, MAX_SHOWN_BYTES), isText(value) ? "text" : "escaped");
    return show("editor-theirs", h("h3", {}, `Value at revision ${revision}${part}`), h("pre", { tabindex: 0 }, marked(pieces)));
  }

  let own;
  try {
    own = readValue();
  } catch {
    // The last difference stays while an escape is half typed.
    return;
  }
  const { rows, isCut } = difference(value, own);
  const title = `${isCut ? "The first changes" : "Changes"} from their revision ${revision} (−) to your text (+)`;
  show("editor-theirs", h("h3", {}, title), h("pre", { id: "editor-changes", tabindex: 0, role: "region", "aria-label": title }, ...rows));
}

/**
 * Reports the version that the write did not expect. The next attempt replaces that one.
 * @param {KeyValue | undefined} theirs
 */
function showConflict(theirs) {
  const { action, base } = draft;
  draft.isInConflict = true;
  setGuard(theirs, !theirs ? "Create again" : action === "delete" ? "Delete anyway" : "Overwrite");
  showTheirs();
  if (!theirs) return show("editor-error", `Nothing was written: the key was deleted meanwhile. You can create it again${base?.lease ? ", without its lease" : ""}.`);

  show("editor-error", `Nothing was ${action === "delete" ? "deleted" : "written"}: the key ${base ? "was changed meanwhile" : "already exists"}.`);
  // A repeated key press must not confirm this.
  if (document.activeElement !== valueInput) (draft.action === "delete" ? cancelButton : valueInput).focus();
}

/** @param {unknown} fault */
function warnOfJson(fault) {
  draft.isWarned = true;
  show("editor-error", "Nothing was written: the value is not valid JSON. ", describe(fault));
  show(saveButton, `${draft.label} anyway`);
  // A repeated key press must not confirm this.
  valueInput.focus();
}

/**
 * Writes the draft, with a new lease if it has a time to live. Key and value are base64.
 * @type {(key: string, value: string, ttl: string, signal: AbortSignal) => Promise<{ isDone: boolean, theirs?: KeyValue }>}
 */
async function commit(key, value, ttl, signal) {
  const { action, base, leases } = draft;
  const keepsLease = keepsLeaseInput.checked;
  const lease = ttl ? (await call("lease/grant", { TTL: ttl }, signal)).ID : undefined;
  if (lease) leases.set(lease, ttl);
  // A revocation deletes the lease's keys, so it follows only a certain failure. If it fails, the lease expires.
  const revoke = () => lease && call("lease/revoke", { ID: lease }).catch(() => {});
  const txn = {
    compare: [{ key, target: "MOD", result: "EQUAL", mod_revision: base?.mod_revision ?? "0" }],
    success: [action === "delete" ? { request_delete_range: { key } } : { request_put: { key, value, lease, ignore_lease: Boolean(base) && keepsLease && !lease } }],
    failure: [{ request_range: { key } }],
  };
  const { succeeded, responses } = await call("kv/txn", txn, signal).catch(async (error) => {
    if (error instanceof CallError && !isUnsettled(error)) await revoke();
    throw error;
  });
  if (succeeded) return { isDone: true };
  const theirs = responses?.[0]?.response_range?.kvs?.[0];
  if (theirs?.lease !== lease) await revoke();
  // The key may be as wanted already, through an earlier attempt whose response was lost.
  const hasWantedLease = ttl ? leases.get(theirs?.lease ?? "") === ttl : keepsLease || !theirs?.lease;
  const isSame = theirs !== undefined && (theirs.value ?? "") === value && hasWantedLease;
  return { isDone: action === "delete" ? !theirs : isSame, theirs };
}

/** @param {AbortSignal} signal */
async function save(signal) {
  const [key, value, ttl] = [read(keyInput.value, "escaped"), readValue(), ttlInput.value.trim()];
  if (!key) throw new SyntaxError("the key is empty; type one");
  if (!/^([1-9]\d{0,9})?$/.test(ttl)) throw new SyntaxError("the time to live is invalid; type whole seconds, such as 60, or nothing");
  const fault = draft.action !== "delete" && !draft.isWarned && jsonFault(key, value, draft.former);
  if (fault) return warnOfJson(fault);
  const { isDone, theirs } = await commit(btoa(key), btoa(value), ttl, signal);
  signal.throwIfAborted();
  if (!isDone) return showConflict(theirs);
  dialog.close();
  if (place().view === "keys") location.hash = here({ key: keyText(key), at: "", versus: "", revision: "" });
}

form.addEventListener("submit", async (event) => {
  event.preventDefault();
  if (draft.saving) return;
  const saving = new AbortController();
  setSaving(saving);
  show("editor-error");
  show("editor-kept");
  try {
    await save(saving.signal);
  } catch (error) {
    // The editor may have another draft by now.
    if (saving.signal.aborted) return;
    show("editor-error", describe(error), isUnsettled(error) && " The write may have been applied. It is safe to try again.");
  }
  setSaving(undefined);
});

form.addEventListener("input", () => {
  Object.assign(draft, { isChanged: true, isWarned: false });
  show("editor-kept");
  setGuard(draft.base, draft.label);
  showTheirs();
});

// A conflict with one key says nothing about another.
keyInput.addEventListener("input", () => {
  draft.isInConflict = false;
  show("editor-error");
  setGuard(undefined, "Save");
});

notationInput.addEventListener("change", () => {
  try {
    setValue(readValue(), /** @type {Notation} */ (notationInput.value));
    show("editor-error");
  } catch (error) {
    notationInput.value = draft.notation;
    show("editor-error", describe(error));
  }
});

fillButton.addEventListener("click", () => {
  fillWindow(!dialog.classList.contains("full"));
  valueInput.focus();
});

/**
 * Keeps the editor open if it has an unsaved draft. The focus stays, since further typing would press a focused button.
 * @param {Event} event
 */
function keepDraft(event) {
  if (!draft.isChanged && !draft.saving) return;
  event.preventDefault();
  show("editor-kept", draft.saving ? "The write is under way. To stop waiting for it, choose Cancel." : "Your changes are not saved. To discard them, choose Cancel.");
}

// A browser lets a page refuse only the first of several requests to close, but each Escape.
dialog.addEventListener("cancel", keepDraft);
dialog.addEventListener("keydown", (event) => {
  if (event.key === "Escape") return keepDraft(event);
  if (event.key !== "Enter" || event.isComposing) return;

  if (event.ctrlKey || event.metaKey) {
    event.preventDefault();
    if (!event.repeat) form.requestSubmit();
  } else if (event.target === keyInput) {
    event.preventDefault();
    valueInput.focus();
  }
});

// The second click of a double click must not confirm a conflict or a warning.
saveButton.addEventListener("click", (event) => event.detail > 1 && event.preventDefault());
cancelButton.addEventListener("click", () => {
  if (draft.saving) {
    draft.saving.abort();
    show("keys-unsettled", "The write to ", keyLabel(read(keyInput.value, "escaped")), " was cancelled before its answer. It may have been applied, or may still be.");
  }
  dialog.close();
});
addEventListener("beforeunload", (event) => dialog.open && draft.isChanged && event.preventDefault());
