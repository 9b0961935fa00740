// The one button of a VM, and the dialog that leads from each step of a failover to the next until the VM is home.
// The step follows from the agent's state alone, so it is the same after a reload and after a command in a terminal.

import { ask } from "./agent.js";
import { lossText, make, part, refused, sentence, sign, time } from "./elements.js";

/** @typedef {import("./elements.js").Child} Child */
/** @typedef {{label: string, says: string, request: object, typed?: boolean, instead?: string[]}} Step */

/** @type {Record<string, Step>} */
const STEPS = {
  unplanned: {
    label: "Bring up here", request: { action: "unplanned" }, typed: true, instead: ["test"],
    says: "Do this only if the VM is down at its own site. If only the line is down, it would run twice.",
  },
  test: {
    label: "Only try it", request: { action: "test" },
    says: "A copy starts without a network. Replication goes on, and nothing is lost.",
  },
  stopTest: {
    label: "End the test", request: { action: "stop_test" }, instead: ["unplanned"],
    says: "A test of this VM exists here. Ending it discards what the test has written.",
  },
  complete: {
    label: "Make it final", request: { action: "complete" }, instead: ["cancel"],
    says: "The VM is failed over to this site. Check that it works first: afterwards you cannot choose an older recovery point.",
  },
  cancel: {
    label: "Take it back", request: { action: "cancel" }, typed: true,
    says: "This undoes the failover. If the VM has run at the replica's site, all that it has written there is lost.",
  },
  reverse: {
    label: "Replicate back", request: { action: "reverse" },
    says: "The VM is here and has no replica. Once the other site answers, this sends it what differs.",
  },
  keepHere: {
    label: "Keep this site's VM", request: { action: "resolve", keep: "here" }, typed: true, instead: ["keepThere"],
    says: "Both sites have a version of the VM. The other site's is stopped; its disks stay readable.",
  },
  keepThere: {
    label: "Keep the other site's VM", request: { action: "resolve", keep: "there" }, typed: true, instead: ["keepHere"],
    says: "Both sites have a version of the VM. This site's is stopped; its disks stay readable.",
  },
  planned: {
    label: "Move to other site", request: { action: "planned" }, typed: true,
    says: "The VM shuts down here and starts at the other site. Nothing is lost. After a failover, this brings it home.",
  },
};
const WAIT_SECONDS = 3600;

const dialog = /** @type {HTMLDialogElement} */ (part("dialog"));
/** Counts what the dialog has shown: a late answer must not replace something newer. */
let shown = 0;

/** @param {any} vm @param {string} place @param {string} className */
export function button(vm, place, className) {
  const isUnderWay = vm.state.includes("fail") || vm.health_details.some((/** @type {any} */ one) => one.code === "branched");
  const usual = vm.state === "disabled" ? "Protect" : STEPS[vm.role === "primary" ? "planned" : "unplanned"].label;
  const label = isUnderWay ? "Next step" : usual;
  const onclick = () => {
    dialog.showModal();
    work(vm, "Checking…", () => next(vm));
  };
  return make("button", { id: `${place}-${vm.uuid}`, className, ariaLabel: `${label}: ${vm.name}`, onclick }, `${label}…`);
}

/** @param {string} label @param {() => void} onclick */
const choice = (label, onclick) => make("button", { type: "button", onclick }, label);

/** @param {string} title @param {Child[]} content @param {Child[]} buttons */
const view = (title, content, ...buttons) =>
  make("form", { onsubmit: event => event.preventDefault() },
    make("h2", { id: "dialog-title", tabIndex: -1 }, title),
    ...content,
    make("div", { className: "buttons" }, ...buttons, choice("Close", () => dialog.close())));

/** @param {any} vm */
const again = vm => choice("Check again", () => work(vm, "Checking…", () => next(vm)));

/** Shows `doing` until `task` has the next view. @param {any} vm @param {string} doing @param {() => Promise<HTMLElement>} task */
async function work(vm, doing, task) {
  const turn = ++shown;
  const show = (/** @type {HTMLElement} */ content) => {
    dialog.replaceChildren(content);
    part("dialog-title").focus();
  };
  show(view(`${vm.name}: ${doing}`, []));
  const result = await task().catch(refusal => view(`${vm.name}: not done`, [refused(refusal)], again(vm)));
  if (turn === shown) show(result);
}

/** The view of the step that comes now. @param {any} before @param {string} [done] what has just succeeded @returns {Promise<HTMLElement>} */
async function next(before, done) {
  const vm = await ask(`vms/${before.uuid}`);
  if (vm.state === "disabled") return protect(vm);
  const status = await ask(`vms/${vm.uuid}/failover`);
  const lead = [done && make("p", {}, sign("good", `Done: ${done}`)), status.fault && refused(status.fault)];
  /** @param {string} text @param {Child[]} buttons */
  const rest = (text, ...buttons) => view(vm.name, [...lead, make("p", {}, text)], ...buttons);
  if (["departed", "yielded"].includes(status.step)) {
    return rest(`The VM belongs to ${vm.connection_point} now. Press “Next step” on the page of that site to protect it again.`);
  }
  if (["branched", "unknown"].includes(status.step)) return offer(vm, vm.role === "primary" ? "keepThere" : "keepHere", lead);
  if (vm.state === "prepared_for_failover") return rest(`The VM is on its way: ${status.step}.`, again(vm), detour(vm, "cancel"));
  if (["reversing", "returning", "abandoning"].includes(status.step)) return rest(`This goes on: ${status.step}.`, again(vm));
  if (vm.state === "failed_over_waiting_completion" && status.kind !== "planned") return offer(vm, "complete", lead);
  if (vm.state.startsWith("failed_over")) return offer(vm, "reverse", lead);
  if (status.test) return offer(vm, "stopTest", lead);
  if (vm.role !== "primary") return done ? rest("This site keeps the VM's replica.") : offer(vm, "unplanned", lead);
  if (!done) return offer(vm, "planned", lead);
  return rest(`The VM belongs to this site and replicates to ${vm.connection_point}. If that is its home, move it there when a restart suits you.`,
    detour(vm, "planned"));
}

/** @param {any} vm @param {string} name */
const detour = (vm, name) => choice(`${STEPS[name].label}…`, () => work(vm, "Checking…", () => offer(vm, name, [])));

/** The view of one step, out of its dry run. @param {any} vm @param {string} name @param {Child[]} lead @returns {Promise<HTMLElement>} */
async function offer(vm, name, lead) {
  const { label, says, request, typed, instead = [] } = STEPS[name];
  const send = (/** @type {object} */ more) => ask(`vms/${vm.uuid}/failover`, "POST", { ...request, ...more });
  /** @type {{steps: string[], warnings: string[], blockers: any[], taken_at: string, loss_seconds: number, loss_if_died: any}} */
  const plan = await send({ dry_run: true });
  const isBlocked = plan.blockers.length > 0;
  const needsChoice = name === "reverse" && plan.blockers.some(blocker => blocker.remedy?.includes("failover resolve"));
  const go = make("button", { className: typed ? "danger" : "main", disabled: Boolean(typed) }, label);
  const input = make("input", { autocomplete: "off", autocapitalize: "off", spellcheck: false });
  input.oninput = () => void (go.disabled = input.value.trim() !== vm.name);
  go.onclick = (/** @type {Event} */ event) => {
    event.preventDefault();
    work(vm, "working… It goes on if you close this.", async () => {
      await send({ name: typed ? input.value.trim() : null, wait_seconds: WAIT_SECONDS });
      return next(vm, label);
    });
  };
  const lost = name === "unplanned" && plan.taken_at &&
    `You lose all that the VM has written after ${time(plan.taken_at)}: ${lossText(plan.loss_seconds, plan.loss_if_died)}.`;
  return view(`${label}: ${vm.name}`, [
    ...lead,
    lost && make("p", {}, sign("critical", lost)),
    make("p", {}, says),
    make("ol", {}, ...plan.steps.map(step => make("li", {}, ...sentence(step)))),
    ...plan.warnings.map(warning => make("p", {}, sign("warning", "Note: "), ...sentence(warning))),
    ...plan.blockers.map(blocker => refused(blocker)),
    typed && !isBlocked && make("p", {}, make("label", {}, "To go on, type the VM's name", input)),
  ], ...(needsChoice ? ["keepHere"] : instead).map(other => detour(vm, other)), isBlocked ? again(vm) : go);
}

/** @param {any} vm */
async function protect(vm) {
  /** @type {any[]} */
  const peers = vm.fault ? [] : await ask("peers");
  const enable = (/** @type {any} */ peer) => work(vm, "working…", async () => {
    const { notes } = await ask(`vms/${vm.uuid}/replication`, "PUT", { to: peer.cap, frequency_seconds: 300, recovery_points: 4 });
    return view(vm.name, ["The first copy has begun.", ...notes].map(note => make("p", {}, ...sentence(note))));
  });
  const says = peers.length > 0
    ? "Its changes are sent every 5 minutes, and 4 older recovery points stay. `landfall vm set` changes that."
    : "Pair the sites first: `landfall peer invite` there, `landfall peer accept CODE` here.";
  return view(`Protect: ${vm.name}`, [vm.fault ? refused(vm.fault) : make("p", {}, ...sentence(says))],
    ...peers.map(peer => choice(`Replicate to ${peer.cluster}`, () => enable(peer))));
}
