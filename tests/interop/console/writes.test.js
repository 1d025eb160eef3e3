// Tests the editor's size, its check of JSON and its time to live, and /kv/KEY in the browser.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { jsonFault } from "../../../src/console/bytes.js";
import { eventually } from "./cluster.js";
import { call, enableAccessControl, first, get, LEASE, members, open, press, put, saved, shoot, shows, signIn, valueOf } from "./harness.js";

const leaseCount = async () => (await call("lease/leases")).leases.length;
/**
 * Returns the seconds of a key's own TTL, or false for an ordinary lease.
 * @param {string} key
 */
async function ownTtl(key) {
  const [lease] = (await call("mokv/leasettls", { ids: [(await get(key)).lease] })).leases;
  return Boolean(lease.belongs_to_key) && lease.granted_ttl;
}

test("only a changed value that is meant as JSON is checked", () => {
  for (const value of ['{"a":1,}', " [1, 2", "[a, b]"]) assert.ok(jsonFault("a", value, ""), value);
  for (const value of ["text", '{"a":1}', "[server]\nport=1", "{\xff"]) assert.ok(!jsonFault("a", value, "1"), value);
  assert.ok(jsonFault("a.json", "text", "") && jsonFault("a", '"a":1}', '{"a":1}') && jsonFault("a", "", "[]"));
  assert.ok(!jsonFault("a", "{", "{"));
});

test("broken JSON is saved only after a warning", async (t) => {
  await put("json/a", '{"a":1}');
  const page = await open(t, "keys?prefix=json/&key=json/a");
  await press(page, "Edit");
  for (const value of ['{"a":2,}', '{"a":<b>']) {
    await page.locator("#editor-value").fill(value);
    await page.getByRole("button", { name: "Save", exact: true }).dblclick();
    await shows(page, "#editor-error", /not valid JSON/);
    assert.equal(await valueOf("json/a"), '{"a":1}');
  }
  await shoot(page, "broken-json");
  await press(page, "Save anyway");
  await shows(page, "#value", ['{"a":<b>']);
});

test("the editor fills the window, and keeps its text", async (t) => {
  await put("long/a", "old");
  const page = await open(t, "keys?prefix=long/&key=long/a");
  const field = page.locator("#editor-value");
  await press(page, "Edit");
  await field.fill("<b>new</b>");
  const small = await field.boundingBox();
  await press(page, "Fill window");
  assert.deepEqual(await page.locator("#editor").boundingBox(), { x: 0, y: 0, width: 1280, height: 720 });
  assert.ok(((await field.boundingBox())?.height ?? 0) > 400);
  await shoot(page, "full-editor");
  await press(page, "Shrink");
  assert.deepEqual(await field.boundingBox(), small);
  await press(page, "Fill window");
  await press(page, "Save");
  await shows(page, "#value", ["<b>new</b>"]);
});

test("a time to live gives the key its own lease, also after a conflict or a lost response", async (t) => {
  await put("ttl/a", "same", LEASE.id);
  const page = await open(t, "keys?prefix=ttl/&key=ttl/a");
  const field = page.getByLabel("Time to live");
  await press(page, "Edit");
  for (const ttl of ["0", "9000000001", "9".repeat(30), "-1", "1.5", "5m"]) {
    await field.fill(ttl);
    await press(page, "Save");
    await shows(page, "#editor-error", /whole number of seconds from 1 to 9,000,000,000/);
  }
  await field.fill("600");
  await shows(page, "#editor-guard", /time to live starts when you save/);
  await put("ttl/a", "same", LEASE.id);
  await press(page, "Save");
  await shows(page, "#editor-error", /changed in the meantime/);
  assert.equal(await leaseCount(), 1);

  await page.route("**/mokv/txn", (route) => call("mokv/txn", route.request().postDataJSON()).then(() => route.abort()), { times: 1 });
  await press(page, "Overwrite");
  await shows(page, "#editor-error", /may have been applied/);
  await press(page, "Overwrite");
  await saved(page);
  assert.equal(await ownTtl("ttl/a"), "600");
  assert.equal(await leaseCount(), 2);

  await press(page, "New key");
  assert.equal(await field.inputValue(), "");
  await page.locator("#editor-key").fill("ttl/b");
  await field.fill("1");
  await press(page, "Save");
  await saved(page);
  await eventually(async () => assert.equal(await get("ttl/b"), undefined));
});

test("a key keeps its own TTL through an edit, a restore, and an expiry during the edit", async (t) => {
  await call("mokv/txn", { success: [{ request_put: { key: btoa("session/a"), value: btoa("first"), ttl: 7200, remaining_ttl: 3500 } }] });
  const { lease } = await get("session/a");
  const page = await open(t, "keys?prefix=session/&key=session/a");
  await shows(page, "#key-detail .facts", /TTL2h 00mExpires5\dm \d\ds left/);
  await press(page, "Edit");
  await shows(page, "#editor-guard", /keeps its TTL of 2h 00m and its expiry time/);
  await page.locator("#editor-value").fill("second");
  await press(page, "Save");
  await saved(page);
  assert.deepEqual([await valueOf("session/a"), (await get("session/a")).lease, await ownTtl("session/a")], ["second", lease, "7200"]);
  assert.ok(Number((await call("lease/timetolive", { ID: lease })).TTL) <= 3500);

  await press(page, "Delete");
  await press(page, "Delete");
  await saved(page);
  await press(page, "Restore");
  await press(page, "Save");
  await saved(page);
  assert.equal(await ownTtl("session/a"), "7200");

  await press(page, "Edit");
  await call("lease/revoke", { ID: (await get("session/a")).lease });
  await press(page, "Save");
  await shows(page, "#editor-error", /has expired or was deleted/);
  await press(page, "Create again");
  await saved(page);
  assert.equal(await ownTtl("session/a"), "7200");
});

test("until an upgrade is finalized, a time to live takes an ordinary lease, and a rejected write leaves none", async (t) => {
  await put("team/a/taken", "hello");
  const before = await leaseCount();
  await enableAccessControl(t);
  const page = await open(t, "keys?prefix=team/");
  await page.route("**/mokv/txn", (route) => route.fulfill({ status: 400, json: { code: 9, message: "the upgrade is not finalized" } }));
  await signIn(page, "alice");
  await press(page, "New key");
  await page.getByLabel("Time to live").fill("600");
  for (const [key, error] of Object.entries({ "team/motd": /^Permission denied/, "team/a/taken": /already exists/ })) {
    await page.locator("#editor-key").fill(key);
    await press(page, "Save");
    await shows(page, "#editor-error", error);
    assert.equal(await leaseCount(), before);
  }

  await press(page, "Overwrite");
  await saved(page);
  assert.equal((await call("lease/timetolive", { ID: (await get("team/a/taken")).lease })).grantedTTL, "600");
});

test("/kv/ serves bytes to its own origin only, and never a page or a script", async (t) => {
  // The harness allows its own page no request to another origin.
  const page = await (await open(t, "")).context().newPage();
  await page.goto(first().url);
  assert.equal(new URL(page.url()).pathname, "/ui/");
  // This page has no content security policy.
  await page.goto(`${first().url}/livez`);
  /** @type {(url: string, init?: { method?: string, body?: string, mode?: RequestMode }) => Promise<unknown>} */
  const ask = (url, init) => page.evaluate((it) => fetch(it.url, it.init).then(async (got) => [got.status, got.ok && (await got.text())], () => "blocked"), { url, init });
  const script = "document.title = 'run'";
  const html = `<!doctype html><script>${script}</script>`;
  for (const [path, key] of Object.entries({ "%00%FF": "\0\xff", "a%2F..%2Fb": "a/../b", "page.html": "page.html" })) {
    assert.deepEqual(await ask(`/kv/${path}`, { method: "PUT", body: html }), [204, ""]);
    assert.deepEqual([await valueOf(key), await ask(`/kv/${path}`)], [html, [200, html]]);
  }
  assert.deepEqual(await ask("/kv/page.html", { method: "PUT", body: "x".repeat(2 << 20) }), [413, false]);
  const [download] = await Promise.all([page.waitForEvent("download"), page.evaluate(() => location.assign("/kv/page.html"))]);
  assert.equal(readFileSync(await download.path(), "utf8"), html);
  await put("code.js", script);
  await assert.rejects(page.addScriptTag({ url: "/kv/code.js" }));
  assert.notEqual(await page.title(), "run");

  const other = `${members[1]?.url}/kv/page.html`;
  assert.deepEqual([await ask(other, { mode: "no-cors" }), await ask(other, { method: "DELETE" })], ["blocked", "blocked"]);
  assert.equal(await valueOf("page.html"), html);
});
