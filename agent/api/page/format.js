// Times, durations, sizes and names as text.

/** @import {LossIfDied} from "Api" */

const FULL = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });
const TODAY = new Intl.DateTimeFormat(undefined, { timeStyle: "short" });
const TODAY_EXACT = new Intl.DateTimeFormat(undefined, { timeStyle: "medium" });
const OTHER_DAY = new Intl.DateTimeFormat(undefined, { month: "short", day: "numeric", hour: "numeric", minute: "2-digit" });

/** The local date and time. @param {string | number} utc */
export const time = utc => FULL.format(new Date(utc));

/** The local time, with the date unless it is today. @param {string | number} utc */
export function clock(utc) {
  const date = new Date(utc);
  return (date.toDateString() === new Date().toDateString() ? TODAY : OTHER_DAY).format(date);
}

/** The same with seconds. @param {string | number} utc */
export const exactClock = utc => (new Date(utc).toDateString() === new Date().toDateString() ? TODAY_EXACT : FULL).format(new Date(utc));

/** A duration as the agent formats it, rounded up so that a loss never looks smaller. @param {number} seconds */
export function span(seconds) {
  const [whole, minutes, hours] = [1, 60, 3600].map(unit => Math.ceil(seconds / unit));
  /** @param {number} count @param {number} per @param {string} units */
  const twoUnits = (count, per, units) =>
    `${Math.floor(count / per)}${units[0]}${count % per ? String(count % per).padStart(2, "0") + units[1] : ""}`;
  if (whole < 60) return `${whole}s`;
  if (whole < 3600) return twoUnits(whole, 60, "ms");
  return minutes < 1440 ? twoUnits(minutes, 60, "hm") : twoUnits(hours, 24, "dh");
}

/** @param {string} utc */
export function ago(utc) {
  const seconds = (Date.now() - Date.parse(utc)) / 1000;
  return seconds < 60 ? "Just now" : `${span(60 * Math.floor(seconds / 60))} ago`;
}

/**
 * Says how the data loss during an outage is counted. The case of a broken link has no figure, because that would grow.
 * @param {LossIfDied} dead
 */
export const lossBasis = ({ at }) =>
  `Data loss is the time from the recovery point until contact ended at ${exactClock(at)}. If only the link is down, later changes are missing too.`;

/** @param {number} bytes */
export function size(bytes) {
  const power = [4, 3, 2, 1].find(power => bytes >= 1024 ** power);
  if (!power) return `${Math.round(bytes)} B`;
  return `${(Math.floor((10 * bytes) / 1024 ** power) / 10).toFixed(1)} ${"KMGT"[power - 1]}iB`;
}

/** @param {number} number @param {string} noun */
export const count = (number, noun = "VM") => `${number.toLocaleString()} ${noun}${number === 1 ? "" : "s"}`;

/** Isolates a user's text within a string, so that a right-to-left name cannot reorder its neighbours. @param {string} text */
export const isolate = text => `\u2068${text}\u2069`;

/** Lists the first few names. @param {string[]} all */
export const names = all => all.slice(0, 8).map(isolate).join(", ") + (all.length > 8 ? ` and ${all.length - 8} more` : "");

/** @param {string} text */
export const capital = text => text.charAt(0).toUpperCase() + text.slice(1);

/** @param {string} text */
export const uncapital = text => text.charAt(0).toLowerCase() + text.slice(1);

/** @param {number[]} numbers */
export const sum = numbers => numbers.reduce((total, number) => total + number, 0);
