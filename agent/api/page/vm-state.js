// A VM's state and RPO, as the table, the overview and the VM's own view show them.

import { make, shape } from "./dom.js";
import { span } from "./format.js";
import { trouble, want } from "./store.js";
import { faint, status } from "./widgets.js";

/** @import {Badge, HistorySample, ReplicaSiteStatus, VmSummary} from "Api" */

const URGENCY = ["critical", "warning", "unknown", "busy", "info", "good", "idle"];
const SPARKLINE_STEPS = 48;

/** A sort key that puts the worst state first. @param {Badge} badge */
export const urgency = ({ tone }) => URGENCY.indexOf(tone);

/** @param {VmSummary} vm */
export const stateOf = ({ condition: { badge } }) => status(badge.tone, badge.label);

/** The age of a replica site's newest point. @param {ReplicaSiteStatus} replica */
export const ageText = ({ age_seconds: age }) => (trouble() ? faint("unknown") : age === null ? faint("–") : `${span(age)} old`);

/** @param {VmSummary} vm */
export function rpoText(vm) {
  const seconds = vm.condition.rpo_seconds;
  return trouble() || vm.age_unknown ? faint("unknown") : seconds === null ? faint("–") : span(seconds);
}

/** The replication lag of up to 24 hours, as a small line. Drawing it requests the history. @param {VmSummary} vm */
export function sparkline(vm) {
  /** @type {HistorySample[]} */
  const samples = (vm.condition.is_replicated && want(`vms/${vm.uuid}/history`, 60).value) || [];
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
