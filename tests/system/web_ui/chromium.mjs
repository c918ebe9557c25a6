// Starts Chromium for a scenario. The arguments are the folder with the npm packages, and the settings as JSON.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";

const TIMEOUT_MS = 60_000;
const require = createRequire(`${process.argv[2]}/`);
export const settings = JSON.parse(process.argv[3]);
const browser = await require("playwright-core").chromium.launch({
  executablePath: execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim(),
  args: ["--disable-gpu", "--no-proxy-server"],
});
const errors = [];

/** Opens a browser profile. `finish` fails if one of its pages has had an error. */
export async function openProfile(options) {
  const profile = await browser.newContext({ viewport: { width: 1440, height: 900 }, reducedMotion: "reduce", ...options });
  profile.setDefaultTimeout(TIMEOUT_MS);
  profile.on("weberror", error => errors.push(error.error().stack));
  // Scenarios provoke error responses and kill masters. Violations of the content security policy have other texts.
  profile.on("console", line => line.type() === "error" && !line.text().startsWith("Failed to load resource") && errors.push(line.text()));
  return profile;
}

export async function finish() {
  await browser.close();
  assert.deepEqual(errors, []);
  console.log("DONE");
}

/** Repeats `check` until it does not throw. */
export async function eventually(check) {
  for (const end = Date.now() + TIMEOUT_MS; ; await sleep(200)) {
    try { return await check(); } catch (error) { if (Date.now() > end) throw error; }
  }
}

export const textOf = (page, selector = "main") => page.evaluate(it => document.querySelector(it)?.innerText ?? "", selector);

/** Waits until a part of a live page matches. Makes the page refresh itself sooner than it would. */
export const shows = (page, pattern, selector) => eventually(async () => {
  await page.evaluate(() => document.dispatchEvent(new Event("visibilitychange")));
  assert.match(await textOf(page, selector), pattern, `${page.url()} has not shown ${pattern}: ${await textOf(page, selector)}`);
});

/** Checks the rules of axe-core, or only the given ones. */
export async function checkAccessibility(page, rules) {
  if (!await page.evaluate(() => "axe" in window)) await page.evaluate(require("axe-core").source);
  const options = { resultTypes: ["violations"], preload: false, ...rules && { runOnly: rules } };
  const { violations } = await page.evaluate(it => window.axe.run(it), options);
  assert.deepEqual(violations.map(it => `${it.id}: ${it.nodes[0].html}: ${it.nodes[0].failureSummary}`), [], page.url());
}
