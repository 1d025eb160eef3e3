// Starts the browser and three members for the tests of a file, and has their common steps.

import assert from "node:assert/strict";
import { after, before } from "node:test";
import { fileURLToPath } from "node:url";
import { chromium } from "playwright-core";

import { eventually, mokv, PATIENCE_MS, startCluster, WORK } from "./cluster.js";
import { launchFirefox, nextDownload } from "./firefox.js";

/** @import { Browser, Page, Route } from "playwright-core" */
/** @import { TestContext } from "node:test" */
/** @import { Process } from "./cluster.js" */

const { CHROMIUM, FIREFOX } = process.env;

/** A lease whose id a float cannot hold. */
export const LEASE = { id: "9007199254740993", hex: "0020000000000001" };

/** @type {Browser} */
let browser;
/** @type {Process[]} */
export const members = [];
/** The token of root, while authentication is on. */
let token = "";

export const first = () => members[0] ?? assert.fail("no members");
/** @type {(path: string, request?: object) => Promise<any>} */
export const call = (path, request) => eventually(() => first().call(path, request, token));
/** @type {(key: string, value: string, lease?: string) => Promise<any>} */
export const put = (key, value, lease) => call("kv/put", { key: btoa(key), value: btoa(value), lease });
/** @param {string} key */
export const get = async (key) => (await call("kv/range", { key: btoa(key) })).kvs?.[0];
/** @param {string} key */
export const valueOf = async (key) => atob((await get(key)).value ?? "");

/** @type {(entries: [string, string][]) => Promise<void>} */
export async function putAll(entries) {
  for (let at = 0; at < entries.length; at += 125) {
    await call("kv/txn", { success: entries.slice(at, at + 125).map(([key, value]) => ({ request_put: { key: btoa(key), value: btoa(value) } })) });
  }
}

/** @type {(page: Page, selector: string, expected: RegExp | string[]) => Promise<void>} */
export const shows = (page, selector, expected) =>
  eventually(async () => {
    const texts = await page.locator(selector).allTextContents();
    if (expected instanceof RegExp) assert.match(texts.join("\n"), expected);
    else assert.deepEqual(texts, expected);
  });
/** @type {(page: Page, name: string) => Promise<void>} */
export const press = (page, name) => page.getByRole("button", { name, exact: true }).last().click();
/**
 * Takes a picture. In Firefox, Playwright would add an inline style for it, which breaks the policy.
 * @type {(page: Page, name: string) => Promise<unknown>}
 */
export const shoot = async (page, name) => FIREFOX || page.screenshot({ path: `${WORK}/${name}.png` });
/** @param {Page} page */
export const saved = (page) => page.locator("#editor").waitFor({ state: "hidden" });

/**
 * Returns whether the window shows all text of the matching elements, and no box around them cuts it.
 * @type {(page: Page, selector: string) => Promise<boolean>}
 */
export const isWhollyVisible = (page, selector) =>
  page.locator(selector).evaluateAll((all) =>
    all.length > 0 &&
    all.every((element) => {
      const range = document.createRange();
      range.selectNodeContents(element);
      const text = range.getBoundingClientRect();
      for (let box = /** @type {Element | null} */ (element); box; box = box.parentElement) {
        const { top, right, bottom } = box.getBoundingClientRect();
        const cuts = getComputedStyle(box).overflow !== "visible";
        if (cuts && (text.top < top - 1 || text.right > right + 1 || text.bottom > bottom + 1)) return false;
      }
      return text.height > 0 && text.bottom <= innerHeight;
    }),
  );

/**
 * Holds back the next call of a path. The result has its route.
 * @type {(page: Page, path: string) => Promise<{ held: Promise<Route> }>}
 */
export async function hold(page, path) {
  /** @type {(route: Route) => void} */
  let take;
  const held = new Promise((resolve) => (take = resolve));
  await page.route(`**/${path}`, (route) => take(route), { times: 1 });
  return { held };
}

/**
 * Presses a button, and waits for the file that it downloads.
 * @type {(page: Page, button: string) => Promise<{ name: string, path: string }>}
 */
export async function download(page, button) {
  const next = FIREFOX ? nextDownload(page) : page.waitForEvent("download").then(async (it) => ({ name: it.suggestedFilename(), path: await it.path() }));
  const [file] = await Promise.all([next, press(page, button)]);
  return file;
}

/**
 * Opens the console. The test fails if the page throws, breaks its policy, or asks another server.
 * @param {TestContext} t
 * @param {string} hash
 * @param {{ origin?: string, colorScheme?: "dark", height?: number, width?: number }} options
 */
export async function open(t, hash, { origin = first().url, colorScheme, width = 1280, height = 720 } = {}) {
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
      const file = new URL(`../../../src/console/${route.request().url().split("/ui/")[1] || "index.html"}`, import.meta.url);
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

/**
 * Starts a single member from a backup until the test ends. Its revisions have 13 digits.
 * @param {TestContext} t
 */
export async function startRestored(t) {
  const [member = first()] = await startCluster(["restored"]);
  t.after(() => member.remove());
  await mokv("snapshot", "save", `${WORK}/restored.mokv`, `--endpoints=${new URL(member.url).host}`, "--timeout=1m");
  await member.remove();
  await mokv("snapshot", "restore", `${WORK}/restored.mokv`, ...member.args.slice(1));
  member.start();
  return member;
}

/**
 * Turns access control on until the test ends. Alice may write `team/a/`, and read that and `team/motd`.
 * @param {TestContext} t
 */
export async function enableAccessControl(t) {
  for (const name of ["root", "alice"]) {
    await call("auth/user/add", { name, password: `${name} pässword` });
    await call("auth/role/add", { name });
    await call("auth/user/grant", { user: name, role: name });
  }
  await call("auth/role/grant", { name: "alice", perm: { permType: "READWRITE", key: btoa("team/a/"), range_end: btoa("team/a0") } });
  await call("auth/role/grant", { name: "alice", perm: { permType: "READ", key: btoa("team/motd") } });
  await call("auth/enable");
  ({ token } = await call("auth/authenticate", { name: "root", password: "root pässword" }));
  t.after(async () => {
    await call("auth/disable");
    token = "";
    for (const name of ["root", "alice"]) await call("auth/user/delete", { name }).then(() => call("auth/role/delete", { role: name }));
  });
}

/** @type {(page: Page, name: string, password?: string) => Promise<void>} */
export async function signIn(page, name, password = `${name} pässword`) {
  await page.locator("#login").getByLabel("User").fill(name);
  await page.getByLabel("Password").fill(password);
  await page.keyboard.press("Enter");
}

/**
 * Takes a picture at the width of a phone, at which the page must not scroll sideways.
 * @type {(page: Page, name: string) => Promise<void>}
 */
export async function shootNarrow(page, name) {
  const wide = page.viewportSize() ?? assert.fail("no viewport");
  await page.setViewportSize({ width: 400, height: 900 });
  await shoot(page, `narrow-${name}`);
  assert.ok(await page.evaluate(() => [...document.querySelectorAll("html, main")].every((it) => it.scrollWidth <= innerWidth)));
  await page.setViewportSize(wide);
}

async function setUp() {
  const args = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync"];
  browser = await (FIREFOX ? launchFirefox(FIREFOX) : chromium.launch({ executablePath: CHROMIUM, args }));
  members.push(...(await startCluster(["node-1", "node-2", "node-3"], "--max-memory-bytes=2Gi")));
  await call("lease/grant", { ID: LEASE.id, TTL: 7200 });
}

/** @type {Promise<void> | undefined} */
let ready;
before(() => (ready = setUp()));

after(async () => {
  // If a pattern selects no test of a file, Node runs this while the members are still starting.
  await Promise.allSettled([ready]);
  await browser?.close();
  for (const member of members) await member.remove();
});
