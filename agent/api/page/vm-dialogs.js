// The dialogs for one VM's failover steps and power. The agent says which steps are possible, and supplies each plan.

import { ask } from "./agent.js";
import { confirmation, runsNowhere, sheet, show, warnings, work } from "./dialog.js";
import { make } from "./dom.js";
import { isolate, lossBasis, span, time } from "./format.js";
import { advice, alert, button, refused } from "./widgets.js";

/** @import {FailoverPlan, FailoverRequest, FailoverStatus, SiteStatus, VmStatus} from "Api" */
/**
 * A step that stops a VM or cannot be undone has an `effect`, for the prompt that asks for its name.
 * @typedef {{label: string, says: string, request: FailoverRequest, effect?: string}} Step
 */

/** @type {Record<string, Step>} */
export const STEPS = {
  test: {
    label: "Test",
    request: { action: "test" },
    says: "A copy of the VM starts without a network. Replication continues, and no data is lost.",
  },
  stop_test: { label: "Stop test", request: { action: "stop_test" }, says: "The test copy is stopped, and its changes are discarded." },
  unplanned: {
    label: "Fail over",
    request: { action: "unplanned" },
    effect: "start the VM here without its latest changes",
    says: "Fail over only if the VM is down at its primary site. If only the link is down, it will run at both sites (split brain).",
  },
  planned: {
    label: "Planned failover",
    request: { action: "planned" },
    effect: "shut the VM down here and start it at the other site",
    says: "The VM shuts down here and starts at the other site. No data is lost.",
  },
  complete: {
    label: "Complete failover",
    request: { action: "complete" },
    effect: "make the failover final and delete older points",
    says: "Check that the VM works first. Afterwards you can neither cancel the failover nor choose an older recovery point.",
  },
  cancel: {
    label: "Cancel failover",
    request: { action: "cancel" },
    effect: "undo the failover",
    says: "This undoes the failover. If the VM has run here, it stops, and you must start it at the site that ran it before.",
  },
  reverse: {
    label: "Reverse replication",
    request: { action: "reverse" },
    effect: "make the failover final and replicate to the other site",
    says: "The VM stays at this site and replicates to the other one. This makes its failover final.",
  },
  keep_here: {
    label: "Keep this site's version",
    request: { action: "resolve", keep: "here" },
    effect: "set aside the other site's version",
    says: "The VM continues with the data at this site, and is stopped at the other. What it wrote there remains only as a branch.",
  },
  keep_there: {
    label: "Keep the other site's version",
    request: { action: "resolve", keep: "there" },
    effect: "set aside this site's version",
    says: "The VM continues with the data at the other site, and is stopped here. What it wrote here remains only as a branch.",
  },
  discard: {
    label: "Delete branch",
    request: { action: "discard" },
    effect: "delete the branch permanently",
    says: "This saved version of the VM's disks is deleted permanently.",
  },
};
const WAIT_SECONDS = 3600;
const WORKING = "Working… This continues if you close the dialog.";

/** @param {VmStatus} vm @param {string} name a key of STEPS @param {{point?: number, branch?: string}} [choice] */
export function takeStep(vm, name, choice) {
  const { label, says, request, effect } = STEPS[name];
  const title = `${label}: ${isolate(vm.name)}`;
  const again = () => takeStep(vm, name, choice);
  const send = (/** @type {object} */ more) => ask(`vms/${vm.uuid}/failover`, "POST", { ...request, ...choice, ...more });
  const act = (/** @type {string?} */ typed) =>
    work(
      title,
      WORKING,
      async () => {
        const { fault } = /** @type {FailoverStatus} */ (await send({ name: typed, wait_seconds: WAIT_SECONDS }));
        if (fault) throw fault;
      },
      again,
    );
  work(
    title,
    "Checking the plan…",
    async () => {
      const plan = /** @type {FailoverPlan} */ (await send({ dry_run: true }));
      const loss =
        name === "unplanned" &&
        plan.taken_at &&
        alert(
          "warning",
          `All changes after ${time(plan.taken_at)} will be lost`,
          make("p", "", `Data loss: ${plan.loss_seconds === null ? "unknown" : span(plan.loss_if_died?.seconds ?? plan.loss_seconds)}`),
          plan.loss_if_died && make("p", "faint", lossBasis(plan.loss_if_died)),
        );
      const origin = choice?.branch ? `branch ${choice.branch}` : plan.taken_at && `point ${plan.point} of ${time(plan.taken_at)}`;
      const peers = name === "cancel" && vm.phase === "failed_over" ? /** @type {SiteStatus} */ (await ask("site")).peers : [];
      const silent = peers.find(peer => peer.cap === vm.connection_point && peer.silent_since);
      const steps = plan.steps.length > 0 && make("ol", "", ...plan.steps.map(step => make("li", "", advice(step))));
      return sheet(
        title,
        [
          ...plan.blockers.map(refused),
          loss,
          name === "test" && origin && make("p", "", `The test starts from ${origin}.`),
          silent ? runsNowhere("the VM", silent.cluster) : make("p", "", says),
          steps,
          warnings(plan.warnings),
        ],
        ...(plan.blockers.length > 0 ? [button("Check again", again)] : confirmation(label, effect ? vm.name : null, act, effect)),
      );
    },
    again,
  );
}

/** @param {VmStatus} vm */
export const startVm = vm => work(`Start ${isolate(vm.name)}`, WORKING, async () => void (await ask(`vms/${vm.uuid}/start`, "POST")));

/**
 * Explains a change that has no plan, and sends it once it is confirmed.
 * @param {string} title @param {string} says @param {string} label @param {string?} name @param {() => Promise<unknown>} send
 */
function confirmChange(title, says, label, name, send) {
  const act = () => work(title, WORKING, async () => void (await send()));
  show(sheet(title, [make("p", "", says)], ...confirmation(label, name, act)));
}

/** @param {VmStatus} vm */
export function stopVm(vm) {
  const says = "The guest is asked to shut down, and has two minutes to do so.";
  confirmChange(`Shut down ${isolate(vm.name)}`, says, "Shut down", null, () => ask(`vms/${vm.uuid}/stop`, "POST"));
}

/** @param {VmStatus} vm */
export function acknowledge(vm) {
  const says = "Do this only if you know what changed the data. The warning ends, and the point from before the change may be pruned.";
  const send = () => ask(`vms/${vm.uuid}/acknowledge`, "POST");
  confirmChange(`Accept the change of ${isolate(vm.name)}`, says, "Accept the change", vm.name, send);
}

/** @param {VmStatus} vm @param {string} target @param {boolean} isExcluded whether the disk is excluded now */
export function toggleDisk(vm, target, isExcluded) {
  const verb = isExcluded ? "Include" : "Exclude";
  const says = isExcluded
    ? "The disk is copied to the replica, and new recovery points contain it."
    : "New recovery points will not contain this disk, so its data is missing after a failover.";
  const send = () => ask(`vms/${vm.uuid}/disks`, "PATCH", { [isExcluded ? "include" : "exclude"]: [target] });
  confirmChange(`${verb} disk ${target} of ${isolate(vm.name)}`, says, verb, isExcluded ? null : vm.name, send);
}
