// A run in words and tables: its plan, its progress and its result.

import { make } from "./dom.js";
import { clock, exactClock, lossBasis, names, size, span, time } from "./format.js";
import { advice, bar, faint, named, paged, sentence, status, table, vmLink } from "./widgets.js";

/** @import {RunStatus, RunSummary, RunVmStatus} from "Api" */
/** @import {Child} from "./dom.js" */
/** @import {Column, Tone} from "./widgets.js" */

/** @type {Record<string, Tone>} */
const RESULTS = { booted: "good", unproven: "warning", failed: "critical" };
/** The labels of a run's outcomes and, if its outcome is plain, of its states. @type {Record<string, [Tone, string]>} */
const OUTCOMES = {
  cancelling: ["busy", "Being cancelled"],
  unproven: ["warning", "Boot not proven"],
  passed: ["good", "Passed"],
  running: ["busy", "Running"],
  succeeded: ["good", "Succeeded"],
  failed: ["critical", "Failed"],
  cancelled: ["idle", "Cancelled"],
};
const ROWS_PER_PAGE = 50;

/** @param {Pick<RunStatus, "goal">} run */
export const goalNoun = ({ goal }) => (goal === "move" ? "planned failover" : goal);

/** @param {Pick<RunStatus, "goal">} run */
export const cancelLabel = run => (run.goal === "failover" ? "Cancel the failover and stop the VMs" : `Cancel the ${goalNoun(run)}`);

/** @param {RunStatus} run */
export const takingPart = run => run.vms.filter(vm => vm.result !== "left_out");

/** @param {RunStatus | RunSummary} run */
export const outcome = run => OUTCOMES[run.outcome] ?? OUTCOMES[run.state];

/** @param {RunStatus} run */
export const progressBar = ({ counts: { booted, unproven, failed, off, total } }) =>
  bar(Object.entries({ good: booted, warning: unproven, critical: failed, idle: off }), total);

/** The reason for a wait or a failure, and the agent's notes. @param {RunVmStatus} vm */
function notes({ obstacle, fault, result, notes, branch }) {
  const problem = obstacle ?? (result === "failed" ? fault : null);
  const isBranchNamed = !branch || notes.some(note => note.includes(branch));
  return [
    problem && make("small", "", status(obstacle ? "warning" : "critical", obstacle && "Waiting: ", sentence(problem.message))),
    problem?.remedy && make("small", "", advice(problem.remedy)),
    ...notes.map(note => make("small", "", sentence(note))),
    !isBranchNamed && make("small", "", `The old copy's changes are saved as branch ${branch}.`),
  ];
}

/**
 * The columns for each VM's recovery point and data loss. The agent knows when contact ended only during the outage.
 * Without that time there is only the point's age, which is a different figure and therefore has a different heading.
 * @param {RunStatus} run @returns {{columns: Column[], cells: (vm: RunVmStatus) => string[], basis: Child}}
 */
function pointColumns(run) {
  // An outage that began after the run says nothing about the run's loss.
  const dead = run.goal === "failover" && run.vms.flatMap(vm => vm.loss_if_died ?? []).find(({ at }) => at <= run.begun_at);
  const cells = (/** @type {RunVmStatus} */ { point, taken_at: at, loss_seconds: age, loss_if_died: loss }) => {
    if (!at || age === null) return point === null ? ["–", "–"] : [`Point ${point}`, "Unknown"];
    return [exactClock(at), span(dead && loss ? loss.seconds : age)];
  };
  const upperBound =
    "Point age is the time from the recovery point until the failover. The data loss is smaller if the VM had stopped earlier.";
  return {
    columns: [
      ["Recovery point", "wide"],
      [dead ? "Data loss" : "Point age", "number"],
    ],
    cells,
    basis: run.goal === "failover" && make("p", "faint", dead ? lossBasis(dead) : upperBound),
  };
}

/** @param {RunStatus} run */
function exceptions(run) {
  const excepted = run.vms.filter(vm => vm.is_excepted).map(vm => vm.name);
  return excepted.length > 0 && make("p", "faint", `Not selected: ${names(excepted)}.`);
}

/** Each VM's progress, in boot order. @param {RunStatus} run @param {string} place @returns {Child[]} */
export function progressTable(run, place) {
  const hasLoss = run.goal === "failover" && run.state !== "cancelled";
  const point = pointColumns(run);
  const row = (/** @type {RunVmStatus} */ vm) => {
    const tone = RESULTS[vm.result] ?? (vm.result === "pending" && vm.step !== "waiting" ? "busy" : "idle");
    const state = make("div", "lines", status(tone, advice(vm.words)), ...notes(vm));
    return [`${vm.order}`, vmLink(vm, place), state, ...(hasLoss ? point.cells(vm) : []), vm.node ?? "–"];
  };
  /** @type {Column[]} */
  const loss = hasLoss ? point.columns : [];
  const [shown, pager] = paged(
    `${place}-${run.id}`,
    run.vms.filter(vm => !vm.is_excepted),
    ROWS_PER_PAGE,
  );
  return [
    table([["Order", "narrow wide"], "VM", "Progress", ...loss, ["Host", "wide"]], shown.map(row)),
    pager,
    hasLoss && point.basis,
    exceptions(run),
    ...lines(run.not_covered),
  ];
}

/** One paragraph for each of the agent's sentences. @param {string[]} [sentences] */
export const lines = (sentences = []) => sentences.map(text => make("p", "", advice(text)));

/** The plan that `--dry-run` prints. @param {RunStatus} run @returns {Child[]} */
export function planTable(run) {
  const isLossless = run.goal === "move" || run.goal === "failback";
  const point = pointColumns(run);
  const row = (/** @type {RunVmStatus} */ vm) => [
    `${vm.order}`,
    named(vm.name),
    ...(isLossless ? [vm.loss_seconds === null ? "Nothing" : "Old copy's changes"] : point.cells(vm)),
    vm.node ?? "–",
    vm.memory_bytes === null ? "–" : size(vm.memory_bytes),
    vm.proven_at ? clock(vm.proven_at) : faint("Not yet"),
  ];
  const starting = run.vms.filter(({ result }) => result === "pending" || result === "unproven");
  /** @type {Column[]} */
  const columns = [
    ["Order", "narrow"],
    "VM",
    ...(isLossless ? ["Set aside as a branch"] : point.columns),
    ["Host", "wide"],
    ["Memory", "number wide"],
    ["Boot proven", "wide"],
  ];
  const memory = run.memory.map(host => `${host.node} ${size(host.needed_bytes)} of ${size(host.offered_bytes)}`);
  return [
    point.basis,
    starting.length > 0 && table(columns, starting.map(row)),
    ...lines(run.outline?.notes),
    memory.length > 0 && make("p", "faint", `Memory: ${memory.join(", ")}.`),
    run.start_at && make("p", "", `The VMs will restart at ${time(run.start_at)}.`),
  ];
}
