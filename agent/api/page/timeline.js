// A VM's recovery points and rewind points as one timeline, on which the user chooses a point to act on.

import { ask } from "./agent.js";
import { make } from "./dom.js";
import { options } from "./form.js";
import { clock, count, isolate, size, span, time } from "./format.js";
import { icon } from "./icons.js";
import { isReplica, siteName } from "./known.js";
import { pointActions, restore } from "./point-dialogs.js";
import { redraw, want } from "./store.js";
import { KINDS, chart } from "./timeline-chart.js";
import { actionButton, button, card, empty, pending, sentence, status } from "./widgets.js";

/** @import {PointHolds, PointStatus, TrailStatus, VmSummary} from "Api" */
/** @import {Known} from "./known.js" */
/** @import {Kind, Moment} from "./timeline-chart.js" */

/** As many bars as a phone has room for. The agent groups rewind points to fit. */
const BARS = 120;
/** The reasons for which a point outlasts the normal retention. @type {Record<string, string>} */
const HOLDS = {
  unusual_change: "held because an unusual change followed",
  undo: "undoes a restore",
  test: "held for a test",
  failover: "the failed-over VM started from it",
  start: "the failed-over VM started from it",
  before_failover: "held until the failover is complete",
  cancelled: "from a cancelled failover",
  branch: "held for a branch",
  replaced: "held because a resync, a takeover or unconfirmed data followed",
  run: "held for a run",
};
/** @type {[string, number][]} */
const RANGES = [
  ["1 hour", 3600],
  ["24 hours", 86_400],
  ["All", 0],
];

/** The range that is shown, and the chosen point. Without a choice, the newest point is used. */
let view = { uuid: "", range: "All", from: 0, to: 0, chosen: /** @type {Moment?} */ (null) };

/** @param {Partial<typeof view>} change */
function look(change) {
  view = { ...view, ...change };
  redraw();
}

/** @param {PointStatus} point @param {TrailStatus} trail @param {PointHolds | undefined} held @returns {[Kind, string[]]} */
function describe(point, trail, held) {
  const label = trail.labels.find(one => one.point === point.point);
  const holds = held?.holds ?? [];
  const special = holds.filter(hold => HOLDS[hold.reason]);
  const until = (/** @type {string?} */ utc) => (utc ? ` until ${clock(utc)}` : "");
  const tags = [
    label && `“${isolate(label.label)}”`,
    point.state !== "listed" && point.state,
    point.consistency === "off" ? "VM was off" : `${point.consistency}-consistent`,
    ...new Set(special.map(hold => HOLDS[hold.reason] + until(hold.until))),
    ...holds.filter(hold => hold.reason === "kept").map(hold => `kept${until(hold.until)}`),
    held?.is_abandoned && "abandoned by a failover",
    point.verified_at && "verified",
  ].filter(tag => typeof tag === "string");
  if (point.state === "damaged") return ["damaged", tags];
  if (special.some(hold => hold.reason === "unusual_change")) return ["unusual", tags];
  return [label ? "labelled" : special.length > 0 ? "held" : "recovery", tags];
}

/** Merges both kinds of points, oldest first. @param {TrailStatus} trail @param {PointHolds[]} holds */
function momentsOf(trail, holds) {
  /** @type {Map<number, Moment>} */
  const moments = new Map();
  for (const { point, at, bytes, ticks } of trail.rows)
    moments.set(point, { point, at: Date.parse(at), kind: "rewind", bytes, grouped: ticks, tags: [] });
  for (const status of trail.points) {
    const { point } = status;
    const at = Date.parse(status.taken_at);
    const row = moments.get(point);
    if (!row && (at < view.from || (view.to > 0 && at > view.to))) continue;
    const [kind, tags] = describe(
      status,
      trail,
      holds.find(held => held.point === point && held.site === trail.site),
    );
    const isInJournal = trail.first_at !== null && at >= Date.parse(trail.first_at);
    const label = trail.labels.find(one => one.point === point)?.label;
    moments.set(point, {
      point,
      at,
      kind,
      tags,
      label,
      grouped: row?.grouped ?? 1,
      bytes: row?.bytes ?? (isInJournal ? null : status.bytes),
    });
  }
  // Grouping shifts as points arrive, but the choice must not.
  if (view.chosen && !moments.has(view.chosen.point)) moments.set(view.chosen.point, { ...view.chosen, bytes: null });
  return [...moments.values()].sort((a, b) => a.at - b.at);
}

/** @param {Known} known @param {VmSummary} vm @param {TrailStatus} trail @param {Moment[]} moments @param {Moment} chosen */
function chooser(known, vm, trail, moments, chosen) {
  const index = moments.indexOf(chosen);
  const step = (/** @type {"left" | "right"} */ side, /** @type {string} */ ariaLabel, /** @type {Moment | undefined} */ to) =>
    make(
      "button",
      {
        type: "button",
        id: `point-${side}`,
        className: "plain",
        ariaLabel,
        ariaDisabled: `${!to}`,
        onclick: () => to && look({ chosen: to }),
      },
      icon(side),
    );
  const onchange = (/** @type {Event} */ { target }) =>
    look({ chosen: moments.find(({ point }) => `${point}` === /** @type {HTMLSelectElement} */ (target).value) });
  const text = (/** @type {Moment} */ { at, kind, label }) => `${time(at)} · ${KINDS[kind][0]}${label ? ` “${isolate(label)}”` : ""}`;
  const listed = options([...moments].reverse().map(moment => [`${moment.point}`, text(moment)]));
  for (const option of listed) option.id = `point-${option.value}`;
  const zoom = () => look({ range: "", from: moments[index - 2]?.at ?? view.from, to: moments[index + 2]?.at ?? Date.now(), chosen });
  const changed =
    chosen.bytes !== null && `${size(chosen.bytes)} changed${chosen.grouped > 1 ? ` in ${count(chosen.grouped, "point")}` : ""}`;
  return make(
    "div",
    "chooser",
    make(
      "div",
      "tools",
      step("left", "Earlier point", moments[index - 1]),
      make("select", { id: "point", ariaLabel: "Point", value: `${chosen.point}`, onchange }, ...listed),
      step("right", "Later point", moments[index + 1]),
      chosen.grouped > 1 && button("Zoom in", zoom, { id: "zoom", className: "link" }),
    ),
    make("div", "buttons", ...pointActions(known, vm, chosen, trail).map(action => actionButton("point", action))),
    make("p", "faint", [`Point ${chosen.point}`, changed, ...chosen.tags].filter(Boolean).join(" · ")),
  );
}

/** @param {Known} known @param {TrailStatus} trail */
function retention(known, { site, rewind_seconds: rewind, stored_bytes: bytes, points, ticks }) {
  const where = site ? siteName(known, site) : "this site";
  const stored = `${count(points.length, "recovery point")}${ticks > 0 ? ` and ${count(ticks, "rewind point")} (${size(bytes)})` : ""} at ${where}.`;
  return `${stored} ${rewind ? `Rewind reaches back up to ${span(rewind)}.` : `For a point from every cycle, set Rewind in the settings of ${where}.`}`;
}

/** @param {Known} known @param {VmSummary} vm */
export function timeline(known, vm) {
  if (view.uuid !== vm.uuid) view = { uuid: vm.uuid, range: "All", from: 0, to: 0, chosen: null };
  const [from, to] = [view.from, view.to].map(at => (at > 0 ? new Date(at).toISOString() : null));
  const path = `vms/${vm.uuid}/trail`;
  /** @type {() => Promise<TrailStatus>} */
  const load = () => ask(path, "POST", { from, to, rows: BARS });
  const { value: trail, fault } = want(`${path} ${from} ${to}`, 5, load);
  /** @type {PointHolds[]} */
  const holds = want(`vms/${vm.uuid}/points/holds`, 10).value ?? [];
  const ranges = RANGES.map(([range, seconds]) =>
    button(range, () => look({ range, from: seconds && Date.now() - 1000 * seconds, to: 0, chosen: null }), {
      id: `range-${seconds}`,
      ariaPressed: `${range === view.range}`,
    }),
  );
  const frame = card.bind(null, "timeline", "Timeline", [
    make("div", { className: "toggles", role: "group", ariaLabel: "Range" }, ...ranges),
  ]);
  if (!trail) return frame(fault ? empty("The points cannot be listed here. ", sentence(fault.message)) : pending());
  const moments = momentsOf(trail, holds);
  if (moments.length === 0) return frame(empty("There are no points in this range."));
  const chosen = moments.find(({ point }) => point === view.chosen?.point) ?? moments[moments.length - 1];
  const undoing = holds.filter(held => held.site === trail.site && held.holds.some(({ reason }) => reason === "undo"));
  const undo = !isReplica(vm) && moments.filter(({ point }) => undoing.some(held => held.point === point)).at(-1);
  const damage = trail.gaps.filter(gap => gap.is_damage).slice(-3);
  return frame(
    make("p", "faint", `${retention(known, trail)} Click the chart to choose a point.`),
    chart(moments, trail.gaps, chosen, moment => look({ chosen: moment })),
    ...damage.map(gap => make("p", "", status("warning", `The journal is damaged from ${time(gap.from)} to ${time(gap.to)}.`))),
    chooser(known, vm, trail, moments, chosen),
    undo &&
      make(
        "div",
        "buttons",
        button("Undo the restore…", () => restore(vm, undo, trail.site === null), { id: "undo" }),
      ),
  );
}
