// Tests the dialogs and the downloads, in which browsers differ. `make console-firefox` runs this file in Firefox.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { mokv } from "./cluster.js";
import { call, download, enableAccessControl, first, get, open, press, put, saved, shoot, shows, signIn, valueOf } from "./harness.js";

/** @import { Page } from "playwright-core" */

/**
 * Returns all text that a page holds, whether it is shown or not.
 * @param {Page} page
 */
const contents = (page) =>
  page.evaluate(() => {
    const fields = [...document.querySelectorAll("input"), ...document.querySelectorAll("textarea")];
    return [location.href, document.body.textContent, JSON.stringify(sessionStorage), ...fields.map((it) => it.value)].join("\n");
  });

test("Enter in the field Key leads to the value, and Escape loses no text", async (t) => {
  const page = await open(t, "keys?prefix=typed/");
  await press(page, "New key");
  await page.keyboard.press("Escape");
  await saved(page);

  await press(page, "New key");
  await page.locator("#editor-key").fill("typed/a");
  await page.keyboard.press("Enter");
  await page.keyboard.type("one");
  for (let presses = 0; presses < 3; presses++) await page.keyboard.press("Escape");
  await shows(page, "#editor-kept", /not saved.*Cancel/);
  await shoot(page, "escape");
  await page.keyboard.type(" two");
  assert.equal(await get("typed/a"), undefined);
  await page.keyboard.press("ControlOrMeta+Enter");
  await shows(page, "#value", ["one two"]);

  await press(page, "Edit");
  await page.keyboard.type("discarded");
  await press(page, "Cancel");
  await saved(page);
  assert.equal(await valueOf("typed/a"), "one two");
});

test("a conflict, a delete and a revocation each ask first", async (t) => {
  await call("lease/grant", { ID: 0xe, TTL: 600 });
  for (const name of ["a", "b"]) await put(`asked/${name}`, "first", "14");
  const page = await open(t, "keys?prefix=asked/&key=asked/a");
  await press(page, "Edit");
  await page.locator("#editor-value").fill("mine");
  await put("asked/a", "theirs", "14");
  await press(page, "Save");
  await shows(page, "#editor-theirs :is(del, ins)", ["theirs", "mine"]);
  await press(page, "Overwrite");
  await shows(page, "#value", ["mine"]);

  await press(page, "Delete");
  await shows(page, "#editor:modal :focus", ["Cancel"]);
  await press(page, "Delete");
  await shows(page, "#key-rows a", ["b"]);

  await page.goto(`${first().url}/ui/#leases?lease=e`);
  await press(page, "Revoke");
  await shows(page, "#revoke:modal :focus", ["Cancel"]);
  await page.keyboard.press("Escape");
  await page.locator("#revoke").waitFor({ state: "hidden" });
  assert.equal(await valueOf("asked/b"), "first");
  await press(page, "Revoke");
  await press(page, "Revoke");
  await shows(page, "#lease-detail", /was revoked/);
  assert.equal(await get("asked/b"), undefined);
});

test("a value and a backup are downloaded whole", async (t) => {
  const value = String.fromCharCode(...Array(256).keys()).repeat(4_000);
  // The backup needs several blobs.
  for (let key = 0; key < 10; key++) await put(`files/${key}.png`, value);
  const page = await open(t, "keys?key=files/9.png");
  const file = await download(page, "Download");
  assert.equal(file.name, "9.png");
  assert.ok(readFileSync(file.path, "latin1") === value);

  await page.getByRole("link", { name: "Cluster" }).click();
  const backup = await download(page, "Download backup");
  assert.match(await mokv("snapshot", "status", backup.path), new RegExp(`revision ${(await get("files/9.png")).mod_revision},`));
});

test("another user gets nothing that the previous one has read or drafted", async (t) => {
  await put("team/a/vault", "hush");
  await enableAccessControl(t);
  await call("auth/user/add", { name: "bob", password: "bob pässword" });
  await call("auth/user/grant", { user: "bob", role: "root" });
  const page = await open(t, "keys?prefix=team/a/vault&key=team/a/vault");
  // The user would choose to stay.
  page.on("dialog", (question) => question.dismiss());
  await signIn(page, "alice");
  await press(page, "Edit");
  await page.locator("#editor-value").fill("hush, drafted");

  // This write waits for a login, and must not go on under the next one.
  await call("auth/user/changepw", { name: "alice", password: "new" });
  await page.evaluate(() => document.querySelector("textarea")?.form?.requestSubmit());
  await shows(page, "#login-error", /session has ended/);
  await page.keyboard.press("Escape");
  await signIn(page, "bob");
  await shows(page, "#user", ["bob"]);
  await shows(page, "#summary", /Members up/);
  assert.doesNotMatch(await contents(page), /hush|vault|alice/);
  assert.equal(await valueOf("team/a/vault"), "hush");

  await page.goto(`${first().url}/ui/#keys?key=team/a/vault`);
  await press(page, "Edit");
  await press(page, "Keep draft");
  await press(page, "Sign out");
  await page.locator("#login").waitFor();
  assert.doesNotMatch(await contents(page), /hush|vault|bob/);
  await call("auth/user/delete", { name: "bob" });
});
