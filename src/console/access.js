// Lists users and roles. A user without the role root sees only that user and those roles.

import { byId, describe, emptyRow, h, nameLabel, rangeLabel, show } from "./dom.js";
import { count, counted } from "./format.js";
import { call, Code, hasCode, repeat } from "./gateway.js";
import { Pager, place } from "./place.js";
import { userName } from "./session.js";

/** @import { Permission } from "./gateway.js" */

/** The users or roles of a page. Each takes a call. */
const PAGE_NAMES = 25;
/** The most roles of a user, or permissions of a role, on the screen. */
const MAX_ITEMS = 100;
const INTERVAL_MS = 3_000;
/** @type {Record<string, string>} */
const USES = { READ: "read", WRITE: "write", READWRITE: "read, write" };

const pagers = { user: new Pager("user-pager", "user"), role: new Pager("role-pager", "role") };

/** @param {Permission} permission */
const permissionLine = (permission) => h("div", {}, h("span", { class: "tag use" }, USES[permission.permType ?? "READ"]), " ", ...rangeLabel(permission));

/**
 * Shows a page of users or roles.
 * @param {"user" | "role"} kind
 * @param {string[]} names
 * @param {(name: string) => Promise<Element[]>} readItems
 */
async function showPage(kind, names, readItems) {
  const from = place().settings[kind] ?? "";
  const rest = names.toSorted().filter((name) => name >= from);
  const rows = rest.slice(0, PAGE_NAMES).map(async (name) => {
    const items = await readItems(name);
    const remark = items.length > MAX_ITEMS ? `and ${count(items.length - MAX_ITEMS)} more` : !items.length && "none";
    return h("tr", {}, h("td", {}, nameLabel(name)), h("td", {}, ...items.slice(0, MAX_ITEMS), h("span", { class: "muted" }, remark)));
  });
  show(`${kind}-rows`, ...(rows.length ? await Promise.all(rows) : [emptyRow(2, `There are no ${from ? "more " : ""}${kind}s.`)]));
  pagers[kind].show(counted(names.length, kind), rest[PAGE_NAMES] ?? "");
}

/** @param {AbortSignal} signal */
async function readNames(signal) {
  try {
    const [{ users = [] }, { roles = [] }] = await Promise.all([call("auth/user/list", {}, signal), call("auth/role/list", {}, signal)]);
    return { users, roles, isOwn: false };
  } catch (error) {
    if (!hasCode(error, Code.DENIED) || !userName()) throw error;
    const { roles = [] } = await call("auth/user/get", { name: userName() }, signal);
    return { users: [userName()], roles, isOwn: true };
  }
}

/**
 * Shows the view until `signal` aborts.
 * @param {AbortSignal} signal
 */
export function showAccess(signal) {
  const step = async () => {
    const [{ enabled }, { users, roles, isOwn }] = await Promise.all([call("auth/status", {}, signal), readNames(signal)]);
    await Promise.all([
      showPage("user", users, async (name) => ((await call("auth/user/get", { name }, signal)).roles ?? []).map((it) => h("span", { class: "tag" }, nameLabel(it)))),
      showPage("role", roles, async (role) => ((await call("auth/role/get", { role }, signal)).perm ?? []).map(permissionLine)),
    ]);
    show("access-state", h("span", { class: `state ${enabled ? "good" : "warn"}` }, enabled ? "Access control is enabled" : "Access control is disabled"));
    show("access-note", isOwn && "Only your own user and roles are shown. Viewing all of them requires the root role.");
    show("access-error");
    byId("access", Element).classList.remove("failed");
  };
  void repeat(INTERVAL_MS, signal, step, (error) => {
    show("access-error", describe(error));
    byId("access", Element).classList.add("failed");
  });
}
