// Downloads a backup. Its parts go to blobs as they arrive, and the browser keeps large ones on disk.

import { toArray } from "./bytes.js";
import { byId, describe, h, saveFile, show } from "./dom.js";
import { count, size } from "./format.js";
import { call, stream } from "./gateway.js";

/** The bytes that the page collects for one blob. */
const BLOB_BYTES = 8 << 20;
/** The last message of a backup is its SHA-256. */
const DIGEST_BYTES = 32;
/** The format of etcd is larger, and needs memory on the member. The page takes any store format. */
const HEADERS = { "Mokv-Backup-Format": "mokv", "Mokv-Store-Format": "255" };

const button = byId("backup", HTMLButtonElement);
const cancelButton = byId("backup-cancel", HTMLButtonElement);

/** @type {AbortController | undefined} */
let running;

/** @type {(tone: string, ...text: (Node | string)[]) => void} */
const showState = (tone, ...text) => show("backup-state", h("p", { class: `notice ${tone}` }, ...text));

/** @param {AbortSignal} signal */
async function download(signal) {
  /** @type {Blob[]} */
  const blobs = [];
  /** @type {Uint8Array<ArrayBuffer>[]} */
  const parts = [];
  let [bytes, storedBytes, lastBytes, revision] = [0, 0, 0, "0"];
  showState("accent", "Waiting for the backup.");
  // A member that answers a linearizable read has every acknowledged write.
  await call("kv/range", { key: btoa("\0"), count_only: true }, signal);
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
  const name = `backup-${new Date().toISOString().replace(/[-:]|\.\d+/g, "")}-${revision}.mokv`;
  saveFile(name, [...blobs, ...parts]);
  showState("good", `The backup has revision ${count(revision)} and ${size(bytes)}. Verify it with `, h("code", {}, `mokv snapshot status ${name}`));
}

function showButtons() {
  if (document.activeElement === cancelButton) button.focus();
  cancelButton.hidden = !running;
  button.ariaDisabled = String(Boolean(running));
}

export function offerBackup() {
  cancelButton.addEventListener("click", () => running?.abort());
  button.addEventListener("click", async (event) => {
    // A small backup is complete before the second click of a double click.
    if (running || event.detail > 1) return;
    const { signal } = (running = new AbortController());
    showButtons();
    try {
      await download(signal);
    } catch (error) {
      showState(signal.aborted ? "accent" : "bad", `No backup was saved. ${signal.aborted ? "" : describe(error)}`);
    }
    running = undefined;
    showButtons();
  });
}
