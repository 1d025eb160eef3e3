// Tests that the console offers only what the user may do, and that an error names its limit and a remedy.

import assert from "node:assert/strict";
import { test } from "node:test";

import { call, enableAccessControl, first, open, press, put, saved, shoot, shows, signIn } from "./harness.js";

test("New key is offered only where the user may read and write, and a denial names what is missing", async (t) => {
  for (const key of ["app/a", "team/a/1"]) await put(key, "v");
  await enableAccessControl(t);
  await call("auth/role/grant", { name: "alice", perm: { permType: "WRITE", key: btoa("drop/"), range_end: btoa("drop0") } });
  await call("auth/role/grant", { name: "alice", perm: { permType: "READ", key: btoa("app/"), range_end: btoa("app0") } });
  const page = await open(t, "keys");
  await signIn(page, "alice");
  await shows(page, "#key-rows a", ["app/", "team/"]);
  for (const [prefix, isOffered] of Object.entries({ "drop/": false, "team/": true, "app/": false, "team/a/": true })) {
    await page.getByLabel("Prefix").fill(prefix);
    await shows(page, "#path a:not(:first-child)", prefix.split(/(?<=\/)/));
    assert.equal(await page.locator("#new-key").isVisible(), isOffered, prefix);
  }

  await press(page, "New key");
  for (const [key, missing] of Object.entries({ "drop/x": "read", "app/x": "write", "other/x": "read or write" })) {
    await page.locator("#editor-key").fill(key);
    await press(page, "Save");
    await shows(page, "#editor-error", new RegExp(`do not allow you to ${missing} this key. The console requires both`));
  }
  await page.locator("#editor-key").fill("team/a/2");
  await press(page, "Save");
  await saved(page);

  // The page remembers the roles for a while, but the message must have the present ones.
  await press(page, "Edit");
  await call("auth/role/grant", { name: "alice", perm: { permType: "READ", key: btoa("team/a/"), range_end: btoa("team/a0") } });
  await press(page, "Save");
  await shows(page, "#editor-error", /do not allow you to write this key/);
});

test("a write that is too large names the limit and a remedy", async (t) => {
  const page = await open(t, "keys");
  /** @type {(key: string, error: RegExp) => Promise<void>} */
  const fails = async (key, error) => {
    await page.locator("#editor-key").fill(key);
    await press(page, "Save");
    await shows(page, "#editor-error", error);
  };
  await press(page, "New key");
  await fails("k".repeat(4_097), /4097 bytes is too long, 4096 are allowed. Choose a shorter key.$/);

  await page.route("**/kv/txn", (route) => route.fulfill({ status: 413, body: "<html>" }), { times: 1 });
  await fails("proxied", /too large \(HTTP 413\).*raise the proxy's limit.$/);

  // The member rejects a far larger request before it decodes it, with another message.
  const postData = JSON.stringify({ success: [{ request_put: { key: "YQ==", value: "A".repeat(12_000_000) } }] });
  await page.route("**/kv/txn", (route) => route.continue({ postData }), { times: 1 });
  await fails("huge", /exceeds max-request-bytes/);

  await page.locator("#editor-value").evaluate((/** @type {HTMLTextAreaElement} */ field) => {
    // Laying out this much text takes seconds.
    field.hidden = true;
    field.value = "v".repeat(1_700_000);
  });
  await fails("large", /exceeds max-request-bytes \(1.5 MiB by default\): the key and value take 1.62 MiB. Shorten the value, .* on all members.$/);
});

test("a compacted or future revision names the available ones", async (t) => {
  const { revision: compacted } = (await put("past/a", "first")).header;
  const { revision: oldest } = (await put("past/a", "second")).header;
  const { revision: newest } = (await put("past/a", "third")).header;
  await call("kv/compaction", { revision: oldest });
  const remedy = new RegExp(`has been compacted. Choose revision ${oldest} or later, or restore older data from a backup`);
  const page = await open(t, `keys?prefix=past/&revision=${compacted}`);
  await shows(page, "#keys-error", remedy);
  await shoot(page, "compacted");
  await page.getByLabel("At revision").fill(oldest);
  await shows(page, "#key-rows .preview", ["second"]);
  await page.getByLabel("At revision").fill(`${newest}0`);
  await shows(page, "#keys-error", new RegExp(`does not exist yet. Choose revision ${newest} or earlier`));
  await page.locator("#keys-error").getByRole("link", { name: "Show the current keys" }).click();
  await shows(page, "#key-rows .preview", ["third"]);

  for (const setting of ["at", "versus"]) {
    await page.goto(`${first().url}/ui/#keys?key=past/a&${setting}=${compacted}`);
    await shows(page, "#key-detail", remedy);
    await page.getByRole("link", { name: "Show the latest value" }).click();
    await shows(page, "#value", ["third"]);
  }
});
