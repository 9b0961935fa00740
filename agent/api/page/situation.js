// The agent's headlines, and the button for each action that it advises.

import { ask } from "./agent.js";
import { confirmation, howTo, sheet, warnings, work } from "./dialog.js";
import { make } from "./dom.js";
import { clock, count, uncapital } from "./format.js";
import { runs, siteName } from "./known.js";
import { protect, protectAll, resume } from "./protect-dialogs.js";
import { resolve, resolveTitle } from "./resolve-dialog.js";
import { cancel, drill, failBack, failOver, move } from "./run-dialogs.js";
import { cancelLabel } from "./run-table.js";
import { STEPS, takeStep } from "./vm-dialogs.js";
import { named, refused, status, table } from "./widgets.js";

/** @import {Advice, ErrorBody, Headline, SitePeer} from "Api" */
/** @import {Known} from "./known.js" */
/** @import {Action} from "./widgets.js" */

/** Completes "How to …" for an action of another site. @type {Record<string, string>} */
const VERBS = {
  site_drill: "run a drill",
  site_failover: "fail over",
  site_failback: "fail back",
  site_protect: "protect the VMs",
  site_resolve: "choose a version",
  site_start: "start the VMs",
  resume: "resume replication",
};

/** All headlines, the worst first. Only `doctor` probes, so it can know of a fault that the site's status lacks. @param {Known} known */
export function headlines({ site, doctor }) {
  const isFault = (/** @type {Headline} */ { peer, tone }) => !peer && tone === "critical";
  const probed = site.headlines.some(isFault) ? [] : (doctor?.headlines ?? []).filter(isFault);
  return [...probed, ...site.headlines];
}

/** @param {Headline} headline */
export const titleOf = ({ title, since }) => (since ? `${title} since ${clock(since)}` : title);

/** Everything that the agent offers for the VMs of this site and `peer`. @param {Known} known @param {SitePeer} peer */
export const adviceFor = ({ site }, { cap }) =>
  site.headlines.filter(({ peer }) => peer === cap).flatMap(({ next, actions }) => (next ? [next, ...actions] : actions));

/** Starts the VMs that Landfall has left off at both sites. @param {SitePeer} peer */
function startVms(peer) {
  const title = "Start the VMs";
  /** @param {boolean} isDry @returns {Promise<{vms: {name: string, order: number, fault: ErrorBody | null}[], warnings: string[]}>} */
  const send = isDry => ask("site/start", "POST", { peer: peer.cap, dry_run: isDry });
  const show = async (/** @type {boolean} */ isDry) => {
    const { vms, warnings: notes } = await send(isDry);
    const fine = () => (isDry ? "Will start" : status("good", "Started"));
    const rows = vms.map(({ order, name, fault }) => [`${order}`, named(name), fault ? refused(fault) : fine()]);
    const content = [
      isDry && make("p", "", "The VMs start at this site in boot order, from their disks here."),
      warnings(notes, "warning", isDry ? undefined : "Still to do"),
      table([["Order", "narrow"], "VM", "State"], rows),
    ];
    return sheet(title, content, ...(isDry && vms.length > 0 ? confirmation(`Start ${count(vms.length)}`, null, start) : []));
  };
  /** @type {() => void} */
  const start = () => work(title, "Starting… This continues if you close the dialog.", () => show(false));
  work(title, "Checking the plan…", () => show(true));
}

/**
 * The button that carries `advice` out, or that explains it if it works at another site. Not every action has one.
 * @param {Known} known @param {Advice | null | undefined} advice @param {{peer?: string | null, vms?: string[]}} about
 * @returns {Action | undefined}
 */
export function actionOf(known, advice, about) {
  if (!advice) return undefined;
  const { action, target, site } = advice;
  // A failover that names the site at which it runs moves the VMs away from there.
  const isPlanned = action === "site_failover" && target === (site ?? known.cluster.cap);
  if (site && site !== known.cluster.cap) {
    const verb = isPlanned ? "start a planned failover" : (VERBS[action] ?? uncapital(STEPS[action]?.label ?? "do this"));
    return howTo(verb, siteName(known, site), "Only that site can do it.", advice.command);
  }
  const { peers } = known.site;
  const peer = peers.find(({ cap }) => cap === (about.peer ?? target)) ?? (peers.length === 1 ? peers[0] : undefined);
  const vms = known.vms.filter(({ uuid, name }) => about.vms?.includes(uuid) ?? (uuid === target || name === target));
  const run = action === "site_cancel" ? runs().value?.find(({ id }) => `${id}` === target) : undefined;
  /** @type {Record<string, [string, () => void] | false | undefined>} */
  const buttons = {
    enable: vms.length > 0 && ["Protect…", () => protect(known, vms)],
    resume: vms.length > 0 && ["Resume replication", () => resume(vms)],
    site_cancel: run && [`${cancelLabel(run)}…`, () => cancel(known, run)],
    site_drill: peer && ["Run drill…", () => drill(peer)],
    site_failback: peer && ["Fail back…", () => failBack(peer)],
    site_failover:
      peer &&
      (isPlanned
        ? [`Planned failover to ${peer.cluster}…`, () => move(known, peer)]
        : [`Fail over ${peer.received > 1 ? "all " : ""}${count(peer.received)}…`, () => failOver(peer)]),
    site_protect: peer && ["Protect all…", () => protectAll(known, peer)],
    site_resolve: peer && [`${resolveTitle(known, peer)}…`, () => resolve(known, peer)],
    site_start: peer && ["Start the VMs…", () => startVms(peer)],
    // Deleting needs a branch, which only the VM's own view lists.
    discard: false,
  };
  const step = vms.length === 1 && STEPS[action];
  const button = buttons[action] ?? (step && /** @type {const} */ ([`${step.label}…`, () => takeStep(vms[0], action)]));
  return button ? { label: button[0], act: button[1] } : undefined;
}

/** @param {Known} known @param {SitePeer} peer @returns {Action} */
export function drillAction(known, peer) {
  const advice = adviceFor(known, peer).find(({ action }) => action === "site_drill");
  // The plan says why no drill is possible.
  return actionOf(known, advice, { peer: peer.cap }) ?? { label: "Run drill…", act: () => drill(peer) };
}
