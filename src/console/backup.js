// Downloads a backup. Its parts go to blobs as they arrive, and the browser keeps large ones on disk.

import { toArray } from "./bytes.js";
import { byId, describe, h, saveFile, show } from "./dom.js";
import { revisionText, size } from "./format.js";
import { call, stream } from "./gateway.js";

/** The bytes that the page collects for one blob. */
const BLOB_BYTES = 8 << 20;
/** The last message of a backup is its SHA-256. */
const DIGEST_BYTES = 32;
/** The format of etcd is larger, and needs memory on the member. The page takes any store format. */
const HEADERS = { "Mokv-Backup-Format": "mokv", "Mokv-Store-Format": "255" };

const button = byId("backup", HTMLButtonElement);
const staleButton = byId("backup-stale", HTMLButtonElement);
const cancelButton = byId("backup-cancel", HTMLButtonElement);

/** @type {AbortController | undefined} */
let running;

/** @type {(tone: string, ...text: (Node | string)[]) => void} */
const showState = (tone, ...text) => show("backup-state", h("p", { class: `notice ${tone}` }, ...text));

/** @type {(isStale: boolean, signal: AbortSignal) => Promise<void>} */
async function download(isStale, signal) {
  /** @type {Blob[]} */
  const blobs = [];
  /** @type {Uint8Array<ArrayBuffer>[]} */
  const parts = [];
  let [bytes, storedBytes, lastBytes, revision] = [0, 0, 0, "0"];
  showState("accent", "Waiting for the backup.");
  // A member that answers a linearizable read has every acknowledged write.
  await call("kv/range", { key: btoa("\0"), count_only: true, serializable: isStale }, signal);
  for await (const message of stream("maintenance/snapshot", HEADERS, signal)) {
    const part = toArray(atob(message.blob ?? ""));
    parts.push(part);
    [bytes, lastBytes, revision] = [bytes + part.length, part.length, message.header?.revision ?? revision];
    if (bytes - storedBytes < BLOB_BYTES) continue;
    blobs.push(new Blob(parts.splice(0)));
    storedBytes = bytes;
    const bar = h("progress", { value: bytes, max: bytes + Number(message.remaining_bytes ?? 0), "aria-hidden": "true" });
    showState("accent", bar, h("span", {}, `Received ${size(bytes)}.`));
  }
  if (lastBytes !== DIGEST_BYTES) throw new Error("the backup ended before its checksum");
  const name = `backup-${new Date().toISOString().replace(/[-:]|\.\d+/g, "")}-${revision}${isStale ? "-stale" : ""}.mokv`;
  saveFile(name, [...blobs, ...parts]);
  const caveat = isStale ? " It may be missing acknowledged writes." : "";
  showState(isStale ? "warn" : "good", `Saved a backup of ${size(bytes)} at revision ${revisionText(revision)}.${caveat} Verify it with `, h("code", {}, `mokv snapshot status ${name}`));
}

function showButtons() {
  if (document.activeElement === cancelButton) button.focus();
  cancelButton.hidden = !running;
  button.ariaDisabled = staleButton.ariaDisabled = String(Boolean(running));
}

/** @param {MouseEvent} event */
async function backUp(event) {
  // A small backup is complete before the second click of a double click.
  if (running || event.detail > 1) return;
  const isStale = event.currentTarget === staleButton;
  const { signal } = (running = new AbortController());
  showButtons();
  try {
    await download(isStale, signal);
  } catch (error) {
    // The style sheet shows an offer only while there is no leader.
    const remedy = isStale
      ? " If this member has restarted, stop it and run mokv snapshot save FILE --data-dir=DIR."
      : " Without a quorum, choose Download stale backup.";
    if (signal.aborted) showState("accent", "No backup was saved. ");
    else showState("bad", `No backup was saved. ${describe(error)}`, h("span", { class: "offer" }, remedy));
  }
  running = undefined;
  showButtons();
}

export function offerBackup() {
  cancelButton.addEventListener("click", () => running?.abort());
  button.addEventListener("click", backUp);
  staleButton.addEventListener("click", backUp);
}
