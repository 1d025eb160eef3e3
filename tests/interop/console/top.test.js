// Uses the console to find the causes of load and of size: the view Top, and the keys by size.

import assert from "node:assert/strict";
import { request as httpRequest } from "node:http";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { utf8 } from "../../../src/console/bytes.js";
import { eventually } from "./cluster.js";
import { call, enableAccessControl, members, open, press, put, putAll, shoot, shootNarrow, shows, signIn } from "./harness.js";

/** @import { TestContext } from "node:test" */
/** @import { Locator, Page } from "playwright-core" */

const MARKUP = `<img src=x onerror="document.title='run'">`;

/**
 * Repeats a call until the returned function is called, or the test ends. A watch stays open.
 * @param {TestContext} t
 * @param {{ agent: string, member?: number, pauseMs?: number, token?: string }} client
 * @param {string} path
 * @param {object} request
 */
function keepCalling(t, { agent, member = 0, pauseMs = 200, token }, path, request) {
  const end = new AbortController();
  const options = { method: "POST", headers: { "User-Agent": agent, ...(token && { Authorization: token }) }, signal: end.signal };
  const done = (async () => {
    for (; !end.signal.aborted; await sleep(pauseMs)) {
      // With a buffer as the body, Node sends each character of a header as one byte.
      const sent = httpRequest(`${members[member]?.url}/v3/${path}`, options).end(Buffer.from(JSON.stringify(request)));
      await new Promise((resolve) => sent.on("error", resolve).on("response", (it) => it.on("error", resolve).on("close", resolve).resume()));
    }
  })();
  const stop = () => (end.abort(), done);
  t.after(stop);
  return stop;
}

/**
 * Returns the number of a page's calls to a path in the next 2.5 s, after those that are under way.
 * @type {(page: Page, path: string) => Promise<number>}
 */
async function callsTo(page, path) {
  let calls = 0;
  await sleep(500);
  page.on("request", (it) => (calls += Number(it.url().endsWith(path))));
  await sleep(2_500);
  return calls;
}

/**
 * Follows a link in a table whose rows move. Until it has the focus, an update may reuse its element for another link.
 * @param {Locator} link
 */
async function follow(link) {
  await eventually(async () => {
    await link.focus();
    assert.equal(await link.and(link.page().locator(":focus")).count(), 1);
  });
  await link.page().keyboard.press("Enter");
}

test("top names a hot writer, a large lister and a watcher", async (t) => {
  await putAll(Array.from({ length: 250 }, (_, at) => [`/registry/pods/shop/web-${at}`, "p".repeat(2_000)]));
  const page = await open(t, "top", { height: 1400 });
  await shows(page, "#top-totals dd", /^\d/);
  const pods = { key: btoa("/registry/pods/"), range_end: btoa("/registry/pods0") };
  keepCalling(t, { agent: "writer/1.0", member: 1, pauseMs: 2 }, "kv/put", { key: btoa("jobs/queue/head"), value: btoa("1") });
  keepCalling(t, { agent: "lister/2.0", member: 2 }, "kv/range", pods);
  keepCalling(t, { agent: "watcher/3.0", member: 1 }, "watch", { create_request: pods });
  for (let at = 0; at < 12; at++) keepCalling(t, { agent: `reader/${at}`, pauseMs: 500 }, "kv/range", { key: btoa(`config:${at}`) });
  await shows(page, "#top-clients tbody tr:nth-child(-n+2) .agent", /^(?=[^]*writer\/1.0)(?=[^]*lister\/2.0)/);
  await shows(page, "#top-clients tr:has-text('writer/') > :is(:first-child, :last-child)", /^127\.0\.0\.1:\d+ +writer\/1.0\nPut key jobs\/queue\/head$/);
  await shows(page, "#top-clients tr:has-text('lister/') > :last-child", ["Range prefix /registry/pods/"]);
  await shows(page, "#top-keys tbody tr:first-child > :is(:first-child, :last-child)", /^jobs\/queue\/head\n127\.0\.0\.1:\d+ +Put$/);
  await shows(page, "#top-watches tbody td", /^127\.0\.0\.1:\d+ +watcher\/3.0\n0\nnode-2\nprefix \/registry\/pods\/$/);
  await shows(page, "#top-keys-more", ["Show all 13"]);
  await shoot(page, "top-light");
  await shootNarrow(page, "top");
  await page.emulateMedia({ colorScheme: "dark" });
  await shoot(page, "top-dark");
  await page.setViewportSize({ width: 800, height: 900 });
  await shoot(page, "top-tablet");
  await page.setViewportSize({ width: 1280, height: 720 });

  for (const [title, agent] of [["Calls/s", "writer/1.0"], ["Bytes/s", "lister/2.0"]]) {
    await page.locator("#top-clients").getByRole("button", { name: title }).press("Enter");
    await shows(page, "#top-clients [aria-sort] :focus", [`${title}`]);
    await shows(page, "#top-clients tbody tr:first-child .agent", [`${agent}`]);
  }
  assert.equal(await page.locator("#top-keys a").count(), 10);
  await page.locator("#top-keys-more button").press("Enter");
  await shows(page, "#top-keys-more :focus", ["Show the first 10"]);
  assert.equal(await page.locator("#top-keys a").count(), 13);
  await page.locator("#top-keys").getByRole("button", { name: "Errors/s" }).focus();
  for (const key of ["Tab", "End"]) await page.keyboard.press(key);
  await shows(page, ":focus", /^config:/);
  for (const key of ["Home", "Enter"]) await page.keyboard.press(key);
  await shows(page, "#key-detail h2", ["jobs/queue/head"]);
  await page.goBack();
  await follow(page.locator("#top-prefixes").getByRole("link", { name: "/registry/pods/", exact: true }));
  await shows(page, "#key-rows a", ["shop/"]);
});

test("top keeps a hostile user agent and key as text", async (t) => {
  const key = utf8(`odd/${MARKUP}\u202e\x1b[31m\n&key=b`) + "\xff";
  const label = `odd/${MARKUP}\\xe2\\x80\\xae\\x1b[31m\\n&key=b\\xff`;
  keepCalling(t, { agent: utf8(`${MARKUP}\t\u202e\u009b!`), pauseMs: 20 }, "kv/put", { key: btoa(key), value: btoa("found") });
  keepCalling(t, { agent: "x".repeat(300), pauseMs: 20 }, "kv/put", { key: btoa("k".repeat(300)) });
  const page = await open(t, "top?clients=all&keys=all&sort=calls", { colorScheme: "dark", height: 1000 });
  await shows(page, "#top-clients tr:has-text('odd/') .agent", [`${MARKUP}\\t\\xe2\\x80\\xae\\xc2\\x9b!`]);
  await shows(page, "#top-keys a:has-text('odd/')", [label]);
  await shows(page, "#top-keys a:has-text('kkk')", [`${"k".repeat(256)}…`]);
  assert.equal(await page.locator("main img").count(), 0);
  assert.doesNotMatch((await page.locator("#top-clients, #top-prefixes, #top-keys").allTextContents()).join(""), /[\p{Cc}\p{Bidi_Control}]/u);
  assert.equal(await page.title(), "Top · mökv");
  await shoot(page, "top-hostile");
  await shootNarrow(page, "top-hostile");
  await follow(page.locator("#top-keys a", { hasText: "odd/" }));
  await shows(page, "#value", ["found"]);
  await page.goBack();
  await follow(page.locator("#top-keys a", { hasText: "kkk" }));
  await shows(page, "#key-rows a", ["k".repeat(300)]);
});

test("top asks only while it is visible, and says why figures are missing", async (t) => {
  const page = await open(t, "top");
  await shows(page, "#top-totals dd", /^\d/);
  const calls = await callsTo(page, "mokv/top");
  assert.ok(calls >= 1 && calls <= 3, `${calls} calls`);
  /** @param {boolean} isHidden */
  const hide = (isHidden) => page.evaluate((value) => void Object.defineProperty(document, "hidden", { value, configurable: true }), isHidden);
  await hide(true);
  assert.equal(await callsTo(page, "mokv/top"), 0);
  await hide(false);
  await page.getByRole("link", { name: "Help" }).click();
  assert.equal(await callsTo(page, "mokv/top"), 0);
  await page.goBack();

  const last = members[2] ?? assert.fail("no member");
  await last.kill();
  await shows(page, "#top-note", /not responding: node-3\.$/).then(() => shoot(page, "top-missing")).finally(() => last.start());
  await shows(page, "#top-note", [""]);

  // Real members give this response only once.
  await page.route("**/mokv/top", (route) => route.fulfill({ json: {} }));
  await shows(page, "#top-clients tbody, #top-totals > :first-child dd", ["counting…", "counting…"]);
  await shoot(page, "top-counting");
  await shootNarrow(page, "top-counting");
});

test("top needs the role root, and names users and their errors", async (t) => {
  await enableAccessControl(t);
  const page = await open(t, "top");
  await signIn(page, "alice");
  await shows(page, "#top-error", /requires the root role/);
  assert.equal(await page.locator("#top-tables").isVisible(), false);
  await shoot(page, "top-denied");

  const { token } = await call("auth/authenticate", { name: "alice", password: "alice pässword" });
  const stop = keepCalling(t, { agent: "denied/1.0", pauseMs: 20, token }, "kv/range", { key: btoa("team/b/secret") });
  await press(page, "Sign out");
  await signIn(page, "root");
  await page.getByRole("link", { name: "Top" }).click();
  await shows(page, "#top-clients tr:has-text('denied/') > :is(:first-child, :nth-child(6))", /^127\.0\.0\.1:\d+ alice denied\/1.0\n[1-9]/);
  await shoot(page, "top-errors");
  await stop();
});

test("keys are sorted by size, with the parts of a folder added up", async (t) => {
  await putAll([["sized/a", "1"], ["sized/b", "x".repeat(2_000)], ["sized/d", "x".repeat(500)]]);
  await putAll(Array.from({ length: 100 }, (_, at) => [`sized/c/${100 + at}`, "1234"]));
  const page = await open(t, "keys?prefix=sized/");
  // These calls end within the folder, as those for millions of keys do.
  await page.route("**/mokv/browse", async (route) => {
    const request = route.request().postDataJSON();
    const next = atob(request.from) < "sized/c/150" ? btoa("sized/c/150") : undefined;
    await route.fulfill({ json: { ...(await call("mokv/browse", { ...request, end: next })), next } }).catch(() => {});
  });
  await press(page, "Size");
  await shows(page, "#key-rows :is(a, .number:not(:last-child))", ["b", "", "1.96 KiB", "c/", "100", "1.46 KiB", "d", "", "507 B", "a", "", "8 B"]);
  await shows(page, "#key-head [aria-sort] :focus", ["Size"]);
  await put("sized/a", "x".repeat(1_000));
  await shows(page, "#key-rows a", ["b", "c/", "a", "d"]);
  await shoot(page, "sorted");
  await shootNarrow(page, "sorted");
  // Each key takes memory besides its bytes.
  await press(page, "Memory");
  await shows(page, "#key-rows a", ["c/", "b", "a", "d"]);
  await press(page, "Name");
  await shows(page, "#key-rows a", ["a", "b", "c/", "d"]);
});

test("a long list is sorted by size once, with progress, until the user leaves", async (t) => {
  await putAll(Array.from({ length: 5_000 }, (_, at) => [`long/${1_000 + at}`, "x".repeat(at % 1_000 === 999 ? at : 1)]));
  const page = await open(t, "keys?prefix=long/");
  let delayMs = 400;
  await page.route("**/mokv/browse", (route) => sleep(delayMs).then(() => route.continue()).catch(() => {}));
  await press(page, "Size");
  await shows(page, "#keys-progress span", /^Sorting: read [\d,]+ of 5,000 keys/);
  await shoot(page, "sorting");
  await shootNarrow(page, "sorting");
  await page.getByRole("link", { name: "Cancel" }).click();
  await shows(page, "#keys-progress", [""]);
  await press(page, "Size");
  await shows(page, "#keys-progress", /Sorting/);
  await page.getByRole("link", { name: "Help" }).click();
  assert.equal(await callsTo(page, "mokv/browse"), 0);

  delayMs = 0;
  await page.goBack();
  await shows(page, "#key-rows tr:nth-child(-n+6) a", ["5999", "4999", "3999", "2999", "1999", "1000"]);
  await shows(page, "#key-pager span", ["The 50 largest of 5,000 entries, among 5,000 keys"]);
  const calls = callsTo(page, "mokv/browse");
  await sleep(600);
  await page.getByRole("link", { name: "1000" }).click();
  await put("long/1000", "y".repeat(9_000));
  await shows(page, "#value", /^y/);
  assert.equal(await calls, 0);
  await shoot(page, "sorted-long");
  await press(page, "Refresh");
  await shows(page, "#key-rows tr:first-child a", ["1000"]);
});
