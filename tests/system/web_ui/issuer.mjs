// Signs in to a follower through the provider, and rolls a stack back. Then tampers with the steps of further sign-ins.
import assert from "node:assert/strict";
import { checkAccessibility, finish, openProfile, settings, shows, textOf } from "./chromium.mjs";

const origin = `https://${settings.follower}`;

async function signIn(account) {
  const profile = await openProfile({ baseURL: origin, ignoreHTTPSErrors: true });
  // The provider's pages name a font on the internet.
  await profile.route(url => url.hostname !== "127.0.0.1", route => route.abort());
  const page = await profile.newPage();
  await page.goto("/ui/stacks/shop");
  await checkAccessibility(page);
  await page.getByRole("link", { name: "Sign in with corp" }).click();
  await page.fill("[name=login]", account);
  await page.fill("[name=password]", "any");
  await page.getByRole("button", { name: "Sign-in" }).click();
  await page.getByRole("button", { name: "Continue" }).click();
  await page.waitForURL(`${origin}/**`);
  return page;
}

assert.match(await textOf(await signIn("eve")), /You are not signed in: no rule of the issuer corp admits "eve"/);

const page = await signIn("ann");
assert.equal(page.url(), `${origin}/ui/stacks/shop`);
assert.match(await textOf(page, "footer"), /Signed in as ann@example.org\(corp-/);
await page.getByRole("link", { name: "Roll back…", exact: true }).click();
await page.waitForSelector("dialog[open]");
await Promise.all([page.waitForEvent("load"), page.getByRole("button", { name: "Roll back", exact: true }).click()]);
await shows(page, /rollback to 1/);

// The provider knows this profile now, and sends it back without a question.
const profile = page.context();
const get = url => profile.request.get(String(url), { maxRedirects: 0 });

/** Returns the address to which the provider sends the browser back. `tamper` changes the request to the provider. */
async function callback(next = "/ui/tasks", tamper = () => {}) {
  const begun = await get(`/ui/sign-in/corp?next=${encodeURIComponent(next)}`);
  const request = new URL(begun.headers().location);
  tamper(request.searchParams);
  return new URL((await get(request)).headers().location);
}

async function isRefused(url, reason) {
  const response = await get(url);
  assert.equal(response.status(), 403);
  assert.match(await response.text(), reason);
  assert.doesNotMatch(response.headers()["set-cookie"] ?? "", /mesarch-session/);
}

async function leadsTo(url, path) {
  const response = await get(url);
  assert.equal(new URL(response.headers().location, url).href, url.origin + path);
  assert.match(response.headers()["set-cookie"], /mesarch-session=[^;]/);
}

async function anyMasterCompletesTheFlow() {
  for (const { address } of settings.masters) await leadsTo(Object.assign(await callback(), { host: address }), "/ui/tasks");
}

async function aReusedCodeIsRefused() {
  const url = await callback();
  const cookies = await profile.cookies();
  await leadsTo(url, "/ui/tasks");
  await isRefused(url, /has begun no sign-in/);
  await profile.addCookies(cookies);
  await isRefused(url, /invalid_grant/);
}

const aWrongStateIsRefused = async () => isRefused(await callback("/", query => query.set("state", "other")), /wrong state/);
const aWrongNonceIsRefused = async () => isRefused(await callback("/", query => query.set("nonce", "other")), /wrong nonce/);
const aForeignAddressIsNotOpened = async () => leadsTo(await callback("//evil.example/ui/"), "/");

await anyMasterCompletesTheFlow();
await aWrongStateIsRefused();
await aWrongNonceIsRefused();
await aForeignAddressIsNotOpened();
// Last, because the provider then withdraws the consent.
await aReusedCodeIsRefused();
await finish();
