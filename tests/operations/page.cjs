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
const faults = [];

const sees = (page, text) => page.getByText(text).locator("visible=true").first().waitFor();

/** By the keyboard. */
const press = (page, name) => page.getByRole("button", { name, exact: true }).last().press("Enter");

async function confirm(page, label) {
  const input = page.getByLabel("type the VM's name");
  await input.fill("another");
  assert(await page.getByRole("button", { name: label, exact: true }).isDisabled());
  await input.fill(VM);
  await input.press("Enter");
  await sees(page, `Done: ${label}`);
}

/** On a desk and on a telephone at night: nothing sticks out, and axe finds nothing against a screen reader or weak eyes. */
async function inspect(page, name) {
  for (const [width, colorScheme] of [[1100, "light"], [400, "dark"]]) {
    await page.setViewportSize({ width, height: 800 });
    await page.emulateMedia({ colorScheme });
    await page.locator(colorScheme === "dark" ? "html.dark" : "html:not(.dark)").waitFor();
    await page.screenshot({ path: `${pictures}/${name}-${width}.png`, fullPage: name !== "failover" });
    assert(await page.evaluate("document.documentElement.scrollWidth <= innerWidth"), `${name} is too wide`);
    const { violations } = await page.evaluate(`${axe.source}; axe.run()`);
    assert.deepEqual(violations.map(({ id, nodes }) => `${name}: ${id}: ${nodes[0].html}`), []);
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

async function aQuietDay(home, away) {
  await sees(away, "Nothing to do.");
  assert(!away.url().includes("token"));
  await inspect(away, "healthy");
  await press(home, "Protect: small-01");
  await press(home, "Replicate to Cluster-R");
  await sees(away, "small-01");
  await press(home, "Close");

  await away.getByText("Events of this node").press("Enter");
  await sees(away, "paired with");
  await away.getByText("Settings of this site").press("Enter");
  for (const [value, answer] of [["<b>x</b>", "'<b>x</b>'"], ["7m", "Saved"]]) {
    await away.getByLabel("notify_after", { exact: true }).fill(value);
    await press(away, "Save notify_after");
    await sees(away, answer);
  }
  await inspect(away, "settings");
  await away.reload();

  for (const label of [`Try it here: ${VM}`, "Bring up here…"]) await press(away, label);
  await sees(away, "which answers");
  for (const label of ["Try it here…", "Try it here", "End the test…", "End the test"]) await press(away, label);
  await sees(away, "Done: End the test");
  await away.keyboard.press("Escape");
}

async function replicateBack(page) {
  for (const label of [`Replicate back: ${VM}`, "Replicate back"]) await press(page, label);
  await sees(page, "Done: Replicate back");
  await press(page, "Close");
}

async function theNight(home, away, switchPower) {
  switchPower();
  await sees(home, "What you see below is from");
  await sees(away, "landfall failover unplanned");
  await inspect(away, "site-lost");
  await press(away, `Bring up here: ${VM}`);
  await sees(away, "You lose all");
  await inspect(away, "failover");
  await confirm(away, "Bring up here");
  await press(away, "Make it final");
  await sees(away, "does not answer");

  switchPower();
  await press(home, `Keep the other site's VM: ${VM}`);
  await confirm(home, "Keep the other site's VM");
  await press(home, "Close");
  await press(away, "Close");
  await replicateBack(away);
  await press(away, `Move to other site: ${VM}`);
  await confirm(away, "Move to other site");
  await replicateBack(home);
  await home.getByRole("button", { name: `Move to other site: ${VM}` }).waitFor();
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
    await pages[1].locator("#now .card.critical", { hasText: "does not answer the other nodes" }).waitFor();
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
