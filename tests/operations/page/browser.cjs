// How the tests of the web interface open, operate and inspect a page.

const assert = require("node:assert/strict");
const { existsSync } = require("node:fs");
const path = require("node:path");
const axe = require("axe-core");

const DESKTOP = { width: 1440, height: 900 };
const PHONE = { width: 375, height: 740 };
const TIMEOUT_MS = 120_000;
const VIEWS = {
  Overview: "#sites",
  VMs: "#vms tbody",
  Runs: "#run, #runs .empty",
  "Storage and hosts": "#hosts table",
  Settings: "form[id^=settings-]",
};

/** Uncaught errors and violations of the security policy, on any page. */
const faults = [];

/** With LANDFALL_PAGE_FILES=agent/api/page, edits to the page need no rebuild. The API is always the real one. */
async function serveFiles(page, folder) {
  await page.route(
    ({ pathname }) => !pathname.startsWith("/v1/") && existsSync(path.join(folder, pathname)),
    route => {
      const file = new URL(route.request().url()).pathname.slice(1) || "index.html";
      return route.fulfill({ path: path.join(folder, file), headers: { "content-security-policy": "default-src 'self'; img-src data:" } });
    },
  );
}

async function open(browser, address, prepare = async () => {}) {
  const page = await browser.newPage({ viewport: DESKTOP, locale: "en-GB", timezoneId: "Europe/Berlin", reducedMotion: "reduce" });
  page.setDefaultTimeout(TIMEOUT_MS);
  page.on("pageerror", fault => faults.push(fault));
  page.on("console", message => /Content Security Policy/.test(message.text()) && faults.push(message.text()));
  if (process.env.LANDFALL_PAGE_FILES) await serveFiles(page, process.env.LANDFALL_PAGE_FILES);
  await prepare(page);
  await page.goto(address);
  return page;
}

/** The open dialog, or else the whole page. */
const front = page => page.locator("dialog[open], body:not(:has(dialog[open]))");
const sees = (page, text) => front(page).getByText(text).locator("visible=true").and(page.locator(":not(.unseen)")).first().waitFor();
const button = (page, name) => front(page).getByRole("button", { name, exact: true }).first();
const follow = (page, name) => page.getByRole("link", { name, exact: true }).first().click();

async function click(page, ...names) {
  for (const name of names) await button(page, name).click();
}

async function fromMenu(page, name) {
  await page.locator(".menu summary").first().click();
  await page.locator(".menu[open]").getByRole("button", { name, exact: true }).click();
}

/** Checks that the dialog acts only after `name` is typed, and confirms it. */
async function confirm(page, label, name) {
  const input = page.getByLabel(/^To .*, type /);
  await input.waitFor();
  assert(await button(page, label).isDisabled());
  await input.fill("another");
  assert(await button(page, label).isDisabled());
  await input.fill(name);
  await click(page, label);
}

/** Clicks "Check again" until nothing blocks the dialog's plan. */
async function untilUnblocked(page) {
  const field = page.getByLabel(/^To .*, type /);
  const again = page.getByRole("button", { name: /^(Check again|Back)$/ });
  for (const end = Date.now() + TIMEOUT_MS; ; await again.click({ delay: 500 })) {
    await field.or(again).first().waitFor();
    if (await field.isVisible()) return;
    assert(Date.now() < end, await page.innerText("dialog"));
  }
}

async function go(page, view) {
  await page.getByRole("navigation").getByRole("link", { name: view }).click();
  await page.locator(VIEWS[view]).first().waitFor();
}

async function openVm(page, name) {
  await go(page, "VMs");
  await follow(page, name);
  await page.locator("#vm .facts").waitFor();
}

async function setTheme(page, colorScheme) {
  await page.emulateMedia({ colorScheme });
  await page.locator(colorScheme === "dark" ? "html.dark" : "html:not(.dark)").waitFor();
}

/** Saves a picture in each theme. If `isThorough`, also runs axe-core in each, and checks the width of a phone. */
async function inspect(page, name, isThorough = true) {
  await page.getByText("Loading…").first().waitFor({ state: "hidden" });
  const fullPage = !(await page.locator("dialog[open]").isVisible());
  const picture = suffix => page.screenshot({ path: `${process.env.PICTURES}/${name}-${suffix}.png`, fullPage });
  if (isThorough && !(await page.evaluate("'axe' in window"))) await page.evaluate(axe.source);
  for (const theme of ["dark", "light"]) {
    await setTheme(page, theme);
    await picture(theme);
    if (!isThorough) continue;
    // The themes differ only in colour.
    const { violations } = await page.evaluate(`axe.run(${theme === "dark" ? '{runOnly: "color-contrast"}' : ""})`);
    faults.push(...violations.map(({ id, nodes }) => `${name}, ${theme}: ${id}: ${nodes[0].html} ${nodes[0].failureSummary}`));
  }
  if (!isThorough) return;
  const size = page.viewportSize();
  await page.setViewportSize(PHONE);
  await picture("phone");
  const overflows =
    "[document.documentElement, ...document.querySelectorAll('.card, .dialog-body')].some(e => e.scrollWidth > e.clientWidth)";
  if (await page.evaluate(overflows)) faults.push(`${name} is too wide for a phone`);
  await page.setViewportSize(size);
}

/** Inspects every view, and returns to the overview. */
async function tour(page, state, isThorough = false) {
  await openVm(page, "db");
  await inspect(page, `${state}-vm`, isThorough);
  for (const view of Object.keys(VIEWS).reverse()) {
    await go(page, view);
    await inspect(page, `${state}-${view.split(" ")[0].toLowerCase()}`, isThorough || view === "Overview");
  }
}

module.exports = { button, click, confirm, faults, follow, fromMenu, go, inspect, open, openVm, sees, tour, untilUnblocked };
