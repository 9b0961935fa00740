// Normal operation: protection, options, settings, hosts, a drill and a restore.

/* global requestAnimationFrame -- in functions that run in the browser */

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { button, click, confirm, follow, fromMenu, go, inspect, openVm, sees, tour } = require("./browser.cjs");

const row = (page, name) => page.locator("#vms tbody tr", { has: page.getByRole("link", { name, exact: true }) });

async function bothSitesShowTheVerdict(home, away) {
  await sees(away, "This site could take over from Home");
  await sees(home, "Away could take over from this site");
  assert(!away.url().includes("token"));
  await sees(away, "set each VM's Ready port or install the QEMU guest agent");
  await sees(away, "Nothing besides the headline above");
  assert.doesNotMatch(await away.innerText(".hero"), /landfall site drill/, "a command repeats the button");
  await click(home, "How to run a drill at Away…");
  await sees(home, "landfall site drill --peer home.example.com");
  await inspect(home, "dialog-elsewhere");
  await click(home, "Close");
  await click(away, "Show");
  await away.locator("#events li").first().waitFor();
  await click(away, "Hide");
  await tour(away, "normal-away", true);
  await tour(home, "normal-home");
}

async function aVmIsDisabledAndProtectedAgain(home) {
  await openVm(home, "wiki");
  await fromMenu(home, "Disable replication…");
  await confirm(home, "Disable replication", "wiki");
  await sees(home, "Replication has ended");
  await click(home, "Close");
  await row(home, "wiki").getByText("Not protected (exempt)").waitFor();
  await home.getByLabel("Select wiki").check();
  await click(home, "Protect 1 selected…");
  await home.getByLabel("Interval").selectOption("30");
  await inspect(home, "dialog-protect");
  await click(home, "Protect");
  await row(home, "wiki").getByText("Protected", { exact: true }).waitFor();
  await home.getByLabel("Select git").check();
  await click(home, "Pause replication of 2 selected…", "Pause replication");
  for (const name of ["wiki", "git"]) await row(home, name).getByText("Replication paused").waitFor();
  await inspect(home, "paused-home-vms");
  await click(home, "Resume replication of 2 selected");
  for (const name of ["wiki", "git"]) await row(home, name).getByText("Protected", { exact: true }).waitFor();
}

async function aPauseIsResumedOnlyAtItsSite(home, away) {
  await openVm(away, "mail");
  await click(away, "Pause replication…", "Pause replication");
  await openVm(home, "mail");
  await sees(home, "Replication paused at Away");
  assert.equal(await button(home, "Resume replication").count(), 0);
  await click(home, "How to resume replication at Away…");
  await sees(home, /landfall vm resume [\da-f-]{36}/);
  await click(home, "Close");
  await click(away, "Resume replication");
  await home.locator("#vm .title").getByText("Protected", { exact: true }).waitFor();
}

async function optionsAndPowerAreChanged(home, away) {
  await openVm(home, "intranet");
  await click(home, "Exclude vdc");
  await confirm(home, "Exclude", "intranet");
  await click(home, "Include vdc", "Include");
  await button(home, "Exclude vdc").waitFor();
  await openVm(home, "ci");
  await home.getByLabel("Boot order").fill("3");
  await click(home, "Save options");
  await sees(home, /^Saved$/);
  await click(home, "Shut down…", "Shut down");
  await button(home, "Start").waitFor();
  await go(home, "Overview");
  await sees(home, /Not running at this site: .?ci/);
  await openVm(home, "ci");
  await click(home, "Start");
  await button(home, "Shut down…").waitFor();
  await openVm(away, "ci");
  await fromMenu(away, "Disable replication…");
  await sees(away, "A failover will no longer be possible");
  await click(away, "Close");
  await away.locator("input[id$=-order]").evaluate(async input => {
    while (input.value !== "3") await new Promise(requestAnimationFrame);
  });
  await away.getByLabel("Addresses", { exact: true }).fill("10.9.0.5/24");
  await click(away, "Save the addresses of eth0");
  await sees(away, /^Saved$/);
}

async function settingsAreJudgedAndSaved(page) {
  await go(page, "Settings");
  assert.equal(await page.getByRole("link", { name: "Other" }).count(), 0, "a setting has no group");
  await page.getByLabel("Recovery target").fill("20m");
  await follow(page, "Alerts");
  await sees(page, "Default: 5m");
  await page.getByLabel("Alert after").fill("<b>x</b>");
  await click(page, "Save settings");
  await sees(page, "Alert after: '<b>x</b>'");
  await inspect(page, "settings-refused");
  await page.getByLabel("Alert after").fill("7m");
  await click(page, "Save settings");
  await sees(page, /^Saved$/);
  await click(page, "Send from this host");
  await sees(page, /The alert is due within \d+ s/);
  await follow(page, "Drills");
  // Saving one group must not send the draft of another.
  await sees(page, "Unsaved changes");
  await click(page, "Save settings");
  await sees(page, /^Saved$/);
  await page.reload();
  assert.equal(await page.getByLabel("Recovery target").inputValue(), "20m");
  await page.getByLabel("Recovery target").fill("25m");
  await page.evaluate('import("./agent.js").then(({ ask }) => ask("settings", "PATCH", { settings: { recovery_target: "30m" } }))');
  for (let polls = 0; polls < 2; polls++) await page.waitForResponse("**/v1/settings");
  await click(page, "Save settings");
  await sees(page, "Recovery target: changed to “30m” while you were editing it");
  await click(page, "Discard");
  const [tab] = await Promise.all([page.context().waitForEvent("page"), page.evaluate('open("#settings", "_blank", "noopener")')]);
  assert.equal(await tab.getByLabel("Recovery target").inputValue(), "30m", "a new tab lacks the token");
  await tab.close();
}

/** Runs in the browser, and returns when only the protected retention holds a point of `name`, which keeps one hourly point. */
async function ageAKeptPoint(name) {
  const { ask } = await import("./agent.js");
  const until = async isDone => {
    for (const end = Date.now() + 120_000; !(await isDone()); await new Promise(resolve => setTimeout(resolve, 1000)))
      if (Date.now() > end) throw new Error(`timed out: ${isDone}`);
  };
  const { uuid } = (await ask("vms")).find(vm => vm.name === name);
  // The first kept point also starts the rewind journal, and the next is due only after a day. A new retention keeps one at once.
  await ask("settings", "PATCH", { settings: { keep_days: "0" } });
  await until(async () => (await ask(`vms/${uuid}/points`)).every(point => !point.kept_at));
  await ask("settings", "PATCH", { settings: { keep_days: "14" } });
  // The last two are the hourly point and the newest.
  await until(async () => (await ask(`vms/${uuid}/points`)).slice(0, -2).some(point => point.kept_at));
}

async function aLowerRetentionNeedsConfirmation(home, page) {
  await openVm(home, "files");
  await home.getByLabel("Hourly points").fill("1");
  await click(home, "Save options", "Delete the points");
  await sees(home, /^Saved$/);
  await page.evaluate(ageAKeptPoint, "files");
  await go(page, "Settings");
  await follow(page, "Retention and ransomware");
  await page.getByLabel("Protected retention").fill("0");
  await click(page, "Save settings");
  await sees(page, /This deletes \d+ recovery points? of/);
  await click(page, "Close");
  await sees(page, "Unsaved changes");
  await page.reload();
  assert.equal(await page.getByLabel("Protected retention").inputValue(), "14");
}

async function aHostIsDrainedAndRestored(page) {
  await go(page, "Storage and hosts");
  await click(page, "Drain r2", "Drain");
  await sees(page, "r2 is drained");
  await click(page, "Close", "Restore r2");
  await button(page, "Drain r2").waitFor();
}

async function anyPointCanBeTestedAndRead(away) {
  await openVm(away, "db");
  await away.locator(".plot").click({ position: { x: 5, y: 60 } });
  await sees(away, /^Point 1 ·/);
  // This guest has no file system, so the agent's error is the result.
  await click(away, "Recover files…", "List", "Back", "Close", "How to restore at Home…");
  await sees(away, "landfall vm restore db --point 1");
  await click(away, "Close", "Fail over…");
  await sees(away, "which is reachable");
  await click(away, "Close", "Test…");
  await sees(away, "The test starts from point 1 of");
  await click(away, "Test", "Stop test…", "Stop test");
  await away.locator("dialog[open]").waitFor({ state: "hidden" });
  await button(away, "Stop test…").waitFor({ state: "hidden" });
}

async function aDrillOfASelectionHasAReport(away) {
  await go(away, "VMs");
  for (const name of ["dns", "db", "web-1"]) await away.getByLabel(`Select ${name}`).check();
  await click(away, "Drill 3 selected…");
  await sees(away, "Point age");
  await inspect(away, "dialog-drill");
  await click(away, "Run drill");
  await away.getByRole("heading", { name: /^Drill 2/ }).waitFor();
  await inspect(away, "drill-away-runs", false);
  const [report] = await Promise.all([away.waitForEvent("download"), click(away, "Download report")]);
  assert.match(readFileSync(await report.path(), "utf8"), /No VM was confirmed to boot\. Unproven/);
  assert.deepEqual(await away.locator("#run tbody a").allInnerTexts(), ["dns", "db", "web-1"]);
  assert.doesNotMatch(await away.innerText("#run .facts"), /Recovery time|Time until/, "a drill without a boot has a time");
  await click(away, "Monthly report…");
  await inspect(away, "dialog-monthly-report");
  const [month] = await Promise.all([away.waitForEvent("download"), click(away, "Download")]);
  assert.match(month.suggestedFilename(), /-\d{4}-\d\d\.html$/);
  assert.match(readFileSync(await month.path(), "utf8"), /web-1[^]*[Dd]rill/);
  await tour(away, "drilled-away");
}

async function aLabelledPointIsRestored(home) {
  await openVm(home, "db");
  const labelled = await home.locator("#point option", { hasText: /Labelled point.*before the upgrade/ }).getAttribute("value");
  await home.getByRole("combobox", { name: "Point", exact: true }).selectOption(labelled);
  await sees(home, "before the upgrade");
  await click(home, "Restore…");
  await sees(home, `db would be restored to point ${labelled}`);
  await sees(home, /disks return to .*before the upgrade/);
  await inspect(home, "dialog-restore");
  await confirm(home, "Restore", "db");
  await home.getByRole("heading", { name: /^Restore \d+ Boot not proven/ }).waitFor();
  await tour(home, "restored-home");
  await openVm(home, "db");
  await click(home, "Undo the restore…");
  await sees(home, /disks return to .*before the restore/);
  await click(home, "Close");
}

module.exports = async (home, away) => {
  await bothSitesShowTheVerdict(home, away);
  await aVmIsDisabledAndProtectedAgain(home);
  await aPauseIsResumedOnlyAtItsSite(home, away);
  await optionsAndPowerAreChanged(home, away);
  await settingsAreJudgedAndSaved(away);
  await aLowerRetentionNeedsConfirmation(home, away);
  await aHostIsDrainedAndRestored(away);
  await anyPointCanBeTestedAndRead(away);
  await aDrillOfASelectionHasAReport(away);
  await aLabelledPointIsRestored(home);
};
