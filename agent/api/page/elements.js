// Elements and words. Text only ever becomes text nodes: names of VMs come from another site.

/** @import {LossIfDied, Refusal} from "./shapes.js" */
/** @typedef {Node | string | false | null | undefined} Child */

/** @param {Child[]} children */
const present = children => /** @type {(Node | string)[]} */ (children.filter(Boolean));

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag @param {Partial<HTMLElementTagNameMap[Tag]>} properties @param {Child[]} children
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function make(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...present(children));
  return element;
}

/** @param {string} id */
export const part = id => /** @type {HTMLElement} */ (document.getElementById(id));

/** Gives a part new content. What is the same stays, with the focus and a screen reader's place. @param {string} id @param {Child[]} children */
export function draw(id, ...children) {
  const focused = document.activeElement?.id;
  update(part(id), make("div", {}, ...children));
  if (focused && document.activeElement === document.body) part(focused)?.focus({ preventScroll: true });
}

/** @param {HTMLElement} old @param {HTMLElement} fresh */
function update(old, fresh) {
  const [before, now] = [[...old.childNodes], [...fresh.childNodes]];
  before.slice(now.length).forEach(node => node.remove());
  now.forEach((node, place) => {
    const there = before[place];
    if (there instanceof HTMLElement && node instanceof HTMLElement && there.tagName === node.tagName && there.id === node.id) {
      for (const { name, value } of node.attributes) there.setAttribute(name, value);
      for (const name of there.getAttributeNames()) if (name !== "open" && !node.hasAttribute(name)) there.removeAttribute(name);
      Object.assign(there, { onclick: node.onclick, onchange: node.onchange });
      update(there, node);
    } else if (!there) old.append(node);
    else if (!there.isEqualNode(node)) there.replaceWith(node);
  });
}

/** @type {Record<string, string>} */
const SIGNS = { good: "✓", warning: "▲", critical: "✕", idle: "–" };

/** A state as a sign and words, never as a colour alone. @param {string} tone @param {string} words */
export const sign = (tone, words) =>
  make("span", { className: `sign ${tone}` }, make("span", { ariaHidden: "true" }, `${SIGNS[tone]} `), words);

/** @param {string} utc */
export const time = utc => new Date(utc).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" });

/** Rounded up: a loss is never made to look smaller. @param {number} seconds */
export function span(seconds) {
  if (seconds < 120) return `${Math.ceil(seconds)} s`;
  return seconds < 7200 ? `${Math.ceil(seconds / 60)} min` : `${Math.ceil(seconds / 3600)} h`;
}

/** A loss: the age of the recovery point, and the loss if a silent site is dead. @param {number} age @param {LossIfDied?} dead */
export const lossText = (age, dead) =>
  dead ? `${span(dead.seconds)} if the VM's site failed at ${time(dead.at)}; ${span(age)} if only the link is down` : span(age);

/** @param {number} bytes */
export function size(bytes) {
  const power = [4, 3, 2].find(power => bytes >= 1024 ** power) ?? 1;
  return `${(bytes / 1024 ** power).toFixed(1)} ${"KMGT"[power - 1]}iB`;
}

/** A line must not end within `--wait`. @param {string} word */
const unbroken = word => (word === " " ? word : make("span", {}, word));

/** A sentence of the agent's, with local times and its `commands` marked. @param {string} text */
export const sentence = text =>
  text
    .replace(/\d{4}-\d\d-\d\dT[\d:.]{12}Z/g, time)
    .split("`")
    .map((piece, place) => (place % 2 ? make("code", {}, ...piece.split(/( )/).map(unbroken)) : piece));

/** @param {unknown} refusal what `ask` has thrown, or the agent has named @param {Child[]} more */
export function refused(refusal, ...more) {
  const { message, remedy } = /** @type {Refusal} */ (refusal);
  return make(
    "div",
    { className: "card critical" },
    make("strong", {}, ...sentence(message)),
    remedy && make("p", {}, ...sentence(remedy)),
    ...more,
  );
}

/** @param {number} count */
export const machines = count => (count === 1 ? "1 VM" : `${count} VMs`);

/** The time alone if it is of today. @param {string} utc */
export function clock(utc) {
  const date = new Date(utc);
  return date.toLocaleString(undefined, {
    dateStyle: date.toDateString() === new Date().toDateString() ? undefined : "medium",
    timeStyle: "short",
  });
}

/** @param {string} label @param {() => void} onclick @param {Partial<HTMLButtonElement>} more */
export const choice = (label, onclick, more = {}) => make("button", { type: "button", onclick, ...more }, label);

/** @param {number} seconds */
export const pause = seconds => new Promise(done => setTimeout(done, seconds * 1000));
