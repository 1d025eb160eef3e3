// Adds limits and remedies to the errors of reads and writes. The gateway sends etcd's messages, most of which have neither.

import { int, revisionText, size } from "./format.js";
import { call, CallError, Code, hasCode } from "./gateway.js";
import { missingPermissions } from "./session.js";

/** @import { Bytes } from "./bytes.js" */

/**
 * Adds the available revisions to the error of a read at a compacted or future revision. Returns other errors unchanged.
 * @type {(error: unknown, signal: AbortSignal) => Promise<unknown>}
 */
export async function explainRead(error, signal) {
  if (!hasCode(error, Code.OUT_OF_RANGE)) return error;
  const overview = await call("mokv/overview", {}, signal).catch(() => undefined);
  if (!overview) return error;

  const oldest = revisionText(int(overview.compacted_revision) || 1n);
  const message = String(error).includes("compacted")
    ? `this revision has been compacted. Choose revision ${oldest} or later, or restore older data from a backup or an archive`
    : `this revision does not exist yet. Choose revision ${revisionText(overview.revision)} or earlier`;
  return new CallError(Code.OUT_OF_RANGE, message);
}

/**
 * Adds the limit and a remedy to the error of a rejected write, or the permission that is missing.
 * @type {(error: unknown, write: { key: Bytes, value: Bytes }, signal: AbortSignal) => Promise<unknown>}
 */
export async function explainWrite(error, { key, value }, signal) {
  if (!(error instanceof CallError)) return error;
  const { code, message } = error;

  if (code === Code.DENIED) {
    const missing = await missingPermissions(key, signal).catch(() => []);
    const cause = missing.length ? `: your roles do not allow you to ${missing.join(" or ")} this key` : "";
    return new CallError(code, `permission denied${cause}. The console requires both read and write permission, because it checks for conflicting changes`);
  }

  if (/request is too large|message larger than max/.test(message)) {
    const cause = `the request exceeds max-request-bytes (1.5 MiB by default): the key and value take ${size(key.length + value.length)}`;
    return new CallError(code, `${cause}. Shorten the value, split it across several keys, or raise the limit on all members`);
  }
  if (/key of \d+ bytes is too long/.test(message)) return new CallError(code, `${message}. Choose a shorter key`);

  const keepDraft = "To delete keys without losing your text, choose Keep draft";
  if (message.includes("database space exceeded")) {
    return new CallError(code, `the cluster has reached its memory, disk or storage limit. Delete keys, or raise the limit that the banner reports. ${keepDraft}`);
  }
  return message.startsWith("prefix quota exceeded") ? new CallError(code, `${message}. ${keepDraft}`) : error;
}
