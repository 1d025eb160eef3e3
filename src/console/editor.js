// Creates, changes and deletes a key in a dialog.
//
// After a conflict, the editor marks the lines that differ, and asks. It also asks before it saves invalid JSON in a key
// that seems to hold JSON. Only the button confirms either question. An edit keeps the key's lease, and so its expiry time,
// unless the user clears that box or enters a time to live.
// A text whose lines all end with CRLF keeps them. One with mixed endings counts as binary, so that an edit changes no
// other line. Binary values are edited as hex, or with the escapes of keys and searches: `\xNN`, `\n`, `\r`, `\t` and `\\`.
// Ctrl+Enter saves. Escape closes the editor, but only Cancel discards a draft. Keep draft sets it aside.

import { isCrlf, isText, jsonFault, read, valuePieces, visible, withLf, write } from "./bytes.js";
import { commit, isUnsettled, readTtl } from "./commit.js";
import { byId, describe, h, keyLabel, marked, show } from "./dom.js";
import { addDraft, hasDrafts } from "./drafts.js";
import { explainWrite } from "./errors.js";
import { duration, leaseId, revisionText, size } from "./format.js";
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
const keepButton = byId("editor-keep", HTMLButtonElement);
const fillButton = byId("editor-fill", HTMLButtonElement);

const draft = {
  action: /** @type {Action} */ ("create"),
  notation: /** @type {Notation} */ ("text"),
  /** The lines of the value end with CRLF, which the text area cannot hold. */
  hasCrlf: false,
  /** The version that the write replaces. Without one, the key must not exist. */
  base: /** @type {KeyValue | undefined} */ (undefined),
  /** The message about the last conflict, after which the base is the version that the write did not expect. */
  conflict: "",
  /** The lease of the version with which the editor opened. */
  lease: "",
  /** The seconds of that version's own TTL, if it has one. */
  ttl: "",
  /** The label of the button that writes. */
  label: "",
  /** The value with which the editor opened. */
  former: "",
  /** The user was told that this input is invalid JSON. */
  isWarned: false,
  isChanged: false,
};

/**
 * The write that is in progress. Once it is done, the editor waits until the page shows its result.
 * @type {{ cancel: AbortController, isDone: boolean } | undefined}
 */
let saving;

/** @type {(key: Bytes, isDone: boolean) => Promise<void>} */
let showWritten = async () => {};

/**
 * Sets the function that shows the current state of a key after a write, or after one that may have found or left it changed.
 * @param {typeof showWritten} handle
 */
export function onWrite(handle) {
  showWritten = handle;
}

/** Describes what the write does to the key's expiry. */
function expiryText() {
  const lease = draft.base?.lease;
  if (draft.action === "delete") return "";
  if (ttlInput.value.trim()) return " Its time to live starts when you save.";
  if (!lease) return draft.lease ? " It gets no lease, so it will not expire." : "";

  const name = lease === draft.lease && draft.ttl ? `its TTL of ${duration(Number(draft.ttl))}` : `lease ${leaseId(lease)}`;
  return keepsLeaseInput.checked ? ` It keeps ${name} and its expiry time.` : ` It loses ${name}, so it will not expire.`;
}

/** @type {(base: KeyValue | undefined, label: string) => void} */
function setGuard(base, label) {
  Object.assign(draft, { base, label });
  byId("editor-lease", HTMLElement).hidden = !base?.lease || ttlInput.value.trim() !== "";
  const condition = base ? `is still at revision ${revisionText(base.mod_revision)}` : "does not exist";
  show("editor-guard", `Applies only if the key ${condition}.${expiryText()}`);
  show(saveButton, label);
}

function showNotation() {
  const hints = { text: draft.hasCrlf && "Each line is saved with CRLF.", escaped: "A backslash starts an escape sequence; type \\\\ for a backslash.", hex: "" };
  notationInput.value = draft.notation;
  show("editor-hint", hints[draft.notation]);
}

/** @type {(value: Bytes, notation: Notation) => void} */
function setValue(value, notation) {
  valueInput.value = write(value, notation);
  Object.assign(draft, { notation, hasCrlf: isCrlf(value) });
  showNotation();
}

const readValue = () => read(valueInput.value, draft.notation, draft.hasCrlf);

/** @param {boolean} fills */
function fillWindow(fills) {
  dialog.classList.toggle("full", fills);
  show(fillButton, fills ? "Shrink" : "Fill window");
}

/**
 * Locks the fields during a write. Text that is typed meanwhile would be lost when the editor closes.
 * @param {typeof saving} state
 */
function setSaving(state) {
  const isSaving = Boolean(state);
  saving = state;
  keyInput.readOnly = isSaving || draft.action !== "create";
  valueInput.readOnly = ttlInput.readOnly = isSaving;
  notationInput.disabled = keepsLeaseInput.disabled = keepButton.disabled = isSaving;
  saveButton.ariaBusy = String(isSaving);
  show(cancelButton, state?.isDone ? "Close" : "Cancel");
}

/** Opens the dialog for the draft, whose fields are already filled in. */
function openDialog() {
  const { action } = draft;
  saving?.cancel.abort();
  setSaving(undefined);

  show("editor-title", TITLES[action]);
  show("editor-error", draft.conflict);
  show("editor-kept");
  show("keys-unsettled");
  showNotation();
  showTheirs();
  setGuard(draft.base, draft.label);
  byId("editor-fields", HTMLElement).hidden = keepButton.hidden = action === "delete";
  saveButton.classList.toggle("bad", action === "delete");
  fillWindow(false);

  dialog.showModal();
  ({ create: keyInput, edit: valueInput, restore: valueInput, delete: cancelButton })[action].focus();
}

/**
 * Opens the editor. The value, the lease and the TTL are those of the version that the user has chosen.
 * @param {{ action: Action, keyText: string, value?: Bytes, base?: KeyValue, lease?: string, ttl?: string }} start
 */
export function edit({ action, keyText, value = "", base, lease = "", ttl = "" }) {
  const label = action === "delete" ? "Delete" : "Save";
  Object.assign(draft, { action, base, label, former: value, lease, ttl, conflict: "", isWarned: false, isChanged: false });
  keyInput.value = visible(keyText);
  setValue(action === "delete" ? "" : value, isText(value) ? "text" : "escaped");

  // A restored version that had its own TTL must expire again, and one that never expired must not take a later lease.
  ttlInput.value = lease === base?.lease ? "" : ttl;
  keepsLeaseInput.checked = action !== "restore" || lease !== "";
  openDialog();
}

/** Closes the editor, and lists the draft so that the user can resume it. It still compares the same revision then. */
function setDraftAside() {
  const state = { ...draft, isWarned: false, isChanged: true };
  const texts = [keyInput, valueInput, ttlInput].map((input) => ({ input, text: input.value }));
  const keepsLease = keepsLeaseInput.checked;
  addDraft(keyInput.value, () => {
    Object.assign(draft, state);
    for (const { input, text } of texts) input.value = text;
    keepsLeaseInput.checked = keepsLease;
    openDialog();
  });
  dialog.close();
}

/** Shows the other version of a conflict: for a write, the lines in which the draft differs from it. */
function showTheirs() {
  const theirs = draft.conflict ? draft.base : undefined;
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
  const title = `${isCut ? "The first changes" : "Changes"} from the stored revision ${revision} (−) to your text (+)`;
  show("editor-theirs", h("h3", {}, title), h("pre", { id: "editor-changes", tabindex: 0, role: "region", "aria-label": title }, ...rows));
}

/**
 * Reports the version that the write did not expect. The next attempt replaces that one.
 * @param {KeyValue | undefined} theirs
 */
function showConflict(theirs) {
  const { action, base } = draft;
  // A key that has expired during the edit must not return as a permanent one.
  if (!theirs && keepsLeaseInput.checked) ttlInput.value ||= draft.ttl;

  const missing = `${base?.lease ? "has expired or " : ""}was deleted in the meantime. You can create it again`;
  const cause = !theirs ? missing : base ? "was changed in the meantime" : "already exists";
  draft.conflict = `Nothing was ${action === "delete" ? "deleted" : "written"}: the key ${cause}.`;
  show("editor-error", draft.conflict);
  setGuard(theirs, !theirs ? "Create again" : action === "delete" ? "Delete anyway" : "Overwrite");
  showTheirs();

  // A repeated key press must not confirm this.
  (action === "delete" ? cancelButton : valueInput).focus();
  byId("editor-theirs", Element).scrollIntoView({ block: "nearest" });
}

/** @param {unknown} fault */
function warnOfJson(fault) {
  draft.isWarned = true;
  show("editor-error", "Nothing was written: the value is not valid JSON. ", describe(fault));
  show(saveButton, `${draft.label} anyway`);
  // A repeated key press must not confirm this.
  valueInput.focus();
}

/** @param {AbortController} cancel */
async function save(cancel) {
  const { signal } = cancel;
  const [key, value, ttl] = [read(keyInput.value, "escaped"), readValue(), readTtl(ttlInput.value)];
  const isDelete = draft.action === "delete";
  if (!key) throw new SyntaxError("the key is empty; enter one");
  const fault = !isDelete && !draft.isWarned && jsonFault(key, value, draft.former);
  if (fault) return warnOfJson(fault);

  const change = { key, value, ttl, isDelete, base: draft.base, keepsLease: keepsLeaseInput.checked };
  const { isDone, theirs } = await commit(change, signal).catch(async (error) => {
    if (signal.aborted || isUnsettled(error)) void showWritten(key, false);
    throw await explainWrite(error, change, signal);
  });
  signal.throwIfAborted();
  if (!isDone) {
    void showWritten(key, false);
    return showConflict(theirs);
  }

  // The dialog stays open until the page is current. Otherwise the next edit could start from the old value.
  draft.isChanged = false;
  setSaving({ cancel, isDone });
  show(saveButton, isDelete ? "Deleted" : "Saved");
  await showWritten(key, true);
  signal.throwIfAborted();
  dialog.close();
}

form.addEventListener("submit", async (event) => {
  event.preventDefault();
  if (saving) return;
  const cancel = new AbortController();
  setSaving({ cancel, isDone: false });
  show("editor-error");
  show("editor-kept");
  try {
    await save(cancel);
  } catch (error) {
    // The editor may have another draft by now.
    if (cancel.signal.aborted) return;
    show("editor-error", describe(error), isUnsettled(error) && " The write may have been applied. It is safe to retry.");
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
  draft.conflict = "";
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
function preventClose(event) {
  if (saving ? saving.isDone : !draft.isChanged) return;
  event.preventDefault();
  const unsaved = "Your changes are not saved. Choose Keep draft to continue later, or Cancel to discard them.";
  show("editor-kept", saving ? "The write is in progress. To stop waiting for it, choose Cancel." : unsaved);
}

/** Saves from the keyboard, unless the editor has asked a question. The user may not have noticed it yet. */
function saveByKey() {
  if (saving) return;
  if (draft.conflict || draft.isWarned) show("editor-kept", `To confirm, choose ${saveButton.textContent}.`);
  else form.requestSubmit();
}

// A browser lets a page refuse only the first of several requests to close, but each Escape.
dialog.addEventListener("cancel", preventClose);
dialog.addEventListener("keydown", (event) => {
  if (event.key === "Escape") return preventClose(event);
  if (event.key !== "Enter" || event.isComposing) return;

  // Enter in any input would otherwise submit the form.
  const isShortcut = event.ctrlKey || event.metaKey;
  if (!isShortcut && !(event.target instanceof HTMLInputElement)) return;
  event.preventDefault();
  if (!isShortcut && event.target === keyInput) valueInput.focus();
  else if (!event.repeat) saveByKey();
});

// The second click of a double click must not confirm a conflict or a warning.
saveButton.addEventListener("click", (event) => event.detail > 1 && event.preventDefault());
keepButton.addEventListener("click", () => {
  try {
    setDraftAside();
  } catch (error) {
    show("editor-kept", describe(error));
  }
});
cancelButton.addEventListener("click", () => {
  if (saving?.isDone === false) {
    saving.cancel.abort();
    show("keys-unsettled", "The write to ", keyLabel(read(keyInput.value, "escaped")), " was cancelled before the response arrived. It may have been applied, or may still be applied.");
  }
  dialog.close();
});

// The page is hidden once its user has signed out, and must then unload without a question.
addEventListener("beforeunload", (event) => !document.body.hidden && (hasDrafts() || (dialog.open && draft.isChanged)) && event.preventDefault());
