// Takes the screenshots of the documentation. `tests/web_ui/screenshots.rs` describes the cluster.
import { finish, openProfile, settings, shows } from "./chromium.mjs";

const profile = await openProfile({ baseURL: `http://${settings.masters[0].address}`, viewport: { width: 1280, height: 600 } });
const page = await profile.newPage();

// The default font of Debian is wider than those of desktops. The package fonts-inter has this one.
const useFont = () => page.evaluate(() => document.documentElement.style.setProperty("--font", "Inter, system-ui"));

async function take(name, path, pattern, colorScheme = "light") {
  await page.emulateMedia({ colorScheme });
  if (path) await page.goto(path);
  await shows(page, pattern, "body");
  await useFont();
  await page.screenshot({ path: `${settings.directory}/${name}.png`, fullPage: true });
}

await page.goto("/ui/agents/node-07");
await useFont();
await page.getByRole("link", { name: "Drain…" }).click();
await page.waitForSelector("dialog[open]");
await page.screenshot({ path: `${settings.directory}/drain.png` });
await Promise.all([page.waitForEvent("load"), page.click("dialog button")]);
await take("agent", null, /node-07\s+Drained/);
await take("overview", "/", /node-04 \S+ is[^]*ml-train gets no offers/);
// Only this cluster is large enough for the map. Its first cell is the agent with the most urgent status.
await page.click(".zone:has-text('eu-west/b') svg", { position: { x: 5, y: 5 } });
await page.waitForURL("**#here");
await shows(page, /node-04/, "#here");
await take("framework", "/ui/frameworks/1-0003", /Role ml is at its limit/);
await take("task", "/ui/tasks/1-0001/import-orders-7", /is missing/, "dark");
await finish();
