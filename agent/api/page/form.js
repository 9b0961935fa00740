// Forms within views. What the user has typed is kept as a draft until it is saved, so no update can clear it.

import { byId, make } from "./dom.js";
import { redraw, refresh } from "./store.js";
import { button, refused, status } from "./widgets.js";

/** @import {Refusal} from "./agent.js" */
/** @import {Child} from "./dom.js" */
/** A choice is a value and its text. @typedef {{type?: string, choices?: [string, string][], more?: Partial<HTMLInputElement>}} Kind */

/** @typedef {"saving" | "saved" | "unchanged" | {refusal: Refusal}} Outcome */
/** `bases` has the saved value at which each draft began. @typedef {{drafts: Map<string, string>, bases: Map<string, string>, outcome?: Outcome}} State */
/** @type {Map<string, State>} */
const states = new Map();

/** @param {[string, string][]} choices */
export const options = choices => choices.map(([value, text]) => make("option", { value }, text));

/** A control below its label. @param {string} title @param {HTMLElement} control @param {Child} [help] */
export const field = (title, control, help) =>
  make("div", "field", make("label", { htmlFor: control.id }, title), control, help && make("small", "", help));

/** Puts the labels of a form's fields in place of their keys. @param {string} id @param {Refusal} refusal @returns {Refusal} */
function labelled(id, refusal) {
  const labelOf = (key = "") => /** @type {HTMLInputElement?} */ (byId(`${id}-${key}`))?.labels?.[0]?.textContent;
  const title = labelOf(refusal.field?.split(/\W/)[0]);
  const text = refusal.message.replace(/^\w+: /, "").replace(/\w+_\w+/g, key => labelOf(key) || key);
  return title ? { ...refusal, message: `${title}: ${text}` } : refusal;
}

/**
 * @param {string} id
 * @param {(changes: Record<string, string>) => Promise<unknown>} save receives the changed values by key, and returns false if the user declines
 */
export function form(id, save) {
  /** @type {State} */
  const state = states.get(id) ?? { drafts: new Map(), bases: new Map() };
  states.set(id, state);
  const { drafts, bases, outcome } = state;
  /** The keys and values that someone has saved since their drafts began. @type {[string, string][]} */
  const overtaken = [];

  /** @param {string} key @param {string} saved @param {Kind} kind */
  function control(key, saved, { type = "text", choices, more } = {}) {
    // Once the agent reports the drafted value, the field follows the agent again.
    if (drafts.get(key) === saved) drafts.delete(key);
    if (!drafts.has(key)) bases.set(key, saved);
    if (bases.get(key) !== saved) overtaken.push([key, saved]);
    const value = drafts.get(key) ?? saved;
    const oninput = (/** @type {Event} */ { target }) => {
      const input = /** @type {HTMLInputElement} */ (target);
      drafts.set(key, type === "checkbox" ? `${input.checked}` : input.value);
      state.outcome = undefined;
      redraw();
    };
    const common = { id: `${id}-${key}`, oninput };
    if (choices) return make("select", { ...common, value, disabled: Boolean(more?.disabled) }, ...options(choices));
    return make("input", { ...common, type, ...(type === "checkbox" ? { checked: value === "true" } : { value }), ...more });
  }

  /** @param {Event} event */
  async function onsubmit(event) {
    event.preventDefault();
    if (state.outcome === "saving") return;
    const sent = [...drafts];
    state.outcome = sent.length > 0 ? "saving" : "unchanged";
    redraw();
    if (sent.length === 0) return;
    try {
      if (overtaken.length > 0) {
        const [key, value] = overtaken[0];
        bases.set(key, value);
        throw { field: key, message: `changed to “${value}” while you were editing it`, remedy: "save again to overwrite that change" };
      }
      const isSaved = (await save(Object.fromEntries(sent.map(([key, value]) => [key, value.trim()])))) !== false;
      for (const [key, value] of sent) if (isSaved && drafts.get(key) === value) drafts.delete(key);
      state.outcome = isSaved ? "saved" : undefined;
    } catch (refusal) {
      state.outcome = { refusal: labelled(id, /** @type {Refusal} */ (refusal)) };
    }
    refresh();
  }

  function result() {
    if (typeof outcome === "object") return refused(outcome.refusal);
    if (outcome) return { saving: "Saving…", saved: status("good", "Saved"), unchanged: "No changes to save" }[outcome];
    return drafts.size > 0 && status("info", "Unsaved changes");
  }

  const discard = () => (states.delete(id), redraw());
  /** @param {string} name the Save button's accessible name @param {Child[]} content */
  const element = (name, ...content) =>
    make(
      "form",
      { id, onsubmit },
      ...content,
      make(
        "div",
        "save",
        make("button", { id: `${id}-save`, className: drafts.size > 0 ? "primary" : "", ariaLabel: name }, "Save"),
        drafts.size > 0 && button("Discard", discard, { id: `${id}-discard`, className: "link" }),
        make("div", { role: "status" }, result()),
      ),
    );
  return { control, element };
}
