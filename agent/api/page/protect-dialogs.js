// The dialogs that start and end the replication of VMs.

import { ask } from "./agent.js";
import { confirmation, forEachVm, sheet, show, warnings, work } from "./dialog.js";
import { make } from "./dom.js";
import { field, options } from "./form.js";
import { count, isolate, names, size, span, sum } from "./format.js";
import { hopsOf, isReplica, siteName, vmArgument } from "./known.js";
import { advice, alert, named, sentence } from "./widgets.js";

/** @import {SitePeer, SiteProtected, UnprotectedVm, VmDisabled, VmExtended, VmStatus, VmSummary} from "Api" */
/** @import {Known} from "./known.js" */

/** @type {[string, string][]} */
export const FREQUENCIES = [5, 15, 30, 300, 900].map(seconds => [`${seconds}`, `Every ${span(seconds)}`]);
const PAIRING = "run `landfall peer invite --authorize` at one site, then `landfall peer accept CODE` at the other";
const THIRD_SITE_HELP = "Optional. The replica site forwards the VMs there.";

/** @param {UnprotectedVm} vm */
const whyNot = ({ name, fault }) =>
  alert(
    fault ? "warning" : "info",
    make("span", "", named(name), fault ? " stays without a replica" : " is exempt, and stays without a replica"),
    fault && make("p", "", sentence([fault.message, fault.remedy].filter(Boolean).join("; "))),
  );

/** The sites to which the site `near` could forward VMs. @param {Known} known @param {string} near @returns {[string, string][]} */
const thirdSites = ({ site }, near) => site.peers.filter(({ cap }) => cap !== near).map(({ cap, cluster }) => [cap, cluster]);

/** What a request does to the VMs' third site. @param {Known} known @param {SiteProtected} result @param {string} will */
function forwarding(known, { protection, third_site: far, extended = [], not_extended: refused = [] }, will) {
  const vms = extended.length > 0 ? `${names(extended)} and every new VM` : "every new VM";
  const says = far
    ? `${siteName(known, protection.to)} ${will} forward ${vms} to ${siteName(known, far)}.`
    : extended.length > 0 && `${names(extended)} ${will} have only one replica site. The other keeps the points that it retains.`;
  const reasons = refused.map(({ name, fault }) => `${name}: ${[fault?.message, fault?.remedy].filter(Boolean).join("; ")}`);
  return [says && make("p", "", says), warnings(reasons, "warning", "The third site of these VMs stays as it is")];
}

/** Protects every VM, including future ones. @param {Known} known @param {SitePeer} peer @param {string} far the third site's CAP, `off`, or empty for no change */
export function protectAll(known, peer, far = "") {
  const title = "Protect all VMs";
  /** @param {boolean} isDry @returns {Promise<SiteProtected>} */
  const send = isDry => {
    // An existing rule keeps its interval and retention.
    const protect = { ...known.site.protection, to: peer.cap, dry_run: isDry };
    return far ? ask("site/replica-sites", "PUT", { protect, extend_to: far }) : ask("site/protection", "PUT", protect);
  };
  const act = () =>
    work(title, "Placing the replicas…", async () => {
      const done = await send(false);
      return sheet(title, [
        alert("good", "Initial replication has started"),
        ...forwarding(known, done, "will"),
        ...done.unprotected.map(whyNot),
      ]);
    });
  const sites = thirdSites(known, peer.cap);
  /** @type {[string, string][]} */
  const choices = hopsOf(known.vms).length > 0 ? [["", "Unchanged"], ...sites, ["off", "None"]] : [["", "None"], ...sites];
  const third = make("select", { id: "third-site", value: far, onchange: () => protectAll(known, peer, third.value) }, ...options(choices));
  const check = async () => {
    const plan = await send(true);
    const { enabled, protection } = plan;
    const listed = `${count(enabled.length)} (${names(enabled.map(vm => vm.name))}; ${size(sum(enabled.map(vm => vm.bytes)))}) and every`;
    const how = `every ${span(protection.frequency_seconds)}, with ${count(protection.recovery_points, "hourly point")}`;
    const says = `${enabled.length > 0 ? listed : "Every"} new VM would replicate to ${peer.cluster}, ${how}.`;
    return sheet(
      title,
      [
        make("p", "", says),
        sites.length > 0 && make("div", "fields", field("Third site", third, THIRD_SITE_HELP)),
        ...forwarding(known, plan, "would"),
        ...plan.unprotected.map(whyNot),
        warnings(plan.warnings),
      ],
      ...confirmation("Protect all", null, act),
    );
  };
  work(title, "Checking the plan…", check, far ? () => protectAll(known, peer) : undefined);
}

/** Gives a VM that was just protected the third site `far`, and returns the agent's warnings. @param {VmStatus} vm @param {string} far */
async function extend(vm, far) {
  /** @type {VmExtended} */
  const done = await ask(`vms/${vm.uuid}/third-site`, "PUT", { extend_to: far }).catch(refusal => {
    throw { ...refusal, message: `the VM now replicates, but has no third site: ${refusal.message}` };
  });
  return done.warnings;
}

/** @param {Known} known @param {VmStatus[]} vms */
export function protect(known, vms) {
  const { peers, protection: rule } = known.site;
  const title = `Protect ${vms.length === 1 ? isolate(vms[0].name) : count(vms.length)}`;
  if (peers.length === 0) return show(sheet(title, [alert("info", "Pair this site with another first", make("p", "", advice(PAIRING)))]));
  const to = make("select", { id: "to", value: rule?.to ?? peers[0].cap }, ...options(peers.map(peer => [peer.cap, peer.cluster])));
  const frequency = make("select", { id: "frequency", value: `${rule?.frequency_seconds ?? 300}` }, ...options(FREQUENCIES));
  const points = make("input", {
    id: "points",
    type: "number",
    min: "0",
    max: "24",
    required: true,
    value: `${rule?.recovery_points ?? 12}`,
  });
  const third = make("select", { id: "third-site" });
  // The protection rule gives its third site to every VM that has none.
  const unset = hopsOf(known.vms).length > 0 ? "As for new VMs" : "None";
  const offerSites = () => third.replaceChildren(...options([["", unset], ...thirdSites(known, to.value)]));
  to.onchange = offerSites;
  offerSites();
  const act = () => {
    /** @type {Set<string>} */
    const notes = new Set();
    const request = { to: to.value, frequency_seconds: Number(frequency.value), recovery_points: Number(points.value) };
    const enable = async (/** @type {VmStatus} */ vm) => {
      await ask(`vms/${vm.uuid}/replication`, "PUT", request);
      if (third.value) for (const warning of await extend(vm, third.value)) notes.add(warning);
    };
    if (points.reportValidity()) forEachVm(title, vms, enable, notes);
  };
  const fields = make("div", "fields", field("Replicate to", to), field("Interval", frequency), field("Hourly points to keep", points));
  if (peers.length > 1) fields.append(field("Third site", third, THIRD_SITE_HELP));
  const says = `The disks of ${names(vms.map(vm => vm.name))} are copied once. After that, only changes are sent.`;
  show(sheet(title, [make("p", "", says), fields], ...confirmation("Protect", null, act)));
}

/** @param {Known} known @param {VmSummary} vm */
export function disable(known, vm) {
  const title = `Disable replication of ${isolate(vm.name)}`;
  const other = siteName(known, vm.connection_point);
  const there = `run \`landfall vm disable ${vmArgument(known, vm)}\` at ${other}`;
  const act = () =>
    work(title, "Disabling…", async () => {
      /** @type {VmDisabled} */
      const { replica_left: why, ends_by_itself: endsByItself } = await ask(`vms/${vm.uuid}/replication?wait_seconds=60`, "DELETE");
      location.hash = "#vms";
      const rest = endsByItself ? "that site follows when it reconnects" : there;
      return sheet(title, [
        alert("good", "Replication has ended. No files were deleted."),
        warnings(why ? [`${other} still has the replica: ${why}; ${rest}`] : []),
        make("p", "", advice(`to free the disk space, run \`landfall storage remove ${vm.uuid}\` on each host that stored the replica`)),
      ]);
    });
  const oneSided = isReplica(vm) ? [`If ${other} still replicates the VM, it sets up the replica again. To prevent that, ${there}.`] : [];
  const effect = isReplica(vm)
    ? alert(
        "critical",
        "A failover will no longer be possible",
        make("p", "", `This site cannot start the VM afterwards, even if ${other} is down.`),
      )
    : alert("warning", "The VM will no longer be protected", make("p", "", "It keeps running, and no files are deleted."));
  show(sheet(title, [effect, warnings(oneSided)], ...confirmation("Disable replication", vm.name, act)));
}

/** @param {VmStatus[]} vms */
export function pause(vms) {
  const title = `Pause replication of ${vms.length === 1 ? isolate(vms[0].name) : count(vms.length)}`;
  const length = make(
    "select",
    { id: "length" },
    ...options([
      ["3600", "After 1 hour"],
      ["28800", "After 8 hours"],
      ["86400", "After 1 day"],
      ["", "Only by hand"],
    ]),
  );
  const act = () => forEachVm(title, vms, vm => ask(`vms/${vm.uuid}/pause`, "PUT", { for_seconds: Number(length.value) || null }));
  const says = `${names(vms.map(vm => vm.name))} will keep running. The data at risk grows until replication resumes.`;
  show(sheet(title, [make("p", "", says), field("Resume", length)], ...confirmation("Pause replication", null, act)));
}

/** @param {VmStatus[]} vms */
export const resume = vms =>
  forEachVm("Resume replication", vms, async vm => {
    const { state, health_reasons: reasons } = /** @type {VmStatus} */ (await ask(`vms/${vm.uuid}/resume`, "POST"));
    if (state === "suspended") throw { message: "the replication is still paused", remedy: reasons.join("; ") };
  });
