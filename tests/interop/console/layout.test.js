// Tests that questions and values stay readable in small windows.

import assert from "node:assert/strict";
import { test } from "node:test";

import { eventually, mokv } from "./cluster.js";
import { isWhollyVisible, LEASE, open, press, put, saved, shoot, shows, startRestored, valueOf } from "./harness.js";

/** About 17 characters of a key or a value. */
const MIN_TEXT_PX = 120;

test("a conflict is visible in any window, and only its button overwrites", async (t) => {
  const lines = (/** @type {string} */ word) => `${word}\n`.repeat(30);
  await put("asked/a", "first", LEASE.id);
  const page = await open(t, "keys?key=asked/a", { width: 960, height: 700 });
  await press(page, "Edit");
  await page.locator("#editor-value").fill(lines("mine"));
  await put("asked/a", lines("theirs"), LEASE.id);
  await page.keyboard.press("ControlOrMeta+Enter");
  await shows(page, "#editor-error", /changed in the meantime/);
  assert.ok(await isWhollyVisible(page, "#editor-theirs h3, #editor-theirs del:first-child"));

  let writes = 0;
  page.on("request", (it) => (writes += Number(it.url().endsWith("/txn"))));
  await page.keyboard.press("ControlOrMeta+Enter");
  for (const field of ["#editor-ttl", "#editor-keeps-lease"]) await page.locator(field).press("Enter");
  await shows(page, "#editor-kept", ["To confirm, choose Overwrite."]);
  for (const [width = 0, height = 0] of [[960, 700], [390, 660], [320, 560], [740, 360], [1280, 500]]) {
    await page.setViewportSize({ width, height });
    await shoot(page, `conflict-${width}`);
    assert.ok(await isWhollyVisible(page, "#editor-error, #editor-kept, #editor-buttons > *"), `${width}x${height}`);
  }
  assert.deepEqual([writes, await valueOf("asked/a")], [0, lines("theirs")]);

  // The warning about JSON is a question too.
  await page.locator("#editor-value").fill("{");
  await page.locator("#editor-save").press("Enter");
  await shows(page, "#editor-error", /not valid JSON/);
  await page.keyboard.press("ControlOrMeta+Enter");
  await shows(page, "#editor-kept", ["To confirm, choose Overwrite anyway."]);
  await press(page, "Overwrite anyway");
  await saved(page);
  assert.deepEqual([writes, await valueOf("asked/a")], [1, "{"]);
});

test("names and values are readable in each list at any width, also with revisions of 13 digits", async (t) => {
  const member = await startRestored(t);
  for (const ID of [1, 2]) {
    await eventually(() => member.call("lease/grant", { ID, TTL: 600 }));
    await member.call("kv/put", { key: btoa(`services/billing/${ID}`), value: btoa(`worker-${ID}.eu-central-1.internal, process 4194303`), lease: ID });
  }
  await mokv("quota", "set", "services/billing/", "1Mi", `--endpoints=${new URL(member.url).host}`, "--timeout=1m");
  const columns = {
    "locks?queue=services/billing/": "#lock-rows td:is(:first-child, :nth-child(3)), #lock-detail td:nth-child(3)",
    leases: "#lease-rows td:nth-child(2)",
    "leases?lease=1": "#lease-rows td:nth-child(2), #lease-detail td",
    "keys?flat=1": "#key-rows td:first-child",
    "keys?flat=1&key=services/billing/1": "#key-rows td:first-child",
    quotas: "#quota-rows td:first-child",
  };

  const page = await open(t, "", { origin: member.url });
  for (const [hash, selector] of Object.entries(columns)) {
    await page.goto(`${member.url}/ui/#${hash}`);
    for (const part of selector.split(/, (?=#)/)) await page.locator(part).locator(".bytes").first().waitFor();
    for (const width of [320, 390, 480, 601, 700, 861, 1024, 1201, 1280]) {
      await page.setViewportSize({ width, height: 900 });
      if (width === 390 || width === 1024) await shoot(page, `columns-${hash.replace(/\W+/g, "-")}-${width}`);
      const widths = await page.locator(selector).evaluateAll((cells) =>
        cells.map((cell) => cell.clientWidth - parseFloat(getComputedStyle(cell).paddingLeft) - parseFloat(getComputedStyle(cell).paddingRight)),
      );
      assert.ok(Math.min(...widths) >= MIN_TEXT_PX, `${hash} at ${width}: ${widths}`);
      assert.ok(await isWhollyVisible(page, ".list td:is(.number, :has(> a)):not(.key > :first-child, :empty, :has(progress)):visible"), `${hash} at ${width}`);
    }
  }
});
