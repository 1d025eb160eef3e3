// Tests how the list of keys makes folders.

import assert from "node:assert/strict";
import { test } from "node:test";

import { call, open, press, shoot, shows } from "./harness.js";

/** @param {string[]} keys */
async function putAll(keys) {
  for (let at = 0; at < keys.length; at += 100) {
    await call("kv/txn", { success: keys.slice(at, at + 100).map((key) => ({ request_put: { key: btoa(key) } })) });
  }
}

/** @type {(length: number, name: (at: number) => string) => string[]} */
const numbered = (length, name) => Array.from({ length }, (_, at) => name(at));

test("keys are grouped at their first slash or colon, and a lone colon makes no folder", async (t) => {
  const few = ["10.0.0.1:80", "<i>:a", "<i>:b/c", "t/a", "t/b:1", "t/b:2", "u:80", "v", "w:1", "w:2"];
  await putAll([...few, ...numbered(10_000, (at) => `session:${at}`), ...numbered(300, (at) => `x/${at}:a`)].map((key) => `mixed/${key}`));
  const page = await open(t, "keys?prefix=mixed/");
  await shows(page, "#key-rows a", ["10.0.0.1:80", "<i>:", "session:", "t/", "u:80", "v", "w:", "x/"]);
  await shows(page, "#key-rows .folder > :nth-child(2)", ["2", "10,000", "3", "2", "300"]);
  await shoot(page, "colons");

  let calls = 0;
  page.on("request", (request) => (calls += Number(request.url().endsWith("/browse"))));
  await page.reload();
  await shows(page, "#key-pager", /10,310 keys/);
  assert.ok(calls <= 4, `${calls} calls`);

  await page.getByRole("link", { name: "<i>:" }).click();
  await shows(page, "#key-rows a", ["a", "b/"]);
  await shows(page, "#path a", ["All keys", "mixed/", "<i>:"]);
});

test("a page ends between two folders with a colon", async (t) => {
  await putAll(numbered(70 * 7, (at) => `user:${10 + (at % 70)}:${at}`));
  const page = await open(t, "keys?prefix=user:");
  await shows(page, "#key-rows .folder > :nth-child(2)", Array(50).fill("7"));
  await press(page, "Next");
  await shows(page, "#key-rows a", numbered(20, (at) => `${60 + at}:`));
});

test("a list shows the start of each value as text, and follows it", async (t) => {
  const values = { beta: "on", empty: "", long: "\xe2\x82\xac".repeat(100), markup: "<b>\n", ["n".repeat(80)]: "1", "sub/a": "inner" };
  const write = (/** @type {string} */ name, /** @type {string} */ value) => call("kv/put", { key: btoa(`flags/${name}`), value: btoa(value) });
  for (const [name, value] of Object.entries(values)) await write(name, value);

  const page = await open(t, "keys?prefix=flags/");
  await shows(page, "#key-rows .preview", ["on", "", `${"€".repeat(42)}…`, "<b>", "1"]);
  await shoot(page, "values");
  await write("beta", "off");
  await shows(page, "#key-rows tr:first-child .preview", ["off"]);
});

test("Previous leads back after a reload", async (t) => {
  await putAll(numbered(120, (at) => `paged/${100 + at}`));
  const page = await open(t, "keys?prefix=paged/");
  /** @type {(button: string, range: string) => Promise<void>} */
  const turn = (button, range) => press(page, button).then(() => shows(page, "#key-pager span", [`${range} of 120 keys`]));
  await turn("Next", "51–100");
  await turn("Next", "101–120");
  await page.reload();
  await turn("Previous", "51–100");
  await turn("Previous", "1–50");
});

test("the largest keys are found across folders", async (t) => {
  const sizes = { "a/b/large": 300, "a/small": 100, "c:middle": 200 };
  for (const [name, bytes] of Object.entries(sizes)) await call("kv/put", { key: btoa(`sized/${name}`), value: btoa("v".repeat(bytes)) });
  const page = await open(t, "keys?prefix=sized/&sort=size");
  await shows(page, "#key-rows a", ["a/", "c:middle"]);
  await page.getByLabel("No folders").check();
  await shows(page, "#key-rows a", ["a/b/large", "c:middle", "a/small"]);
  await page.reload();
  await page.getByLabel("No folders").uncheck();
  await shows(page, "#key-rows a", ["a/", "c:middle"]);
});
