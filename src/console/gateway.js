// Calls the JSON gateway of the member that served the page.

import { toFields } from "./ranges.js";

/** @import { Int64 } from "./format.js" */
/** @import { KeyRange } from "./ranges.js" */

/**
 * @typedef {{ key: string, value?: string, create_revision: string, mod_revision: string, version: string,
 *   lease?: Int64 }} KeyValue
 * @typedef {{ header: { revision: string }, kvs?: KeyValue[], count?: Int64, more?: boolean }} RangeResponse
 * @typedef {{ max_us: string, reads?: Int64, writes?: Int64 }} Bucket
 * @typedef {{ version: string, role: string, alarms?: string[], applied_index?: Int64, memory_bytes?: Int64,
 *   max_memory_bytes?: Int64, uptime_ms?: Int64, calls?: Bucket[], slow_disk_ms?: Int64, slow_link_ms?: Int64,
 *   slow_peer_id?: string, data_bytes?: Int64, disk_bytes?: Int64, free_disk_bytes?: Int64, unready?: string,
 *   certificate_warnings?: string[], exceeds_quota?: boolean }} Report
 * @typedef {{ node_id: string, name: string, client_url?: string, is_voter?: boolean, report?: Report,
 *   progress?: { match_index?: Int64, silent_ms?: Int64 } }} Member
 * @typedef {{ cluster_id?: string, node_id: string, leader_id?: string, term?: Int64, revision?: Int64,
 *   compacted_revision?: Int64, keys?: Int64, leases?: Int64, members?: Member[], recovering?: boolean,
 *   size_bytes?: Int64 }} Overview
 * @typedef {{ name: string, is_folder?: boolean, keys: string, size_bytes: string, create_revision?: Int64,
 *   mod_revision?: Int64, lease?: Int64, value?: string, memory_bytes?: Int64 }} Entry
 * @typedef {{ calls?: number, bytes?: number, seconds?: number, errors?: number }} Load
 * @typedef {{ member?: string, address?: string, user?: string, agent?: string, method?: string, key?: string,
 *   range_end?: string }} TopCall
 * @typedef {{ name?: string, rates?: Load, example?: TopCall }} TopRow
 * @typedef {{ call?: TopCall, behind_revisions?: Int64 }} TopWatch
 * @typedef {{ counted_ms?: Int64, total?: Load, clients?: TopRow[], prefixes?: TopRow[], keys?: TopRow[],
 *   watches?: TopWatch[], watch_count?: Int64, missing_members?: string[] }} Top
 * @typedef {{ permType?: string, key?: string, range_end?: string }} Permission
 * @typedef {{ id: string, granted_ttl?: Int64, left_ms?: Int64, keys?: number, first_key?: string, user?: string }} Lease
 * @typedef {{ prefix: string, size_bytes?: Int64, quota_bytes: string }} Quota
 * @typedef {{ succeeded?: boolean, responses?: { response_range?: RangeResponse }[] }} TxnResponse
 * @typedef {{ granted_ttl?: Int64, remaining_ms?: Int64, belongs_to_key?: boolean }} LeaseTtl
 * @typedef {{ TTL?: Int64, grantedTTL?: Int64, keys?: string[] }} TimeToLive
 * @typedef {{
 *   "auth/authenticate": { token: string },
 *   "auth/role/get": { perm?: Permission[] },
 *   "auth/role/list": { roles?: string[] },
 *   "auth/status": { enabled?: boolean },
 *   "auth/user/get": { roles?: string[] },
 *   "auth/user/list": { users?: string[] },
 *   "kv/range": RangeResponse,
 *   "kv/txn": TxnResponse,
 *   "lease/grant": { ID: string },
 *   "lease/revoke": {},
 *   "lease/timetolive": TimeToLive,
 *   "maintenance/snapshot": { header?: { revision: string }, remaining_bytes?: Int64, blob?: string },
 *   "mokv/browse": { entries?: Entry[], next?: string, revision?: Int64 },
 *   "mokv/leases": { leases?: Lease[], next?: Int64, count?: Int64 },
 *   "mokv/leasettls": { leases?: LeaseTtl[] },
 *   "mokv/overview": Overview,
 *   "mokv/quotas": { quotas?: Quota[] },
 *   "mokv/top": Top,
 *   "mokv/txn": TxnResponse,
 *   "watch": { watch_id?: Int64, canceled?: boolean, compact_revision?: string, events?: { kv: KeyValue }[] },
 * }} Responses
 */

/** The gRPC codes that the console tells apart. */
export const Code = { UNKNOWN: 2, INVALID: 3, DEADLINE: 4, NOT_FOUND: 5, DENIED: 7, PRECONDITION: 9, OUT_OF_RANGE: 11, UNAVAILABLE: 14, NO_LOGIN: 16 };
/** The other errors that a login cures. As in etcd, a JSON error has no reason code. */
const NEEDS_LOGIN = ["etcdserver: user name is empty", "etcdserver: revision of auth store is old"];

/** The time for a response. A member waits 5 s for a leader. */
const TIMEOUT_MS = 20_000;
/** The time after which a watch is opened anew, because a dead connection is silent too. */
const WATCH_MS = 30_000;
/** The time between two attempts after an error. */
const RETRY_MS = 1_000;
/** The deletes of one key that its history goes back through. */
const MAX_DELETES = 1_000;

export class CallError extends Error {
  /**
   * @param {number} code
   * @param {string} message
   */
  constructor(code, message) {
    super(message);
    this.code = code;
  }
}

/** @type {(error: unknown, ...codes: number[]) => boolean} */
export const hasCode = (error, ...codes) => error instanceof CallError && codes.includes(error.code);

/** The token of the calls, and the function that gets a new one. */
export const credentials = { token: "", renew: async () => {} };

/** @type {(path: string, body: string, token: string, signal: AbortSignal, headers?: object) => Promise<Response>} */
function post(path, body, token, signal, headers) {
  const authorization = token ? { Authorization: token } : undefined;
  return fetch(`../v3/${path}`, { method: "POST", body, signal, headers: { ...authorization, ...headers } });
}

/**
 * Makes one call.
 * @template {keyof Responses} P
 * @param {P} path
 * @param {object} request
 * @param {string} token
 * @param {AbortSignal} [signal]
 * @returns {Promise<Responses[P]>}
 */
export async function callOnce(path, request, token, signal) {
  const limit = AbortSignal.any([AbortSignal.timeout(TIMEOUT_MS), ...(signal ? [signal] : [])]);
  let response, message;
  try {
    response = await post(path, JSON.stringify(request), token, limit);
    message = await response.json();
  } catch {
    // A proxy answers with a page of its own.
    if (response?.status === 413) throw new CallError(Code.INVALID, "a proxy rejected the request as too large (HTTP 413). Shorten the value, or raise the proxy's limit");
    const status = response && !response.ok ? ` (HTTP ${response.status})` : "";
    throw new CallError(Code.UNAVAILABLE, `the member is not responding${status}`);
  } finally {
    signal?.throwIfAborted();
  }
  if (!response.ok) throw new CallError(message.code ?? Code.UNKNOWN, message.message ?? `HTTP ${response.status}`);
  return message;
}

/**
 * Makes a call as the user. If the member refuses it for lack of a login, it is repeated after one.
 * @template {keyof Responses} P
 * @param {P} path
 * @param {object} request
 * @param {AbortSignal} [signal]
 * @returns {Promise<Responses[P]>}
 */
export async function call(path, request, signal) {
  for (;;) {
    const { token } = credentials;
    try {
      return await callOnce(path, request, token, signal);
    } catch (error) {
      const isAnonymous = error instanceof CallError && NEEDS_LOGIN.includes(error.message);
      if (!isAnonymous && !hasCode(error, Code.NO_LOGIN)) throw error;
      if (token === credentials.token) await credentials.renew();
    }
  }
}

/**
 * Yields the messages of a stream. It holds one line at a time.
 * @template {keyof Responses} P
 * @param {P} path
 * @param {object} headers
 * @param {AbortSignal} signal
 * @param {object[]} requests
 * @returns {AsyncGenerator<Responses[P]>}
 */
export async function* stream(path, headers, signal, requests = []) {
  try {
    const response = await post(path, requests.map((it) => JSON.stringify(it)).join("\n"), credentials.token, signal, headers);
    const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
    for (let [rest, isDone] = ["", false]; reader && !isDone; ) {
      const { done, value = "\n" } = await reader.read();
      const lines = value.split("\n");
      lines[0] = rest + lines[0];
      [rest, isDone] = [lines.pop() ?? "", done];
      for (const message of lines.filter(Boolean).map((line) => JSON.parse(line))) {
        const { code = Code.UNKNOWN, message: text = `HTTP ${response.status}` } = message.error ?? message;
        if (!message.result) throw new CallError(code, text);
        yield message.result;
      }
    }
  } catch (error) {
    throw error instanceof CallError ? error : new CallError(Code.UNAVAILABLE, "the connection to the member failed");
  }
}

/**
 * Returns the revisions of a key's last deletes up to a revision, oldest first, and without compacted ones.
 * @param {import("./bytes.js").Bytes} key
 * @param {bigint} last
 * @param {AbortSignal} signal
 * @returns {Promise<string[]>}
 */
export async function deletesOf(key, last, signal, first = 1n) {
  // A watch of a future revision would report no progress.
  if (first > last) return [];
  const end = new AbortController();
  const limit = AbortSignal.any([signal, end.signal, AbortSignal.timeout(TIMEOUT_MS)]);
  // The answer to the progress request follows all past events.
  const requests = [{ create_request: { key: btoa(key), start_revision: String(first), filters: ["NOPUT"] } }, { progress_request: {} }];
  /** @type {string[]} */
  let found = [];
  try {
    for await (const { events = [], compact_revision, canceled, watch_id } of stream("watch", {}, limit, requests)) {
      if (compact_revision) return deletesOf(key, last, signal, BigInt(compact_revision) + 1n);
      if (canceled || watch_id === "-1") break;
      found = [...found, ...events.map((it) => it.kv.mod_revision).filter((it) => BigInt(it) <= last)].slice(-MAX_DELETES);
    }
    return found;
  } finally {
    end.abort();
  }
}

/**
 * Waits until a key may have changed after a revision. The watch ends at its first event, so a busy
 * store cannot flood the page. It also ends when the page is hidden: a browser has few connections.
 * @param {KeyRange[]} ranges
 * @param {bigint} revision
 * @param {AbortSignal} signal
 */
export async function changed(ranges, revision, signal) {
  const end = new AbortController();
  const timer = setTimeout(() => end.abort(), WATCH_MS);
  document.addEventListener("visibilitychange", () => end.abort(), { signal: end.signal });
  const start_revision = String(revision + 1n);
  const body = ranges.map((range) => JSON.stringify({ create_request: { ...toFields(range), start_revision } }));
  try {
    const limit = AbortSignal.any([signal, end.signal]);
    if (!ranges.length) return await new Promise((resolve) => limit.addEventListener("abort", resolve));
    const response = await post("watch", body.join("\n"), credentials.token, limit, { "Grpc-Metadata-hasleader": "true" });
    const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
    for (let text = ""; reader && !/"(events|canceled|error)"/.test(text); ) {
      const { done, value } = await reader.read();
      if (done) break;
      text = text.slice(-16) + value;
    }
  } catch {
    // The next read reports the cause.
  } finally {
    clearTimeout(timer);
    end.abort();
  }
}

/** @param {number} ms */
export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/**
 * Runs `step` until `signal` aborts, at most once in each interval, and only while the page is visible.
 * @param {number} intervalMs
 * @param {AbortSignal} signal
 * @param {() => Promise<void>} step
 * @param {(error: unknown) => void} fail
 */
export async function repeat(intervalMs, signal, step, fail) {
  while (!signal.aborted) {
    const interval = sleep(intervalMs);
    try {
      if (!document.hidden) await step();
    } catch (error) {
      if (!signal.aborted) fail(error);
      await sleep(RETRY_MS);
    }
    await interval;
  }
}
