// Icons, as strokes on a grid of 16 by 16. Each tone has its own outline, so that colour is never the only signal.

import { shape } from "./dom.js";

const CIRCLE = "M8 1.5a6.5 6.5 0 1 0 0 13 6.5 6.5 0 0 0 0-13z";
const PATHS = {
  good: `${CIRCLE}M5.2 8.2l2 2 3.6-4`,
  warning: "M8 1.8l6.6 12H1.4zM8 6.3v3.2M8 11.7v.1",
  critical: "M5.3 1.5h5.4l3.8 3.8v5.4l-3.8 3.8H5.3l-3.8-3.8V5.3zM5.8 5.8l4.4 4.4M10.2 5.8l-4.4 4.4",
  info: `${CIRCLE}M8 7.4V11M8 5v.1`,
  idle: `${CIRCLE}M5.3 8h5.4`,
  busy: "M13.6 6.2A5.9 5.9 0 0 0 2.9 5M2.4 9.8A5.9 5.9 0 0 0 13.1 11M2.6 2v3.2h3.2M13.4 14v-3.2h-3.2",
  unknown: `${CIRCLE}M6.2 6.3a1.8 1.8 0 1 1 2.6 1.6c-.6.3-.8.6-.8 1.2M8 11.3v.1`,
  host: "M2 2.5h12v4.5H2zM2 9h12v4.5H2zM4.5 4.75h.1M4.5 11.25h.1",
  site: "M3 14V2h7v12M10 6h3v8M1.5 14h13M5.5 5h2M5.5 8h2M5.5 11h2",
  vm: "M1.5 2.5h13v8.5h-13zM5 14h6M8 11v3",
  clock: `${CIRCLE}M8 4.5V8l2.4 1.5`,
  disk: "M2.5 4c0-3 11-3 11 0s-11 3-11 0v8c0 3 11 3 11 0V4M2.5 8c0 3 11 3 11 0",
  drill: "M6 1.8h4M6.6 1.8v4.4L2.6 13c-.3.6 0 1.2.8 1.2h9.2c.8 0 1.1-.6.8-1.2l-4-6.8V1.8M4.4 10h7.2",
  logo: "M8 1.5v8M4.8 6.5L8 9.7l3.2-3.2M1.5 13.5c2-2 4.5-2 6.5-.8s4.5 1.2 6.5-.7",
  down: "M4 6l4 4 4-4",
  up: "M4 10l4-4 4 4",
  left: "M10 4L6 8l4 4",
  right: "M6 4l4 4-4 4",
};

/** @typedef {keyof typeof PATHS} Icon */

/** @param {Icon} name */
export const icon = name =>
  shape("svg", { class: `icon icon-${name}`, viewBox: "0 0 16 16", "aria-hidden": "true" }, shape("path", { d: PATHS[name] }));
