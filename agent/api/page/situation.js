// The state of this site and one peer in a sentence, with the button for the next step that the agent suggests.

import { howTo } from "./dialog.js";
import { capital, clock, count, names, uncapital } from "./format.js";
import { hopsOf, otherClaimant, protectable, runs, siteName } from "./known.js";
import { protectAll } from "./protect-dialogs.js";
import { disputed, resolve, resolveTitle } from "./resolve-dialog.js";
import { cancel, drill, failBack, failOver, failOverToTime, move } from "./run-dialogs.js";
import { cancelLabel, goalNoun, tally } from "./run-table.js";
import { isSplit, replicaState, worstReplica } from "./vm-state.js";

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
  const hasVersions = !peer.silent_since && (peer.failed_over > 0 || vms.some(vm => isSplit(vm) || vm.phase === "branched"));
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
    (hasVersions || disputed(known, peer).length > 0) && resolveAction(known, peer),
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

/** The state of the replica site that is not the peer of any VM here. @param {Known} known @param {SitePeer} peer @returns {Situation | undefined} */
function otherReplicaSite(known, { cap, cluster }) {
  const all = hopsOf(known.vms).filter(({ near, far }) => near.site === cap || far.site === cap);
  if (all.length === 0 || known.vms.some(vm => vm.connection_point === cap)) return undefined;
  const worst = worstReplica(all.map(({ near, far }) => (near.site === cap ? near : far)));
  const { summary, forwarding_error: error } = all.find(hops => hops.forwarding_error) ?? all[0];
  const [tone, words] = replicaState(worst);
  const text = `${summary}. ${cluster} ${worst.sentence}.${error ? ` Forwarding fails: ${error}` : ""}`;
  return { tone: error && tone === "good" ? "warning" : tone, title: `Replicas at ${cluster}: ${uncapital(words)}`, text, isNormal: true };
}

/** The replicas of `peer` that the agent advises to start at another site. @param {Known} known @param {SitePeer} peer */
const betterElsewhere = ({ cluster, vms }, { cap }) =>
  hopsOf(vms.filter(vm => vm.connection_point === cap && vm.phase === "receiving")).filter(
    ({ fail_over_at: site }) => site && site !== cluster.cap,
  );

/** The instructions for a failover at another site, if the agent advises that site for all VMs of `peer`. @param {Known} known @param {SitePeer} peer */
function failOverElsewhere(known, peer) {
  const advised = betterElsewhere(known, peer).map(hops => hops.fail_over_at);
  if (advised.length < peer.received || advised.some(cap => cap !== advised[0])) return undefined;
  const site = siteName(known, advised[0]);
  return howTo("fail over", site, `${site} has the newest recovery points.`, `landfall site failover ${peer.cap}`);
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
  if (!verdict)
    return otherReplicaSite(known, peer) ?? { tone: "idle", title: `No VMs replicate to or from ${peer.cluster}`, next, isNormal: true };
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
  const unreachable = since ? `${cluster} has been unreachable since ${clock(since)}` : "";
  if (since && next?.action === "failover") {
    return {
      tone: "critical",
      title: unreachable,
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
    const isAmongThree = disputed(known, peer).length > 0;
    const text =
      (isAmongThree && next?.sentence) || "The versions diverge for as long as both run. Compare them, and choose the one to keep.";
    return {
      tone: "critical",
      title: `Split brain: ${isAmongThree ? "several" : "both"} sites have a version of ${count(split)}`,
      text,
      next: { ...resolveAction(known, peer), kind: "primary" },
    };
  }
  // A failback is refused until the version at the other replica site has been chosen or stopped.
  const claimed = disputed(known, peer).filter(vm => vm.role === "primary" && otherClaimant(known, vm) === peer.cap);
  if (claimed.length > 0) {
    return {
      tone: "warning",
      title: `${count(claimed.length)} of this site failed over to ${cluster}`,
      text: next?.sentence ?? claimed[0].hops?.advice,
      next: { ...resolveAction(known, peer), kind: "primary" },
    };
  }
  if (next?.action === "failback") return afterFailover(known, peer);
  if (since && otherReplicaSite(known, peer)) {
    const text = next?.sentence ?? `It is one of two replica sites. Check ${cluster} and the link to it.`;
    return { tone: "warning", title: unreachable, text };
  }
  if (since) {
    const text = next?.sentence ?? `The VMs here keep running, but their changes are not replicated. Check ${cluster} and the link to it.`;
    const elsewhere = next?.need === "due" && betterElsewhere(known, peer).length > 0 ? failOverElsewhere(known, peer) : undefined;
    return { tone: "critical", title: unreachable, text, next: elsewhere };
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
