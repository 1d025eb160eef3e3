// Tests the console with files of settings: their list, their line endings, their expiry, and users who only read.

import assert from "node:assert/strict";
import { test } from "node:test";

import { call, enableAccessControl, first, LEASE, open, press, put, saved, shoot, shootNarrow, shows, signIn, valueOf } from "./harness.js";

test("a file with CRLF is edited as text, and keeps its line endings and backslashes", async (t) => {
  const start = "\xef\xbb\xbf[main]\r\npath=C:\\old\r\n";
  await put("win/app.ini", start);
  await put("win/mixed.ini", "a\r\nb\n");
  const page = await open(t, "keys?prefix=win/&key=win/app.ini");
  await shows(page, "#value", ["\\xef\\xbb\\xbf[main]\npath=C:\\old\n"]);
  await shows(page, "#key-detail h3 .tag", ["CRLF"]);

  await press(page, "Edit");
  await shows(page, "#editor-hint", /CRLF/);
  await page.keyboard.press("ControlOrMeta+End");
  await page.keyboard.type("dir=C:\\temp\\new\n");
  for (const notation of ["escaped", "hex", "text"]) await page.getByLabel("Notation").selectOption(notation);
  await shoot(page, "crlf");
  await press(page, "Save");
  await saved(page);
  assert.equal(await valueOf("win/app.ini"), `${start}dir=C:\\temp\\new\r\n`);

  await shows(page, "#key-detail .facts", /Version2/);
  const [download] = await Promise.all([page.waitForEvent("download"), press(page, "Download")]);
  assert.equal(download.suggestedFilename(), "app.ini");
  await press(page, "Compare");
  await shows(page, "#changes ins", ["dir=C:\\temp\\new"]);
  await put("win/app.ini", start.replaceAll("\r", ""));
  await shows(page, "#changes del mark", ["\\r", "\\r"]);

  // The next value does not inherit the line endings.
  await page.getByRole("link", { name: "mixed.ini" }).click();
  await shows(page, "#value", ["a\\r\nb\n"]);
  await press(page, "Edit");
  await shows(page, "#editor-hint", /backslash/);
  await page.locator("#editor-value").fill("a\nb\n");
  await page.getByLabel("Notation").selectOption("text");
  await press(page, "Save");
  await saved(page);
  assert.equal(await valueOf("win/mixed.ini"), "a\nb\n");
});

test("the list has the whole width until a key is selected, and shows values as plain text", async (t) => {
  const long = `${"spring.datasource.".repeat(12)}url`;
  const values = { "app.yaml": "server:\n  port: 80\n", "logo.png": "\x89PNG\r\n", regex: "^\\d+$\n", [long]: "1" };
  for (const [name, value] of Object.entries(values)) await put(`shop/${name}`, value);
  const page = await open(t, "keys?prefix=shop/", { width: 1366, height: 768 });
  await shows(page, "#key-rows .preview", ["server: port: 80", "binary", "^\\d+$", "1"]);
  assert.equal(await page.locator("#key-rows a").last().getAttribute("title"), long);

  const width = async () => (await page.locator("#key-rows").boundingBox())?.width ?? 0;
  assert.ok((await width()) > 1300);
  await shoot(page, "settings");
  await page.getByRole("link", { name: "regex" }).click();
  await shows(page, "#value", [values.regex]);
  assert.ok((await width()) < 800);
  await page.getByRole("link", { name: "Close" }).click();
  await page.locator("#key-detail").waitFor({ state: "hidden" });
  assert.ok((await width()) > 1300);
  await shootNarrow(page, "settings");
});

test("expiring keys show their time left, and a lease names its key", async (t) => {
  const ids = Array.from({ length: 12 }, (_, at) => String(101 + at));
  for (const ID of ids) await call("lease/grant", { ID, TTL: 5 * 3600 + 1800 }).then(() => put(`alive/${ID}`, "", ID));
  const { revision } = (await put("alive/last", "", "101")).header;
  const page = await open(t, "keys?prefix=alive/&key=alive/101");
  await shows(page, "#key-rows [data-lease]", /^(5h [23]\dm left\n?){13}$/);
  await shows(page, "#key-detail .facts", /Expires5h [23]\dm left/);
  await shoot(page, "expiring");

  // The time follows the lease, although no key changes.
  await page.route("**/mokv/leasettls", (route) => route.fulfill({ json: { leases: Array(12).fill({ granted_ttl: "19800", remaining_ms: "7230000" }) } }).catch(() => {}));
  await shows(page, "#key-detail [data-lease]", ["2h 00m left"]);
  await page.getByLabel("At revision").fill(revision);
  await shows(page, "#keys :is(td, dd) .tag", Array(13).fill("leased"));

  await page.getByRole("link", { name: "Leases" }).click();
  await shows(page, "#lease-rows tr:first-child td:nth-child(-n+3)", ["0000000000000065", "alive/101", "2"]);
  await shoot(page, "leases-with-keys");
});

test("a reader is offered no change", async (t) => {
  await put("team/motd", "old");
  await put("team/motd", "hello", LEASE.id);
  await enableAccessControl(t);
  await call("auth/role/revoke", { role: "alice", key: btoa("team/a/"), range_end: btoa("team/a0") });
  const page = await open(t, "keys?prefix=team/&key=team/motd");
  await signIn(page, "alice");
  const offers = "#keys .bar:not(.foot) button:visible";
  await shows(page, "#value", ["hello"]);
  await shows(page, "#key-rows a", ["motd"]);
  await shows(page, offers, []);
  await page.getByRole("row", { name: "created" }).getByRole("link").click();
  await shows(page, "#value", ["old"]);
  await shows(page, offers, []);

  // A separate permission to write adds to that to read.
  await call("auth/role/grant", { name: "alice", perm: { permType: "WRITE", key: btoa("team/"), range_end: btoa("team0") } });
  await page.reload();
  await shows(page, offers, ["New key", "Restore"]);

  await call("auth/role/revoke", { role: "alice", key: btoa("team/"), range_end: btoa("team0") });
  await page.goto(`${first().url}/ui/#leases?lease=${LEASE.hex}`);
  await page.reload();
  await shows(page, "#lease-detail :is(td, button)", ["team/motd"]);
});
