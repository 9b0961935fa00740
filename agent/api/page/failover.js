// The one button of a VM, and the dialog that leads from each step of a failover to the next until the VM is home.
// The agent names each step, so it is the same here, after a reload and in a terminal.

import { ask } from "./agent.js";
import { confirmation, view, work as inDialog } from "./dialog.js";
import { choice, lossText, make, refused, sentence, sign, time } from "./elements.js";

/** @import {Child} from "./elements.js" */
/** @import {FailoverPlan, FailoverStatus, Peer, Vm, VmDetail} from "./shapes.js" */
/** @typedef {{label: string, says: string, request: object, typed?: boolean}} Step */

/** The agent's actions. @type {Record<string, Step>} */
const STEPS = {
  unplanned: {
    label: "Fail over here",
    request: { action: "unplanned" },
    typed: true,
    says: "Fail over only if the VM is down at its primary site. If only the link is down, the VM will run at both sites (split brain).",
  },
  test: {
    label: "Test failover",
    request: { action: "test" },
    says: "A copy of the VM starts without a network. Replication continues, and no data is lost.",
  },
  stop_test: {
    label: "Stop test",
    request: { action: "stop_test" },
    says: "This VM has a test failover at this site. Stopping the test discards the test VM's changes.",
  },
  complete: {
    label: "Complete failover",
    request: { action: "complete" },
    says: "The VM is failed over to this site. Check that the VM works first. Afterwards you cannot choose an older recovery point.",
  },
  cancel: {
    label: "Cancel failover",
    request: { action: "cancel" },
    typed: true,
    says: "This undoes the failover. If the VM has run at the replica site, all changes made since the failover are lost.",
  },
  reverse: {
    label: "Reverse replication",
    request: { action: "reverse" },
    says: "The VM is at this site and has no replica. Its changes will be replicated to the other site once that site is reachable.",
  },
  keep_here: {
    label: "Keep this site's VM",
    request: { action: "resolve", keep: "here" },
    typed: true,
    says: "Each site has its own version of the VM (split brain). The VM at the other site will be stopped. Its disks remain readable.",
  },
  keep_there: {
    label: "Keep the other site's VM",
    request: { action: "resolve", keep: "there" },
    typed: true,
    says: "Each site has its own version of the VM (split brain). The VM at this site will be stopped. Its disks remain readable.",
  },
  planned: {
    label: "Move to other site",
    request: { action: "planned" },
    typed: true,
    says: "The VM shuts down here and starts at the other site. No data is lost. After a failover, use this to fail back.",
  },
};
const WAIT_SECONDS = 3600;

/** @param {Vm} vm @param {string} doing @param {() => Promise<HTMLElement>} task @returns {Promise<void>} */
const work = (vm, doing, task) => inDialog(vm.name, doing, task, again(vm));

/** @param {Vm} vm */
const again = vm => choice("Check again", () => work(vm, "Checking…", () => next(vm)));

/** @param {Vm} vm @param {string} place @param {string} className */
export function button(vm, place, className) {
  const action = (vm.next?.site === "here" && vm.next.action) || "";
  const label = action === "enable" ? "Protect" : (STEPS[action]?.label ?? "Next step");
  return choice(`${label}…`, () => work(vm, "Checking…", () => next(vm)), {
    id: `${place}-${vm.uuid}`,
    className,
    ariaLabel: `${label}: ${vm.name}`,
  });
}

/** The button for a test or a failover from one point. @param {Vm} vm @param {string} name @param {() => number} point */
export const fromPoint = (vm, name, point, noun = "point") =>
  choice(`${STEPS[name].label} from this ${noun}…`, () => work(vm, "Checking…", () => offer(vm, name, [], [], point())));

/** The view of the step that comes now. @param {Vm} before @param {string} [done] what has just succeeded @returns {Promise<HTMLElement>} */
async function next(before, done) {
  /** @type {VmDetail} */
  const vm = await ask(`vms/${before.uuid}`);
  if (vm.phase === "unprotected") return protect(vm);
  /** @type {FailoverStatus} */
  const { fault, next: step } = await ask(`vms/${vm.uuid}/failover`);
  const lead = [done && make("p", {}, sign("good", `Done: ${done}`)), fault && refused(fault)];
  const action = (step?.site === "here" && step.action) || "";
  const choices = [action, ...(step?.alternatives ?? [])].filter(name => STEPS[name]);
  // After a step, one that nobody needs is not pressed upon anybody.
  if (STEPS[action] && !(done && step?.need === "optional")) return offer(vm, action, choices, lead);
  const says = step ? `${step.need === "waiting" ? "Now" : "Next"}: ${step.sentence}` : "No action is available right now.";
  return view(vm.name, [...lead, make("p", {}, ...sentence(says))], again(vm), ...choices.map(name => detour(vm, name, choices)));
}

/** @param {Vm} vm @param {string} name @param {string[]} choices */
const detour = (vm, name, choices) => choice(`${STEPS[name].label}…`, () => work(vm, "Checking…", () => offer(vm, name, choices, [])));

/**
 * The view of one of the agent's `choices`, out of its dry run.
 * @param {Vm} vm @param {string} name @param {string[]} choices @param {Child[]} lead @param {number} [point]
 * @returns {Promise<HTMLElement>}
 */
async function offer(vm, name, choices, lead, point) {
  const { label, says, request, typed } = STEPS[name];
  const send = (/** @type {object} */ more) => ask(`vms/${vm.uuid}/failover`, "POST", { ...request, point, ...more });
  const plan = /** @type {FailoverPlan} */ (await send({ dry_run: true }));
  const isBlocked = plan.blockers.length > 0;
  const { go, field } = confirmation(label, typed ? vm.name : null, "To confirm, type the VM's name", confirmed =>
    work(vm, "Working… This continues if you close the dialog.", async () => {
      await send({ name: confirmed, wait_seconds: WAIT_SECONDS });
      return next(vm, label);
    }),
  );
  const lost =
    name === "unplanned" &&
    plan.taken_at &&
    plan.loss_seconds !== null &&
    `All changes to the VM after ${time(plan.taken_at)} will be lost. Data loss: ${lossText(plan.loss_seconds, plan.loss_if_died)}.`;
  return view(
    `${label}: ${vm.name}`,
    [
      ...lead,
      lost && make("p", {}, sign("critical", lost)),
      make("p", {}, says),
      make("ol", {}, ...plan.steps.map(step => make("li", {}, ...sentence(step)))),
      ...plan.warnings.map(warning => make("p", {}, sign("warning", "Note: "), ...sentence(warning))),
      ...plan.blockers.map(blocker => refused(blocker)),
      !isBlocked && field,
    ],
    ...choices.filter(other => other !== name).map(other => detour(vm, other, choices)),
    isBlocked ? again(vm) : go,
  );
}

/** @param {VmDetail} vm */
async function protect(vm) {
  /** @type {Peer[]} */
  const peers = vm.fault ? [] : await ask("peers");
  const enable = (/** @type {Peer} */ peer) =>
    work(vm, "Working…", async () => {
      /** @type {VmDetail} */
      const { notes } = await ask(`vms/${vm.uuid}/replication`, "PUT", { to: peer.cap, frequency_seconds: 300, recovery_points: 4 });
      return view(
        vm.name,
        ["Initial replication has started.", ...notes].map(note => make("p", {}, ...sentence(note))),
      );
    });
  const says =
    peers.length > 0
      ? "The VM will replicate every 5 minutes and keep 4 older recovery points. Run `landfall vm set` to change this."
      : "Pair the sites first. Run `landfall peer invite` at the other site, then `landfall peer accept CODE` here.";
  return view(
    `Protect: ${vm.name}`,
    [vm.fault ? refused(vm.fault) : make("p", {}, ...sentence(says))],
    ...peers.map(peer => choice(`Replicate to ${peer.cluster}`, () => enable(peer))),
  );
}
