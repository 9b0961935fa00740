// node page.cjs LANDFALL CHROMIUM PICTURES: uses the pages of `landfall demo --web` as a person would, through a lost site
// and home again, and leaves pictures of them in a folder.

const assert = require("node:assert/strict");
const { execFileSync, spawn } = require("node:child_process");
const { once } = require("node:events");
const { readFileSync } = require("node:fs");
const http = require("node:http");
const { createInterface } = require("node:readline");
const axe = require("axe-core");
const { chromium } = require("playwright-core");

const [landfall, executablePath, pictures] = process.argv.slice(2);
const VM = "VirtualMachine_Workload";
const HOME = "p-broker-cap.contoso.com";
const faults = [];

const sees = (page, text) => page.getByText(text).locator("visible=true").first().waitFor();

/** By the keyboard. */
const press = (page, name) => page.getByRole("button", { name, exact: true }).last().press("Enter");

async function confirm(page, label, name) {
  const input = page.getByLabel("To confirm, type");
  await input.fill("another");
  assert(await page.getByRole("button", { name: label, exact: true }).isDisabled());
  await input.fill(name);
  await input.press("Enter");
}

const follow = (page, name) => page.getByRole("link", { name, exact: true }).press("Enter");
const rows = page => page.locator("#vms h3").allInnerTexts();

/** On a desk and on a telephone at night: nothing sticks out, and axe finds nothing against a screen reader or weak eyes. */
async function inspect(page, name) {
  for (const [width, colorScheme] of [
    [1100, "light"],
    [400, "dark"],
  ]) {
    await page.setViewportSize({ width, height: 800 });
    await page.emulateMedia({ colorScheme });
    await page.locator(colorScheme === "dark" ? "html.dark" : "html:not(.dark)").waitFor();
    await page.screenshot({ path: `${pictures}/${name}-${width}.png`, fullPage: name !== "failover" });
    assert(await page.evaluate("document.documentElement.scrollWidth <= innerWidth"), `${name} is too wide`);
    const { violations } = await page.evaluate(`${axe.source}; axe.run()`);
    assert.deepEqual(
      violations.map(({ id, nodes }) => `${name}: ${id}: ${nodes[0].html}`),
      [],
    );
  }
}

async function onlyTheTokenOpensTheApi(address) {
  const { origin, hash } = new URL(address);
  const status = async headers => (await once(http.get(`${origin}/v1/vms`, { headers }), "response"))[0].resume().statusCode;
  const authorization = `Bearer ${hash.split("=")[1]}`;
  const tries = [{}, { authorization: "Bearer 0" }, { authorization, host: "example.com:80" }, { authorization }];
  assert.deepEqual(await Promise.all(tries.map(status)), [403, 403, 403, 200]);
}

/** Cockpit has one word for a socket that is missing and one that is denied. */
async function aSocketThatIsNotFoundGetsBothRemedies() {
  const request = () => ({ stream: () => Promise.reject({ problem: "not-found" }) });
  globalThis.window = { cockpit: { http: () => ({ request }) } };
  const { ask } = await import(`data:text/javascript;base64,${readFileSync(`${__dirname}/../../agent/api/page/agent.js`, "base64")}`);
  delete globalThis.window;
  await assert.rejects(ask("vms"), { remedy: /Limited access.*systemctl status landfall/ });
}

async function theSettings(page) {
  await follow(page, "Settings");
  await page.getByLabel("Accept replicas").waitFor();
  assert.equal(await page.getByRole("group", { name: "Other" }).count(), 0, "a setting has no group");
  await page.getByLabel("Recovery target").fill("20m");
  for (const [value, answer] of [
    ["<b>x</b>", "'<b>x</b>'"],
    ["7m", "Saved"],
  ]) {
    await page.getByLabel("Alert after").fill(value);
    await press(page, "Save");
    await sees(page, answer);
  }
  await page.reload();
  assert.equal(await page.getByLabel("Recovery target").inputValue(), "20m");
  await inspect(page, "settings");
  await follow(page, "Overview");
}

async function oneVm(home, away) {
  await follow(home, "db");
  await home.getByLabel("Frequency").selectOption("900");
  await sees(home, "Saved");
  for (const label of ["Pause", "Resume"]) await press(home, label);
  await home.getByRole("button", { name: "Pause" }).waitFor();
  await home.locator(".tick").first().click();
  await press(home, "Restore…");
  await sees(home, "db would be restored to point");
  await inspect(home, "restore");
  await confirm(home, "Restore", "db");
  await sees(home, "to undo the restore");
  await press(home, "Close");
  await follow(home, "Overview");

  await follow(away, VM);
  await away.getByLabel("Addresses", { exact: true }).fill("10.9.0.5/24");
  await press(away, "Save the addresses of eth0");
  await sees(away, "Saved");
  await sees(away, "Lag, peak");
  await sees(away, /Sent, peak [1-9][\d.]* [KM]iB/);
  await away.getByRole("combobox", { name: "Recovery point", exact: true }).selectOption({ index: 0 });
  await away.getByRole("combobox", { name: "Rewind point" }).selectOption({ index: 1 });
  await inspect(away, "vm");
  // This guest has no file system.
  for (const label of ["Recover files…", "List or copy", "Back", "Close", "Test failover from this rewind point…"])
    await press(away, label);
  await sees(away, "A copy of the VM starts without a network");
  await press(away, "Close");
  await press(away, "Fail over here from this point…");
  await sees(away, "which is reachable");
  for (const label of ["Close", "Test failover from this point…", "Test failover", "Stop test…", "Stop test"]) await press(away, label);
  await sees(away, "Done: Stop test");
  await away.keyboard.press("Escape");
  await follow(away, "Overview");
}

async function aQuietDay(home, away) {
  await sees(away, "This site could not take over all of Cluster-P");
  await sees(away, "there is no replica of 1 VM of Cluster-P");
  assert(!away.url().includes("token"));
  await home.getByRole("button", { name: "Protect: mail" }).waitFor();
  assert.deepEqual(await rows(home), ["mail", "dns", "db", VM]);
  await sees(home, "there is no replica of 1 VM of this site");
  await inspect(home, "unprotected");
  for (const label of ["Protect all…", "Protect all"]) await press(home, label);
  await sees(home, "Initial replication has started");
  await press(home, "Close");
  await away.getByLabel("Order of mail").fill("3");
  await away.keyboard.press("Tab");
  await home.locator("#vms li:nth-child(3)", { hasText: "mail" }).waitFor();
  await away.getByText("Events on this host").press("Enter");
  await sees(away, "paired with");
  await theSettings(away);
  await oneVm(home, away);

  for (const label of ["Run drill…", "Run drill"]) await press(away, label);
  const [report] = await Promise.all([away.waitForEvent("download"), press(away, "Download drill report")]);
  assert.match(readFileSync(await report.path(), "utf8"), /No VM was confirmed to boot\. Unproven/);
  await sees(away, "0 of 4 VMs booted, 4 unproven");
  await away.getByRole("button", { name: "Stop test" }).first().waitFor({ state: "hidden" });
  await inspect(away, "healthy");
}

async function theNight(home, away, switchPower) {
  const before = await rows(away);
  switchPower();
  await sees(home, "This page was last updated");
  await sees(away, "Cluster-P has been unreachable since");
  await away.locator("#vms li.critical").nth(3).waitFor();
  assert.deepEqual([await rows(away), await away.getByRole("button").count(), await away.locator("meter:visible").count()], [before, 1, 0]);
  await inspect(away, "site-lost");
  await press(away, "Fail over to this site…");
  await sees(away, "Data loss");
  await inspect(away, "failover");
  await confirm(away, "Fail over to this site", HOME);
  await away.locator("#now table").waitFor();
  await away.reload();
  await sees(away, "4 of 4 VMs came up here");
  await inspect(away, "failed-over");

  switchPower();
  // The agent answers before its VM service has said which old copies run, which would block the plan.
  await away.evaluate(async () => {
    const [{ ask }, { pause }] = await Promise.all([import("./agent.js"), import("./elements.js")]);
    const isFree = () =>
      ask("site/runs", "POST", { goal: "failback", dry_run: true }).then(
        run => run.blockers.length === 0,
        () => false,
      );
    for (const end = Date.now() + 90_000; Date.now() < end && !(await isFree()); ) await pause(0.2);
  });
  await press(away, "Fail back…");
  await confirm(away, "Fail back", HOME);
  await sees(home, "The failback of 4 VMs is under way");
  await inspect(home, "failback");
  await sees(home, "Cluster-R could take over from this site, but that is not proven");
}

async function main() {
  const browser = await chromium.launch({ executablePath });
  const demo = spawn(landfall, ["demo", "--web", "--fast"], { stdio: ["pipe", "pipe", "inherit"] });
  const [ended, pages] = [once(demo, "exit"), []];
  try {
    for await (const line of createInterface(demo.stdout)) {
      if (!line.includes("#token=")) continue;
      await onlyTheTokenOpensTheApi(line.trim());
      await aSocketThatIsNotFoundGetsBothRemedies();
      const page = await browser.newPage();
      page.on("pageerror", fault => faults.push(fault)).setDefaultTimeout(90_000);
      await page.goto(line.trim());
      if (pages.push(page) === 2) break;
    }
    await aQuietDay(...pages);
    await theNight(...pages, () => demo.stdin.write("\n"));
    execFileSync("pkill", ["-KILL", "--parent", String(demo.pid), "--full", "/r2/node.toml"]);
    await pages[1].reload();
    await pages[1].locator("#sites li", { hasText: /r2.*down/ }).waitFor();
    await pages[1].locator("#now .card.critical", { hasText: "unreachable from the other hosts" }).waitFor();
    await inspect(pages[1], "node-lost");
  } catch (fault) {
    faults.push(fault);
    for (const page of pages) console.log(await page.innerText("body"));
  }
  demo.kill("SIGINT");
  await browser.close();
  assert.deepEqual([faults, await ended], [[], [0, null]]);
}

main();
