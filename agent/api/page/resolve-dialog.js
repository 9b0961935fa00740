// The dialog that chooses between the versions of VMs, as in a split brain. It shows them side by side, and has no default.

import { ask } from "./agent.js";
import { confirmation, sheet, warnings, work } from "./dialog.js";
import { make } from "./dom.js";
import { count, names, size, span } from "./format.js";
import { siteName } from "./known.js";
import { advice, alert, button, faint, named, sentence, status, table } from "./widgets.js";

/** @import {SitePeer, SiteResolved, VersionStatus, VmSummary} from "Api" */
/** @import {Refusal} from "./agent.js" */
/** @import {Child} from "./dom.js" */
/** @import {Known} from "./known.js" */

/** A guest has two minutes to shut down, and a host stops several. */
const WAIT_SECONDS = 900;

/** @param {string} keep @param {{vms: string[]} | {peer: string}} scope @returns {Promise<SiteResolved>} */
const plan = (keep, scope) => ask("site/resolve", "POST", { keep, ...scope, dry_run: true });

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

/** @param {VmSummary} vm @param {string} cap @param {VersionStatus[]} activity */
function versionAt({ hops }, cap, activity) {
  const replica = [hops?.near, hops?.far].find(one => one?.site === cap);
  const version = activity.find(({ site }) => site === cap);
  if (version || replica?.answers === false) return describe(version);
  if (!replica) return faint("Not reported");
  return replica.claims ? status("info", "Own version") : faint("None");
}

/** @param {Known} known @param {VmSummary[]} vms @param {SiteResolved[]} plans @param {string[]} caps @param {string} [kept] */
function versions(known, vms, plans, caps, kept) {
  const resolved = plans.flatMap(shown => shown.vms);
  const rows = vms.map(vm => {
    const activity = resolved.flatMap(one => (one.uuid === vm.uuid && one.activity) || []);
    return [named(vm.name), ...caps.map(cap => versionAt(vm, cap, activity))];
  });
  const fate = (/** @type {string} */ cap) => (kept ? (cap === kept ? ": will be kept" : ": will be stopped") : "");
  return table(["VM", ...caps.map(cap => `At ${siteName(known, cap)}${fate(cap)}`)], rows);
}

/** The VMs that have a version at `peer`. A choice among three sites comes first. @param {Known} known @param {SitePeer} peer */
function disputed({ vms }, { cap }) {
  const all = vms.filter(vm => vm.condition.versions.includes(cap));
  const amongThree = all.filter(vm => vm.condition.versions.length > 2);
  return amongThree.length > 0 ? amongThree : all;
}

/** @param {Known} known @param {SitePeer} peer */
const hasSplit = (known, peer) => disputed(known, peer).some(vm => vm.condition.is_split);

/** An old copy that has stayed off is not a split brain. @param {Known} known @param {SitePeer} peer */
export const resolveTitle = (known, peer) => (hasSplit(known, peer) ? "Resolve split brain" : "Choose which version to keep");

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
    const shown = await plan(keep, { vms });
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

/**
 * Returns the plan for keeping the version at `cap`, or its refusal. The agent accepts some choices only for named VMs, and says why.
 * @param {string} cap @param {string} peer @param {string[]} uuids @returns {Promise<{cap: string, shown?: SiteResolved, caveat?: Refusal}>}
 */
const tryPlan = (cap, peer, uuids) =>
  plan(cap, { peer })
    .then(
      shown => ({ cap, shown }),
      async caveat => ({ cap, caveat, shown: await plan(cap, { vms: uuids }) }),
    )
    .catch(caveat => ({ cap, caveat }));

/** Offers the choices that the agent accepts at this site, and says where to make the others. @param {Known} known @param {SitePeer} peer */
export function resolve(known, peer) {
  const [title, vms] = [resolveTitle(known, peer), disputed(known, peer)];
  const back = () => resolve(known, peer);
  const uuids = vms.map(vm => vm.uuid);
  const caps = [...new Set([...vms.flatMap(vm => vm.condition.versions), known.cluster.cap, peer.cap])];
  const isPartial = caps.length > 2 && caps[0] !== known.cluster.cap;
  const effect = isPartial
    ? `A choice made here does not stop the version at the other replica site. A choice at ${siteName(known, caps[0])} applies to all three sites.`
    : "Every other version is stopped, and its own changes are set aside in a branch (a saved version of the disks).";
  const says =
    hasSplit(known, peer) || caps.length > 2
      ? "The versions cannot be merged: keep the one that is in production."
      : "Normally you need not choose: a failback keeps the version that has run since the failover, and replaces the old copy.";
  const compare = async () => {
    const plans = await Promise.all(caps.map(cap => tryPlan(cap, peer.cap, uuids)));
    const accepted = plans.flatMap(({ shown }) => shown ?? []);
    const refusals = plans.map(({ cap, shown, caveat }) => {
      const why = [caveat?.message, caveat?.remedy].filter(Boolean).join("; ");
      return !shown && alert("info", `${siteName(known, cap)} cannot be chosen here`, make("p", "", sentence(why)));
    });
    const choices = plans.map(({ cap: keep, shown, caveat }) => {
      if (!shown) return null;
      const choice = { title, keep, vms: shown.vms.map(vm => vm.uuid), back, effect };
      const chosen = known.vms.filter(vm => choice.vms.includes(vm.uuid));
      const explain = (/** @type {SiteResolved} */ checked) => [
        caveat && alert("warning", sentence(caveat.message)),
        versions(known, chosen, [checked], caps, isPartial ? undefined : keep),
      ];
      return button(`Keep ${siteName(known, keep)}…`, () => confirm(known, choice, explain));
    });
    return sheet(title, [make("p", "", `${says} ${effect}`), ...refusals, versions(known, vms, accepted, caps)], ...choices);
  };
  work(title, "Comparing the versions…", compare, back);
}
