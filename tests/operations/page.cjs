// node page.cjs LANDFALL CHROMIUM PICTURES: operates the web interfaces of `landfall demo --web` through normal operation, an
// outage and the failback, and saves a picture of each view and state in the folder PICTURES.

const assert = require("node:assert/strict");
const { execFileSync, spawn } = require("node:child_process");
const { once } = require("node:events");
const http = require("node:http");
const { createInterface } = require("node:readline");
const { chromium } = require("playwright-core");
const { faults, go, inspect, open } = require("./page/browser.cjs");
const disaster = require("./page/disaster.cjs");
const normal = require("./page/normal.cjs");
const rendering = require("./page/rendering.cjs");
const thirdSite = require("./page/third-site.cjs");

const [landfall, executablePath, pictures] = process.argv.slice(2);
process.env.PICTURES = pictures;

async function onlyTheTokenOpensTheApi(address) {
  const { origin, hash } = new URL(address);
  const status = async headers => (await once(http.get(`${origin}/v1/vms`, { headers }), "response"))[0].resume().statusCode;
  const authorization = `Bearer ${hash.split("=")[1]}`;
  const tries = [{}, { authorization: "Bearer 0" }, { authorization, host: "example.com:80" }, { authorization }];
  assert.deepEqual(await Promise.all(tries.map(status)), [403, 403, 403, 200]);
}

async function aLostHostIsAProblem(away, demo) {
  execFileSync("pkill", ["-KILL", "--parent", String(demo.pid), "--full", "/r2/node.toml"]);
  await go(away, "Overview");
  await away.locator("#sites li", { hasText: /r2.*Down/ }).waitFor();
  await away.locator("#problems", { hasText: "unreachable from the other hosts" }).waitFor();
  assert.equal(await away.locator(".hero h2").first().innerText(), "Host r2 is down");
  await away.locator("#tile-disk", { hasText: "On r1; unknown on 1 host" }).waitFor();
  await inspect(away, "host-lost-away-overview");
}

async function main() {
  const browser = await chromium.launch({ executablePath });
  const demo = spawn(landfall, ["demo", "--web", "--fast"], { stdio: ["pipe", "pipe", "inherit"] });
  const ended = once(demo, "exit");
  const addresses = [];
  const pages = [];
  try {
    for await (const line of createInterface(demo.stdout)) if (line.includes("#token=") && addresses.push(line.trim()) === 2) break;
    for (const address of addresses) {
      await onlyTheTokenOpensTheApi(address);
      pages.push(await open(browser, address));
    }
    const [home, away] = pages;
    await normal(home, away);
    await rendering(browser, addresses[1], away);
    await thirdSite(browser, addresses);
    await disaster(home, away, () => demo.stdin.write("\n"));
    await aLostHostIsAProblem(away, demo);
  } catch (fault) {
    faults.push(fault);
    for (const page of pages) console.log(await page.innerText("body"));
  }
  demo.kill("SIGINT");
  await browser.close();
  assert.deepEqual([faults, await ended], [[], [0, null]]);
}

main();
