// Tests that the page shows the result of the user's own write by the time that the editor closes.

import assert from "node:assert/strict";
import { test } from "node:test";

import { call, hold, open, press, put, putAll, saved, shows } from "./harness.js";

/** @import { Page } from "playwright-core" */

/** @type {(page: Page, selector: string) => Promise<string[]>} */
const texts = (page, selector) => page.locator(selector).allTextContents();

/**
 * Leaves the watches for changes unanswered, so that only the user's writes can update the page.
 * @param {Page} page
 */
async function muteWatches(page) {
  await page.route("**/v3/watch", (route) => (route.request().postData()?.includes("NOPUT") ? route.fallback() : undefined));
  await page.reload();
}

/** @type {(page: Page, value: string) => Promise<void>} */
async function saveValue(page, value) {
  await press(page, "Edit");
  await page.locator("#editor-value").fill(value);
  await press(page, "Save");
  await saved(page);
}

/** @param {Page} page */
async function deleteKey(page) {
  await press(page, "Delete");
  await press(page, "Delete");
  await saved(page);
}

test("a key and its row are current when the editor closes, in a plain and in a sorted list", async (t) => {
  await putAll(Array.from({ length: 1_665 }, (_, at) => [`fresh/${1_000 + at}`, "v"]));
  for (const sort of ["", "size"]) {
    await put("fresh/0", "first");
    const page = await open(t, `keys?prefix=fresh/&flat=1&sort=${sort}&key=fresh/0`);
    await muteWatches(page);
    await shows(page, "#key-rows tr:first-child .preview", ["first"]);
    for (const value of ["second", "third", "fourth"]) {
      await saveValue(page, value);
      assert.deepEqual(await texts(page, "#key-rows tr:first-child .preview, #value"), [value, value]);
    }

    await deleteKey(page);
    assert.deepEqual(await texts(page, "#key-rows tr:first-child a, #key-detail .tag"), ["1000", "deleted"]);
  }
});

test("the editor waits for the list but can be closed, and a conflict updates the page", async (t) => {
  await put("waiting/a", "first");
  const page = await open(t, "keys?prefix=waiting/&key=waiting/a");
  await muteWatches(page);
  await shows(page, "#key-rows .preview", ["first"]);
  await press(page, "Edit");
  await page.locator("#editor-value").fill("second");
  const { held } = await hold(page, "mokv/browse");
  await press(page, "Save");
  const list = await held;
  await shows(page, "#editor[open] #editor-save, #value", ["second", "Saved"]);
  await press(page, "Close");
  assert.deepEqual(await texts(page, "#key-rows.busy .preview, #keys-unsettled"), ["", "first"]);

  // The late list must not close the next draft.
  await press(page, "Edit");
  await list.fallback();
  await shows(page, "#key-rows .preview", ["second"]);
  await put("waiting/a", "theirs");
  await press(page, "Save");
  await shows(page, "#editor[open] #editor-error", /changed in the meantime/);
  await shows(page, "#key-rows .preview, #value", ["theirs", "theirs"]);
});

test("a sorted list that is too long to follow reflects the user's writes without another scan", async (t) => {
  await putAll(Array.from({ length: 2_100 }, (_, at) => [`kept/${1_000 + at}`, "v".repeat(at < 300 ? 300 - at : 0)]));
  await putAll([["kept/sub/a", "v".repeat(500)], ["kept/sub/b", "v".repeat(400)]]);
  const page = await open(t, "keys?prefix=kept/&sort=size&key=kept/1000");
  await shows(page, "#keys-note", /too long/);
  let calls = 0;
  page.on("request", (it) => (calls += Number(it.url().endsWith("/browse"))));
  /** Returns the names of the first two rows and of the fiftieth. */
  const ends = () => texts(page, "#key-rows tr:is(:nth-child(-n+2), :nth-child(50)) a");
  /** @param {string} key */
  const select = async (key) => {
    await page.evaluate((hash) => void (location.hash = hash), `keys?prefix=kept/&sort=size&key=${key}`);
    await shows(page, "#key-detail h2", [key]);
  };

  await deleteKey(page);
  assert.deepEqual(await ends(), ["sub/", "1001", "1049"]);
  assert.deepEqual(await texts(page, "#key-pager span"), ["The 50 largest entries, among 2,101 keys"]);
  await select("kept/1001");
  await saveValue(page, "");
  assert.deepEqual(await ends(), ["sub/", "1002", "1050"]);
  await select("kept/3000");
  await saveValue(page, "v".repeat(600));
  assert.deepEqual(await ends(), ["sub/", "3000", "1049"]);
  await select("kept/sub/a");
  await deleteKey(page);
  assert.deepEqual(await ends(), ["3000", "sub/", "1049"]);
  assert.equal(calls, 4);
  await call("kv/deleterange", { key: btoa("kept/"), range_end: btoa("kept0") });
});
