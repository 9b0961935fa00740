// A third site. The demo has two sites, so the third is added to the agent's answers, and no change reaches the agent.

const assert = require("node:assert/strict");
const { button, click, confirm, go, inspect, open, openVm, sees } = require("./browser.cjs");

const [HOME, AWAY, THIRD] = ["home", "away", "third"].map(name => `${name}.example.com`);
const ERROR = "t1 has no free disk space";

const replica = (site, more) => ({
  site,
  answers: true,
  age_seconds: 20,
  claims: false,
  verdict: "current",
  sentence: "is current",
  ...more,
});

const hopsOf = ({ uuid, name }, more) => ({
  uuid,
  name,
  role: "home",
  home: HOME,
  near: replica(AWAY),
  far: replica(THIRD),
  state: "active",
  summary: "To Third through Away",
  lag_seconds: 0,
  forwarding_error: null,
  marked: false,
  holds: [],
  fail_over_at: AWAY,
  advice: "if Home is lost, fail over at Away",
  problems: [],
  ...more,
});

const THIRD_PEER = {
  cluster: "Third",
  cap: THIRD,
  silent_since: null,
  sent: 0,
  received: 0,
  failed_over: 0,
  unprotected: [],
  memory: [],
  without_memory: [],
  run: null,
  drill: null,
  drill_overdue_since: null,
  next: null,
};

/** Runs `check` on a page whose site is paired with Third. `hops` and `site` return the fields to change, and `answers` replace operations. */
async function withThirdSite(browser, address, { hops, site = () => ({}), answers = {} }, check) {
  const rewrite = change => async route => route.fulfill({ json: change(await (await route.fetch()).json()) });
  const addPeer = real => {
    const changed = { ...real, ...site(real) };
    return { ...changed, peers: [...changed.peers, THIRD_PEER] };
  };
  const addHops = vms => vms.map(vm => ({ ...vm, hops: hops && hopsOf(vm, hops(vm)) }));
  const page = await open(browser, address, async page => {
    await page.route("**/v1/site", rewrite(addPeer));
    await page.route("**/v1/site/vms", rewrite(addHops));
    for (const [path, answer] of Object.entries(answers))
      await page.route(`**/v1/${path}`, route => route.fulfill(answer(route.request().postDataJSON())));
  });
  await check(page);
  await page.unrouteAll({ behavior: "ignoreErrors" });
  await page.close();
}

async function aSiteWithoutAThirdSiteShowsNone(browser, home) {
  const page = await open(browser, home);
  await go(page, "Overview");
  assert.equal(await page.locator(".diagram.chain").count(), 0);
  await go(page, "VMs");
  assert.equal(await page.getByText("Third site").count(), 0);
  await page.close();
}

function aFailingSecondHopLeavesTheFirstAlone(browser, home) {
  const far = replica(THIRD, { age_seconds: 10_800, verdict: "late", sentence: "is late" });
  const hops = ({ name }) => (name === "db" ? { far, forwarding_error: ERROR } : {});
  return withThirdSite(browser, home, { hops }, async page => {
    await sees(page, "Failover site: Away");
    assert.deepEqual(await page.locator(".chain .wire > .status").allTextContents(), ["Replicating", "Forwarding failed"]);
    const [atNear, atFar] = await page.locator(".chain .verdict").allTextContents();
    assert.equal(atNear, "Is current");
    assert.match(atFar, /^Is late \(1 of \d+ VMs\)$/);
    await sees(page, "Replicas at Third: behind");
    await inspect(page, "third-site-overview");
    await go(page, "VMs");
    assert.equal(await page.locator("#vms tbody tr", { hasText: ERROR }).count(), 1);
    await sees(page, "Third: Forwarding failed, 3h old");
    await openVm(page, "db");
    await page.locator("#hops .alert", { hasText: "Away cannot forward the VM" }).getByText(ERROR).waitFor();
    await inspect(page, "third-site-vm");
  });
}

/** Here Away is the last of the three sites. */
async function theThirdSiteOffersAFailoverOnlyIfTheAgentAdvisesIt(browser, away) {
  for (const [advised, action, label] of [
    [THIRD, "status", /^How to fail over at Third/],
    [AWAY, "failover", /^Fail over all/],
  ]) {
    const outage = { silent_since: "2026-01-01T00:00:00.000Z", next: { need: "due", action, sentence: "if Home is down, fail over" } };
    const site = ({ peers }) => ({ peers: peers.map(peer => ({ ...peer, ...outage })) });
    const hops = () => ({ role: "far", near: replica(THIRD), far: replica(AWAY), fail_over_at: advised });
    await withThirdSite(browser, away, { hops, site }, async page => {
      assert.match(await page.locator(`[id="peer-${HOME}"] .hero-head > .buttons > button`).first().textContent(), label);
    });
  }
}

function aSplitBrainOfBothReplicaSitesIsResolvedAtHome(browser, home) {
  const claim = { claims: true, verdict: "failed_over", sentence: "has failed the VM over" };
  const problems = [{ code: "claimed_elsewhere", severity: "critical", message: "split brain", command: "", remedy: "choose" }];
  let db;
  const hops = vm => {
    if (vm.name !== "db") return {};
    db = vm;
    return { near: replica(AWAY, claim), far: replica(THIRD, claim), fail_over_at: null, problems };
  };
  const applied = [];
  const resolve = ({ keep, name, vms, dry_run: isDry }) => {
    if (keep === HOME && !vms) return { status: 409, json: { error: { message: "Home has only an old copy of db" } } };
    if (!isDry) applied.push([keep, name, vms]);
    const resolved = { uuid: db.uuid, name: db.name, versions: ["Third has its own version of the VM"], activity: [] };
    return { json: { keep, vms: [resolved], warnings: [], next: [] } };
  };
  return withThirdSite(browser, home, { hops, answers: { "site/resolve": resolve } }, async page => {
    await sees(page, "Split brain: several sites have a version of 1 VM");
    await click(page, "Resolve split brain…");
    await button(page, "Keep Away…").waitFor();
    await inspect(page, "dialog-resolve-three");
    await click(page, "Keep Home…");
    await sees(page, "Home has only an old copy of db");
    await click(page, "Back", "Keep Third…");
    await confirm(page, "Keep Third", THIRD);
    await sees(page, "The version at Third is kept");
    assert.deepEqual(applied, [[THIRD, THIRD, [db.uuid]]]);
  });
}

function protectAllTakesAThirdSite(browser, home) {
  const vm = { uuid: "00000000-0000-4000-8000-000000000001", name: "new", bytes: 1 << 30, is_exempt: false, fault: null };
  const protection = { to: AWAY, frequency_seconds: 300, recovery_points: 12 };
  const plan = { protection, enabled: [vm], replicated: 0, unprotected: [], warnings: [] };
  const requests = [];
  const answers = {
    "site/protection": () => ({ json: plan }),
    "site/replica-sites": ({ protect, extend_to: far }) => {
      requests.push([protect.to, far, protect.dry_run]);
      return { json: { ...plan, third_site: far, extended: [vm.name], warnings: ["Third keeps no daily recovery points"] } };
    },
  };
  return withThirdSite(browser, home, { site: () => ({ unprotected: [vm] }), answers }, async page => {
    await page.locator(`[id="peer-${AWAY}"] .hero-head > .buttons > button`, { hasText: "Protect all…" }).click();
    await page.getByLabel("Third site").selectOption(THIRD);
    await sees(page, "Third keeps no daily recovery points");
    await click(page, "Protect all");
    await sees(page, /Away will forward .* to Third/);
    assert.deepEqual(requests, [
      [AWAY, THIRD, true],
      [AWAY, THIRD, false],
    ]);
  });
}

module.exports = async (browser, [home, away]) => {
  await aSiteWithoutAThirdSiteShowsNone(browser, home);
  await aFailingSecondHopLeavesTheFirstAlone(browser, home);
  await theThirdSiteOffersAFailoverOnlyIfTheAgentAdvisesIt(browser, away);
  await aSplitBrainOfBothReplicaSitesIsResolvedAtHome(browser, home);
  await protectAllTakesAThirdSite(browser, home);
};
