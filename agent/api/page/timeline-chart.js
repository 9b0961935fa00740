// Draws a VM's points on one time axis, over bars of changed data.

import { make, shape } from "./dom.js";
import { size, time } from "./format.js";

/** @import {TrailGap} from "Api" */
/** @typedef {"rewind" | "recovery" | "labelled" | "held" | "unusual" | "damaged"} Kind */
/** A point of any kind. `bytes` is null if a bar already includes its changes. @typedef {{point: number, at: number, kind: Kind, bytes: number?, grouped: number, tags: string[], label?: string}} Moment */

/** Each kind's name, and its marker as a path around the origin. @type {Record<Kind, [string, string]>} */
export const KINDS = {
  rewind: ["Rewind point", "M-1-4h2v8h-2z"],
  recovery: ["Recovery point", "M0-5a5 5 0 1 0 0 10A5 5 0 0 0 0-5z"],
  labelled: ["Labelled point", "M-5-7H6L3-3l3 4h-9v6h-2z"],
  held: ["Held point", "M0-7l7 7-7 7-7-7z"],
  unusual: ["Held before unusual change", "M0-7l8 13H-8z"],
  damaged: ["Damaged point", "M-6-4l2-2 4 4 4-4 2 2-4 4 4 4-2 2-4-4-4 4-2-2 4-4z"],
};
const [TOP, BASE, LANE, AXIS] = [10, 130, 148, 180];
const STEPS_SECONDS = [
  1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200, 86_400, 172_800, 604_800, 2_419_200,
];

/** @param {Kind} kind */
const marker = kind => shape("path", { class: `marker ${kind}`, d: KINDS[kind][1] });

/** Round local times for the axis, with their text. @param {number} first @param {number} last @returns {[number, string][]} */
function axisTimes(first, last) {
  const step = 1000 * (STEPS_SECONDS.find(seconds => (last - first) / 1000 / seconds <= 6) ?? 31_536_000);
  const offset = 60_000 * new Date(first).getTimezoneOffset();
  /** @type {Intl.DateTimeFormatOptions} */
  const clock = step >= 86_400_000 ? {} : { hour: "numeric", minute: "2-digit", second: step < 60_000 ? "2-digit" : undefined };
  const format = new Intl.DateTimeFormat(undefined, last - first > 86_400_000 ? { month: "short", day: "numeric", ...clock } : clock);
  const start = Math.ceil((first - offset) / step) * step + offset;
  return Array.from({ length: Math.floor((last - start) / step) + 1 }, (_, index) => [
    start + index * step,
    format.format(start + index * step),
  ]);
}

/** @param {Moment[]} moments oldest first @param {TrailGap[]} gaps @param {Moment} chosen @param {(moment: Moment) => void} choose */
export function chart(moments, gaps, chosen, choose) {
  const margin = Math.max(2000, 0.03 * (moments[moments.length - 1].at - moments[0].at));
  const [first, last] = [moments[0].at - margin, moments[moments.length - 1].at + margin];
  const percent = (/** @type {number} */ at) => Math.max(0, Math.min(100, (100 * (at - first)) / (last - first)));
  const x = (/** @type {number} */ at) => `${percent(at).toFixed(2)}%`;
  const top = 2 ** Math.ceil(Math.log2(Math.max(4096, ...moments.map(moment => moment.bytes ?? 0))));
  const levels = [0, 0.5, 1].map(share => ({ y: BASE - share * (BASE - TOP), text: size(share * top) }));
  const width = Math.min(1.6, 60 / moments.length);
  const unusualAt = moments.find(moment => moment.kind === "unusual")?.at;

  const bars = moments.map(({ at, bytes, point }) => {
    // An idle point has a sliver, which distinguishes it from a gap.
    const height = 1 + ((BASE - TOP - 1) * (bytes ?? 0)) / top;
    const box = { x: `${percent(at) - width / 2}%`, width: `${width}%`, y: BASE - height, height };
    return (
      bytes !== null &&
      shape(
        "rect",
        { class: point === chosen.point ? "change chosen" : "change", ...box },
        shape("title", {}, `${time(at)}: ${size(bytes)}`),
      )
    );
  });
  const band = (/** @type {string} */ className, /** @type {number} */ from, /** @type {number} */ to) =>
    shape("rect", { class: className, x: x(from), width: `${percent(to) - percent(from)}%`, y: TOP, height: BASE - TOP });
  const order = Object.keys(KINDS);
  const markers = [...moments].sort((a, b) => order.indexOf(a.kind) - order.indexOf(b.kind));
  const plot = shape(
    "svg",
    { class: "plot", role: "img", "aria-label": `Changed data from ${time(moments[0].at)} to ${time(moments[moments.length - 1].at)}` },
    shape(
      "g",
      {},
      ...gaps.map(gap => band("gap", Date.parse(gap.from), Date.parse(gap.to))),
      unusualAt !== undefined && band("suspect", unusualAt, last),
    ),
    shape("g", {}, ...levels.map(({ y }) => shape("line", { class: "rule", x2: "100%", y1: y, y2: y }))),
    shape("g", {}, ...bars),
    shape("line", { class: "cursor", x1: x(chosen.at), x2: x(chosen.at), y1: 0, y2: LANE + 14 }),
    shape("g", {}, ...markers.map(({ at, kind }) => shape("svg", { x: x(at), y: LANE }, marker(kind)))),
    shape(
      "g",
      { class: "times" },
      ...axisTimes(first, last).map(([at, text]) => percent(at) > 4 && percent(at) < 96 && shape("text", { x: x(at), y: AXIS }, text)),
    ),
  );
  plot.onclick = ({ currentTarget, clientX }) => {
    const box = /** @type {Element} */ (currentTarget).getBoundingClientRect();
    const at = first + ((last - first) * (clientX - box.left)) / box.width;
    choose(moments.reduce((best, moment) => (Math.abs(moment.at - at) < Math.abs(best.at - at) ? moment : best)));
  };
  const scale = shape(
    "svg",
    { class: "scale", "aria-hidden": "true" },
    ...levels.map(({ y, text }) => shape("text", { x: "88%", y: y + 4 }, text)),
  );
  const key = (/** @type {Node} */ symbol, /** @type {string} */ text) =>
    make("li", "", shape("svg", { viewBox: "-8 -8 16 16", "aria-hidden": "true" }, symbol), text);
  const swatch = (/** @type {string} */ className) => shape("rect", { class: className, x: -5, y: -7, width: 10, height: 14 });
  const kinds = /** @type {Kind[]} */ (order).filter(kind => moments.some(moment => moment.kind === kind));
  return make(
    "figure",
    "timeline",
    make("div", "", scale, plot),
    make(
      "ul",
      "legend",
      key(swatch("change"), "Data changed"),
      ...kinds.map(kind => key(marker(kind), KINDS[kind][0])),
      gaps.length > 0 && key(swatch("gap"), "No rewind points"),
    ),
  );
}
