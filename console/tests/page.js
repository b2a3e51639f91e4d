// A headless Chromium page, and the checks that apply to each state of the console.

import assert from "node:assert/strict";
import axe from "axe-core";
import { chromium } from "playwright-core";
import { TIMEOUT_MS } from "./cluster.js";

export const browser = await chromium.launch({
  executablePath: process.argv[3],
  args: [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*",
    "--no-first-run",
    "--no-proxy-server",
  ],
});
export const page = await browser.newPage({ ignoreHTTPSErrors: true });
page.setDefaultTimeout(TIMEOUT_MS);

/** @type {string[]} */
const errors = [];
page.on("pageerror", (error) => errors.push(error.message));
page.on("console", (message) => {
  // Refused logins and killed nodes cause failed requests.
  if (message.type() === "error" && !message.location().url.includes("/api/")) errors.push(message.text());
});

/** @param {string | RegExp} name */
export const heading = (name) => page.getByRole("heading", { name, level: 1 }).waitFor();

/** Waits until a section shows each text. @param {string} name @param {(string | RegExp)[]} texts */
export async function shows(name, ...texts) {
  for (const text of texts) await page.getByRole("region", { name }).getByText(text).first().waitFor();
}

/**
 * Checks the layout at desktop and phone width, and saves screenshots if asked to.
 * @param {string} state
 * @param {{ audit?: boolean }} [options] Whether to audit accessibility too, which takes seconds.
 */
export async function inspect(state, { audit } = {}) {
  if (audit) await page.evaluate(axe.source);
  for (const [width, colorScheme] of /** @type {const} */ ([[360, "dark"], [1280, "light"]])) {
    await page.setViewportSize({ width, height: 800 });
    await page.emulateMedia({ colorScheme });
    const directory = process.env.POLYFS_SCREENSHOTS;
    if (directory) await page.screenshot({ path: `${directory}/${state}-${width}.png`, fullPage: true });
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), width, `${state} scrolls sideways`);
    if (!audit) continue;
    /** @type {axe.Result[]} */
    const violations = await page.evaluate("axe.run({ resultTypes: ['violations'] }).then((all) => all.violations)");
    assert.deepEqual(violations.map(({ help, nodes }) => `${state}: ${help}: ${nodes[0].html}`), []);
  }
  assert.equal(await page.locator("main img").count(), 0, "a name became HTML");
  assert.doesNotMatch(await page.innerText("body"), /\b(undefined|null|NaN)\b/);
  assert.deepEqual(errors, []);
  console.log(`passed: ${state}`);
}
