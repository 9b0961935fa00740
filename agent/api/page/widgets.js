// The parts that all views share: labels, alerts, cards, tables, buttons and menus.

import { make, shape } from "./dom.js";
import { capital, time } from "./format.js";
import { icon } from "./icons.js";
import { redraw, trouble } from "./store.js";

/** @import {Refusal} from "./agent.js" */
/** @import {Child} from "./dom.js" */
/** @typedef {"good" | "warning" | "critical" | "info" | "busy" | "idle" | "unknown"} Tone */
/** @typedef {{label: string, act: () => void, kind?: "primary" | "danger", hint?: string}} Action */

/** A user's text, isolated from the direction of the text around it. @param {string} text */
export const named = text => make("bdi", "", text);

/** @param {{uuid: string, name: string}} vm @param {string} place distinguishes several links to one VM */
export const vmLink = ({ uuid, name }, place) =>
  make("a", { id: `${place}-${uuid}`, className: "name", href: `#vms/${uuid}`, title: name }, named(name));

/** A state as an icon and words. While the page is out of date, no state has a tone, and none is good. @param {Tone} tone @param {Child[]} words */
export function status(tone, ...words) {
  const shown = trouble() ? "unknown" : tone;
  return make("span", `status ${shown}`, icon(shown), make("span", "", ...(trouble() && tone === "good" ? ["Unknown"] : words)));
}

/** A state in a pill. @param {Tone} tone @param {string} words */
export const label = (tone, words) => make("span", `label ${trouble() ? "unknown" : tone}`, status(tone, words));

/** @param {Child[]} children */
export const faint = (...children) => make("span", "faint", ...children);

/** A command, whose lines never break within a word such as `--wait`. @param {string} text */
export const command = text => make("code", "", ...text.split(/( )/).map(word => (word === " " ? word : named(word))));

/** A sentence from the agent, with local times and its `commands` marked. @param {string} text */
export function sentence(text) {
  // A sentence may start with a name, whose case must not change.
  const cased = /^(a|an|it|its|no|the|there|this) /.test(text) ? capital(text) : text;
  const pieces = cased.split("`").map((piece, index) => (index % 2 ? command(piece) : piece.replace(/\d{4}-\d\d-\d\dT[\d:.]{12}Z/g, time)));
  return make("bdi", { dir: "ltr" }, ...pieces);
}

/** The same for a remedy, which starts with a verb and not with a name. @param {string} text */
export const advice = text => sentence(capital(text));

/** @param {Tone} tone @param {Child} title @param {Child[]} body */
export const alert = (tone, title, ...body) =>
  make("div", `alert ${tone}`, icon(tone), make("div", "", make("p", "alert-title", title), ...body));

/** A message with its remedy. @param {Tone} tone @param {Refusal} error */
export const explained = (tone, { message, remedy }) => alert(tone, sentence(message), remedy && make("p", "", advice(remedy)));

/** @param {unknown} refusal what `ask` has thrown, or an error in a response */
export const refused = refusal => explained("critical", /** @type {Refusal} */ (refusal));

/** @param {string} id @param {Child} title @param {Child[]} tools shown beside the title @param {Child[]} body */
export const card = (id, title, tools, ...body) =>
  make("section", { id, className: "card" }, make("div", "card-head", make("h2", "", title), make("div", "tools", ...tools)), ...body);

/** @param {Child[]} children */
export const empty = (...children) => make("p", "empty", ...children);

/** Stands in for an answer that has not arrived. @param {Refusal} [fault] */
export const pending = fault => (fault ? refused(fault) : empty("Loading…"));

/** @param {[string, Child][]} rows those without a value are omitted */
export const facts = rows =>
  make("dl", "facts", ...rows.map(([name, value]) => value && make("div", "", make("dt", "", name), make("dd", "", value))));

/** A heading, and the class of its column: `number` aligns it right, and `wide` hides it on a phone. @typedef {string | [string, string]} Column */

/** A cell after the last column gets a line of its own below its row. @param {Column[]} columns @param {Child[][]} rows */
export function table(columns, rows) {
  const heads = columns.map(column => (typeof column === "string" ? [column, ""] : column));
  const row = (/** @type {Child[]} */ cells) => [
    make("tr", "", ...heads.map(([, className], index) => make("td", className, cells[index]))),
    cells[heads.length] && make("tr", "below", make("td", ""), make("td", { colSpan: heads.length - 1 }, cells[heads.length])),
  ];
  const head = make("tr", "", ...heads.map(([title, className]) => make("th", className, title)));
  return make("table", "", make("thead", "", head), make("tbody", "", ...rows.flatMap(row)));
}

/** @param {string} text @param {() => void} onclick @param {Partial<HTMLButtonElement>} more */
export const button = (text, onclick, more = {}) => make("button", { type: "button", onclick, ...more }, text);

/** @param {string} place @param {Action} action */
export const actionButton = (place, { label, act, kind, hint }) =>
  make(
    "button",
    { type: "button", id: `${place}-${label.replace(/\W/g, "")}`, className: kind ?? "", onclick: act },
    label,
    hint && make("small", "", ` ${hint}`),
  );

/** @param {string} id @param {string} title @param {Action[]} actions */
export const menu = (id, title, actions) =>
  actions.length > 0 &&
  make(
    "details",
    { id, className: "menu" },
    make("summary", "", title, icon("down")),
    make("div", "", ...actions.map(action => actionButton(id, { ...action, kind: undefined }))),
  );

/** Closes the open menu, unless `event` is a click on its title. @param {Event} event */
export function closeMenus({ type, target }) {
  for (const open of document.querySelectorAll(".menu[open]")) {
    const title = open.querySelector("summary");
    if (type === "click" && title?.contains(/** @type {Node} */ (target))) continue;
    if (open.contains(document.activeElement)) title?.focus();
    open.removeAttribute("open");
  }
}

/** A bar of consecutive parts, whose numbers must also appear as text. @param {[string, number][]} parts classes and values @param {number} total */
export function bar(parts, total) {
  let start = 0;
  const rectangles = parts.map(([className, value]) => {
    const [x, width] = [start, (100 * value) / (total || 1)];
    start += width;
    return shape("rect", { class: className, x: `${x}%`, width: `${width}%`, height: "100%" });
  });
  return shape("svg", { class: "bar", "aria-hidden": "true" }, ...rectangles);
}

/** The page that each paged list shows. @type {Map<string, number>} */
const pages = new Map();

/** @param {string} id */
export const firstPage = id => void pages.delete(id);

/**
 * Returns the items on a list's current page, and the controls that turn it.
 * @template T @param {string} id @param {T[]} items @param {number} perPage @returns {[T[], Child]}
 */
export function paged(id, items, perPage) {
  const last = Math.max(0, Math.ceil(items.length / perPage) - 1);
  const page = Math.min(pages.get(id) ?? 0, last);
  const shown = items.slice(page * perPage, (page + 1) * perPage);
  const turn = (/** @type {"left" | "right"} */ side, /** @type {string} */ ariaLabel, /** @type {number} */ to) => {
    const isOutside = to < 0 || to > last;
    const onclick = () => isOutside || (pages.set(id, to), redraw());
    // A disabled button would lose the focus on the last page.
    return make(
      "button",
      { type: "button", id: `${id}-${side}`, className: "plain", ariaLabel, ariaDisabled: `${isOutside}`, onclick },
      icon(side),
    );
  };
  const range = `${page * perPage + 1}–${page * perPage + shown.length} of ${items.length.toLocaleString()}`;
  return [shown, last > 0 && make("div", "pager", range, turn("left", "Previous page", page - 1), turn("right", "Next page", page + 1))];
}
