// A third site. The demo has two sites, so the third is added to the agent's answers, and no change reaches the agent.
// These tests cover the rendering. The unit tests of the headlines cover what the agent decides.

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

const GOOD = { tone: "good", label: "Replicating" };
const BADGES = { first: GOOD, near: GOOD, second: { tone: "good", label: "Forwarding" }, far: GOOD };

const advice = (action, more) => ({ action, target: null, command: "", site: null, ...more });

/**
 * Runs `check` on a page whose site is paired with Third. `hops` and `condition` return the fields to change, `headline` and
 * `third` change the headlines of the real peer and of Third, and `answers` replace operations.
 */
async function withThirdSite(browser, address, { hops, condition = () => ({}), headline, third, answers = {} }, check) {
  const rewrite = change => async route => route.fulfill({ json: change(await (await route.fetch()).json()) });
  const addPeer = real => {
    const first = real.headlines.find(({ peer }) => peer);
    const plain = { ...first, next: null, needs_port: null, verdicts: [], actions: [] };
    const headlines = [
      { ...plain, ...headline },
      { ...plain, peer: THIRD, tone: "idle", title: "No VMs replicate to or from Third", ...third },
    ];
    return { ...real, headlines, peers: [...real.peers, THIRD_PEER] };
  };
  const extend = vm => ({ ...vm, hops: hopsOf(vm, hops(vm)), condition: { ...vm.condition, hops: BADGES, ...condition(vm) } });
  const addHops = vms => (hops ? vms.map(extend) : vms);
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
  const failing = { ...BADGES, second: { tone: "warning", label: "Forwarding failed" }, far: { tone: "warning", label: "Behind" } };
  const condition = ({ name }) => (name === "db" ? { hops: failing } : {});
  const third = { tone: "warning", title: "Replicas at Third: behind" };
  return withThirdSite(browser, home, { hops, condition, third }, async page => {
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
  for (const [advised, label] of [
    [THIRD, /^How to fail over at Third/],
    [AWAY, /^Fail over all/],
  ]) {
    const headline = { next: advice("site_failover", { target: HOME, site: advised }) };
    const hops = () => ({ role: "far", near: replica(THIRD), far: replica(AWAY), fail_over_at: advised });
    await withThirdSite(browser, away, { hops, headline }, async page => {
      assert.match(await page.locator(`[id="peer-${HOME}"] .hero-head > .buttons > button`).first().textContent(), label);
    });
  }
}

function aSplitBrainOfBothReplicaSitesIsResolvedAtHome(browser, home) {
  const claim = { claims: true, verdict: "failed_over", sentence: "has failed the VM over" };
  let db;
  const hops = vm => {
    if (vm.name !== "db") return {};
    db = vm;
    return { near: replica(AWAY, claim), far: replica(THIRD, claim), fail_over_at: null };
  };
  const condition = ({ name }) => (name === "db" ? { is_split: true, versions: [HOME, AWAY, THIRD] } : {});
  const headline = { tone: "critical", title: "Split brain: several sites have a version of 1 VM", next: advice("site_resolve") };
  const applied = [];
  const resolve = ({ keep, name, vms, dry_run: isDry }) => {
    if (keep === HOME && !vms) return { status: 409, json: { error: { message: "Home has only an old copy of db" } } };
    if (!isDry) applied.push([keep, name, vms]);
    const resolved = { uuid: db.uuid, name: db.name, versions: ["Third has its own version of the VM"], activity: [] };
    return { json: { keep, vms: [resolved], warnings: [], next: [] } };
  };
  return withThirdSite(browser, home, { hops, condition, headline, answers: { "site/resolve": resolve } }, async page => {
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
  return withThirdSite(browser, home, { headline: { next: advice("site_protect") }, answers }, async page => {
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
