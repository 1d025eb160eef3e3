// Uses the console as an operator does on a bad day: the banner, stale reads, backups, locks and rights.

import assert from "node:assert/strict";
import { test } from "node:test";

import { eventually, mokv } from "./cluster.js";
import { call, download, enableAccessControl, first, get, members, open, press, put, shoot, shootNarrow, shows, signIn } from "./harness.js";

/** @import { Page } from "playwright-core" */

/**
 * Downloads a backup. Returns what `mokv snapshot status` prints for it.
 * @param {Page} page
 */
async function backUp(page) {
  const { name, path } = await download(page, "Download backup");
  assert.match(name, /^backup-\d{8}T\d{6}Z-\d+\.mokv$/);
  return mokv("snapshot", "status", path);
}

test("locks and elections have a holder and a queue, which a revocation advances", async (t) => {
  const [name, election] = [btoa("jobs/report"), btoa("scheduler")];
  for (const ID of [0xc, 0xb, 0xa]) await call("lease/grant", { ID, TTL: 600 });
  await put("services/plain", "no candidate", "12");
  await call("election/campaign", { name: election, lease: 0xa, value: btoa("host-1") });
  await call("lock/lock", { name, lease: 0xc });
  const page = await open(t, "locks");
  await page.getByRole("link", { name: "jobs/report" }).click();
  const granted = [];
  for (const lease of [0xb, 0xa]) {
    granted.push(first().call("lock/lock", { name, lease }));
    await shows(page, "#lock-detail .facts", new RegExp(`Waiting${granted.length}`));
  }
  const [a, b, c] = ["a", "b", "c"].map((it) => it.padStart(16, "0"));
  await shows(page, "#lock-rows td", ["jobs/report", `${c}`, "", "2", "scheduler", `${a}`, "host-1", "0"]);
  await shows(page, "#lock-detail tbody tr > :nth-child(-n+2)", ["holder", `${c}`, "1", `${b}`, "2", `${a}`]);
  await shoot(page, "locks");
  await shootNarrow(page, "locks");

  await page.getByRole("link", { name: c }).click();
  await press(page, "Revoke");
  await shows(page, "#revoke-text", /2 keys/);
  await press(page, "Revoke");
  await page.locator("#revoke").waitFor({ state: "hidden" });
  const { key } = await granted[0];
  await page.getByRole("link", { name: "Locks" }).click();
  await shows(page, "#lock-detail tbody a", [`${b}`, `${a}`]);
  await call("lock/unlock", { key });
  await call("lock/unlock", await granted[1]);
  await shows(page, "#lock-detail p", ["This lock or election has no candidates."]);
  await shows(page, "#lock-rows a", ["scheduler"]);
});

test("a backup of many messages is downloaded, and a broken one is not", async (t) => {
  let revision = "";
  for (let key = 0; key < 20; key++) ({ revision } = (await put(`large/${key}`, "\xff\0".repeat(500_000))).header);
  const page = await open(t, "");
  const status = await backUp(page);
  assert.match(status, new RegExp(`revision ${revision}, \\d+ versions, 200\\d{5} bytes`));
  await shows(page, "#backup-state", new RegExp(`of 19\\.\\d MiB at revision ${revision}\\.`));
  await shoot(page, "backup");

  page.on("download", () => assert.fail("a broken backup was saved"));
  const part = `${JSON.stringify({ result: { blob: btoa("part") } })}\n`;
  for (const [body, cause] of [[part, "before its checksum"], [`${part}{"error":{"code":10,"message":"too much"}}\n`, "Too much"]]) {
    await page.route("**/maintenance/snapshot", (route) => route.fulfill({ body }), { times: 1 });
    await press(page, "Download backup");
    await shows(page, "#backup-state", new RegExp(`^No backup was saved.*${cause}`));
  }
  await page.route("**/maintenance/snapshot", () => {});
  await press(page, "Download backup");
  await press(page, "Cancel backup");
  await shows(page, "#backup-state", ["No backup was saved. "]);
  await call("kv/deleterange", { key: btoa("large/"), range_end: btoa("large0") });
});

test("users and roles are shown, and each view keeps to the user's rights", async (t) => {
  const page = await open(t, "access");
  await shows(page, "#access-state", ["Access control is disabled"]);
  await shows(page, "#user-rows", ["There are no users."]);
  await call("lease/grant", { ID: 0xd, TTL: 600 });
  for (const name of ["team/a/lock", "team/b/lock"]) await call("lock/lock", { name: btoa(name), lease: 0xd });
  const odd = "x<b>\u202e\u009b";
  await call("auth/user/add", { name: odd, options: { no_password: true } });
  await call("auth/role/add", { name: "audit" });
  for (const [key, end] of ["ac", "m\0"]) await call("auth/role/grant", { name: "audit", perm: { permType: "WRITE", key: btoa(`${key}`), range_end: btoa(`${end}`) } });
  await enableAccessControl(t);
  await signIn(page, "root");
  await shows(page, "#access-state", ["Access control is enabled"]);
  await shows(page, "#user-rows td", ["alice", "alice", "root", "root", "x<b>\\xe2\\x80\\xae\\xc2\\x9b", "none"]);
  const own = ["read, write prefix team/a/", "read key team/motd"];
  await shows(page, "#role-rows div", [...own, "write from a up to, but not including, c", "write from m", "read, write all keys"]);
  await shoot(page, "access");
  await shootNarrow(page, "access");
  await page.getByRole("link", { name: "Cluster" }).click();
  assert.match(await backUp(page), /revision \d+/);

  await press(page, "Sign out");
  await signIn(page, "alice");
  await shows(page, ".top nav a:visible, #backup:visible", ["Cluster", "Keys", "Locks", "Quotas", "Access", "Help"]);
  await page.getByRole("link", { name: "Access" }).click();
  await shows(page, "#user-rows td", ["alice", "alice"]);
  await shows(page, "#role-rows div", own);
  await page.getByRole("link", { name: "Locks" }).click();
  await shows(page, "#lock-rows a", ["team/a/lock"]);
  await page.goto(`${first().url}/ui/#locks?queue=team/b/lock/`);
  await shows(page, "#lock-detail p", /^Permission denied. .* read permission on its whole prefix/);
  await page.goto(`${first().url}/ui/#leases?lease=d`);
  await shows(page, "#lease-detail p", /^Permission denied. .* read permission on all of its keys/);
  await shows(page, "#lease-rows", /^Listing leases requires read permission on all keys/);
  assert.equal((await get("team/b/lock/d")).lease, "13");
});

test("the banner counts the voters, and without a quorum keys are read stale", async (t) => {
  const [own = first(), second = own, third = own] = members;
  const { revision } = (await put("stale/a", "last")).header;
  const page = await open(t, "keys?prefix=stale/&key=stale/a");
  await shows(page, "#value", ["last"]);
  await shows(page, "#connection.good", [own.name]);
  assert.equal(await page.locator("#keys-stale a").isVisible(), false);

  await third.kill();
  await shows(page, "#banner", /^The cluster cannot tolerate another failure. 2 of 3 voters are responding. No response from node-3./);
  await shows(page, "#connection.warn", [own.name]);
  await page.getByRole("link", { name: "What to do" }).first().click();
  await shows(page, "#help :focus h2", ["A member is down"]);
  await shoot(page, "remedy");
  await shootNarrow(page, "remedy");

  await second.kill();
  await shows(page, "#banner", /^No quorum. 1 of 3 voters is responding, but a quorum requires 2./);
  await page.locator("[data-topic=quorum]").getByRole("link", { name: "backup" }).click();
  await shoot(page, "no-quorum");
  await shootNarrow(page, "no-quorum");
  await page.getByRole("button", { name: "Download backup" }).click();
  await shows(page, "#backup-state", /^No backup was saved.*choose Download stale backup/);
  const backup = await download(page, "Download stale backup");
  assert.match(backup.name, /-stale\.mokv$/);
  assert.match(await mokv("snapshot", "status", backup.path), new RegExp(`revision ${revision},`));
  await shows(page, "#backup-state .warn", /may be missing acknowledged writes/);
  await page.goBack();
  await page.goBack();
  await page.reload();
  await page.getByRole("link", { name: "which may be stale" }).click();
  await shows(page, "#key-rows a", ["a"]);
  await shows(page, "#value", ["last"]);
  await shows(page, "#keys-stale", new RegExp(`^Stale read. .* at revision ${revision}\\.`));
  await shows(page, "#key-detail .bar > :not(h2)", ["stale", "×"]);
  await shoot(page, "stale");
  await shootNarrow(page, "stale");

  second.start();
  third.start();
  await shows(page, "#connection.good", [own.name]);
  await page.getByRole("link", { name: "Read with a quorum" }).click();
  await shows(page, "#key-detail .bar > :not(h2)", ["Edit", "Delete", "×"]);
});

test("a stale read keeps to the user's rights", async (t) => {
  for (const key of ["team/a/mine", "team/b/secret"]) await put(key, key);
  await enableAccessControl(t);
  const page = await open(t, "keys?search=e");
  await signIn(page, "alice");
  await shows(page, "#key-rows a", /team\/a\/mine/);
  const others = members.slice(1);
  try {
    for (const member of others) await member.kill();
    await page.getByRole("link", { name: "which may be stale" }).click();
    // Until then, the links of the rows lead to reads with a quorum.
    await shows(page, "#keys-stale", /at revision/);
    await page.getByRole("link", { name: "team/a/mine" }).click();
    await shows(page, "#value", ["team/a/mine"]);
    assert.doesNotMatch((await page.locator("#key-rows").textContent()) ?? "", /secret/);

    // A new page cannot read the roles without a quorum, so it needs a prefix within them.
    await page.reload();
    await shows(page, "#keys-error", /^Permission denied. Enter a prefix/);
    await page.getByLabel("Prefix").fill("team/a/");
    await shows(page, "#key-rows a", /mine/);
  } finally {
    others.forEach((member) => member.start());
  }
});

test("the data of a frozen member is marked as old before its call times out", async (t) => {
  const page = await open(t, "keys?prefix=stale/");
  await shows(page, "#connection", ["node-1"]);
  const opacity = () => page.locator("#keys").evaluate((view) => getComputedStyle(view).opacity);
  let failures = 0;
  page.on("requestfailed", (request) => (failures += Number(request.url().endsWith("/overview"))));
  first().signal("SIGSTOP");
  try {
    await shows(page, "#banner", /^The member is not responding. .* shows the state as of \d.*Other members:node-2node-3$/);
    assert.deepEqual([await opacity(), failures], ["0.5", 0]);
    await shoot(page, "frozen");
    await page.getByRole("link", { name: "What to do" }).click();
    await shows(page, "#help :focus", /resume or restart it/);
  } finally {
    first().signal("SIGCONT");
  }
  await shows(page, "#connection", ["node-1"]);
  await eventually(async () => assert.equal(await opacity(), "1"));
});

test("a slow link and a slow disk are named", async (t) => {
  const page = await open(t, "");
  await shows(page, "#summary", /Members up3 of 3/);
  // A member that is stopped until the next report answers its peers late.
  const slow = members[2] ?? assert.fail("no member");
  await eventually(async () => {
    slow.signal("SIGSTOP");
    await call("mokv/overview").finally(() => slow.signal("SIGCONT"));
    assert.match((await page.locator("#banner").textContent()) ?? "", /Slow link. A message took [\d.]+ m?s between node-[12] and node-3/);
  });
  // No test can slow a disk down without privileges.
  await page.route("**/mokv/overview", async (route) => {
    const json = await call("mokv/overview");
    for (const { name, report } of json.members) if (report) report.slow_disk_ms = name === "node-2" ? "1500" : undefined;
    await route.fulfill({ json }).catch(() => {});
  });
  await shows(page, "#banner", /Slow disk. A durable write took 1.5 s on node-2\./);
  await shows(page, "#members tr:has-text('slow disk') > :first-child", ["node-2"]);
  await shoot(page, "slow");
  await page.locator("#banner p", { hasText: "Slow disk" }).getByRole("link").click();
  await shows(page, "#help :focus h2", ["Slow disk"]);
});
