// Uses every page and every action. `tests/system/web_ui/browser.rs` describes the cluster.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFile, writeFile } from "node:fs/promises";
import { checkAccessibility, eventually, finish, openProfile, settings, shows, textOf } from "./chromium.mjs";

const origin = node => `http://${settings.masters[node - 1].address}`;
const leader = node => eventually(async () => {
  const report = await (await fetch(`${origin(node)}/v1/members?consistency=stale`)).json();
  return report.leader ?? assert.fail("no leader");
});
// A follower serves all pages, so the actions are forwarded.
const own = await leader(1) % 3 + 1;
const profile = await openProfile({ baseURL: origin(own) }), page = await profile.newPage();
const TALKING = "/ui/tasks/1-0000/talking", ETL = "/ui/tasks/1-0000/etl.947beaf6-e367-4c8d-8eeb-203d77758816";

async function checkAppearance(path) {
  await checkAccessibility(page);
  await page.emulateMedia({ colorScheme: "dark" });
  await checkAccessibility(page, ["color-contrast", "link-in-text-block"]);
  await page.emulateMedia({ colorScheme: "light" });
  await page.setViewportSize({ width: 320, height: 700 });
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth - document.documentElement.clientWidth), 0, path);
  const cutOff = await page.evaluate(() => [...document.querySelectorAll(".btn, td.key a")].filter(element => {
    const cell = element.closest("td") ?? element;
    return element.getBoundingClientRect().right > innerWidth || cell.scrollWidth > cell.clientWidth;
  }).map(element => element.textContent));
  assert.deepEqual(cutOff, [], `${path} cuts names or buttons off`);
  await page.setViewportSize({ width: 1440, height: 900 });
}

/** Opens the dialog of a button, and fills its fields. Returns the command that it shows. */
async function ask(path, button, fields = {}, scope = "main") {
  await page.goto(path);
  await page.locator(scope).getByRole("link", { name: `${button}…`, exact: true }).click();
  await page.waitForSelector("dialog[open]");
  for (const [name, value] of Object.entries(fields)) {
    const field = page.locator(`dialog [name=${name}]`);
    await (await field.evaluate(it => it.type === "select-one") ? field.selectOption(value) : field.fill(value));
  }
  return textOf(page, "dialog .cmd");
}
const submit = () => Promise.all([page.waitForEvent("load"), page.click("dialog button")]);
async function act(...question) {
  const command = await ask(...question);
  await submit();
  assert.equal(await page.locator("#confirm").count(), 0, await textOf(page));
  return command;
}

async function checkPages(rows) {
  for (const [path, pattern] of rows) {
    await page.goto(path);
    await shows(page, pattern);
    await checkAppearance(path);
  }
}

async function objects() {
  // By default, the window would start at the next full hour, which can be during this scenario.
  const start = new Date(Date.now() + 6 * 3600_000).toISOString();
  await act("/ui/maintenance", "Plan a window", { machines: "spare-2\nother.fra1.prod.example.com", start });
  await checkPages([
    ["/", /All 3 masters are healthy[^]*4 agents[^]*1 task of web-shop failed/],
    ["/ui/agents", /spare-1/],
    ["/ui/agents/127.0.0.1", /talking[^]*broken/],
    ["/ui/frameworks", /web-shop/],
    ["/ui/frameworks/1-0001", /Role batch is at its limit of cpus:0;mem:0/],
    ["/ui/tasks", /etl 947beaf6\s+Running\s+web-shop\s+worker-01\s/],
    [ETL, /^etl\s+Running[^]*Command\s+sleep 1234[^]*CPUs \d\.\d\d of 0\.1 requested[^]*Memory [\d.]+ MB of 64 MB/m],
    ["/ui/tasks/1-0000/broken", /exited with status 3[^]*no such table/],
  ]);
}

async function pages() {
  await checkPages([
    [`${TALKING}/log?file=stdout`, /Bytes/],
    ["/ui/stacks", /Stacks/],
    ["/ui/roles", /At its limit/],
    ["/ui/maintenance", /spare-2, other\s+Planned/],
    ["/ui/masters", /Master \d \(\S+\) leads[^]*Healthy/],
    ["/ui/audit", /Update quota/],
    ["/ui/search?q=e", /web-shop/],
    ["/ui/agents/1-S99", /Agent not found/],
  ]);
  assert.equal(await page.locator(".top").evaluate(bar => getComputedStyle(bar).backgroundColor), "rgb(122, 31, 43)");
  await page.click("[data-theme-toggle]");
  await page.reload();
  assert.equal(await page.getAttribute("html", "data-theme"), "dark");
  await profile.clearCookies();
}

async function confirmations() {
  for (const question of [["/ui/roles", "Set a quota"], ["/ui/maintenance", "Take down"], ["/ui/agents/spare-1", "Drain"]]) {
    await ask(...question);
    await checkAppearance(question[1]);
  }
  assert.match(await textOf(page, "dialog"), /1 task will be killed: web-shop \(1\)/);
  await page.keyboard.press("Escape");
  await eventually(async () => assert.equal(await page.evaluate(() => document.activeElement.textContent), "Drain…"));

  // Without the script, the confirmation is a page, and the master checks the typed name.
  const plain = await (await openProfile({ baseURL: origin(own), javaScriptEnabled: false })).newPage();
  await plain.goto("/ui/agents/spare-1");
  await plain.getByRole("link", { name: "Mark gone…" }).click();
  await plain.fill("[name=confirm]", "spare-2");
  await plain.press("[name=confirm]", "Enter");
  assert.match(await plain.innerText("main [role=alert]"), /Type “spare-1” to confirm/);
  await plain.context().close();
}

async function lists() {
  const keys = () => page.locator("#list td.key a").allInnerTexts();
  const listed = expected => eventually(async () => assert.deepEqual(await keys(), expected));
  await page.goto("/ui/tasks");
  await page.click("th.key a");
  await listed(["broken", "etl", "sleeping", "talking"]);
  await page.click("th.key a");
  await listed(["talking", "sleeping", "etl", "broken"]);
  await page.fill(".filter [name=q]", "STATUS 3");
  await listed(["broken"]);
  assert.equal(new URL(page.url()).search, "?sort=-name&q=STATUS+3");
  await page.locator(".filter [name=q]").blur();
  await page.goBack();
  await listed(["broken", "etl", "sleeping", "talking"]);
  assert.equal(await page.inputValue(".filter [name=q]"), "");
  for (const key of ["j", "j", "j", "Enter"]) await page.keyboard.press(key);
  await page.waitForURL("**/sleeping");
  // The host name of its agent does not resolve.
  await shows(page, /Open file/);
  await page.keyboard.press("/");
  await page.keyboard.type("spare-2");
  await page.click(".found a[href^='/ui/agents/'] :text-is('spare-2')");
  await page.waitForURL("**/ui/agents/*");
  await page.keyboard.press("g");
  await page.keyboard.press("r");
  await page.waitForURL("**/ui/roles");
}

async function output() {
  await page.goto(TALKING);
  await shows(page, /^line \d+ <b>ü<\/b>$/m, "[data-follow] pre");
  const lines = async () => (await textOf(page, "[data-follow] pre")).match(/^line \d+/gm), before = (await lines()).length;
  const after = await eventually(async () => (all => all.length > before + 10 ? all : assert.fail("no new output"))(await lines()));
  assert.deepEqual(after, after.map((_, index) => `line ${Number(after[0].slice(5)) + index}`));
  await page.getByRole("link", { name: "logs/" }).click();
  const [download] = await Promise.all([page.waitForEvent("download"), page.click("#files tr:has-text('a b.html') >> text=Download")]);
  assert.equal(download.suggestedFilename(), "a b.html");
  assert.match(await readFile(await download.path(), "utf8"), /^<script>/);
  await page.goto(`${TALKING}/log?file=numbers`);
  assert.match(await textOf(page, "pre"), /\n100000\n?$/);
  await page.getByRole("link", { name: "First" }).click();
  await page.waitForURL("**offset=0");
  await page.getByRole("link", { name: "Later" }).click();
  await shows(page, /Bytes 65,536 to 131,072 of 588,895/);
}

async function live() {
  // More tabs than a browser has connections to one host. They wait for their own timers.
  const tabs = [];
  for (let count = 0; count < 7; count++) tabs[count] = await profile.newPage();
  // The row must outlive the first refresh too, so it is taken before any timer runs.
  await tabs[0].addInitScript(() => addEventListener("DOMContentLoaded", () => {
    window.firstRow = [...document.querySelectorAll("tr")].find(row => row.textContent.includes("spare-2"));
  }));
  for (const tab of tabs) await tab.goto("/ui/agents");
  await tabs[2].keyboard.press("?");
  await shows(tabs[2], /Paused/, "#live");
  await tabs[2].keyboard.press("Escape");
  await tabs[1].evaluate(() => getSelection().selectAllChildren(document.querySelector("tbody")));
  assert.match(await act("/ui/agents/spare-2", "Deactivate"), /^mesarch deactivate 1-S\d$/);
  assert.match(await textOf(page, "h1"), /Deactivated/);
  for (const tab of [tabs[0], ...tabs.slice(2)]) await tab.waitForSelector("tr:has-text('Deactivated')");
  assert.match(await tabs[0].evaluate(() => firstRow.isConnected ? firstRow.innerText : "replaced"), /Deactivated/);
  assert.doesNotMatch(await tabs[1].evaluate(() => getSelection().toString()), /^$|Deactivated/);
  for (const tab of tabs) await tab.close();
  await eventually(async () => {
    const headers = { "If-None-Match": (await fetch(`${origin(own)}/ui/agents`)).headers.get("ETag") };
    assert.equal((await fetch(`${origin(own)}/ui/agents`, { headers })).status, 304);
  });
}

async function actions() {
  const check = async (pattern, ...question) => {
    const command = await act(...question);
    await shows(page, pattern);
    return command;
  };
  assert.match(await check(/etl\s+Killed/, ETL, "Stop"), /^mesarch stop --framework 1-0000 etl\.947beaf6-/);
  await check(/spare-2\s+Active/, "/ui/agents/spare-2", "Reactivate");
  await check(/Release…/, "/ui/agents/spare-2", "Reserve", { resources: "cpus(db,):1;mem(db,):256" });
  await check(/Every role can use/, "/ui/agents/spare-2", "Release");
  assert.match(await check(/spare-1\s+Drained[^]*Drain agent/, "/ui/agents/spare-1", "Drain", { grace: "5m" }), /--max-grace-period 5m$/);
  await check(/marked this agent gone/, "/ui/agents/spare-1", "Mark gone", { confirm: "spare-1" });

  await ask("/ui/roles", "Set a quota", { role: "db", limit: "cpus:many" });
  await submit();
  assert.match(await textOf(page, "main [role=alert]"), /Limit:/);
  assert.equal(await page.inputValue("[name=limit]"), "cpus:many");
  const command = await check(/CPUs: 0 of 2/, "/ui/roles", "Set a quota", { role: "db", limit: "cpus:2;mem:512" });
  assert.equal(command, "mesarch quota set db --limit 'cpus:2;mem:512'");
  assert.equal(await check(/web\s+2\.5/, "/ui/roles", "Weight", { weight: "2.5" }, "#role-web"), "mesarch weights set web=2.5");
  await check(/Policy priority/, "/ui/roles", "Change policy", { policy: "priority" });

  await check(/spare-2\s+Planned/, "/ui/maintenance", "Cancel", { machines: "other.fra1.prod.example.com" });
  assert.equal(await check(/spare-2\s+Down/, "/ui/maintenance", "Take down", { confirm: "down" }), "mesarch maintenance down spare-2");
  await check(/No maintenance is planned/, "/ui/maintenance", "Bring up");
  await check(/reports\s+Removed/, "/ui/frameworks/1-0001", "Tear down", { confirm: "reports" });
}

async function stacks() {
  const name = "checkout-and-payment-gateway-for-the-european-market-staging", web = "frontend_with_server_side_rendering_and_image_resizing";
  const path = `/ui/stacks/${name}`, file = `${settings.directory}/stack.json`, row = `tr:has(td.key:has-text('${web}'))`;
  const placement = { constraints: ["node.hostname == 127.0.0.1"] };
  for (const version of ["one", "two"]) {
    const services = {
      [web]: {
        command: `echo version ${version}; exec sleep 3600`,
        environment: { PASSWORD: "${PASSWORD}" },
        deploy: { placement, update_config: { monitor: "0s", parallelism: 0 } },
      },
      report: { command: "echo 42 orders", deploy: { placement }, "x-mesarch": { schedule: "@yearly" } },
    };
    await writeFile(file, JSON.stringify({ name, services }));
    const env = { ...process.env, PASSWORD: "swordfish", MESARCH_MASTER: settings.masters.map(master => master.address).join(",") };
    execFileSync(settings.mesarch, ["stack", "deploy", file], { env, timeout: 120_000 });
  }
  await checkPages([
    ["/", /Stacks[^]*european-market-staging\s+Running\s+1\/1/],
    [path, /\d\.\d\d of 0\.10\s+[\d.]+ MB of 128 MB[^]*resizing\.1\s+Ready/],
    [`${path}/${web}/output`, /Running[^]*version two[^]*version one/],
    [`${path}/2/definition`, /^- +command: echo version one[^]*^\+ +command: echo version two[^]*PASSWORD: .*sealed in revision 1/m],
  ]);
  assert.doesNotMatch(await page.content(), /swordfish/);

  await ask(path, "Roll back");
  assert.match(await textOf(page, "dialog"), /1 to start, 1 to stop\s+command `echo version two.* -> `echo version one/);
  await checkAppearance("Roll back");
  await submit();
  await shows(page, /staging\s+Running[^]*rollback to 1/);
  await ask(path, "Scale", { replicas: "2" }, row);
  await page.click("dialog button");
  await shows(page, /from 1 to 2[^]*1 to start, 0 to stop[^]*service scale \S+ 2$/, "dialog");
  await submit();
  await shows(page, /staging\s+Running[^]*2\/2/);
  await act(path, "Restart", {}, row);
  await shows(page, /restart: frontend/);
  await act(path, "Run");
  await shows(page, /report, run 1\s+Succeeded/);
  await act(path, "Pause");
  await page.goto(`${path}/report/run`);
  assert.match(await textOf(page), /You cannot do this now[^]*paused/);
  await act(path, "Resume");
  await shows(page, /staging\s+Running/);
}

async function members() {
  // A change of the members is refused while a master lags behind, which a busy machine can cause.
  const change = (isDone, ...question) => eventually(async () => {
    await page.goto("/ui/masters");
    if (!isDone.test(await textOf(page, "#list"))) await act("/ui/masters", ...question);
    assert.match(await textOf(page, "#list"), isDone);
  });
  await change(/Master 4( \(\S+\))?\s+Learner/, "Add a master", { member: settings.newMember });
  await change(/Master 4( \(\S+\))?\s+Voter/, "Promote", {}, "#master-4");
  await change(/^(?![^]*Master 4)/, "Remove", { confirm: "master 4" }, "#master-4");
  const next = own % 3 + 1;
  await change(new RegExp(`Master ${next} \\S+\\s+Leader`), "Make leader", {}, `#master-${next}`);
}

async function failover() {
  const first = await leader(own), [serving, second] = [1, 2, 3].filter(node => node !== first);
  await page.goto(`${origin(serving)}/`);
  await page.evaluate(() => window.isSamePage = true);
  await page.route("**", route => route.abort());
  await shows(page, /out of date/, "#offline:not([hidden])");
  assert.equal((await textOf(page, ".head")).trim(), "Status unknown");
  await page.unroute("**");
  await shows(page, /masters are healthy/);
  assert.ok(await page.isHidden("#offline"));
  process.kill(settings.masters[first - 1].pid, "SIGKILL");
  await shows(page, new RegExp(`Master [^${first}] \\S+ has led[^]*Master ${first} \\([^)]+\\) is unreachable`));
  process.kill(settings.masters[second - 1].pid, "SIGKILL");
  await shows(page, /This master sees no leader.*may be cut off/, "#banner");
  await shows(page, /No leader/, "#live");
  await checkAccessibility(page);
  const other = await profile.newPage();
  await other.goto(`${origin(serving)}/ui/agents/127.0.0.1/drain`);
  assert.match(await textOf(other), /You cannot do this now. This master sees no leader/);
  await other.close();
  process.kill(settings.masters[serving - 1].pid, "SIGKILL");
  await shows(page, /No answer for/, "#live");
  await shows(page, new RegExp(`out of date. Master ${serving} does not answer`), "#offline:not([hidden])");
  assert.equal(await page.locator("#offline").getByRole("link", { name: new URL(origin(first)).host }).getAttribute("href"), `${origin(first)}/`);
  await checkAccessibility(page);
  assert.ok(await page.evaluate(() => window.isSamePage));
  assert.match(await textOf(page), /Capacity/);
}

for (const phase of [objects, pages, confirmations, lists, output, live, actions, stacks, members, failover]) {
  await phase();
  console.log(phase.name.toUpperCase());
}
await finish();
