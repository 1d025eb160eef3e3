// Signs in to a console with the CAs that this user's Chromium trusts, and prints the page once it has a text.
//
// usage: node sign-in.js CHROMIUM URL USER PASSWORD TEXT

import { chromium } from "playwright-core";

const [executablePath, url = "", user = "", password = "", text = ""] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-background-networking"] });
try {
  const page = await browser.newPage();
  await page.goto(url);
  await page.locator("#login").getByLabel("User").fill(user);
  await page.getByLabel("Password").fill(password);
  await page.keyboard.press("Enter");
  await page.locator("#login").waitFor({ state: "hidden" });
  await page.getByText(text).filter({ visible: true }).first().waitFor();
  console.log(await page.locator("body").innerText());
} finally {
  await browser.close();
}
