// Tests what the console shows of shared limits: the quotas of prefixes, `quota-bytes`, and the users of leases.

import assert from "node:assert/strict";
import { test } from "node:test";

import { eventually, mokv, startCluster } from "./cluster.js";
import { call, enableAccessControl, first, open, press, put, shoot, shootNarrow, shows, signIn } from "./harness.js";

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
  await shows(page, "#keys-quotas .notice.warn", ["Quota of shop/: 1,023 KiB of 1 MiB (99%). Puts that do not fit into the remaining 10 B are refused."]);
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
  await shows(page, "#keys-quotas p", ["Quota of team/a/: 1,000 B of 1.95 KiB (50%)."]);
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
  await shows(page, "#banner", /^Alarm: quota-bytes reached. Puts that add data are refused on limited/);
  await page.getByRole("link", { name: "What to do" }).first().click();
  await shows(page, "#help :focus", /raise --quota-bytes/);
});
