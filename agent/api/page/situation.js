// The state of this site and one peer in a sentence, with the button for the next step that the agent suggests.

import { howTo } from "./dialog.js";
import { capital, clock, count, names } from "./format.js";
import { protectable, runs, siteName } from "./known.js";
import { protectAll } from "./protect-dialogs.js";
import { resolve, resolveTitle } from "./resolve-dialog.js";
import { cancel, drill, failBack, failOver, failOverToTime, move } from "./run-dialogs.js";
import { cancelLabel, goalNoun, tally } from "./run-table.js";
import { isSplit } from "./vm-state.js";

/** @import {Readiness, RunStatus, SitePeer} from "Api" */
/** @import {Known} from "./known.js" */
/** @import {Action, Tone} from "./widgets.js" */
/**
 * @typedef {object} Situation
 * @property {Tone} tone
 * @property {string} title
 * @property {string} [text] what the title means, and what to do
 * @property {Action} [next] the one next step
 * @property {RunStatus} [run] the run whose progress belongs to the situation
 * @property {boolean} [isOutage] whether a failover is the next step
 * @property {boolean} [isNormal] whether the VMs are at their home site, and both sites respond
 */

/** @type {Record<string, [Tone, string]>} */
const VERDICTS = { ready: ["good", "Ready"], unproven: ["warning", "Not proven"], not_ready: ["critical", "Not ready"] };

/** @param {Readiness} readiness */
export const verdictOf = ({ verdict }) => VERDICTS[verdict] ?? VERDICTS.not_ready;

/** @param {Known} known @param {SitePeer} peer */
export const verdictsFor = ({ site }, { cap }) => site.readiness.filter(({ from, to }) => from === cap || to === cap);

/** @param {SitePeer} peer @param {string} verb @param {string} line */
const atPeer = ({ cluster }, verb, line) =>
  howTo(verb, cluster, `${cluster} stores the replicas, so the VMs start there.`, `landfall ${line}`);

/** @param {SitePeer} peer @returns {Action} */
const failOverAction = peer => ({
  label: `Fail over ${peer.received > 1 ? "all " : ""}${count(peer.received)}…`,
  act: () => failOver(peer),
});

/** @param {Known} known @param {SitePeer} peer @returns {Action} */
export const drillAction = ({ cluster }, peer) =>
  peer.received > 0 ? { label: "Run drill…", act: () => drill(peer) } : atPeer(peer, "run a drill", `site drill --peer ${cluster.cap}`);

/** @param {Known} known @param {SitePeer} peer @returns {Action} */
export const protectAction = (known, peer) => ({ label: "Protect all…", act: () => protectAll(known, peer) });

/** @param {Known} known @param {SitePeer} peer @returns {Action} */
const resolveAction = (known, peer) => ({ label: `${resolveTitle(known, peer)}…`, act: () => resolve(known, peer) });

/** The button that cancels the latest run with `peer` that the agent would cancel. @param {Known} known @param {SitePeer} peer @returns {Action | undefined} */
export function cancelAction(known, { cap }) {
  const run = runs().value?.find(({ cancellable, from, to }) => cancellable && (from === cap || to === cap));
  return run && { label: `${cancelLabel(run)}…`, act: () => cancel(known, run) };
}

/** Everything that can be done with the VMs of both sites. The agent's plan says what blocks an action. @param {Known} known @param {SitePeer} peer */
export function siteActions(known, peer) {
  const { cap } = known.cluster;
  const vms = known.vms.filter(vm => vm.connection_point === peer.cap);
  const sends = vms.some(vm => vm.phase === "sending");
  const receives = peer.received > 0;
  /** @type {(Action | false | undefined)[]} */
  const actions = [
    (receives || sends) && drillAction(known, peer),
    protectable(known).length > 0 && protectAction(known, peer),
    sends && { label: `Planned failover to ${peer.cluster}…`, act: () => move(known, peer) },
    receives &&
      howTo(
        "start a planned failover",
        peer.cluster,
        "A planned failover loses no data, and starts at the site that runs the VMs.",
        `landfall site failover ${peer.cap} --peer ${cap}`,
      ),
    receives && failOverAction(peer),
    receives && { label: "Fail over to an earlier time…", act: () => failOverToTime(peer) },
    sends && !receives && atPeer(peer, "fail over", `site failover ${cap}`),
    peer.next?.action === "failback" && { label: "Fail back…", act: () => failBack(peer) },
    !peer.silent_since && (peer.failed_over > 0 || vms.some(vm => isSplit(vm) || vm.phase === "branched")) && resolveAction(known, peer),
    cancelAction(known, peer),
  ];
  return actions.filter(action => typeof action === "object");
}

/** @param {Known} known @param {SitePeer} peer @returns {Situation} */
function afterFailover(known, peer) {
  const { cluster, silent_since: since, failed_over: here, run, next } = peer;
  const shown = run && run.goal !== "drill" && (run.state === "failed" || (run.goal === "failover" && here > 0)) ? run : undefined;
  const { length: on } = known.vms.filter(
    vm => vm.connection_point === peer.cap && vm.phase === "failed_over" && vm.vm_state === "running",
  );
  const running = `${on} of ${here} ${on === 1 ? "is" : "are"} running here.`;
  if (next?.need === "waiting") {
    const title = here > 0 ? `${count(here)} of ${cluster} failed over to this site` : `${cluster} is unreachable`;
    const lines = [
      here > 0 && `${running} Check that the VMs work.`,
      since && `${cluster} has not responded since ${clock(since)}.`,
      "When it is back, this page offers the failback.",
      here > 0 && peer.received > 0 && `Not failed over yet: ${count(peer.received)}. Select them in the list of VMs to start them here.`,
    ];
    return { tone: "warning", title, text: lines.filter(Boolean).join(" "), run: shown };
  }
  /** @type {Action} */
  const action = { label: "Fail back…", kind: "primary", act: () => failBack(peer) };
  if (next?.need === "optional") {
    return {
      tone: "info",
      title: "The VMs are protected, but not at their home site",
      text: "Fail back when one restart of each VM is convenient.",
      next: action,
    };
  }
  const there = known.vms.filter(vm => vm.connection_point === peer.cap && vm.protection === "elsewhere").length;
  const title =
    here > 0
      ? `${cluster} is reachable, and ${count(here)} can fail back to it`
      : there > 0
        ? `${count(there)} of this site failed over to ${cluster}`
        : "The VMs are not replicating between the sites";
  const text = [
    here > 0 && running,
    there > 0 && `They run at ${cluster}, so their old copies here must stay off.`,
    "Until you fail back, the VMs have no replica at a second site. A failback keeps what they have written since the failover.",
  ]
    .filter(Boolean)
    .join(" ");
  return { tone: "warning", title, text, next: action, run: shown };
}

/** @param {Known} known @param {SitePeer} peer @returns {Situation} */
function normal(known, peer) {
  const [verdict] = verdictsFor(known, peer).sort((a, b) => Number(b.verdict === "not_ready") - Number(a.verdict === "not_ready"));
  const unprotected = protectable(known).length;
  const protects = unprotected > 0 && (known.site.next?.action === "protect" || known.site.protection?.to === peer.cap || peer.sent > 0);
  const drills = peer.next?.action === "drill" || verdict?.reasons.some(({ code }) => code === "vm_unproven");
  const action = protects ? protectAction(known, peer) : drills ? drillAction(known, peer) : undefined;
  const isReady = verdict?.verdict === "ready";
  /** @type {Action | undefined} */
  const next = action && { ...action, kind: action.hint || (isReady && !protects) ? undefined : "primary" };
  if (!verdict) return { tone: "idle", title: `No VMs replicate to or from ${peer.cluster}`, next, isNormal: true };
  // A cancelled failover leaves VMs off, and they are still well protected.
  const off = known.vms.filter(vm => vm.connection_point === peer.cap && vm.phase === "sending" && vm.vm_state === "stopped");
  const offNote = off.length > 0 && `Not running at this site: ${names(off.map(vm => vm.name))}. Start a VM from its page.`;
  const silent = (peer.drill?.vms ?? []).filter(
    vm => vm.result === "unproven" && !vm.proven_at && known.vms.some(one => one.uuid === vm.uuid && !one.port),
  );
  if (drills && !protects && silent.length > 0) {
    return {
      tone: verdictOf(verdict)[0],
      title: verdict.sentence,
      text: `The last drill could not tell whether ${names(silent.map(vm => vm.name))} booted. Before the next one, set each VM's Ready port or install the QEMU guest agent. ${offNote || ""}`,
      next: { label: "Set a Ready port…", act: () => void (location.hash = `#vms/${silent[0].uuid}`) },
      isNormal: true,
    };
  }
  const proven = isReady && `The replicas at ${siteName(known, verdict.to)} are current, and have booted in a drill.`;
  const text = [proven, offNote || (isReady && "No action is needed.")].filter(Boolean).join(" ") || undefined;
  return { tone: verdictOf(verdict)[0], title: verdict.sentence, text, next, isNormal: true };
}

/** @param {Known} known @param {SitePeer} peer @returns {Situation} */
export function situationOf(known, peer) {
  const { cluster, silent_since: since, run, next } = peer;
  if (since && next?.action === "failover") {
    return {
      tone: "critical",
      title: `${cluster} has been unreachable since ${clock(since)}`,
      text: `If ${cluster} is down, start its VMs here. If only the link is down, they are still running there: check before you fail over.`,
      next: { ...failOverAction(peer), kind: "danger" },
      isOutage: true,
    };
  }
  if (run?.state === "running") {
    const route = run.goal === "drill" ? `of ${cluster}` : run.goal === "restore" ? "" : `to ${siteName(known, run.to)}`;
    return {
      tone: "busy",
      title: `${capital(goalNoun(run))} ${route} in progress`,
      text: `${tally(run)}. It continues if you close this page.`,
      run,
    };
  }
  const split = known.vms.filter(vm => vm.connection_point === peer.cap && isSplit(vm)).length;
  if (split > 0) {
    const text = "The versions diverge for as long as both run. Compare them, and choose the one to keep.";
    return {
      tone: "critical",
      title: `Split brain: both sites have a version of ${count(split)}`,
      text,
      next: { ...resolveAction(known, peer), kind: "primary" },
    };
  }
  if (next?.action === "failback") return afterFailover(known, peer);
  if (since) {
    const text = next?.sentence ?? `The VMs here keep running, but their changes are not replicated. Check ${cluster} and the link to it.`;
    return { tone: "critical", title: `${cluster} has been unreachable since ${clock(since)}`, text };
  }
  if (next?.need === "due") return { tone: "warning", title: `Replication with ${cluster} needs your attention`, text: next.sentence };
  return normal(known, peer);
}

/** All situations, the most urgent first. @param {Known} known */
export function situations(known) {
  const order = ["critical", "busy", "warning", "info", "good", "idle"];
  const all = known.site.peers.map(peer => ({ peer, ...situationOf(known, peer) }));
  return all.sort((a, b) => Number(a.isNormal ?? 0) - Number(b.isNormal ?? 0) || order.indexOf(a.tone) - order.indexOf(b.tone));
}
