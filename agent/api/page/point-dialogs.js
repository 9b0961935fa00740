// What can be done with one point of a VM: test it, restore it, recover files from it, or fail over to it.

import { ask } from "./agent.js";
import { confirmation, howTo, sheet, show, warnings, work } from "./dialog.js";
import { make } from "./dom.js";
import { field } from "./form.js";
import { isolate, time, uncapital } from "./format.js";
import { isReplica, siteName, vmArgument } from "./known.js";
import { takeStep } from "./vm-dialogs.js";
import { alert, button, refused, sentence } from "./widgets.js";

/** @import {GuestFiles, RunStatus, TrailStatus, VmSummary} from "Api" */
/** @import {Known} from "./known.js" */
/** @import {Moment} from "./timeline-chart.js" */
/** @import {Action} from "./widgets.js" */

const READING = "Reading the disks… This can take minutes, and has no time limit. Keep this page open.";

/** @param {VmSummary} vm @param {Moment} moment @param {boolean} isStoredHere */
export function restore(vm, moment, isStoredHere) {
  const title = `Restore ${isolate(vm.name)}`;
  // Each site numbers its points separately. `before` tells the agent that one of this site's is meant.
  const request = { point: moment.point, before: isStoredHere ? new Date(moment.at).toISOString() : null };
  const send = (/** @type {object} */ more) =>
    /** @type {Promise<RunStatus>} */ (ask(`vms/${vm.uuid}/restore`, "POST", { ...request, ...more }));
  const again = () => restore(vm, moment, isStoredHere);
  const act = (/** @type {string?} */ name) =>
    work(title, "Starting…", async () => void (location.hash = `#runs/${(await send({ name })).id}`), again);
  work(title, "Checking the plan…", async () => {
    const plan = await send({ dry_run: true });
    const lines = [plan.summary, ...plan.vms.flatMap(row => row.notes)].map(line => make("li", "", sentence(line)));
    return sheet(
      title,
      [
        ...plan.blockers.map(refused),
        alert(
          "warning",
          `The VM's disks return to ${time(moment.at)}${moment.label ? `, “${isolate(moment.label)}”` : ""}`,
          vm.vm_state === "running" && make("p", "", "The VM is stopped, restored, and then started again."),
        ),
        make("ul", "bullets", ...lines),
        warnings(plan.warnings),
      ],
      ...(plan.blockers.length > 0
        ? [button("Check again", again)]
        : confirmation("Restore", vm.name, act, "replace the VM's disks with this point")),
    );
  });
}

/** @param {VmSummary} vm @param {Moment} moment @param {{path: string, dir: string}} typed @param {GuestFiles} [found] @returns {HTMLElement} */
function files(vm, moment, typed, found) {
  const title = `Recover files of ${isolate(vm.name)}`;
  const path = make("input", { id: "path", value: typed.path, required: true });
  const dir = make("input", { id: "dir", value: typed.dir, placeholder: "/srv/recovered", required: true });
  const read = (/** @type {boolean} */ copies) => {
    if (!path.reportValidity() || (copies && !dir.reportValidity())) return;
    const now = { path: path.value, dir: dir.value };
    const request = { point: moment.point, path: now.path, dir: copies ? now.dir : null };
    const task = async () => files(vm, moment, now, await ask(`vms/${vm.uuid}/points/files`, "POST", request));
    work(title, READING, task, () => show(files(vm, moment, now)));
  };
  return sheet(
    title,
    [
      make("p", "", `Reads the disks as they were at ${time(moment.at)}. The VM is not affected.`),
      field("Path in the guest", path),
      field("Copy to this directory on the replica host", dir, "A directory of the guest is copied as a tar archive."),
      found?.file && alert("good", `Copied to ${isolate(found.file)} on ${found.node}`),
      found && make("pre", { tabIndex: 0 }, [...found.lines, found.left_out ? `and ${found.left_out} more` : ""].join("\n")),
    ],
    button("List", () => read(false), { type: "submit", formNoValidate: true, className: "primary" }),
    button("Copy", () => read(true)),
  );
}

/** @param {Known} known @param {VmSummary} vm @param {Moment} moment @param {TrailStatus} trail @returns {Action[]} */
export function pointActions(known, vm, moment, { site, advice }) {
  const { point } = moment;
  const isStoredHere = site === null;
  const other = siteName(known, vm.connection_point);
  const target = `${vmArgument(known, vm)} --point ${point}`;
  const advised = (/** @type {string} */ name) => `${advice.find(one => one.action === name)?.command} --point ${point}`;
  const stored = `${other} stores this point.`;
  /** @type {(title: string, isHere: boolean, act: () => void, why: string, line: string) => Action} */
  const action = (title, isHere, act, why, line) => (isHere ? { label: `${title}…`, act } : howTo(uncapital(title), other, why, line));
  return [
    action("Test", isStoredHere, () => takeStep(vm, "test", { point }), stored, advised("test")),
    action(
      "Recover files",
      isStoredHere,
      () => show(files(vm, moment, { path: "/", dir: "" })),
      stored,
      `landfall point files ${target} /`,
    ),
    action(
      "Restore",
      !isReplica(vm),
      () => restore(vm, moment, isStoredHere),
      `A restore rewrites the VM's disks at ${other}.`,
      `landfall vm restore ${target}`,
    ),
    // A VM that is already failed over returns to a point with Restore.
    ...(vm.condition.is_replicated || vm.condition.actions.includes("unplanned")
      ? [action("Fail over", isStoredHere, () => takeStep(vm, "unplanned", { point }), stored, advised("unplanned"))]
      : []),
  ];
}
