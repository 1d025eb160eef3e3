// Writes or deletes a key in a transaction that compares the revision that the user has seen, so that no change is
// overwritten unnoticed.

import { readKeyTtl } from "./expiry.js";
import { count, int } from "./format.js";
import { call, CallError, Code, hasCode } from "./gateway.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { KeyValue, TxnResponse } from "./gateway.js" */
/**
 * @typedef {object} Write
 * @property {Bytes} key
 * @property {Bytes} value
 * @property {boolean} isDelete
 * @property {KeyValue | undefined} base  The version that the write replaces. Without one, the key must not exist.
 * @property {string} ttl  The new time to live in seconds, or empty.
 * @property {boolean} keepsLease  Applies only without a new time to live.
 */

/** The server's limit, in seconds. */
const MAX_TTL = 9_000_000_000n;

/**
 * Returns whether a request that failed with this error may still have been applied.
 * @param {unknown} error
 */
export const isUnsettled = (error) => hasCode(error, Code.UNKNOWN, Code.DEADLINE, Code.UNAVAILABLE);

/**
 * Validates a time to live that the user has typed, and returns it without white space.
 * @param {string} text
 */
export function readTtl(text) {
  const ttl = text.trim();
  if (/^([1-9]\d*)?$/.test(ttl) && int(ttl) <= MAX_TTL) return ttl;
  throw new SyntaxError(`the time to live must be a whole number of seconds from 1 to ${count(MAX_TTL)}. Leave it empty to set none`);
}

/** @type {(write: Write, expiry: { ttl?: string, lease?: string, ignore_lease?: boolean }) => object} */
function transaction(write, expiry) {
  const key = btoa(write.key);
  return {
    compare: [{ key, target: "MOD", result: "EQUAL", mod_revision: write.base?.mod_revision ?? "0" }],
    success: [write.isDelete ? { request_delete_range: { key } } : { request_put: { key, value: btoa(write.value), ...expiry } }],
    failure: [{ request_range: { key } }],
  };
}

/**
 * Puts a key with an ordinary lease, which is the only way to set a time to live until an upgrade is finalized.
 * @type {(write: Write, signal: AbortSignal) => Promise<TxnResponse>}
 */
async function putWithLease(write, signal) {
  const { ID } = await call("lease/grant", { TTL: write.ttl }, signal);
  // A revocation deletes the lease's keys, so it follows only a definite failure. If it fails, the lease expires.
  const revoke = () => call("lease/revoke", { ID }).catch(() => {});
  try {
    const response = await call("kv/txn", transaction(write, { lease: ID }), signal);
    if (!response.succeeded && conflictOf(response)?.lease !== ID) await revoke();
    return response;
  } catch (error) {
    if (error instanceof CallError && !isUnsettled(error)) await revoke();
    throw error;
  }
}

/** @type {(write: Write, signal: AbortSignal) => Promise<TxnResponse>} */
async function send(write, signal) {
  if (!write.ttl) return call("kv/txn", transaction(write, { ignore_lease: Boolean(write.base) && write.keepsLease }), signal);
  try {
    return await call("mokv/txn", transaction(write, { ttl: write.ttl }), signal);
  } catch (error) {
    if (!hasCode(error, Code.PRECONDITION)) throw error;
    return putWithLease(write, signal);
  }
}

/** @param {TxnResponse} response */
const conflictOf = (response) => response.responses?.[0]?.response_range?.kvs?.[0];

/**
 * Returns whether the key is already as the write would leave it, as after an attempt whose response was lost.
 * @type {(write: Write, current: KeyValue | undefined, signal: AbortSignal) => Promise<boolean>}
 */
async function isApplied({ value, isDelete, ttl, keepsLease }, current, signal) {
  if (isDelete) return !current;
  if (!current || atob(current.value ?? "") !== value) return false;
  if (!ttl) return keepsLease || !current.lease;
  return current.lease !== undefined && (await readKeyTtl(current.lease, signal)) === ttl;
}

/**
 * Applies a write. After a conflict, `theirs` is the key's current version, if the key exists.
 * @type {(write: Write, signal: AbortSignal) => Promise<{ isDone: boolean, theirs?: KeyValue }>}
 */
export async function commit(write, signal) {
  const response = await send(write, signal);
  if (response.succeeded) return { isDone: true };
  const theirs = conflictOf(response);
  return { isDone: await isApplied(write, theirs, signal), theirs };
}
