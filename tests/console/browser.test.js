// Uses the console in Chromium, as a person would, against three members. The tests run in order.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { chromium } from "playwright-core";

import { utf8 } from "../../src/console/bytes.js";
import { eventually, freePorts, PATIENCE_MS, Process, startCluster, WORK } from "./cluster.js";

/** @import { Browser, Page } from "playwright-core" */
/** @import { TestContext } from "node:test" */

const KEYS = Number(process.env.KEYS ?? 1_000_000);
/** The time for which the picture of the cluster shows load. */
const LOAD_MS = Number(process.env.LOAD_SECONDS ?? 5) * 1000;
/** A lease whose id a float cannot hold. */
const LEASE = { id: "9007199254740993", hex: "0020000000000001" };

/** @type {Browser} */
let browser;
/** @type {Process[]} */
let members = [];
/** The token of root, while authentication is on. */
let token = "";

const first = () => members[0] ?? assert.fail("no members");
/** @type {(path: string, request?: object) => Promise<any>} */
const call = (path, request) => eventually(() => first().call(path, request, token));
/** @type {(key: string, value: string, lease?: string) => Promise<any>} */
const put = (key, value, lease) => call("kv/put", { key: btoa(key), value: btoa(value), lease });
/** @param {string} key */
const get = async (key) => (await call("kv/range", { key: btoa(key) })).kvs?.[0];
/** @param {string} key */
const valueOf = async (key) => atob((await get(key)).value ?? "");

/** @type {(page: Page, selector: string, expected: RegExp | string[]) => Promise<void>} */
const shows = (page, selector, expected) =>
  eventually(async () => {
    const texts = await page.locator(selector).allTextContents();
    if (expected instanceof RegExp) assert.match(texts.join("\n"), expected);
    else assert.deepEqual(texts, expected);
  });
/** @type {(page: Page, name: string) => Promise<void>} */
const press = (page, name) => page.getByRole("button", { name, exact: true }).last().click();
/** @type {(page: Page, name: string) => Promise<unknown>} */
const shoot = (page, name) => page.screenshot({ path: `${WORK}/${name}.png` });
/** @param {Page} page */
const saved = (page) => page.locator("#editor").waitFor({ state: "hidden" });

/**
 * Opens the console. The test fails if the page throws, breaks its policy, or asks another server.
 * @param {TestContext} t
 * @param {string} hash
 * @param {{ origin?: string, colorScheme?: "dark", height?: number, width?: number }} options
 */
async function open(t, hash, { origin = first().url, colorScheme, width = 1280, height = 720 } = {}) {
  const context = await browser.newContext({ viewport: { width, height }, colorScheme, ignoreHTTPSErrors: true });
  context.setDefaultTimeout(PATIENCE_MS);
  const page = await context.newPage();
  /** @type {string[]} */
  const faults = [];
  page.on("pageerror", (error) => faults.push(String(error.stack)));
  page.on("console", (line) => line.type() === "error" && !/^Failed to load/.test(line.text()) && faults.push(line.text()));
  page.on("request", (it) => new URL(it.url()).origin === new URL(it.isNavigationRequest() ? it.url() : page.url()).origin || faults.push(it.url()));
  if (process.env.FROM_DISK) {
    const policy = (await context.request.get(`${origin}/ui/`)).headers()["content-security-policy"] ?? "";
    await context.route("**/ui/*", (route) => {
      const file = new URL(`../../src/console/${route.request().url().split("/ui/")[1] || "index.html"}`, import.meta.url);
      return route.fulfill({ path: fileURLToPath(file), headers: { "content-security-policy": policy } });
    });
  }
  t.after(async () => {
    await shoot(page, `end-${t.name.replace(/\W+/g, "-")}`);
    await context.close();
    assert.deepEqual(faults, []);
  });
  await page.goto(`${origin}/ui${process.env.FROM_DISK ? "/" : ""}#${hash}`);
  return page;
}

before(async () => {
  const args = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync"];
  browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args });
  members = await startCluster(["node-1", "node-2", "node-3"], "--max-memory-bytes=2Gi");
  await call("lease/grant", { ID: LEASE.id, TTL: 7200 });
});

after(async () => {
  await browser?.close();
  for (const member of members) await member.remove();
});

test("the members and their traffic are shown through one of them", async (t) => {
  const page = await open(t, "", { height: 620 });
  await shows(page, "#members tr > :nth-child(2)", /^(?=[^]*leader)(follower|leader)\n(follower|leader)\n(follower|leader)$/);
  await shows(page, "#members tr > :nth-child(8)", /^([\d.]+ MiB of 2 GiB\n?){3}$/);
  let isLoading = true;
  // Only the others get calls, so their counts must cross the cluster.
  const load = [1, 2, 1, 2].map(async (at, worker) => {
    for (let round = 0; isLoading; round++) {
      const path = round % 4 ? "kv/range" : "kv/put";
      await members[at]?.call(path, { key: btoa(`load/${worker}/${round % 1000}`) }).catch(() => sleep(100));
    }
  });
  try {
    await shows(page, "#members tr > :nth-child(7)", /^0\n[1-9].*\n[1-9]/);
    await shows(page, ".legend", /^reads[1-9].*\nwrites[1-9].*(\np(50|99)[\d.]+ m?s){4}$/);
    await sleep(LOAD_MS);
    await shoot(page, "cluster-light");
    await page.emulateMedia({ colorScheme: "dark" });
    await shoot(page, "cluster-dark");
  } finally {
    isLoading = false;
    await Promise.all(load);
  }
  await shows(page, "#members tr > :nth-child(4)", ["0", "0", "0"]);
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
  await page.keyboard.type("app/");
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
  await shows(page, "#editor:modal :focus", ["Cancel"]);
  await page.keyboard.press("ControlOrMeta+Enter");
  await shows(page, "#value", ["worker-8"]);
  assert.equal((await get("app/leader")).lease, LEASE.id);

  await page.getByRole("link", { name: "app/config" }).click();
  await shows(page, "#value", /"replicas": 3,\n {2}"id": 9007199254740993/);
  await shoot(page, "keys-light");
  await page.setViewportSize({ width: 420, height: 900 });
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth));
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
  await shows(page, "#key-rows", ["No key has this prefix."]);
  await page.getByLabel("At revision").fill(revisions[4]);
  await shows(page, "#value", ["v5"]);
  await shows(page, "#key-rows a", ["past/a"]);
  await call("kv/compaction", { revision: revisions[3] });
  await page.reload();
  await shows(page, "#key-detail", /version 5.*version 4Earlier revisions are compacted/);
  await page.getByLabel("At revision").fill(revisions[0]);
  await shows(page, "#keys-error", /has been compacted/);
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
  await shows(page, "#editor-theirs pre", ["theirs"]);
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
  await shows(page, "#key-rows a", ["edit/a", "edit/b"]);
  assert.equal(await valueOf("edit/a"), "again");
});

test("markup, control characters and invalid UTF-8 stay text, and survive an edit", async (t) => {
  const markup = `<img src=x onerror="document.title='run'"><script>document.title='run'</script>`;
  const cases = [
    [`odd/${markup}`, `odd/${markup}`, `</pre>${markup}&amp;`],
    ["odd/\0\n\x1b[31m", "odd/\\x00\\n\\x1b[31m", "line\r\nline\0\\x41\n"],
    ["odd/\\xff", "odd/\\\\xff", utf8("\ufeffC:\\new\n")],
    ["odd/a&key=b#c%20 ", "odd/a&key=b#c%20\\x20", ""],
    ["odd/large", "odd/large", "\xff\0a".repeat(50_000)],
    [utf8("odd/ö\u202etxt.exe"), "odd/ö\\xe2\\x80\\xaetxt.exe", utf8("größe 😀")],
    ["odd/\xff\xc3(", "odd/\\xff\\xc3(", String.fromCharCode(...Array(256).keys())],
  ].sort(([a = ""], [b = ""]) => (a < b ? -1 : 1));
  for (const [key = "", , value = ""] of cases) await put(key, value, LEASE.id);
  const page = await open(t, "keys?prefix=odd/", { colorScheme: "dark" });
  await shows(page, "#key-rows a", cases.map(([, label = ""]) => label));
  for (const [at, [key = "", label = "", value = ""]] of cases.entries()) {
    await page.locator("#key-rows a").nth(at).click();
    await shows(page, "#key-detail h2", [label]);
    assert.equal(await page.locator("main img, main script").count(), 0);
    await press(page, "Edit");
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
  await shows(page, "#key-rows a", ["odd/\\xff\\xc3("]);
});

test("leases are listed in pages, with their keys", async (t) => {
  await Promise.all(Array.from({ length: 55 }, (_, at) => call("lease/grant", { ID: -1 - at, TTL: 600 + 60 * at })));
  await put("leased/a", "", "-1");
  const page = await open(t, "leases");
  await page.getByRole("link", { name: LEASE.hex }).click();
  await shows(page, "#lease-detail", /Granted2h 00m/);
  await shows(page, "#lease-pager span", ["56 leases"]);
  await shoot(page, "leases");
  await press(page, "Next");
  await page.getByRole("link", { name: "ffffffffffffffff" }).click();
  await shows(page, "#lease-detail a", ["leased/a"]);
  await call("lease/revoke", { ID: -1 });
  await shows(page, "#lease-detail", /expired, or was revoked/);
  await shows(page, "#lease-pager span", ["55 leases"]);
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
  await shows(keys, "#key-rows a", ["failover/a"]);
  await shows(page, "#members tr:has-text('unreachable') > :first-child", [name]);
  await shoot(page, "failover");
  await shows(orphan, "#banner a", [follower.name, other.name]);
  await shoot(orphan, "disconnected");

  await other.kill();
  await shows(page, "#banner", /knows no leader/);
  other.start();
  leader.start();
  await shows(page, "#summary", /Leadernode-\dMembers up3 of 3/);
  await shows(orphan, "#key-rows a", ["failover/a"]);
  await shows(orphan, "#banner", [""]);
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
  for (const name of ["root", "alice"]) {
    await call("auth/user/add", { name, password: `${name} pässword` });
    await call("auth/role/add", { name });
    await call("auth/user/grant", { user: name, role: name });
  }
  await call("auth/role/grant", { name: "alice", perm: { permType: "READWRITE", key: btoa("team/a/"), range_end: btoa("team/a0") } });
  await call("auth/role/grant", { name: "alice", perm: { permType: "READ", key: btoa("team/motd") } });
  await call("auth/enable");
  ({ token } = await call("auth/authenticate", { name: "root", password: "root pässword" }));
  const page = await open(t, "keys");
  t.after(() => call("auth/disable").then(() => (token = "")));
  /** @type {(name: string, password: string) => Promise<void>} */
  const signIn = async (name, password) => {
    await page.getByLabel("User").fill(name);
    await page.getByLabel("Password").fill(password);
    await page.keyboard.press("Enter");
  };
  await signIn("alice", "wrong");
  await shows(page, "#login-error", /invalid user ID or password/);
  await shoot(page, "login");
  await signIn("alice", "alice pässword");
  await shows(page, "#key-rows a", ["team/a/1", "team/a/2", "team/motd"]);
  await put("team/a/3", "");
  await shows(page, "#key-pager span", ["1–4 of 4 keys that you may read"]);
  await page.getByLabel("Prefix").fill("team/b");
  await shows(page, "#key-rows", /may not read/);

  await page.goto(`${first().url}/ui/#keys?key=team/b/secret`);
  await shows(page, "#key-detail", /Permission denied/);
  await page.reload();
  await page.getByRole("link", { name: "team/motd" }).click();
  await shows(page, "#value", ["team/motd"]);
  await press(page, "Edit");
  await press(page, "Save");
  await shows(page, "#editor-error", ["Permission denied."]);
  await press(page, "Cancel");
  await shoot(page, "alice");

  // A new password ends the token, but not the draft.
  await page.getByRole("link", { name: "team/a/1" }).click();
  await shows(page, "#value", ["team/a/1"]);
  await press(page, "Edit");
  await page.locator("#editor-value").fill("by alice");
  await call("auth/user/changepw", { name: "alice", password: "new" });
  await shows(page, "#login-error", /login has ended/);
  await signIn("alice", "new");
  await page.locator("#login").waitFor({ state: "hidden" });
  await press(page, "Save");
  await shows(page, "#value", ["by alice"]);

  await press(page, "Sign out");
  await signIn("root", "root pässword");
  await shows(page, "#summary", /Members up3 of 3/);
  await page.getByRole("link", { name: "Keys" }).click();
  await page.getByLabel("Prefix").fill("team/b");
  await shows(page, "#key-rows a", ["team/b/secret"]);
});

test("a million keys are searched and paged, with small responses", async (t) => {
  /** @param {number} number */
  const key = (number) => `many/${String(number).padStart(7, "0")}`;
  const page = await open(t, "keys?prefix=many/");
  let [next, mostBytes] = [0, 0];
  page.on("response", (it) => (mostBytes = Math.max(mostBytes, it.url().includes("/v3/") ? Number(it.headers()["content-length"] ?? 0) : 0)));
  // The page follows while the keys arrive.
  const fill = async () => {
    while (next < KEYS) {
      const numbers = Array.from({ length: Math.min(125, KEYS - next) }, () => next++);
      await call("kv/txn", { success: numbers.map((it) => ({ request_put: { key: btoa(key(it)), value: "dg==" } })) });
    }
  };
  await Promise.all([fill(), fill(), fill(), fill()]);
  const all = KEYS.toLocaleString("en");
  await shows(page, "#key-pager span", [`1–50 of ${all} keys`]);
  const began = Date.now();
  await press(page, "Next");
  await shows(page, "#key-pager span", [`51–100 of ${all} keys`]);
  t.diagnostic(`the next page of ${all} keys took ${Date.now() - began} ms`);
  await press(page, "Next");
  await shows(page, "#key-rows tr:first-child a", [key(100)]);
  await press(page, "Previous");
  await shows(page, "#key-rows a", Array.from({ length: 50 }, (_, at) => key(50 + at)));
  await shoot(page, "million");
  await page.getByLabel("Prefix").fill(key(KEYS - 1).slice(0, -1));
  await shows(page, "#key-pager span", ["1–10 of 10 keys"]);
  await page.getByLabel("Prefix").fill("many/");
  await shows(page, "#key-pager span", [`1–50 of ${all} keys`]);
  await call("kv/deleterange", { key: btoa(key(0)), range_end: btoa(key(KEYS / 100)) });
  await shows(page, "#key-pager span", [`1–50 of ${(KEYS - KEYS / 100).toLocaleString("en")} keys`]);
  assert.ok(mostBytes > 0 && mostBytes < 16_000, `${mostBytes} bytes`);
});

test("an alarm is shown, and a flag turns the console off", async (t) => {
  const [member = first()] = await startCluster(["small"], "--max-memory-bytes=64Mi");
  const page = await open(t, "", { origin: member.url });
  t.after(() => member.remove());
  for (let key = 0; !(await member.call("maintenance/alarm")).alarms; key++) {
    await member.call("kv/put", { key: btoa(String(key)), value: "A".repeat(1 << 20) }).catch(() => {});
  }
  await shows(page, "#members .tag.bad", ["memory full"]);
  await shows(page, "#banner", /New values are refused/);
  await shoot(page, "alarm");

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
