// Uses the console in Chromium, as a person would, against three members. The tests run in order.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { utf8 } from "../../../src/console/bytes.js";
import { count, size } from "../../../src/console/format.js";
import { eventually, freePorts, Process, startCluster } from "./cluster.js";
import { call, enableAccessControl, first, get, LEASE, members, open, press, put, saved, shoot, shootNarrow, shows, signIn, valueOf } from "./harness.js";

const KEYS = Number(process.env.KEYS ?? 1_000_000);
/** The seconds of load that the picture of the cluster shows. */
const LOAD_SECONDS = Number(process.env.LOAD_SECONDS ?? 5);

test("the members and their traffic are shown through one of them", async (t) => {
  const page = await open(t, "", { height: 620 });
  await shows(page, "#members tr > :nth-child(2)", /^(?=[^]*leader)(follower|leader)\n(follower|leader)\n(follower|leader)$/);
  await shows(page, "#members tr > :nth-child(7)", /^([\d.]+ MiB of 2 GiB\n?){3}$/);
  await shows(page, "#members tr > :nth-child(8)", /^([\d.]+ .iB free, files [\d.]+ MiB\n?){3}$/);
  await shows(page, "#summary", /Failures tolerated1/);
  const end = new AbortController();
  const startLoad = (/** @type {Process} */ member) => Array.from({ length: 3 }, () => member.load(end.signal));
  // At first only the others get calls, so their counts must cross the cluster.
  const load = members.slice(1).flatMap(startLoad);
  try {
    await shows(page, "#members tr > :nth-child(6)", /^0\n[1-9].*\n[1-9]/);
    load.push(...startLoad(first()));
    await shows(page, ".legend", /^reads[1-9].*\nwrites[1-9].*(\np(50|99)[\d.]+ m?s){4}$/);
    const endMs = await page.evaluate((seconds) => performance.now() + 1000 * seconds, LOAD_SECONDS);
    await page.waitForFunction((ms) => performance.now() >= ms, endMs, { polling: 1000, timeout: 0 });
    await shoot(page, "cluster-light");
    await page.emulateMedia({ colorScheme: "dark" });
    await shoot(page, "cluster-dark");
  } finally {
    end.abort();
    await Promise.all(load);
  }
  await shows(page, "#members tr > :nth-child(4)", ["0", "0", "0"]);
  await shootNarrow(page, "cluster");
  const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  const dark = await background();
  await press(page, "Theme: auto");
  await page.reload();
  await shows(page, "#theme", ["Theme: light"]);
  assert.notEqual(await background(), dark);
});

test("keys are searched, followed and edited by keyboard alone", async (t) => {
  await put("app/config", '{"replicas":2,"id":9007199254740993}');
  await put("app/config", '{"replicas":3,"id":9007199254740993,"zones":["a","b"]}');
  await put("app/leader", "worker-7", LEASE.id);
  await put("apq", "");
  const page = await open(t, "");
  await shows(page, "#connection", ["node-1"]);
  await page.keyboard.press("/");
  await page.keyboard.type("ap");
  await shows(page, "#key-rows a", ["app/config", "app/leader", "apq"]);
  await page.keyboard.type("p/");
  await shows(page, "#key-rows a", ["app/config", "app/leader"]);
  for (const key of ["ArrowDown", "ArrowDown", "Enter"]) await page.keyboard.press(key);
  await shows(page, "#value", ["worker-7"]);

  await put("app/a", "new");
  await shows(page, "#key-rows a", ["app/a", "app/config", "app/leader"]);
  await shows(page, ":focus", ["app/leader"]);
  // The pager's three buttons come first.
  for (const key of ["Tab", "Tab", "Tab", "Tab", "Enter"]) await page.keyboard.press(key);
  await page.keyboard.press("ControlOrMeta+a");
  await page.keyboard.type("worker-8");
  await page.keyboard.press("Escape");
  await shows(page, "#editor-kept", /not saved/);
  await page.keyboard.press("ControlOrMeta+Enter");
  await shows(page, "#value", ["worker-8"]);
  assert.equal((await get("app/leader")).lease, LEASE.id);

  await page.getByRole("link", { name: "app/config" }).click();
  await shows(page, "#value", /"replicas": 3,\n {2}"id": 9007199254740993/);
  await shoot(page, "keys-light");
  await shootNarrow(page, "keys");
});

test("keys are shown as folders with counts and sizes, and found by a part of their name", async (t) => {
  for (const key of ["shop/", "shop/carts/1", "shop/carts/2", "shop/carts/old/Red", "shop/motd", "shop/stock/red-hat"]) await put(key, "12345");
  const page = await open(t, "keys");
  await shows(page, "#key-rows tr:has-text('shop/') > :is(:nth-child(2), :nth-child(3))", ["6", "104 B"]);
  await page.getByRole("link", { name: "shop/" }).click();
  await shows(page, "#key-rows :is(a, .number:not(:last-child))", ["shop/", "", "10 B", "carts/", "3", "57 B", "motd", "", "14 B", "stock/", "1", "23 B"]);
  await page.getByRole("link", { name: "motd" }).click();
  await shows(page, "#value", ["12345"]);
  await shoot(page, "folders");
  await page.getByRole("link", { name: "carts/" }).press("Enter");
  await shows(page, "#path a", ["All keys", "shop/", "carts/"]);
  await shows(page, ":focus", ["1"]);
  await put("shop/carts/old/blue", "");
  await shows(page, "#key-rows .folder > :nth-child(2)", ["2"]);

  await page.locator("#path").getByRole("link", { name: "shop/" }).click();
  await shows(page, "#path a", ["All keys", "shop/"]);
  await page.getByLabel("Search in names").fill("RED");
  await shows(page, "#key-rows a", ["carts/old/Red", "stock/red-hat"]);
  await shows(page, "#key-rows mark", ["Red", "red"]);
  await shows(page, "#key-pager span", ["2 found, among 7 keys"]);
  await shoot(page, "search");
  await page.getByLabel("Search in names").fill("shop");
  await shows(page, "#key-rows", ["No key name contains this text."]);
  await page.getByLabel("Search in names").fill("x".repeat(257));
  await shows(page, "#keys-error", ["The search text exceeds the limit of 256 bytes; shorten it."]);
});

test("two revisions are compared, and an object of Kubernetes is named", async (t) => {
  const config = { name: "web", a: 1, b: 2, c: 3, d: 4, e: 5, image: "web:1.0", f: 6, debug: true };
  for (const change of [{}, { image: "web:1.1" }, { image: "web:2.1", debug: undefined, zone: "\u202eb" }]) await put("diff/a", utf8(JSON.stringify({ ...config, ...change })));
  await put("diff/b", JSON.stringify(config));
  await put("diff/b", JSON.stringify({ ...config, image: "web:1.1", debug: undefined }));
  const page = await open(t, "keys?prefix=diff/&key=diff/b");
  await press(page, "Compare");
  await shows(page, "#changes del", ['  "image": "web:1.0",', '  "f": 6,', '  "debug": true']);
  await shows(page, "#changes ins", ['  "image": "web:1.1",', '  "f": 6']);
  await shows(page, "#changes .gap", ["4 unchanged lines"]);
  await shoot(page, "changes");
  await press(page, "Show the value");
  await shows(page, "#value", /web:1.1/);

  await page.getByRole("link", { name: "a", exact: true }).click();
  await shows(page, "#key-detail .facts", /Version3/);
  await press(page, "Compare");
  await shows(page, "#changes ins mark", ['2.1","f":6,"zone":"\\xe2\\x80\\xaeb"']);
  await page.getByRole("row", { name: "version 2" }).getByRole("link").click();
  await shows(page, "#changes mark", ["0", "1"]);
  await page.reload();
  await shows(page, "#changes mark", ["0", "1"]);

  /** @type {(number: number, bytes: string) => string} */
  const field = (number, bytes) => String.fromCharCode(number * 8 + 2, bytes.length) + bytes;
  const meta = field(1, "web-0") + field(2, "web-") + field(3, "shop");
  await put("/registry/pods/shop/web-0", `k8s\0${field(1, field(1, "v1") + field(2, "Pod"))}${field(2, field(1, meta))}`);
  await page.goto(`${first().url}/ui/#keys?prefix=/registry/pods/shop/&key=/registry/pods/shop/web-0`);
  await shows(page, "#object dd", ["Pod", "web-0", "shop", "v1"]);
  await shows(page, "#key-rows .preview", ["Pod"]);
  await shoot(page, "kubernetes");
});

test("past revisions are shown and restored until they are compacted", async (t) => {
  const revisions = [];
  for (let version = 1; version <= 12; version++) revisions.push((await put("past/a", `v${version}`)).header.revision);
  const page = await open(t, "keys?prefix=past/&key=past/a");
  await press(page, "Show older");
  await page.getByRole("row", { name: "created" }).getByRole("link").click();
  await shows(page, "#value", ["v1"]);
  await press(page, "Restore");
  await press(page, "Save");
  await shows(page, "#key-detail .facts", /Version13/);
  assert.equal(await valueOf("past/a"), "v1");

  await press(page, "Delete");
  await press(page, "Delete");
  await saved(page);
  await shows(page, "#key-rows", ["No key has this prefix."]);
  await page.getByLabel("At revision").fill(revisions[4]);
  await shows(page, "#value", ["v5"]);
  await shows(page, "#key-rows a", ["a"]);
  await call("kv/compaction", { revision: revisions[3] });
  await page.reload();
  await shows(page, "#key-detail", /version 5.*version 4CompareEarlier revisions have been compacted/);
  await page.getByLabel("At revision").fill(revisions[0]);
  await shows(page, "#keys-error", /has been compacted/);
  await shows(page, "#key-rows, #keys-note, #key-pager", ["", "", ""]);
});

test("a deleted key has a history, from which a version is restored", async (t) => {
  const remove = () => call("kv/deleterange", { key: btoa("gone/a") });
  await put("gone/a", "compacted");
  await remove();
  await call("kv/compaction", { revision: (await put("gone/b", "")).header.revision });
  await put("gone/a", "first \xff");
  await remove();
  await put("gone/a", "second");
  await put("gone/a", "third", LEASE.id);
  await remove();
  const page = await open(t, "keys?prefix=gone/a&key=gone/b");
  await page.getByRole("link", { name: "show its history" }).click();
  const kinds = "[aria-label=History] td:nth-child(2)";
  await shows(page, kinds, ["deleted", "version 2", "created", "deleted", "created"]);
  await shows(page, "#key-detail :is(.tag, #value)", ["deleted", "third"]);
  await shoot(page, "deleted");
  await shootNarrow(page, "deleted");

  await press(page, "Restore");
  await shows(page, "#editor-guard", /does not exist. It gets no lease/);
  await put("gone/a", "theirs");
  await press(page, "Save");
  await shows(page, "#editor-error", /already exists/);
  assert.equal(await valueOf("gone/a"), "theirs");
  await press(page, "Cancel");

  await remove();
  await shows(page, "#key-detail :is(.tag, #value)", ["deleted", "theirs"]);
  await page.getByRole("row", { name: "created" }).last().getByRole("link").click();
  await shows(page, "#value", /first/);
  await press(page, "Restore");
  await press(page, "Save");
  await shows(page, "#key-rows a", ["a"]);
  assert.equal(await valueOf("gone/a"), "first \xff");
  await shows(page, kinds, ["created", "deleted", "created", "deleted", "version 2", "created", "deleted", "created"]);
});

test("a conflicting edit writes nothing, and keeps the draft", async (t) => {
  await put("edit/a", "first", LEASE.id);
  const page = await open(t, "keys?prefix=edit/&key=edit/a");
  await press(page, "Edit");
  await page.locator("#editor-value").fill("mine");
  await put("edit/a", "theirs", LEASE.id);
  // A live update must not move the guard.
  await shows(page, "#value", ["theirs"]);
  await press(page, "Save");
  await shows(page, "#editor-theirs :is(del, ins)", ["theirs", "mine"]);
  assert.deepEqual([await valueOf("edit/a"), await page.locator("#editor-value").inputValue()], ["theirs", "mine"]);
  await shoot(page, "conflict");
  await press(page, "Overwrite");
  await shows(page, "#value", ["mine"]);
  assert.equal((await get("edit/a")).lease, LEASE.id);

  await press(page, "Delete");
  await put("edit/a", "again");
  await press(page, "Delete");
  await shows(page, "#editor-error", /Nothing was deleted/);
  await press(page, "Cancel");

  await press(page, "New key");
  await page.locator("#editor-key").fill("edit/a");
  await press(page, "Save");
  await shows(page, "#editor-error", /already exists/);
  await page.locator("#editor-key").fill("edit/b");
  await press(page, "Save");
  await shows(page, "#key-rows a", ["a", "b"]);
  assert.equal(await valueOf("edit/a"), "again");
});

test("markup, control characters and invalid UTF-8 stay text, and survive an edit", async (t) => {
  const markup = `<img src=x onerror="document.title='run'"><script>document.title='run'</script>`;
  const cases = [
    [utf8("odd/c1\u009b\u2066"), "odd/c1\\xc2\\x9b\\xe2\\x81\\xa6", utf8("\u0085a\u202eb\u061c")],
    ["odd/bidi", "odd/bidi", utf8("admin\u202e\u2066")],
    [`odd/${markup.split("</")[0]}`, `odd/${markup.split("</")[0]}`, `</pre>${markup}&amp;`],
    ["odd/\0\n\x1b[31m", "odd/\\x00\\n\\x1b[31m", "line\r\nline\0\\x41\n"],
    ["odd/\\xff", "odd/\\\\xff", utf8("\ufeffC:\\new\n")],
    ["odd/a&key=b#c%20 ", "odd/a&key=b#c%20\\x20", ""],
    ["odd/large", "odd/large", "\xff\0a".repeat(50_000)],
    [utf8("odd/ö\u202etxt.exe"), "odd/ö\\xe2\\x80\\xaetxt.exe", utf8("größe 😀")],
    ["odd/\xff\xc3(", "odd/\\xff\\xc3(", String.fromCharCode(...Array(256).keys())],
  ].sort(([a = ""], [b = ""]) => (a < b ? -1 : 1));
  for (const [key = "", , value = ""] of cases) await put(key, value, LEASE.id);
  const page = await open(t, "keys?prefix=odd/", { colorScheme: "dark" });
  await shows(page, "#key-rows a", cases.map(([, label = ""]) => label.slice("odd/".length)));
  for (const [at, [key = "", label = "", value = ""]] of cases.entries()) {
    await page.locator("#key-rows a").nth(at).click();
    await shows(page, "#key-detail h2", [label]);
    assert.equal(await page.locator("main img, main script").count(), 0);
    await press(page, "Edit");
    assert.doesNotMatch(`${await page.locator("body").textContent()}${await page.locator("#editor-value").inputValue()}`, /[\x7f-\x9f\p{Bidi_Control}]/u);
    await page.keyboard.press("ControlOrMeta+End");
    await page.keyboard.type("!");
    await press(page, "Save");
    await saved(page);
    assert.ok((await valueOf(key)) === `${value}!`, label);
    assert.equal((await get(key)).lease, LEASE.id);
  }
  assert.equal(await page.title(), "Keys · mökv");
  await shows(page, "#key-detail .facts", /Version2/);
  await shoot(page, "bytes-dark");
  const [download] = await Promise.all([page.waitForEvent("download"), press(page, "Download")]);
  assert.equal(readFileSync(await download.path(), "latin1"), await valueOf("odd/\xff\xc3("));

  await press(page, "Edit");
  await page.getByLabel("Notation").selectOption("text");
  await shows(page, "#editor-error", /not UTF-8/);
  await page.getByLabel("Notation").selectOption("hex");
  await page.locator("#editor-value").fill("00 f");
  await press(page, "Save");
  await shows(page, "#editor-error", /two digits/);
  await press(page, "Cancel");
  await page.getByLabel("Prefix").fill("odd/\\xff");
  await shows(page, "#key-rows a", ["\\xff\\xc3("]);
});

test("leases are listed in pages with their keys, and revoked", async (t) => {
  await Promise.all(Array.from({ length: 55 }, (_, at) => call("lease/grant", { ID: -1 - at, TTL: 600 + 60 * at })));
  await put("leased/a", "", "-1");
  const page = await open(t, "leases");
  await page.getByRole("link", { name: LEASE.hex }).click();
  await shows(page, "#lease-detail", /Granted2h 00m/);
  await shows(page, "#lease-pager span", ["56 leases"]);
  await shoot(page, "leases");
  await press(page, "Next");
  await page.getByRole("link", { name: "ffffffffffffffff" }).click();
  await shows(page, "#lease-detail td a", ["leased/a"]);
  await press(page, "Revoke");
  await shows(page, "#revoke:modal :focus", ["Cancel"]);
  await shoot(page, "revoke");
  await press(page, "Cancel");
  assert.equal((await get("leased/a")).lease, "-1");
  await press(page, "Revoke");
  await press(page, "Revoke");
  await shows(page, "#lease-detail", /expired or was revoked/);
  await shows(page, "#lease-pager span", ["55 leases"]);
  assert.equal(await get("leased/a"), undefined);
  await shootNarrow(page, "leases");
});

test("a failover is shown, and the page goes on", async (t) => {
  const leaderName = () =>
    eventually(async () => {
      const overview = await call("mokv/overview");
      return String(overview.members.find((/** @type {any} */ it) => it.node_id === overview.leader_id).name);
    });
  const name = await leaderName();
  const leader = members.find((it) => it.name === name) ?? assert.fail("no leader");
  const [follower = leader, other = leader] = members.filter((it) => it !== leader);
  const page = await open(t, "", { origin: follower.url });
  const keys = await open(t, "keys?prefix=failover/", { origin: follower.url });
  const orphan = await open(t, "keys?prefix=failover/", { origin: leader.url });
  await shows(page, "#summary", /Members up3 of 3/);
  await shows(orphan, "#connection", [name]);
  await shows(keys, "#key-rows", ["No key has this prefix."]);

  await leader.kill();
  await shows(page, "#summary", new RegExp(`Leader(${follower.name}|${other.name})Members up2 of 3`));
  await eventually(() => other.call("kv/put", { key: btoa("failover/a") }));
  await shows(keys, "#key-rows a", ["a"]);
  await shows(page, "#members tr:has-text('unreachable') > :first-child", [name]);
  await shoot(page, "failover");
  await shows(orphan, "#banner a", ["What to do", follower.name, other.name]);
  await shoot(orphan, "disconnected");

  await other.kill();
  await shows(page, "#banner", /No quorum/);
  other.start();
  leader.start();
  await shows(page, "#summary", /Leadernode-\dMembers up3 of 3/);
  await shows(orphan, "#key-rows a", ["a"]);
  await shows(orphan, "#banner .bad", []);
  await page.locator("#members tr", { hasText: other.name }).getByRole("link").click();
  await shows(page, "#connection", [other.name]);

  // A follower that is down falls behind.
  await shows(page, "#members tr > :nth-child(4)", ["0", "0", "0"]);
  const present = await leaderName();
  const behind = members.find((it) => it !== other && it.name !== present) ?? leader;
  await behind.kill();
  await eventually(() => other.call("kv/put", { key: btoa("failover/b") }));
  await shows(page, "#members tr:has-text('unreachable') > :nth-child(4)", /^[1-9]$/).finally(() => behind.start());
  await shows(page, "#members tr > :nth-child(4)", ["0", "0", "0"]);
});

test("a user signs in, and sees the keys of the user's roles", async (t) => {
  for (const key of ["team/a/1", "team/a/2", "team/b/secret", "team/motd"]) await put(key, key);
  await enableAccessControl(t);
  const page = await open(t, "keys");
  await signIn(page, "alice", "wrong");
  await shows(page, "#login-error", /invalid user ID or password/);
  await shoot(page, "login");
  await signIn(page, "alice");
  await shows(page, "#key-rows td", ["team/", "3", "50 B", ""]);
  await put("team/a/3", "");
  await shows(page, "#key-pager span", ["4 keys that you can read"]);
  await page.getByLabel("Search in names").fill("t");
  await shows(page, "#key-rows a", ["team/a/1", "team/a/2", "team/a/3", "team/motd"]);
  await page.getByLabel("Prefix").fill("team/b");
  await shows(page, "#key-rows", /do not have permission to read/);

  await page.goto(`${first().url}/ui/#keys?search=team&key=team/b/secret`);
  await shows(page, "#key-detail", /Permission denied/);
  await page.reload();
  await page.getByRole("link", { name: "team/motd" }).click();
  await shows(page, "#value", ["team/motd"]);
  await shows(page, "#key-detail .bar button", []);
  await press(page, "New key");
  await page.locator("#editor-key").fill("team/motd");
  await press(page, "Save");
  await shows(page, "#editor-error", /^Permission denied: your roles do not allow you to write this key/);
  await press(page, "Cancel");
  await shoot(page, "alice");

  // A new password ends the token, but not the draft.
  await page.getByRole("link", { name: "team/a/1" }).click();
  await shows(page, "#value", ["team/a/1"]);
  await press(page, "Edit");
  await page.locator("#editor-value").fill("by alice");
  await call("auth/user/changepw", { name: "alice", password: "new" });
  await shows(page, "#login-error", /session has ended/);
  await signIn(page, "alice", "new");
  await page.locator("#login").waitFor({ state: "hidden" });
  await press(page, "Save");
  await shows(page, "#value", ["by alice"]);

  await press(page, "Sign out");
  await signIn(page, "root");
  await shows(page, "#summary", /Members up3 of 3/);
  await page.getByRole("link", { name: "Keys" }).click();
  await page.getByLabel("Prefix").fill("team/b");
  await shows(page, "#key-rows a", ["b/"]);
});

test("a million keys are summed, searched and paged, with small responses", async (t) => {
  /** @param {number} number */
  const name = (number) => String(number).padStart(7, "0");
  const page = await open(t, "keys?prefix=many/");
  let [next, mostBytes] = [0, 0];
  page.on("response", (it) => (mostBytes = Math.max(mostBytes, it.url().includes("/v3/") ? Number(it.headers()["content-length"] ?? 0) : 0)));
  // The page follows while the keys arrive. They come out of order, so that neighbours are apart in memory.
  const fill = async () => {
    while (next < KEYS) {
      const numbers = Array.from({ length: Math.min(125, KEYS - next) }, () => (next++ * 7919) % KEYS);
      await call("kv/txn", { success: numbers.map((it) => ({ request_put: { key: btoa(`many/${name(it)}`), value: "dg==" } })) });
    }
  };
  await Promise.all([fill(), fill(), fill(), fill()]);
  const all = count(KEYS);
  await shows(page, "#key-pager span", [`1–50 of ${all} keys`]);
  // The keys may have been counted after the page was read, so its end may not be final yet.
  await page.reload();
  await shows(page, "#key-pager span", [`1–50 of ${all} keys`]);
  /** @type {(what: string, act: () => Promise<unknown>, selector: string, expected: RegExp | string[]) => Promise<void>} */
  const timed = async (what, act, selector, expected) => {
    const began = Date.now();
    await act();
    await shows(page, selector, expected);
    t.diagnostic(`${what} with ${all} keys: ${Date.now() - began} ms`);
  };
  await timed("the next page", () => press(page, "Next"), "#key-pager span", [`51–100 of ${all} keys`]);
  await press(page, "Next");
  await shows(page, "#key-rows tr:first-child a", [name(100)]);
  await press(page, "Previous");
  await shows(page, "#key-rows a", Array.from({ length: 50 }, (_, at) => name(50 + at)));
  const sums = "#key-rows .folder:has-text('many/') > :is(:nth-child(2), :nth-child(3))";
  await timed("the folders", () => page.getByRole("link", { name: "All keys" }).click(), sums, [all, size(13 * KEYS)]);
  await shoot(page, "million");
  await timed("a search of all names", () => page.getByLabel("Search in names").fill(name(KEYS - 1)), "#key-rows a", [`many/${name(KEYS - 1)}`]);
  await timed("the list of locks", () => page.getByRole("link", { name: "Locks" }).click(), "#lock-rows", ["There are no locks or elections."]);
  await page.goto(`${first().url}/ui/#keys?prefix=many/${name(KEYS - 1).slice(0, -1)}`);
  await shows(page, "#key-pager span", ["10 keys"]);
  await page.getByLabel("Prefix").fill("many/");
  await shows(page, "#key-pager span", [`1–50 of ${all} keys`]);
  await call("kv/deleterange", { key: btoa("many/"), range_end: btoa(`many/${name(KEYS / 100)}`) });
  await shows(page, "#key-pager span", [`1–50 of ${count(KEYS - KEYS / 100)} keys`]);
  assert.ok(mostBytes > 0 && mostBytes < 16_000, `${mostBytes} bytes`);
});

test("an alarm is shown, and a flag turns the console off", async (t) => {
  const [member = first()] = await startCluster(["small"], "--max-memory-bytes=64Mi");
  const page = await open(t, "", { origin: member.url });
  t.after(() => member.remove());
  // The first alarm can clear by itself, once the member has freed its buffers.
  let key = 0;
  await eventually(async () => {
    while (!(await member.call("maintenance/alarm")).alarms) {
      await member.call("kv/put", { key: btoa(String(key++)), value: "A".repeat(1 << 20) }).catch(() => {});
    }
    assert.deepEqual(await page.locator("#members .tag.bad").allTextContents(), ["memory full"]);
  });
  await shows(page, "#banner", /^Alarm: memory full. New values are rejected on small.*cannot tolerate a failure/);
  await shoot(page, "alarm");
  await page.getByRole("link", { name: "What to do" }).first().click();
  await shows(page, "#help :focus h2", ["Memory full"]);

  await member.kill();
  member.args.push("--console=false");
  member.start();
  assert.equal((await eventually(() => fetch(`${member.url}/ui/`))).status, 404);
});

test("mokv dev prints an address that works with TLS and HTTP/2", async (t) => {
  const port = await freePorts();
  const dev = new Process("dev", port, ["dev", "--tls", "--nodes=1", `--base-port=${port}`, `--metrics-base-port=${await freePorts()}`]).start();
  const [, origin] = await eventually(() => /console: (https:\S+)\/ui/.exec(readFileSync(dev.log, "utf8")) ?? assert.fail("no address"));
  const page = await open(t, "keys", { origin });
  t.after(() => dev.kill("SIGINT").then(() => dev.remove()));
  await press(page, "New key");
  await page.locator("#editor-key").fill("greeting");
  await press(page, "Save");
  await shows(page, "#key-rows a", ["greeting"]);
  const protocols = await page.evaluate(() => performance.getEntriesByType("resource").map((it) => it.toJSON().nextHopProtocol));
  assert.ok(protocols.includes("h2"));
});
