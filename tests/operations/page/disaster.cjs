// An outage, a failover that is cancelled, a failover to an earlier time, and the failback.

const assert = require("node:assert/strict");
const { button, click, confirm, fromMenu, go, inspect, openVm, sees, tour, untilUnblocked } = require("./browser.cjs");

const HOME = "home.example.com";
const FAILED_OVER = "12 VMs of Home failed over to this site";

async function anOutageOffersOneButton(home, away) {
  await sees(home, "Connection lost");
  await sees(home, "The site's state is unknown");
  assert.equal(await home.locator("#view .good").count(), 0, "stale data looks healthy");
  assert.doesNotMatch(await home.innerText("main"), /Replicating|config new|GiB/);
  await inspect(home, "disconnected-home-overview");
  await go(home, "VMs");
  assert.equal(await home.locator("#view .good").count(), 0, "stale data looks healthy");
  await inspect(home, "disconnected-home-vms");

  await sees(away, "Home has been unreachable since");
  assert.deepEqual(await away.locator(".hero").getByRole("button").allInnerTexts(), ["Fail over all 12 VMs…"]);
  assert.equal(await away.locator(".hero tbody tr").count(), 12);
  await tour(away, "outage-away");
  assert.doesNotMatch(await away.innerText("#view"), /landfall (site )?failover/, "a command repeats the button");
}

async function aFailoverIsCancelled(away) {
  const announced = (await away.locator(".hero tbody strong").allInnerTexts()).sort();
  await click(away, "Fail over all 12 VMs…");
  await sees(away, "To start 12 VMs here");
  await inspect(away, "dialog-failover");
  await confirm(away, "Fail over", HOME);
  await sees(away, "Failover to Away in progress");
  await inspect(away, "failing-over-away-overview", false);
  await away.reload();
  await sees(away, FAILED_OVER);
  assert.deepEqual((await away.locator(".hero tbody td.number").allInnerTexts()).sort(), announced);
  await away.locator(".hero", { hasText: "12 of 12 are running here" }).waitFor();
  await tour(away, "failed-over-away");

  await sees(away, "Runs 12 VMs");
  await openVm(away, "db");
  await sees(away, /^Running on r/);
  await button(away, "Restore…").waitFor();
  assert.equal(await button(away, "Fail over…").count(), 0);
  assert.equal(await away.getByRole("button", { name: "Complete failover…" }).count(), 0, "a final step is offered as a default");
  await fromMenu(away, "Complete failover…");
  await away.getByLabel(/^To .*, type /).waitFor();
  assert(await button(away, "Complete failover").isDisabled());
  await click(away, "Close");

  await go(away, "Overview");
  await click(away, "Cancel the failover and stop the VMs…");
  await away.locator("dialog .alert.critical", { hasText: /12 VMs will then run nowhere.*branch/ }).waitFor();
  assert.doesNotMatch(await away.innerText("dialog"), /\blost\b/);
  await inspect(away, "dialog-cancel");
  await confirm(away, "Cancel the failover and stop the VMs", HOME);
  await button(away, "Fail over all 12 VMs…").waitFor();
  await go(away, "Runs");
  await away.getByRole("heading", { name: /^Failover \d+ Cancelled/ }).waitFor();
  await openVm(away, "wiki");
  await away.getByRole("button", { name: /^Delete branch/ }).click();
  await confirm(away, "Delete branch", "wiki");
  await sees(away, "None. A branch is");
  await tour(away, "cancelled-away");
}

async function aFailoverUsesAnEarlierTime(away, before) {
  await fromMenu(away, "Fail over to an earlier time…");
  await away.getByLabel("Use the last point before").fill(before);
  await click(away, "Show plan");
  await sees(away, "Each VM starts from its last point before");
  await untilUnblocked(away);
  await confirm(away, "Fail over", HOME);
  await sees(away, FAILED_OVER);
  await openVm(away, "wiki");
  await fromMenu(away, "Complete failover…");
  await confirm(away, "Complete failover", "wiki");
  await go(away, "Overview");
}

async function theVmsFailBack(home, away) {
  await go(home, "Overview");
  await sees(home, "12 VMs of this site failed over to Away");
  await sees(home, "12 failed over to the other site");
  await openVm(home, "db");
  await sees(home, "The old copy at this site must stay off");
  assert.doesNotMatch(await home.innerText("main"), /split brain/i);
  await tour(home, "returned-home");
  // After a failover to an earlier time, Away does not obey Home.
  await fromMenu(home, "Choose which version to keep…");
  await home.locator("dialog .alert", { hasText: /Home cannot be chosen here.* at (Away|away\.example\.com)/ }).waitFor();
  assert.equal(await button(home, "Keep Home…").count(), 0);
  await click(home, "Close");
  await button(away, "Fail back…").waitFor();
  await inspect(away, "returned-away-overview");

  await fromMenu(away, "Choose which version to keep…");
  await sees(away, "Not seen running since the failover");
  await inspect(away, "dialog-versions");
  await click(away, "Keep Away…");
  await sees(away, "At Away: will be kept");
  assert(await button(away, "Keep Away").isDisabled());
  await click(away, "Close");

  await click(away, "Fail back…");
  // Home's agent answers before its VM service has said which old copies run.
  await untilUnblocked(away);
  assert.match(await away.innerText(".dialog-body"), /^A failback cannot be undone/);
  await inspect(away, "dialog-failback");
  // The next plan lacks a VM, as if the site had changed while the dialog was open.
  let isShortened = false;
  await away.route("**/v1/site/runs", async route => {
    if (isShortened || route.request().method() !== "POST") return route.fallback();
    isShortened = true;
    const plan = await (await route.fetch()).json();
    await route.fulfill({ json: { ...plan, vms: plan.vms.slice(1) } });
  });
  await confirm(away, "Fail back", HOME);
  await sees(away, "Nothing was started");
  await untilUnblocked(away);
  await confirm(away, "Fail back", HOME);
  await sees(home, "Failback to Home in progress");
  await inspect(home, "failing-back-home-overview", false);
  await sees(home, "Away could take over from this site");
  await sees(home, "12 protected");
  await tour(home, "failed-back-home");
  await fromMenu(home, "Planned failover to Away…");
  await sees(home, "12 VMs would start at away.example.com");
  await click(home, "Close");
}

async function oneVmHasAPlannedFailover(home, away) {
  await go(home, "VMs");
  for (const name of ["wiki", "git"]) await home.getByLabel(`Select ${name}`).uncheck();
  await home.getByLabel("Select dns").check();
  await click(home, "Planned failover of 1 selected…");
  await untilUnblocked(home);
  await inspect(home, "dialog-planned", false);
  await confirm(home, "Start planned failover", HOME);
  await openVm(away, "dns");
  await sees(away, /^Running on r/);
  await sees(away, /^At Home/);
}

async function aVmThatComesHomeIsOfferedAReversal(home, away) {
  await fromMenu(away, "Planned failover…");
  await untilUnblocked(away);
  await confirm(away, "Planned failover", "dns");
  for (const page of [away, home]) {
    await go(page, "Overview");
    await sees(page, "1 VM back at Home, without a replica");
    assert.doesNotMatch(await page.locator(".hero").first().textContent(), /Fail back|not at their home/);
  }
  await home.locator(".hero").getByRole("button", { name: "Reverse replication…" }).click();
  await untilUnblocked(home);
  await confirm(home, "Reverse replication", "dns");
  await sees(home, "12 protected");
  await sees(away, "12 protected");
}

async function vmsThatAreLeftOffAreStarted(home, away, switchPower) {
  switchPower();
  await click(away, "Fail over all 12 VMs…");
  await confirm(away, "Fail over", HOME);
  await sees(away, FAILED_OVER);
  await click(away, "Cancel the failover and stop the VMs…");
  await confirm(away, "Cancel the failover and stop the VMs", HOME);
  await button(away, "Fail over all 12 VMs…").waitFor();
  switchPower();
  for (const page of [home, away]) {
    await sees(page, "12 VMs left off at both sites");
    assert.doesNotMatch(await page.innerText("#view"), /Runs 12 VMs|have booted in a drill|No problems/);
  }
  await button(away, "How to start the VMs at Home…").waitFor();
  await inspect(away, "left-off-away-overview", false);
  await inspect(home, "left-off-home-overview");
  await click(home, "Start the VMs…");
  await button(home, "Start 12 VMs").waitFor();
  await inspect(home, "dialog-start", false);
  await click(home, "Start 12 VMs");
  await sees(home, /^Started$/);
  await click(home, "Close");
  await sees(home, "Runs 12 VMs");
}

async function aSplitBrainShowsBothVersions(home, away) {
  const request = { goal: "failover", site: HOME, vms: ["mail"], force: true, yes: true };
  await away.evaluate(`import("./agent.js").then(({ ask }) => ask("site/runs", "POST", ${JSON.stringify(request)}))`);
  await sees(home, "Split brain: both sites have a version of 1 VM");
  await home.locator("#sites .site", { hasText: /^Away.*Has its own version of 1 VM/ }).waitFor();
  await home
    .locator("#problems li", { hasText: /mail.*version/ })
    .first()
    .waitFor();
  await inspect(home, "split-brain-home-overview", false);
  await click(away, "Resolve split brain…", "Keep Away…");
  await confirm(away, "Keep Away", "away.example.com");
  await sees(away, "The version at Away is kept");
  await click(away, "Close");
  await sees(away, "1 VM can fail back");
}

/** The button appears only while a VM is neither protected nor exempt, which the demo's rule prevents. */
async function protectAllCoversAVmWithoutARule(home) {
  await home.evaluate('import("./agent.js").then(({ ask }) => ask("site/protection", "DELETE"))');
  await openVm(home, "ldap");
  await fromMenu(home, "Disable replication…");
  await confirm(home, "Disable replication", "ldap");
  await sees(home, "Replication has ended");
  await click(home, "Close", "Protect all…");
  await sees(home, /ldap.*would replicate to Away/);
  await click(home, "Protect all");
  await sees(home, "Initial replication has started");
  await click(home, "Close");
  await home.locator("#vms tbody tr", { hasText: /^ldap/ }).getByText("Protected", { exact: true }).waitFor();
}

module.exports = async (home, away, switchPower) => {
  for (const page of [home, away]) await go(page, "Overview");
  // The field shows the browser's local time. It normalizes a time without seconds.
  const before = await away.evaluate(() => new Date().toLocaleString("sv").replace(" ", "T").replace(/:00$/, ""));
  switchPower();
  await anOutageOffersOneButton(home, away);
  await aFailoverIsCancelled(away);
  await aFailoverUsesAnEarlierTime(away, before);
  switchPower();
  await theVmsFailBack(home, away);
  await protectAllCoversAVmWithoutARule(home);
  await oneVmHasAPlannedFailover(home, away);
  await aVmThatComesHomeIsOfferedAReversal(home, away);
  await vmsThatAreLeftOffAreStarted(home, away, switchPower);
  await aSplitBrainShowsBothVersions(home, away);
};
