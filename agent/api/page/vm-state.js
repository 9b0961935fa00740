// A VM's state, RPO and host in words, as the table, the overview and the VM's own view show them.

import { make, shape } from "./dom.js";
import { span } from "./format.js";
import { otherClaimant, siteName } from "./known.js";
import { trouble, want } from "./store.js";
import { faint } from "./widgets.js";

/** @import {HistorySample, ReplicaSiteStatus, VmHops, VmSummary} from "Api" */
/** @import {Known} from "./known.js" */
/** @import {Tone} from "./widgets.js" */

/** @type {Record<string, [Tone, string]>} */
const PROTECTION = {
  protected: ["good", "Protected"],
  stale: ["warning", "Replica is behind"],
  pending: ["busy", "Replication starting"],
  moving: ["busy", "Moving"],
  unprotected: ["warning", "No replica"],
  unknown: ["unknown", "Unknown"],
};
const CENSUS = {
  protected: "protected",
  stale: "not replicating on time",
  local: "protected at this site only",
  elsewhere: "failed over to the other site",
  pending: "not yet protected",
  moving: "moving",
  unprotected: "without a replica",
  unknown: "unknown",
};
/** @type {Record<string, [Tone, string]>} */
const PHASES = {
  unprotected: ["warning", "No replica"],
  leaving: ["busy", "Moving away"],
  reversing: ["busy", "Reversing replication"],
  cancelling: ["busy", "Cancelling failover"],
  returning: ["busy", "Becoming a replica"],
  right_unknown: ["critical", "Waiting to be allowed to run"],
};
/** @type {Record<string, [Tone, string]>} */
const STATES = {
  ready_for_initial_replication: ["busy", "Waiting to replicate"],
  initial_replication: ["busy", "Initial replication"],
  seeding: ["busy", "Seeding"],
  moving: ["busy", "Moving replica"],
  resynchronizing: ["busy", "Resyncing"],
  waiting_to_resynchronize: ["warning", "Waiting to resync"],
  suspended: ["warning", "Replication paused"],
  stopped: ["warning", "Replication stopped"],
  error: ["critical", "Replication failed"],
};
/** The verdicts about one of a VM's two replica sites, the worst first. @type {Record<string, [Tone, string]>} */
const REPLICA_VERDICTS = {
  unknown: ["warning", "No answer"],
  superseded: ["warning", "Outdated failover"],
  no_replica: ["warning", "No replica"],
  stale: ["warning", "Not replicating"],
  late: ["warning", "Behind"],
  failed_over: ["info", "Failed over"],
  pending: ["busy", "Starting"],
  current: ["good", "Replicating"],
};
const SPARKLINE_STEPS = 48;

/** Whether two sites have a version of the VM that may be in production. @param {VmSummary} vm */
export const isSplit = ({ next, phase, health_details: details, hops }) =>
  (phase !== "right_unknown" && next?.need === "due" && !next.action && next.alternatives.includes("keep_here")) ||
  details.some(({ code }) => code === "runs_twice") ||
  Boolean(hops?.problems.some(({ code }) => code === "claimed_elsewhere"));

/** @param {ReplicaSiteStatus} replica */
export const replicaState = ({ verdict }) => REPLICA_VERDICTS[verdict] ?? REPLICA_VERDICTS.unknown;

/** The replica with the worst verdict, and among those the oldest. @param {ReplicaSiteStatus[]} replicas */
export function worstReplica(replicas) {
  const rank = (/** @type {ReplicaSiteStatus} */ { verdict }) => Object.keys(REPLICA_VERDICTS).indexOf(verdict);
  return [...replicas].sort((a, b) => rank(a) - rank(b) || (b.age_seconds ?? 0) - (a.age_seconds ?? 0))[0];
}

/** The state of the second hop of one or more VMs. @param {VmHops[]} all @returns {[Tone, string]} */
export function forwardingState(all) {
  if (all.some(hops => hops.forwarding_error)) return ["warning", "Forwarding failed"];
  if (all.some(hops => hops.state === "suspended")) return ["warning", "Forwarding suspended"];
  const [tone, words] = replicaState(worstReplica(all.map(hops => hops.far)));
  if (tone !== "good") return [tone, words];
  if (all.some(hops => !hops.near.answers)) return replicaState({ ...all[0].near, verdict: "unknown" });
  return all.some(hops => hops.state === "starting") ? ["busy", "Starting"] : ["good", "Forwarding"];
}

/** The age of a replica site's newest point. @param {ReplicaSiteStatus} replica */
export const ageText = ({ age_seconds: age }) => (trouble() ? faint("unknown") : age === null ? faint("–") : `${span(age)} old`);

/** @param {Known} known @param {VmSummary} vm @returns {[Tone, string]} */
export function stateOf(known, vm) {
  const other = siteName(known, vm.connection_point);
  if (isSplit(vm)) return ["critical", "Split brain"];
  const claimant = otherClaimant(known, vm);
  if (claimant) return ["warning", `Failed over to ${siteName(known, claimant)}`];
  const isSilent = known.site.peers.some(peer => peer.cap === vm.connection_point && peer.silent_since);
  if (vm.protection === "elsewhere") return ["info", trouble() || isSilent ? `Last known at ${other}` : `Running at ${other}`];
  const here = vm.vm_state === "running" && !trouble() ? "Running here after failover" : "Failed over to this site";
  if (vm.protection === "local") return ["info", `${here}, protected locally`];
  if (vm.phase === "failed_over") return ["warning", here];
  if (vm.phase === "unprotected" && known.site.unprotected.some(one => one.uuid === vm.uuid && one.is_exempt))
    return ["idle", "Not protected (exempt)"];
  if (vm.phase && PHASES[vm.phase]) return PHASES[vm.phase];
  if (isSilent) return ["critical", `${other} unreachable`];
  if (vm.unusual_change) return ["warning", "Unusual change"];
  const percent = vm.copy ? ` ${Math.min(99, Math.floor((100 * vm.copy.done_bytes) / (vm.copy.total_bytes || 1)))} %` : "";
  const [tone, words] = STATES[vm.state] ?? PROTECTION[vm.protection] ?? PROTECTION.unknown;
  if (tone === "good" && vm.health !== "normal") return [vm.health === "critical" ? "critical" : "warning", "Protected, with a problem"];
  return [vm.health === "critical" ? "critical" : tone, words + percent];
}

/** The findings that follow from an outage or a failover of the whole site, whose headline has the next step for all VMs. */
export const SITE_WIDE = new Set(["peer_silent", "peer_unreachable", "primary_silent", "branched", "runs_twice", "failed_over"]);

/** The number of VMs with each kind of protection, such as "3 protected". @param {VmSummary[]} vms */
export const census = vms =>
  Object.entries(CENSUS).flatMap(([protection, words]) => {
    const { length } = vms.filter(vm => (trouble() ? "unknown" : vm.protection) === protection);
    return length > 0 ? `${length.toLocaleString()} ${words}` : [];
  });

/** Whether the VM replicates between the sites. @param {VmSummary} vm */
export const isReplicated = vm => vm.phase === "sending" || vm.phase === "receiving";

/** The seconds of changes that a failover would lose now, or null if unknown. @param {VmSummary} vm */
export const rpoOf = vm => (isReplicated(vm) ? (vm.loss_if_died?.seconds ?? vm.recoverable_rpo_seconds) : null);

/** @param {VmSummary} vm */
export function rpoText(vm) {
  const seconds = rpoOf(vm);
  return trouble() || vm.age_unknown ? faint("unknown") : seconds === null ? faint("–") : span(seconds);
}

/** The replication lag of up to 24 hours, as a small line. Drawing it requests the history. @param {VmSummary} vm */
export function sparkline(vm) {
  /** @type {HistorySample[]} */
  const samples = (isReplicated(vm) && want(`vms/${vm.uuid}/history`, 60).value) || [];
  if (samples.length < 2) return make("span", "sparkline");
  const [first, last] = [Date.parse(samples[0].at), Date.parse(samples[samples.length - 1].at)];
  /** The highest lag in each step. @type {Map<number, number>} */
  const peaks = new Map();
  for (const { at, lag_seconds: lag } of samples) {
    const step = Math.round((SPARKLINE_STEPS * (Date.parse(at) - first)) / (last - first || 1));
    peaks.set(step, Math.max(peaks.get(step) ?? 0, lag));
  }
  const peak = Math.max(...peaks.values());
  // A lag of up to one interval is normal, and does not reach the top.
  const top = Math.max(peak, 1.25 * (vm.interval_seconds ?? 1));
  const line = [...peaks].map(([step, lag]) => `${step},${(19 - (17 * lag) / top).toFixed(1)}`).join(" ");
  const words = `Lag in the last ${span((last - first) / 1000)}: at most ${span(peak)}`;
  return shape(
    "svg",
    { class: "sparkline", viewBox: `0 0 ${SPARKLINE_STEPS} 20`, preserveAspectRatio: "none", role: "img", "aria-label": words },
    shape("title", {}, words),
    shape("polygon", { points: `0,20 ${line} ${SPARKLINE_STEPS},20` }),
    shape("polyline", { points: line }),
  );
}
