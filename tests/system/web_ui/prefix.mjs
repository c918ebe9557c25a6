// Uses the web UI below the prefix of a proxy. `tests/system/scenarios/proxy.sh` has the cluster.
import assert from "node:assert/strict";
import { finish, openProfile, settings, shows } from "./chromium.mjs";

const page = await (await openProfile({ ignoreHTTPSErrors: true })).newPage();
const outside = [];
page.on("request", request => request.url().startsWith(settings.url) || outside.push(request.url()));

await page.goto(`${settings.url}ui/tasks`);
await page.fill("[name=secret]", settings.token);
await page.press("[name=secret]", "Enter");
await page.click("#list tr:has-text('Running') td.key a");
await shows(page, /line 3/);

await page.fill(".find input", "node1");
await page.click(".found a :text-is('node1')");
await page.waitForURL(`${settings.url}ui/agents/*`);
await page.keyboard.type("gr");
await page.waitForURL(`${settings.url}ui/roles`);

await page.goto(`${settings.url}ui/roles/eng%20web/weight`);
await page.fill("[name=weight]", "4");
await page.press("[name=weight]", "Enter");
await page.waitForURL(`${settings.url}ui/roles`);
await shows(page, /eng\/web/);

await page.click("text=Sign out");
await page.waitForURL(`${settings.url}ui/sign-in`);
assert.deepEqual(outside, []);
await finish();
