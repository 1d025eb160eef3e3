// Drives a stock Firefox with Playwright, over WebDriver BiDi. Playwright expects a later Firefox than Debian's 153,
// so two steps use its internals.

import assert from "node:assert/strict";
import { once } from "node:events";
import { basename } from "node:path";
import { firefox } from "playwright-core";

import { PATIENCE_MS } from "./cluster.js";

/** @type {(object: any) => any} */
const internals = (object) => object._connection.toImpl(object);

/** @param {string} executablePath */
export async function launchFirefox(executablePath) {
  const browser = await firefox.launch({ executablePath, channel: "moz-firefox" });

  // Playwright sets the colour scheme of each context, with a command that this Firefox lacks.
  const session = internals(browser)._browserSession;
  const send = session.send.bind(session);
  /** @type {(method: string, parameters: object) => Promise<object>} */
  session.send = async (method, parameters) => (method === "emulation.setMediaFeaturesOverride" ? {} : send(method, parameters));
  return browser;
}

/**
 * Waits for a page's next download. This Firefox gives that of a blob no id, and Playwright then drops its events.
 * @param {import("playwright-core").Page} page
 */
export async function nextDownload(page) {
  const signal = AbortSignal.timeout(PATIENCE_MS);
  const [{ status, filepath }] = await once(internals(page).delegate._session, "browsingContext.downloadEnd", { signal });
  assert.equal(status, "complete");
  return { name: basename(filepath), path: String(filepath) };
}
