// Small charts over time, as SVG. Their words stand beside them as text.

import { clock, make, size, time } from "./elements.js";

/** @import {Point, Sample, Trail} from "./shapes.js" */

/** @param {string} tag @param {Record<string, string | number>} attributes @param {(Node | string)[]} children */
function shape(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, `${value}`);
  element.append(...children);
  return element;
}

/** Where each time lies between the first and the last, from 0 to 1. @param {string[]} times */
function places(times) {
  const millis = times.map(Date.parse);
  const [first, last] = [Math.min(...millis), Math.max(...millis)];
  return millis.map(at => (last > first ? (at - first) / (last - first) : 1));
}

/** @param {string[]} times */
const axis = times =>
  make("div", { className: "axis" }, make("small", {}, clock(times[0])), make("small", {}, clock(times[times.length - 1])));

/** @param {string} title @param {Sample[]} samples @param {"lag_seconds" | "bytes"} key @param {(value: number) => string} words */
export function chart(title, samples, key, words) {
  if (samples.length < 2) return make("figure", {}, make("figcaption", {}, `${title}: no data yet`));
  const [times, most] = [samples.map(sample => sample.at), Math.max(...samples.map(sample => sample[key]))];
  const width = Math.min(2, 70 / samples.length);
  const bars = places(times).map((place, at) => {
    const height = (100 * samples[at][key]) / (most || 1);
    const box = { x: `${place * (100 - width)}%`, y: `${100 - height}%`, width: `${width}%`, height: `${height}%` };
    return shape("rect", box, shape("title", {}, `${clock(times[at])}: ${words(samples[at][key])}`));
  });
  return make(
    "figure",
    {},
    make("figcaption", {}, `${title}, peak ${words(most)}`),
    shape("svg", { class: "chart", "aria-hidden": "true" }, ...bars),
    axis(times),
  );
}

/** The points as dots, the kept ones filled. @param {Point[]} points @param {number} chosen @param {(point: number) => void} choose */
export function timeLine(points, chosen, choose) {
  const times = points.map(point => point.taken_at);
  const dots = places(times).map((place, at) => {
    const { point, kept_at: kept } = points[at];
    const dot = shape(
      "circle",
      { cx: `${3 + 94 * place}%`, cy: 16, r: point === chosen ? 11 : 6, class: kept ? "kept" : "" },
      shape("title", {}, clock(times[at])),
    );
    dot.addEventListener("click", () => choose(point));
    return dot;
  });
  const line = shape("line", { x1: "3%", x2: "97%", y1: 16, y2: 16 });
  return make("div", {}, shape("svg", { class: "time-line", "aria-hidden": "true" }, line, ...dots), axis(times));
}

/** What ticks have changed, as bars to choose from. @param {Trail["rows"]} rows @param {number} chosen @param {(point: number) => void} choose */
export function changes(rows, chosen, choose) {
  const [times, most] = [rows.map(row => row.at), Math.max(...rows.map(row => row.bytes))];
  const width = Math.min(2, 80 / rows.length);
  const bars = places(times).map((place, at) => {
    const { point, bytes } = rows[at];
    // An idle tick has a sliver, which tells it from a gap.
    const [column, height] = [{ x: `${place * (100 - width)}%`, width: `${width}%` }, 2 + (98 * bytes) / (most || 1)];
    const bar = shape(
      "g",
      { class: point === chosen ? "tick chosen" : "tick" },
      shape("rect", { ...column, height: "100%" }),
      shape("rect", { ...column, y: `${100 - height}%`, height: `${height}%` }),
      shape("title", {}, `${time(times[at])}: ${size(bytes)}`),
    );
    bar.addEventListener("click", () => choose(point));
    return bar;
  });
  const caption = `Data changed per ${rows[0].ticks > 1 ? `${rows[0].ticks} rewind points` : "rewind point"}, peak ${size(most)}`;
  return make("figure", {}, make("figcaption", {}, caption), shape("svg", { class: "chart", "aria-hidden": "true" }, ...bars), axis(times));
}
