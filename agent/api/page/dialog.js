// The one dialog of the page.

import { choice, make, part, refused } from "./elements.js";

/** @import {Child} from "./elements.js" */

const dialog = /** @type {HTMLDialogElement} */ (part("dialog"));
/** Counts what the dialog has shown: a late answer must not replace something newer. */
let shown = 0;

export const close = () => dialog.close();

/** @param {string} title @param {Child[]} content @param {Child[]} buttons */
export const view = (title, content, ...buttons) =>
  make(
    "form",
    { onsubmit: event => event.preventDefault() },
    make("h2", { id: "dialog-title", tabIndex: -1 }, title),
    ...content,
    make("div", { className: "buttons" }, ...buttons, choice("Close", close)),
  );

/**
 * Shows `doing` until `task` has the next view, or closes the dialog if it has none.
 * @param {string} name @param {string} doing @param {() => Promise<HTMLElement | void>} task @param {Child} [again] offered if it fails
 */
export async function work(name, doing, task, again) {
  const turn = ++shown;
  const show = (/** @type {HTMLElement} */ content) => {
    dialog.replaceChildren(content);
    part("dialog-title").focus();
  };
  if (!dialog.open) dialog.showModal();
  show(view(`${name}: ${doing}`, []));
  const result = await task().catch(refusal => view(`${name}: not completed`, [refused(refusal)], again));
  if (turn !== shown) return;
  if (result) show(result);
  else close();
}

/**
 * The button that does it, and the field for the name that must be typed first, if there is one.
 * @param {string} label @param {string | null} name @param {string} prompt @param {(typed: string | null) => void} act
 */
export function confirmation(label, name, prompt, act) {
  const go = make("button", { className: name ? "danger" : "main", disabled: Boolean(name) }, label);
  const input = make("input", { autocomplete: "off", autocapitalize: "off", spellcheck: false });
  input.oninput = () => void (go.disabled = input.value.trim() !== name);
  go.onclick = event => {
    event.preventDefault();
    act(name && input.value.trim());
  };
  return { go, field: name && make("p", {}, make("label", {}, prompt, input)) };
}
