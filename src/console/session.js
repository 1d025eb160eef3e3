// Signs the user in when the gateway asks for it, and finds the keys and the views that the user may open.
//
// Top and the backup need the role root, and the list of leases the right to read all keys. Roles cannot be read without a
// quorum, so a user who opens the page after its loss must type a prefix that it may read.

import { byId, describe, nameLabel, show } from "./dom.js";
import { call, callOnce, Code, credentials, hasCode, repeat } from "./gateway.js";
import { clearStored, revisit, store, stored } from "./place.js";
import { below, clip, END, fromFields, only } from "./ranges.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { KeyRange } from "./ranges.js" */

/** The time for which the user's rights are remembered. */
const RIGHTS_MS = 20_000;
/** The interval at which the offered views follow these rights. */
const OFFER_MS = 5_000;

const dialog = byId("login", HTMLDialogElement);
const name = byId("login-name", HTMLInputElement);
const password = byId("login-password", HTMLInputElement);
const signOut = byId("sign-out", HTMLButtonElement);

let user = "";
/** The user whose data the page holds. It stays if access control is turned off. */
let owner = "";
/** @type {PromiseWithResolvers<void> | undefined} */
let login;
/** @type {{ ranges: KeyRange[], writable: KeyRange[], isRoot: boolean, untilMs: number } | undefined} */
let rights;
/** Aborts at the next login. */
let session = new AbortController();

/**
 * Loads a new page for another user, or for none. This page never gets the new token, so its calls that wait for a
 * login stay unsent. It also hides at once, because the user can stop a navigation.
 * @param {string} newUser
 * @param {string} token
 */
function restart(newUser, token) {
  credentials.token = "";
  document.body.hidden = true;
  // An open editor would ask whether to stay, and a browser may carry the text of a field over.
  for (const open of document.querySelectorAll("dialog")) open.close();
  for (const form of document.forms) form.reset();

  clearStored();
  store("login", [newUser, token]);
  // The address names the previous user's keys.
  location.replace(location.pathname);
}

/**
 * Keeps a login until the tab closes.
 * @param {string} newUser
 * @param {string} token
 */
function remember(newUser, token) {
  [user, credentials.token, rights] = [newUser, token, undefined];
  owner ||= user;
  store("login", [user, token]);
  show("user", user && nameLabel(user));
  signOut.hidden = !user;

  session.abort();
  const { signal } = (session = new AbortController());
  void repeat(OFFER_MS, signal, () => readableRanges({ isOutdated: false, isStale: false }, signal).then(offerViews), offerViews);
}

/** Returns whether the user may read all keys, as the list of leases requires, or the roles are unknown. */
function readsAllKeys() {
  const parts = clip(rights?.ranges ?? [below("")], below(""));
  return parts.at(-1)?.end === END && parts.every(({ start }, at) => start === (parts[at - 1]?.end ?? "\0"));
}

/** Hides what the user's roles forbid. They cannot be read without a quorum, and root must then still find the backup. */
function offerViews() {
  const link = (/** @type {string} */ view) => document.querySelector(`.top nav a[href^="#${view}"]`);
  link("top")?.toggleAttribute("hidden", rights?.isRoot === false);
  link("leases")?.toggleAttribute("hidden", !readsAllKeys());
  for (const id of ["backup", "backup-stale"]) byId(id, HTMLElement).hidden = rights?.isRoot === false;
}

async function submit() {
  const newUser = name.value;
  try {
    const { token } = await callOnce("auth/authenticate", { name: newUser, password: password.value }, "");
    if (owner && owner !== newUser) return restart(newUser, token);
    remember(newUser, token);
  } catch (error) {
    // That code says that authentication was turned off meanwhile.
    if (!hasCode(error, Code.PRECONDITION)) {
      password.select();
      return show("login-error", describe(error));
    }
    remember("", "");
  }
  password.value = "";
  login?.resolve();
  login = undefined;
  dialog.close();
  revisit();
}

function ask() {
  if (!login) {
    login = Promise.withResolvers();
    // The user may have lost the right to what the page has read.
    for (const data of document.querySelectorAll("main :is(tbody, aside, #path, #keys-quotas)")) show(data);
    name.value = user;
    show("login-error", user && "Your session has ended. Sign in again.");
    dialog.showModal();
    (user ? password : name).focus();
  }
  return login.promise;
}

export function startSession() {
  credentials.renew = ask;
  const [storedUser = "", token = ""] = stored("login");
  remember(storedUser, token);
  byId("login-form", HTMLFormElement).addEventListener("submit", (event) => {
    event.preventDefault();
    void submit();
  });
  // Calls wait for the login, so Escape must not close it.
  dialog.addEventListener("close", () => login && dialog.showModal());
  signOut.addEventListener("click", () => restart("", ""));
}

/** Returns whether calls wait for the user to sign in. */
export const awaitsLogin = () => login !== undefined;

/** Returns the name of the user, which is empty without a login. */
export const userName = () => user;

/**
 * Returns the ranges that the user's roles may read.
 * @param {object} options
 * @param {boolean} options.isOutdated  A read was refused, so the roles have changed.
 * @param {boolean} options.isStale  The roles cannot be read without a quorum. The member checks each read anyway.
 * @param {AbortSignal} signal
 */
export async function readableRanges({ isOutdated, isStale }, signal) {
  if (!user) return [below("")];
  if (isStale) return (!isOutdated && rights?.ranges) || [below("")];
  if (isOutdated || !rights || performance.now() > rights.untilMs) {
    const { roles = [] } = await call("auth/user/get", { name: user }, signal);
    const isRoot = roles.includes("root");
    let [ranges, writable] = [[below("")], [below("")]];
    if (!isRoot) {
      const answers = await Promise.all(roles.map((role) => call("auth/role/get", { role }, signal)));
      const permissions = answers.flatMap(({ perm = [] }) => perm);
      ranges = permissions.filter((it) => it.permType !== "WRITE").map(fromFields);
      writable = permissions.filter(({ permType = "READ" }) => permType !== "READ").map(fromFields);
    }
    rights = { ranges, writable, isRoot, untilMs: performance.now() + RIGHTS_MS };
  }
  return rights.ranges;
}

/**
 * Returns whether the user's roles may both read and write a key of each range. The console reads what it changes, so write
 * permission alone is not enough. Without a login, only the member knows, and checks each write anyway.
 * @type {(ranges: KeyRange[], signal: AbortSignal) => Promise<boolean>}
 */
export async function mayWrite(ranges, signal) {
  const readable = await readableRanges({ isOutdated: false, isStale: false }, signal);
  return ranges.every((range) => clip(rights?.writable ?? [range], range).some((part) => clip(readable, part).length > 0));
}

/**
 * Reads the user's roles again, and returns which of "read" and "write" they do not allow for a key.
 * @type {(key: Bytes, signal: AbortSignal) => Promise<string[]>}
 */
export async function missingPermissions(key, signal) {
  const readable = await readableRanges({ isOutdated: true, isStale: false }, signal);
  const allowed = { read: readable, write: rights?.writable ?? readable };
  return Object.entries(allowed).flatMap(([name, ranges]) => (clip(ranges, only(key)).length ? [] : [name]));
}
