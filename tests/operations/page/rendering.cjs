// The page itself: the keyboard, updates, a large site with awkward names, and Cockpit's way to the agent.

/* global document -- in functions that run in the browser */

const assert = require("node:assert/strict");
const { click, go, inspect, open, openVm, sees } = require("./browser.cjs");

const NAMES = ["<img src=x onerror=alert(1)><b>bold</b>", "A".repeat(200), "خادم الملفات (2)", "数据库服务器", "שרת-1"];

const focused = page => page.evaluate(() => document.activeElement.id || document.activeElement.textContent);

async function tabTo(page, wanted) {
  for (let presses = 0; (await focused(page)) !== wanted; presses++) {
    assert(presses < 100, `Tab does not reach ${wanted}`);
    await page.keyboard.press("Tab");
  }
}

/** Waits until the page has received and drawn two more lists of VMs. */
async function updates(page) {
  for (let count = 0; count < 3; count++) await page.waitForResponse("**/v1/site/vms");
}

async function theKeyboardReachesMenusAndDialogs(page) {
  await go(page, "Overview");
  await tabTo(page, "More");
  await page.keyboard.press("Enter");
  await page.keyboard.press("Escape");
  assert.equal(await page.locator(".menu[open]").count(), 0);
  await page.keyboard.press("Enter");
  await tabTo(page, "peer-home.example.com-more-Failovertoanearliertime");
  await page.keyboard.press("Enter");
  await sees(page, "Use the last point before");
  assert.equal(await focused(page), "dialog-title");
  await page.keyboard.press("Escape");
  assert.equal(await focused(page), "More");
}

async function updatesKeepTheFocusAndTypedText(page) {
  await openVm(page, "dns");
  await page.getByLabel("Gateways").fill("10.9");
  await page.keyboard.press("ArrowLeft");
  await updates(page);
  await page.keyboard.type("x");
  assert.equal(await page.getByLabel("Gateways").inputValue(), "10.x9");
  await click(page, "Discard");
  assert.equal(await page.getByLabel("Gateways").inputValue(), "");
}

/** Only the list is multiplied, because this tests rendering. */
async function twoThousandVmsArePagedSortedAndFiltered(browser, address) {
  const histories = new Set();
  const multiply = async route => {
    const real = await (await route.fetch()).json();
    const copy = (_, index) => ({
      ...real[index % real.length],
      uuid: `00000000-0000-4000-8000-${`${index}`.padStart(12, "0")}`,
      name: NAMES[index] ?? `vm-${index}`,
      bytes: 2 ** 40 - index * 2 ** 20,
    });
    await route.fulfill({ json: Array.from({ length: 2000 }, copy) });
  };
  const page = await open(browser, address, page => page.route("**/v1/site/vms", multiply));
  await page.setViewportSize({ width: 1920, height: 1080 });
  await go(page, "VMs");
  page.on("request", request => request.url().endsWith("/history") && histories.add(request.url()));
  await sees(page, "1–50 of 2,000");
  const twentieth = await page.locator("#vms tbody tr").nth(19).boundingBox();
  assert(twentieth.y + twentieth.height <= 950, "20 rows do not fit below a browser's toolbars");
  await click(page, "Size", "Size");
  const shown = () => page.locator("#vms tbody a").allTextContents();
  assert.deepEqual((await shown()).slice(0, NAMES.length), NAMES);
  assert.equal(await page.locator("#vms :is(img, b)").count(), 0);
  await inspect(page, "large-vms");
  await click(page, "Next page");
  assert.equal((await shown())[0], "vm-50");
  await page.getByLabel("Filter by name").pressSequentially("vm-199");
  await updates(page);
  await page.keyboard.type("7");
  assert.deepEqual(await shown(), ["vm-1997"]);
  await page.reload();
  await page.locator("#vms th[aria-sort=descending]", { hasText: "Size" }).waitFor();
  assert.deepEqual(await shown(), ["vm-1997"], "a reload resets the filter");
  assert(histories.size < 500, `${histories.size} histories were requested`);
  await page.unrouteAll({ behavior: "ignoreErrors" });
  await page.close();
}

/** Stands in for Cockpit's bridge, and passes each request to the real agent. Without a token, the socket is missing. */
function bridge(token) {
  const request = ({ method, path, body, headers }) => ({
    stream: take => ({
      async then(done, failed) {
        if (!token) return failed({ problem: "not-found" });
        const response = await fetch(path, { method, body: body || null, headers: { ...headers, Authorization: `Bearer ${token}` } });
        const text = await response.text();
        if (!response.ok) return failed({ status: response.status }, text);
        take(text);
        done();
      },
    }),
  });
  globalThis.cockpit = { http: () => ({ request }) };
  localStorage.setItem("shell:style", "dark");
}

async function thePageWorksThroughCockpit(browser, address) {
  const [origin, token] = address.split("#token=");
  const page = await open(browser, origin, page => page.addInitScript(bridge, token));
  await sees(page, "This site could take over from Home");
  await page.locator("html.dark").waitFor();
  await page.goto(`${origin}#runs/999`);
  await page.locator("#run .alert", { hasText: "no matching failover" }).waitFor();
  await page.close();
  // Cockpit has one word for a socket that is missing and one that is denied.
  const denied = await open(browser, origin, page => page.addInitScript(bridge, ""));
  await sees(denied, /Limited access.*systemctl status landfall/);
  await denied.close();
}

module.exports = async (browser, address, away) => {
  await theKeyboardReachesMenusAndDialogs(away);
  await updatesKeepTheFocusAndTypedText(away);
  await twoThousandVmsArePagedSortedAndFiltered(browser, address);
  await thePageWorksThroughCockpit(browser, address);
};
