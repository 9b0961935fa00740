// The agent's latest answers. A view names what it needs each time it is drawn, and exactly that is kept up to date.

import { ask } from "./agent.js";

/** @import {Refusal} from "./agent.js" */
/**
 * @typedef {object} Entry
 * @property {unknown} [value]
 * @property {Refusal} [fault] why the latest request failed
 * @property {number} answeredAt when `value` arrived
 * @property {number} dueAt when to send the next request
 * @property {number} seconds the interval between requests
 * @property {boolean} isEssential
 * @property {boolean} isBusy
 * @property {number} frame the latest frame that used the entry
 * @property {() => Promise<unknown>} load
 */

/** An answer that is this late counts as a lost connection. */
const PATIENCE_MS = 15_000;
/** A browser opens six connections to a host. Optional requests leave some for the essential ones and for dialogs. */
const OPTIONAL_REQUESTS_MAX = 3;

/** @type {Map<string, Entry>} */
const entries = new Map();
let frame = 0;
let isScheduled = false;
let drawPage = () => {};
/** @type {{fault: Refusal, since: number} | undefined} */
let outage;

/** Why the page is out of date and when it was last current, or undefined if it is current. */
export const trouble = () => outage;

/** Draws the page now, so that a click shows its effect at once. */
export function redraw() {
  const essential = [...entries.values()].filter(entry => entry.isEssential && entry.frame === frame && entry.answeredAt > 0);
  const failed = essential.find(entry => entry.fault || Date.now() > entry.dueAt + PATIENCE_MS);
  // Optional answers and errors from before a lost connection are renewed late, and would contradict the essential ones.
  if (outage && !failed) for (const [key, entry] of entries) if (!entry.isEssential) entries.delete(key);
  outage = failed && { fault: failed.fault ?? { message: "the agent is not responding" }, since: failed.answeredAt };
  frame++;
  drawPage();
  sendDue();
}

/** Draws the page once for all answers that arrive close together. */
function redrawSoon() {
  if (isScheduled) return;
  isScheduled = true;
  setTimeout(() => {
    isScheduled = false;
    redraw();
  }, 100);
}

function sendDue() {
  let optional = [...entries.values()].filter(entry => entry.isBusy && !entry.isEssential).length;
  for (const [key, entry] of entries) {
    if (entry.isBusy || Date.now() < entry.dueAt) continue;
    if (entry.frame !== frame) entries.delete(key);
    else if (entry.isEssential || optional++ < OPTIONAL_REQUESTS_MAX) send(entry);
  }
}

/** @param {Entry} entry */
async function send(entry) {
  entry.isBusy = true;
  const dueAt = entry.dueAt;
  try {
    Object.assign(entry, { value: await entry.load(), fault: undefined, answeredAt: Date.now() });
  } catch (refusal) {
    entry.fault = /** @type {Refusal} */ (refusal);
  }
  entry.isBusy = false;
  // If `refresh` was called meanwhile, this answer may predate the change.
  if (entry.dueAt === dueAt) entry.dueAt = Date.now() + 1000 * (entry.fault ? Math.min(entry.seconds, 10) : entry.seconds);
  sendDue();
  redrawSoon();
}

/** @param {string} key @param {number} seconds @param {boolean} isEssential @param {() => Promise<unknown>} load */
function use(key, seconds, isEssential, load) {
  const entry = entries.get(key) ?? { answeredAt: 0, dueAt: Date.now(), seconds, isEssential, isBusy: false, frame, load };
  entries.set(key, Object.assign(entry, { frame, seconds, isEssential }));
  return entry;
}

/**
 * An answer without which the view is wrong. If it cannot be renewed, the whole page is marked as out of date.
 * @template T @param {string} path @param {number} seconds @returns {{value?: T, fault?: Refusal}}
 */
export function need(path, seconds) {
  const { value, fault } = use(path, seconds, true, () => ask(path));
  return { value: /** @type {T} */ (value), fault };
}

/**
 * An answer that the view can do without. If it cannot be renewed, it is withheld.
 * @template T @param {string} key the path, unless `load` is given @param {number} seconds @param {() => Promise<T>} [load]
 * @returns {{value?: T, fault?: Refusal}}
 */
export function want(key, seconds, load = () => ask(key)) {
  const { value, fault, dueAt } = use(key, seconds, false, load);
  const isOld = Boolean(fault) || Date.now() > dueAt + PATIENCE_MS;
  return { value: isOld && !outage ? undefined : /** @type {T} */ (value), fault };
}

/** Renews the answers that change often. Call it after a change. */
export function refresh() {
  for (const entry of entries.values()) if (entry.seconds < 60) entry.dueAt = Math.min(entry.dueAt - 1, Date.now());
  redraw();
}

/** @param {() => void} draw */
export function start(draw) {
  drawPage = draw;
  redraw();
  setInterval(sendDue, 500);
  // A request that hangs causes no redraw.
  setInterval(redrawSoon, 5000);
  document.addEventListener("visibilitychange", redraw);
}
