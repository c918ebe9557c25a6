// Signs in to a follower of a secure cluster. `tests/system/web_ui/permissions.rs` has the ACLs.
import assert from "node:assert/strict";
import { finish, openProfile, settings, shows, textOf } from "./chromium.mjs";

const profile = await openProfile({ baseURL: `https://${settings.follower}`, ignoreHTTPSErrors: true });
const page = await profile.newPage();

await page.goto("/ui/tasks/1-0000/of-ann");
await page.fill("[name=secret]", "wrong");
await page.press("[name=secret]", "Enter");
await shows(page, /You are not signed in: this is not a token/);
await page.fill("[name=secret]", `${settings.token} `);
await page.press("[name=secret]", "Enter");
await shows(page, /output of ann/);
assert.match(await textOf(page, "footer"), /Signed in as ann/);
assert.match(await textOf(page, "main"), /The ACLs hide some objects/);

await page.goto("/ui/agents/1-S0");
await page.click("a.denied:text-is('Drain…')");
await shows(page, /You cannot do this now.*drain_agents/, "dialog");

await page.goto("/ui/roles/web/weight");
await page.fill("[name=weight]", "4");
await page.press("[name=weight]", "Enter");
await page.waitForURL("**/ui/roles");

// A page that stays open notices the end of the session.
const other = await profile.newPage();
await other.goto("/ui/tasks");
await other.click("text=Sign out");
await other.waitForURL("**/ui/sign-in");
await page.bringToFront();
await page.waitForSelector("[name=secret]");
await finish();
