// Tests what the console shows of shared limits: the quotas of prefixes, `quota-bytes`, and the users of leases.

import assert from "node:assert/strict";
import { test } from "node:test";

import { eventually, mokv, startCluster } from "./cluster.js";
import { call, enableAccessControl, first, get, isWhollyVisible, open, press, put, saved, shoot, shootNarrow, shows, signIn, valueOf } from "./harness.js";

/** @type {(...args: string[]) => Promise<string>} */
const quota = (...args) => mokv("quota", ...args, `--endpoints=${new URL(first().url).host}`, "--timeout=1m");

test("a folder shows its quota and warns from 90%, and a refused write names the use and leaves no lease", async (t) => {
  /** Fills the prefix with one key, which counts with its name and 128 bytes. */
  const fill = (/** @type {number} */ bytes) => put("shop/jobs/a", "v".repeat(bytes - "shop/jobs/a".length - 128));
  await fill(943_718);
  const page = await open(t, "keys");
  await shows(page, "#key-rows a", ["shop/"]);
  await quota("set", "shop/", "1Mi");
  await quota("set", "shop/jobs/", "2Mi");
  await shows(page, "#key-rows .tag:not(.warn)", ["89% of 1 MiB"]);
  await fill(943_719);
  await shows(page, "#key-rows .tag.warn", ["90% of 1 MiB"]);

  await fill(1_048_566);
  await page.getByRole("link", { name: "shop/" }).click();
  await shows(page, "#keys-quotas .notice.warn", ["Quota for shop/: 1,023 KiB of 1 MiB (99%). Writes that need more than the remaining 10 B are rejected."]);
  await shows(page, "#key-rows .tag", ["49% of 2 MiB"]);
  await shoot(page, "quota-of-folder");
  await shootNarrow(page, "quota-of-folder");

  const { leases } = await call("lease/leases");
  await press(page, "New key");
  await page.locator("#editor-key").fill("shop/b");
  await page.getByLabel("Time to live").fill("86400");
  await press(page, "Save");
  await shows(page, "#editor-error", /take 1048566 of 1048576 bytes/);
  assert.deepEqual((await call("lease/leases")).leases, leases);
  await press(page, "Cancel");

  for (const prefix of ["shop/", "shop/jobs/"]) await quota("delete", prefix);
  await shows(page, "#keys-quotas p, #key-rows .tag", []);
});

test("a folder shows each quota that covers it, also one whose prefix is no folder", async (t) => {
  for (const key of ["crm/units/a", "crm/users/a", "crm/users:1", "crm/users:2", "crm/views/a"]) await put(key, "v".repeat(1_000));
  const quotas = { "crm/": "1Mi", "crm/u": "10Ki", "crm/users": "1Ki", "crm/users/": "2Ki", "crm/users/a": "3Ki" };
  for (const [prefix, size] of Object.entries(quotas)) await quota("set", prefix, size);
  const page = await open(t, "keys?prefix=crm/", { width: 360 });
  const [wide, narrow] = ["44% of 10 KiB for crm/u", "333% of 1 KiB for crm/users"];
  await shows(page, "#key-rows :is(a, .tag)", ["units/", wide, "users/", wide, narrow, "55% of 2 KiB", "users:", wide, narrow, "views/"]);
  await shows(page, "#key-rows .tag.bad", [narrow, narrow]);
  await shows(page, "#keys-quotas .bytes", ["crm/"]);
  assert.ok(await isWhollyVisible(page, "#key-rows .tag"));
  for (const prefix of Object.keys(quotas)) await quota("delete", prefix);
});

test("a draft that exceeds a quota is kept while the user deletes other keys", async (t) => {
  await put("full/large", "v".repeat(700));
  await put("full/notes", "a\r\n");
  await quota("set", "full/", "1Ki");
  const page = await open(t, "keys?prefix=full/&key=full/notes");
  const text = "line\n".repeat(40);
  await press(page, "Edit");
  await page.locator("#editor-value").fill(text);
  await page.getByLabel("Time to live").fill("600");
  await press(page, "Save");
  await shows(page, "#editor-error", /quota exceeded.*choose Keep draft/);
  await press(page, "Keep draft");

  // A second draft must not replace the first.
  await press(page, "New key");
  await page.locator("#editor-key").fill("full/other");
  await press(page, "Keep draft");
  await shows(page, "#keys-drafts .bytes", ["full/notes", "full/other"]);
  await shoot(page, "drafts");
  await press(page, "Discard");
  const asksToStay = () => page.evaluate(() => !dispatchEvent(new Event("beforeunload", { cancelable: true })));
  assert.ok(await asksToStay());

  await page.getByRole("link", { name: "large" }).click();
  await shows(page, "#value", /^v+$/);
  await press(page, "Delete");
  await press(page, "Delete");
  await saved(page);

  // The draft still compares the revision from which it began.
  await put("full/notes", "b\r\n");
  await press(page, "Resume");
  await press(page, "Save");
  await press(page, "Overwrite");
  await saved(page);
  assert.equal(await valueOf("full/notes"), text.replaceAll("\n", "\r\n"));
  assert.ok((await get("full/notes")).lease);
  assert.equal(await asksToStay(), false);

  await call("lease/revoke", { ID: (await get("full/notes")).lease });
  await quota("delete", "full/");
});

test("a user sees the quotas of the keys that it may read, and root the users of leases", async (t) => {
  await put("team/a/1", "v".repeat(864));
  const quotas = { "team/": "10000", "team/a/": "2000", "team/b/<i>": "1" };
  for (const [prefix, size] of Object.entries(quotas)) await quota("set", prefix, size);
  await enableAccessControl(t);
  const { token } = await eventually(() => first().call("auth/authenticate", { name: "alice", password: "alice pässword" }));
  await first().call("lease/grant", { ID: 0xa, TTL: 600 }, token);

  const page = await open(t, "quotas");
  await signIn(page, "alice");
  await shows(page, "#quota-rows td", ["team/a/", "1,000 B", "1.95 KiB", "1,000 B", "50%", ""]);
  await page.getByRole("link", { name: "team/a/" }).click();
  await shows(page, "#keys-quotas p", ["Quota for team/a/: 1,000 B of 1.95 KiB (50%)."]);
  await page.goto(`${first().url}/ui/#leases?lease=a`);
  await shows(page, "#lease-detail dt", ["Granted", "Left", "Keys"]);

  await press(page, "Sign out");
  await signIn(page, "root");
  await page.getByRole("link", { name: "Quotas" }).click();
  await shows(page, "#quota-rows :is(a, .tag)", ["team/a/", "50%", "team/", "10%", "team/b/<i>", "0%"]);
  await shoot(page, "quotas");
  await shootNarrow(page, "quotas");
  await page.getByRole("link", { name: "Leases" }).click();
  await shows(page, "#lease-rows .user:visible", ["alice", ""]);
  await shoot(page, "users-of-leases");
  await page.getByRole("link", { name: "000000000000000a" }).click();
  await shows(page, "#lease-detail .facts", /Useralice/);
});

test("the alarm of quota-bytes names that limit", async (t) => {
  const [member = first()] = await startCluster(["limited"], "--quota-bytes=1Ki");
  const page = await open(t, "", { origin: member.url });
  t.after(() => member.remove());
  await member.call("kv/put", { key: btoa("a"), value: btoa("v".repeat(2_000)) });
  await shows(page, "#members .tag.bad", ["quota-bytes reached"]);
  await shows(page, "#banner", /^Alarm: quota-bytes reached. Puts that add data are rejected on limited/);
  await page.getByRole("link", { name: "What to do" }).first().click();
  await shows(page, "#help :focus", /raise --quota-bytes/);

  await page.goto(`${member.url}/ui/#keys?prefix=b`);
  await press(page, "New key");
  await press(page, "Save");
  await shows(page, "#editor-error", /storage limit. Delete keys, or raise the limit .* Keep draft/);
});
