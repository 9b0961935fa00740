// The dialog that chooses between the versions of VMs, as in a split brain. It shows them side by side, and has no default.

import { ask } from "./agent.js";
import { confirmation, sheet, warnings, work } from "./dialog.js";
import { make } from "./dom.js";
import { count, names, size, span } from "./format.js";
import { otherClaimant, siteName, sitesOf } from "./known.js";
import { isSplit } from "./vm-state.js";
import { advice, alert, button, faint, named, sentence, status, table } from "./widgets.js";

/** @import {SitePeer, SiteResolved, VersionStatus, VmSummary} from "Api" */
/** @import {Child} from "./dom.js" */
/** @import {Known} from "./known.js" */

/** A guest has two minutes to shut down, and a host stops several. */
const WAIT_SECONDS = 900;

/** @param {string} keep @param {string[]} [vms] @returns {Promise<SiteResolved>} */
const plan = (keep, vms) => ask("site/resolve", "POST", { keep, vms, dry_run: true });

/** @param {VersionStatus | undefined} version */
function describe(version) {
  if (!version) return faint("This site does not answer");
  const atLeast = version.has_gaps ? "at least " : "";
  const written = version.written_bytes === null ? "" : `, wrote ${atLeast}${size(version.written_bytes)}`;
  const state = version.is_running ? status("info", "Running") : status("idle", "Off");
  const hasRun = version.ran_seconds > 0 || version.ran_through;
  const history = hasRun
    ? `${version.ran_through ? "Ran through the failover, then" : "Ran"} for ${atLeast}${span(version.ran_seconds)}${written}`
    : "Not seen running since the failover";
  return make("div", "lines", state, make("small", "", history));
}

/** @param {Known} known @param {SiteResolved} shown @param {string[]} caps @param {string} [kept] */
const versions = (known, shown, caps, kept) =>
  table(
    ["VM", ...caps.map(cap => `At ${siteName(known, cap)}${kept ? (cap === kept ? ": will be kept" : ": will be stopped") : ""}`)],
    shown.vms.map(vm => [named(vm.name), ...caps.map(cap => describe(vm.activity?.find(version => version.site === cap)))]),
  );

/** @param {Known} known @param {SitePeer} peer */
const hasSplit = (known, peer) => [...known.vms.filter(vm => vm.connection_point === peer.cap), ...disputed(known, peer)].some(isSplit);

/** An old copy that has stayed off is not a split brain. @param {Known} known @param {SitePeer} peer */
export const resolveTitle = (known, peer) => (hasSplit(known, peer) ? "Resolve split brain" : "Choose which version to keep");

/** What keeping the version at `keep` does to both versions. @param {Known} known @param {string[]} caps @param {string} keep */
function consequence(known, caps, keep) {
  const [kept, other] = [keep, caps[1 - caps.indexOf(keep)]].map(cap => siteName(known, cap));
  return `The VMs continue with the data at ${kept}. The version at ${other} is stopped, and its own changes are set aside in a branch (a saved version of the disks).`;
}

/**
 * Shows the plan for keeping the version at `keep`, and carries it out once it is confirmed.
 * @param {Known} known @param {{title: string, keep: string, vms: string[], back: () => void, effect: string}} choice
 * @param {(shown: SiteResolved) => Child[]} explain
 */
function confirm(known, { title, keep, vms, back, effect }, explain) {
  const site = siteName(known, keep);
  /** @param {SiteResolved} shown @param {string?} name */
  const apply = async (shown, name) => {
    /** @type {SiteResolved} */
    const done = await ask("site/resolve", "POST", { keep, name, vms: shown.vms.map(vm => vm.uuid), wait_seconds: WAIT_SECONDS });
    return sheet(title, [
      alert("good", `The version at ${site} is kept for ${names(done.vms.map(vm => vm.name))}`),
      ...done.warnings.map(text => alert("warning", sentence(text))),
      ...done.next.map(text => make("p", "", advice(text))),
    ]);
  };
  const check = async () => {
    const shown = await plan(keep, vms);
    const act = (/** @type {string?} */ name) => work(title, "Stopping the other versions…", () => apply(shown, name), back);
    return sheet(
      title,
      [
        alert("warning", `Keep the version at ${site} for ${count(shown.vms.length)}`, make("p", "", effect)),
        ...explain(shown),
        warnings(shown.warnings),
      ],
      ...confirmation(`Keep ${site}`, shown.keep, act, `keep the data at ${site} and set aside the other version`),
      button("Back", back),
    );
  };
  work(title, "Checking the plan…", check, back);
}

/** The VMs whose choice involves all three of their sites, of which `peer` is one. @param {Known} known @param {SitePeer} peer */
export const disputed = (known, { cap }) =>
  known.vms.filter(vm => {
    const { hops } = vm;
    if (!hops || !sitesOf(hops).includes(cap)) return false;
    if (otherClaimant(known, vm)) return hops.role === "home" || isSplit(vm);
    // The version at an unreachable site still bars the VM at its home site.
    if (hops.role === "home") return isSplit(vm) && [hops.near, hops.far].some(one => !one.answers && one.site !== vm.connection_point);
    // The third site protects the points of a failover at the replica site until it is told otherwise.
    return hops.role === "far" && hops.marked && !hops.far.claims;
  });

/** @param {VmSummary} vm @param {string} cap @param {VersionStatus[]} activity */
function versionAt({ hops }, cap, activity) {
  const replica = [hops?.near, hops?.far].find(one => one?.site === cap);
  const version = activity.find(({ site }) => site === cap);
  if (version || replica?.answers === false) return describe(version);
  if (!replica) return faint("Not reported");
  return replica.claims ? status("info", "Own version") : faint("None");
}

/**
 * Returns the plan for keeping the version at `cap`. The agent accepts some choices only for named VMs, and says why in `caveat`.
 * @param {string} cap @param {VmSummary[]} vms @returns {Promise<{cap: string, shown?: SiteResolved, caveat?: string}>}
 */
const tryPlan = (cap, vms) =>
  plan(cap).then(
    shown => ({ cap, shown }),
    async ({ message: caveat }) => {
      const uuids = vms.map(vm => vm.uuid);
      return { cap, caveat, shown: await plan(cap, uuids).catch(() => undefined) };
    },
  );

/** Offers the choices that the agent accepts at this site. @param {Known} known @param {SitePeer} peer @param {VmSummary[]} vms */
function resolveAmongThree(known, peer, vms) {
  const title = resolveTitle(known, peer);
  const back = () => resolve(known, peer);
  const all = vms.flatMap(vm => vm.hops ?? []);
  const caps = [...new Set(all.flatMap(sitesOf))];
  const effect =
    all[0].role === "home"
      ? "The other versions are stopped, and their own changes are set aside in branches (saved versions of the disks)."
      : `A choice made here does not stop the version at the other replica site. A choice at ${siteName(known, all[0].home)} applies to all three sites.`;
  const lines = (/** @type {SiteResolved} */ shown) =>
    table(
      ["VM", "Versions"],
      shown.vms.map(vm => [named(vm.name), make("div", "lines", ...vm.versions.map(line => make("p", "", sentence(line))))]),
    );
  const compare = async () => {
    const plans = await Promise.all(caps.map(cap => tryPlan(cap, vms)));
    const resolved = plans.flatMap(({ shown }) => shown?.vms ?? []);
    const rows = vms.map(vm => {
      const activity = resolved.flatMap(one => (one.uuid === vm.uuid && one.activity) || []);
      return [named(vm.name), ...caps.map(cap => versionAt(vm, cap, activity))];
    });
    const refusals = plans.map(
      ({ cap, shown, caveat }) =>
        !shown && make("li", "", make("strong", "", `${siteName(known, cap)} cannot be chosen here: `), sentence(caveat ?? "")),
    );
    const choices = plans.map(({ cap: keep, shown, caveat }) => {
      if (!shown) return null;
      const choice = { title, keep, vms: shown.vms.map(vm => vm.uuid), back, effect };
      const explain = (/** @type {SiteResolved} */ checked) => [caveat && alert("warning", sentence(caveat)), lines(checked)];
      return button(`Keep ${siteName(known, keep)}…`, () => confirm(known, choice, explain));
    });
    return sheet(
      title,
      [
        make("p", "", `The versions cannot be merged: keep the one that is in production. ${effect}`),
        table(["VM", ...caps.map(cap => `At ${siteName(known, cap)}`)], rows),
        refusals.some(Boolean) && make("ul", "bullets", ...refusals),
      ],
      ...choices,
    );
  };
  work(title, "Comparing the versions…", compare, back);
}

/** @param {Known} known @param {SitePeer} peer */
export function resolve(known, peer) {
  const amongThree = disputed(known, peer);
  if (amongThree.length > 0) return resolveAmongThree(known, peer, amongThree);
  const title = resolveTitle(known, peer);
  const caps = [known.cluster.cap, peer.cap];
  const back = () => resolve(known, peer);
  /** @param {string} keep @param {string[]} vms */
  const choose = (keep, vms) =>
    confirm(known, { title, keep, vms, back, effect: consequence(known, caps, keep) }, shown => [versions(known, shown, caps, keep)]);
  work(
    title,
    "Comparing the versions…",
    async () => {
      // The agent refuses to keep a mere old copy unless the VMs are named, so only one of the two plans may exist.
      const plans = await Promise.allSettled(caps.map(cap => plan(cap)));
      const [shown] = plans.flatMap(one => (one.status === "fulfilled" ? [one.value] : [])).sort((a, b) => b.vms.length - a.vms.length);
      if (!shown) throw /** @type {PromiseRejectedResult} */ (plans[0]).reason;
      const says = hasSplit(known, peer)
        ? "These VMs have run at both sites since the failover. The versions cannot be merged: keep the one that is in production."
        : "Normally you need not choose: a failback keeps the version that has run since the failover, and replaces the old copy.";
      const effects = caps.map(cap => make("li", "", make("strong", "", `Keep ${siteName(known, cap)}: `), consequence(known, caps, cap)));
      const choices = caps.map(cap =>
        button(`Keep ${siteName(known, cap)}…`, () =>
          choose(
            cap,
            shown.vms.map(vm => vm.uuid),
          ),
        ),
      );
      return sheet(title, [make("p", "", says), make("ul", "bullets", ...effects), versions(known, shown, caps)], ...choices);
    },
    back,
  );
}
