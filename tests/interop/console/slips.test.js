// Tests the moments in which the console could mislead, or lose what the user has typed.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { hostname } from "node:os";
import { test } from "node:test";

import { eventually, MOKV } from "./cluster.js";
import { call, enableAccessControl, first, get, hold, isWhollyVisible, LEASE, open, press, put, saved, shoot, shootNarrow, shows, signIn, startRestored, valueOf } from "./harness.js";

const LAPTOP = { width: 1366, height: 650 };

test("a lock's holder is the oldest key below its name, also a plain one or that of another lock", async (t) => {
  for (const ID of [0xa, 0xb]) await call("lease/grant", { ID, TTL: 600 });
  await put("deploy/db/b", "migration", "11");
  await put("backup/schedule", "daily");
  for (const name of ["deploy", "backup"]) await put(`${name}/a`, "waiter", "10");
  const page = await open(t, "locks?queue=deploy/");
  const b = "b".padStart(16, "0");
  const rows = [
    ["backup", "no lease", "dailyfrom the key backup/schedule", "1"],
    ["deploy", b, "migrationfrom the key deploy/db/b", "1"],
    ["deploy/db", b, "migration", "0"],
  ];
  await shows(page, "#lock-rows td", rows.flat());
  await shows(page, "#lock-detail tbody td:nth-child(3)", ["migrationfrom the key deploy/db/b", "waiter"]);
  await shoot(page, "blocked-locks");

  await call("kv/deleterange", { key: btoa("backup/schedule") });
  await shows(page, "#lock-rows tr:first-child td", ["backup", "a".padStart(16, "0"), "waiter", "0"]);
  for (const ID of [0xa, 0xb]) await call("lease/revoke", { ID });
});

test("plain keys below the name of a lock do not wait for it", async (t) => {
  /** @param {string} start */
  const addPlainKeys = (start) => call("kv/txn", { success: Array.from({ length: 100 }, (_, at) => ({ request_put: { key: btoa(`users/${start}${at}`) } })) });
  for (const ID of [0xa, 0xb, 0xc]) await call("lease/grant", { ID, TTL: 600 });
  await addPlainKeys("old");
  await put("users/a", "first", "10");
  const page = await open(t, "locks?queue=users/");
  const [waiting, values] = ["#lock-rows tr:first-child td:last-child", "#lock-detail tbody td:nth-child(3)"];
  await shows(page, waiting, ["1"]);
  await shows(page, values, ["from the key users/old0", "first"]);

  // Neither another lock's candidate nor a key that only has a lease waits for this lock.
  await call("kv/deleterange", { key: btoa("users/old"), range_end: btoa("users/ole") });
  await put("users/b/b", "other lock", "11");
  await put("users/beef", "leased", "11");
  await put("users/c", "second", "12");
  await addPlainKeys("new");
  await page.reload();
  await shows(page, values, ["first", "second"]);
  await shows(page, waiting, ["1"]);
  await shows(page, "#lock-detail .facts", /Waiting1$/);
  for (const ID of [0xa, 0xb, 0xc]) await call("lease/revoke", { ID });
});

test("the revisions of a restored cluster and the ids of leases are shown whole, also on a phone", async (t) => {
  const member = await startRestored(t);
  await eventually(() => member.call("lease/grant", { ID: 1, TTL: 600 }));
  let revision = "";
  for (const value of ["old", "new"]) ({ revision } = (await member.call("kv/put", { key: btoa("services/billing/1"), value: btoa(value), lease: 1 })).header);
  assert.equal(revision.length, 13);

  for (const width of [1280, 390]) {
    const page = await open(t, "", { origin: member.url, width, height: 1200 });
    /** @type {(hash: string, selector: string, text: string) => Promise<void>} */
    const showsWhole = async (hash, selector, text) => {
      await page.goto(`${member.url}/ui/#${hash}`);
      await shows(page, selector, new RegExp(text));
      await shoot(page, `restored-${hash.split("?")[0]}-${width}`);
      assert.ok(await isWhollyVisible(page, selector), `${selector} at ${width}`);
    };
    await showsWhole("cluster", "#summary dd", revision);
    await showsWhole("leases", "#lease-rows :is(a, .bytes)", "0000000000000001\nservices/billing/1");
    await showsWhole("locks?queue=services/billing/", "#lock-detail :is(dd, td.number):visible", "\\d{13}");
    await showsWhole(`keys?flat=1&key=services/billing/1&revision=${revision}`, "#keys :is(td.wide, .history a, dd):visible", `${revision}\n`);
    assert.ok(await page.locator("#revision").evaluate((field) => field.scrollWidth <= field.clientWidth));
    await page.locator("#key-detail dd").first().dblclick();
    assert.equal(await page.evaluate(() => String(getSelection()).trim()), revision);
  }
});

test("a lock shows the whole host and process of its holder", async (t) => {
  await call("lease/grant", { ID: 0xc, TTL: 600 });
  await put("long/c", "ip-10-120-33-207.eu-central-1.compute.internal, process 4194303", "12");
  const holder = spawn(MOKV, ["lock", "job", `--endpoints=${new URL(first().url).host}`], { stdio: "ignore" });
  t.after(() => holder.kill() && once(holder, "exit"));
  const page = await open(t, "locks?queue=long/", LAPTOP);
  await shows(page, "#lock-rows tr:first-child td:nth-child(3)", new RegExp(`${hostname()}.*${holder.pid}`));
  await shows(page, "#lock-detail td .bytes", /4194303$/);
  assert.ok(await isWhollyVisible(page, "#locks td .bytes"));
  await shoot(page, "holders");
  await call("lease/revoke", { ID: 0xc });
});

test("a restored version without a lease does not expire, and an edit can end a time to live", async (t) => {
  await put("lasting/a", "first");
  await put("lasting/a", "second", LEASE.id);
  await put("lasting/a", "third", LEASE.id);
  const page = await open(t, "keys?prefix=lasting/&key=lasting/a");
  /** @type {(row: string, value: string, guard: RegExp) => Promise<string | undefined>} */
  const restore = async (row, value, guard) => {
    await page.getByRole("row", { name: row }).getByRole("link").click();
    await shows(page, "#value", [value]);
    await press(page, "Restore");
    await shows(page, "#editor-guard", guard);
    await shoot(page, "restore-lease");
    await press(page, "Save");
    await saved(page);
    assert.equal(await valueOf("lasting/a"), value);
    return (await get("lasting/a")).lease;
  };
  assert.equal(await restore("version 2", "second", /keeps lease/), LEASE.id);
  await shows(page, "#key-detail .facts", /Version4/);
  assert.equal(await restore("created", "first", /loses lease .* will not expire/), undefined);

  await put("lasting/a", "leased", LEASE.id);
  await shows(page, "#value", ["leased"]);
  await press(page, "Edit");
  await page.getByLabel("Keep the lease").uncheck();
  // An equal value that still has the lease is not what the user wants.
  await put("lasting/a", "leased", LEASE.id);
  await press(page, "Save");
  await press(page, "Overwrite");
  await saved(page);
  assert.equal((await get("lasting/a")).lease, undefined);
});

test("a slow save locks the fields, and can be cancelled", async (t) => {
  await put("slow/a", "old");
  const page = await open(t, "keys?prefix=slow/&key=slow/a");
  const field = page.locator("#editor-value");
  /** @param {string} text */
  const saveSlowly = async (text) => {
    const { held } = await hold(page, "kv/txn");
    await field.fill(text);
    await page.keyboard.press("ControlOrMeta+Enter");
    return held;
  };
  await press(page, "Edit");
  const failing = await saveSlowly("new");
  await page.keyboard.type(" and more");
  assert.deepEqual([await field.inputValue(), await field.isEditable()], ["new", false]);
  await failing.abort();
  await shows(page, "#editor-error", /may have been applied/);

  await saveSlowly("newer");
  await press(page, "Cancel");
  await saved(page);
  await shows(page, "#keys-unsettled", /slow\/a was cancelled .* may have been applied/);
  await shoot(page, "cancelled-save");

  await press(page, "Edit");
  await field.fill("newest");
  await shows(page, "#editor-error, #keys-unsettled", ["", ""]);
  await press(page, "Save");
  await shows(page, "#value", ["newest"]);
});

test("a draft beyond the tenth stays in the editor", async (t) => {
  const page = await open(t, "keys?prefix=drafts/");
  for (let drafts = 0; drafts < 11; drafts++) {
    await press(page, "New key");
    await press(page, "Keep draft");
  }
  await shows(page, "#editor[open] #editor-kept", /at most 10 drafts/);
  await press(page, "Cancel");
  await page.getByRole("button", { name: "Discard" }).first().dblclick();
  await shows(page, "#keys-drafts .bytes", Array(9).fill("drafts/"));
});

test("a deleted key is offered beside its siblings, and an emptied folder is not", async (t) => {
  for (const key of ["app/db", "app/db_pool", "emptied/a"]) await put(key, "v");
  const page = await open(t, "keys?prefix=app/db");
  await shows(page, "#key-rows a", ["db", "db_pool"]);
  for (const key of ["app/db", "emptied/a"]) await call("kv/deleterange", { key: btoa(key) });
  await shows(page, "#keys-deleted", /was deleted/);
  await put("app/db", "again");
  await shows(page, "#keys-deleted", [""]);
  await call("kv/deleterange", { key: btoa("app/db") });
  await page.getByRole("link", { name: "show its history" }).click();
  await shows(page, "#key-detail :is(.tag, #value)", ["deleted", "again"]);

  // The page waits for changes only once it has looked at the history.
  const waits = page.waitForRequest((it) => it.url().endsWith("/watch") && String(it.postData()).includes(btoa("emptied0")));
  await page.getByLabel("Prefix").fill("emptied/");
  await waits;
  await shows(page, "#key-rows, #keys-deleted", ["", "No key has this prefix."]);
});

test("a conflict marks the differences until it is settled", async (t) => {
  const settings = Object.fromEntries(Array.from({ length: 58 }, (_, at) => [`setting${at}`, at]));
  const json = (/** @type {object} */ change) => JSON.stringify({ ...settings, ...change }, null, 2);
  await put("conflict/a", json({}));
  const page = await open(t, "keys?prefix=conflict/&key=conflict/a", LAPTOP);
  const field = page.locator("#editor-value");
  await press(page, "Edit");
  await field.fill(json({ setting5: "mine" }));
  await put("conflict/a", json({ setting50: "theirs" }));
  await press(page, "Save");
  const theirs = ['  "setting5": 5,', '  "setting50": "theirs",'];
  await shows(page, "#editor-theirs del", theirs);
  await shoot(page, "long-conflict");
  assert.ok(await isWhollyVisible(page, "#editor-theirs del, #editor-save"));
  await shootNarrow(page, "long-conflict");
  await press(page, "Fill window");
  await shoot(page, "full-conflict");

  await field.fill(json({ setting5: "mine" }).replace('"mine"', "mine"));
  await press(page, "Overwrite");
  await shows(page, "#editor-error", /not valid JSON/);
  await shows(page, "#editor-theirs del", theirs);

  const merged = json({ setting5: "mine", setting50: "theirs" });
  await field.fill(merged);
  await shows(page, "#editor-theirs del", theirs.slice(0, 1));
  await press(page, "Overwrite");
  await saved(page);
  assert.equal(await valueOf("conflict/a"), merged);
});

test("long names that differ at their ends are shown whole", async (t) => {
  const start = "spring.datasource.".repeat(5);
  for (const end of ["r1", "r2", "r3/a", `${start}r4`]) await put(`names/${start}${end}`, "v");
  const page = await open(t, `keys?prefix=names/&key=names/${start}r1`, LAPTOP);
  await shows(page, "#value", ["v"]);
  await shows(page, "#key-rows a", ["r1", "r2", "r3/", `${start}r4`].map((end) => start + end));
  await shoot(page, "long-names");
  assert.ok(await isWhollyVisible(page, "#key-rows a .bytes"));
});

test("the values leave the page when its user is deleted", async (t) => {
  await put("private/a", "hush");
  await enableAccessControl(t);
  const addBob = async () => {
    await call("auth/user/add", { name: "bob", password: "bob pässword" });
    await call("auth/user/grant", { user: "bob", role: "root" });
  };
  await addBob();
  const page = await open(t, "keys?prefix=private/&key=private/a");
  await signIn(page, "bob");
  await press(page, "Edit");
  await call("auth/user/delete", { name: "bob" });
  await shows(page, "#login-error", /session has ended/);
  await shoot(page, "ended-login");
  assert.doesNotMatch(await page.locator("body").innerText(), /hush|private/);
  assert.equal(await page.locator("#editor-value").isVisible(), false);

  await addBob();
  await signIn(page, "bob");
  await shows(page, "#value, #key-rows .preview", ["hush", "hush"]);
  assert.equal(await page.locator("#editor-value").inputValue(), "hush");
  await call("auth/user/delete", { name: "bob" });
});

test("two clicks download one backup", async (t) => {
  const page = await open(t, "");
  const button = page.getByRole("button", { name: "Download backup" });
  /** @type {import("playwright-core").Download[]} */
  const downloads = [];
  page.on("download", (download) => downloads.push(download));
  let requests = 0;
  page.on("request", (it) => (requests += Number(it.url().endsWith("/snapshot"))));

  const { held } = await hold(page, "maintenance/snapshot");
  await button.dblclick();
  const route = await held;
  await button.click({ force: true });
  await shoot(page, "running-backup");
  await route.fallback();
  await shows(page, "#backup-state", /^Saved a backup/);
  await eventually(() => assert.deepEqual([downloads.length, requests], [1, 1]));
  assert.match(execFileSync(MOKV, ["snapshot", "status", (await downloads[0]?.path()) ?? ""], { encoding: "utf8" }), /revision \d+/);
});
