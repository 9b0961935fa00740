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
    label: "Bring up here",
    request: { action: "unplanned" },
    typed: true,
    says: "Do this only if the VM is down at its own site. If only the line is down, it would run twice.",
  },
  test: {
    label: "Try it here",
    request: { action: "test" },
    says: "A copy starts without a network. Replication goes on, and nothing is lost.",
  },
  stop_test: {
    label: "End the test",
    request: { action: "stop_test" },
    says: "A test of this VM exists here. Ending it discards what the test has written.",
  },
  complete: {
    label: "Make it final",
    request: { action: "complete" },
    says: "The VM is failed over to this site. Check that it works first: afterwards you cannot choose an older recovery point.",
  },
  cancel: {
    label: "Take it back",
    request: { action: "cancel" },
    typed: true,
    says: "This undoes the failover. If the VM has run at the replica's site, all that it has written there is lost.",
  },
  reverse: {
    label: "Replicate back",
    request: { action: "reverse" },
    says: "The VM is here and has no replica. Once the other site answers, this sends it what differs.",
  },
  keep_here: {
    label: "Keep this site's VM",
    request: { action: "resolve", keep: "here" },
    typed: true,
    says: "Both sites have a version of the VM. The other site's is stopped; its disks stay readable.",
  },
  keep_there: {
    label: "Keep the other site's VM",
    request: { action: "resolve", keep: "there" },
    typed: true,
    says: "Both sites have a version of the VM. This site's is stopped; its disks stay readable.",
  },
  planned: {
    label: "Move to other site",
    request: { action: "planned" },
    typed: true,
    says: "The VM shuts down here and starts at the other site. Nothing is lost. After a failover, this brings it home.",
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
  const says = step ? `${step.need === "waiting" ? "Now" : "Next"}: ${step.sentence}` : "Nothing can be done now.";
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
  const { go, field } = confirmation(label, typed ? vm.name : null, "To go on, type the VM's name", confirmed =>
    work(vm, "working… It goes on if you close this.", async () => {
      await send({ name: confirmed, wait_seconds: WAIT_SECONDS });
      return next(vm, label);
    }),
  );
  const lost =
    name === "unplanned" &&
    plan.taken_at &&
    plan.loss_seconds !== null &&
    `You lose all that the VM has written after ${time(plan.taken_at)}: ${lossText(plan.loss_seconds, plan.loss_if_died)}.`;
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
    work(vm, "working…", async () => {
      /** @type {VmDetail} */
      const { notes } = await ask(`vms/${vm.uuid}/replication`, "PUT", { to: peer.cap, frequency_seconds: 300, recovery_points: 4 });
      return view(
        vm.name,
        ["The first copy has begun.", ...notes].map(note => make("p", {}, ...sentence(note))),
      );
    });
  const says =
    peers.length > 0
      ? "Its changes are sent every 5 minutes, and 4 older recovery points stay. `landfall vm set` changes that."
      : "Pair the sites first: `landfall peer invite` there, `landfall peer accept CODE` here.";
  return view(
    `Protect: ${vm.name}`,
    [vm.fault ? refused(vm.fault) : make("p", {}, ...sentence(says))],
    ...peers.map(peer => choice(`Replicate to ${peer.cluster}`, () => enable(peer))),
  );
}
