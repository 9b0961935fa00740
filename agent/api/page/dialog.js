// The page's one dialog, which shows a plan, asks for confirmation, and reports the result.

import { byId, make } from "./dom.js";
import { uncapital } from "./format.js";
import { icon } from "./icons.js";
import { refresh } from "./store.js";
import { alert, button, command, named, refused, sentence, status } from "./widgets.js";

/** @import {Child} from "./dom.js" */
/** @import {Action, Tone} from "./widgets.js" */

const dialog = /** @type {HTMLDialogElement} */ (byId("dialog"));
/** Counts the dialog's contents, so that a late answer cannot replace newer content. */
let turn = 0;

export const close = () => dialog.close();

/** Builds the dialog's content. @param {string} title @param {Child[]} content @param {Child[]} buttons */
export const sheet = (title, content, ...buttons) =>
  make(
    "form",
    { onsubmit: event => event.preventDefault() },
    make("h2", { id: "dialog-title", tabIndex: -1 }, title),
    make("div", { className: "dialog-body", tabIndex: 0 }, ...content),
    make("div", "dialog-foot", ...buttons, button("Close", close, { className: "link" })),
  );

/** @param {HTMLElement} content */
export function show(content) {
  turn++;
  dialog.replaceChildren(content);
  if (!dialog.open) dialog.showModal();
  // The focus starts on the title, so that a stray Enter confirms nothing.
  byId("dialog-title").focus();
}

/**
 * Shows `doing` until `task` returns the next content, or closes the dialog if it returns none.
 * @param {string} title @param {string} doing @param {() => Promise<HTMLElement | void>} task
 * @param {() => void} [back] offered if the task fails
 */
export async function work(title, doing, task, back) {
  show(sheet(title, [make("p", "empty", icon("busy"), ` ${doing}`)]));
  const mine = turn;
  let hasFailed = false;
  const result = await task().catch(refusal => {
    hasFailed = true;
    return sheet(title, [refused(refusal)], back && button("Back", back));
  });
  refresh();
  // A failure reopens a dialog that was closed meanwhile, because nothing else would report it.
  if (mine !== turn || !(dialog.open || hasFailed)) return;
  if (result) show(result);
  else close();
}

/**
 * Returns the field in which `name` must be typed, if any, and the button that then acts.
 * @param {string} label @param {string | null} name @param {(typed: string | null) => void} act
 * @param {string} effect completes "To …", because opposite actions ask for the same name @returns {Child[]}
 */
export function confirmation(label, name, act, effect = uncapital(label)) {
  const go = make("button", { className: name ? "danger" : "primary", disabled: Boolean(name) }, label);
  const input = make("input", { autocomplete: "off", autocapitalize: "off", spellcheck: false, dir: "auto" });
  input.oninput = () => void (go.disabled = input.value.trim() !== name?.trim());
  go.onclick = event => {
    event.preventDefault();
    act(name);
  };
  return [name && make("label", "confirm", make("span", "", `To ${effect}, type `, make("strong", "", named(name))), input), go];
}

/** @param {string[]} all @param {Tone} tone */
export const warnings = (all, tone = "warning", title = "Before you continue") =>
  all.length > 0 && alert(tone, title, make("ul", "bullets", ...all.map(text => make("li", "", sentence(text)))));

/** The danger of cancelling a failover during an outage. @param {string} what the VMs @param {string} site the unreachable site */
export const runsNowhere = (what, site) =>
  alert(
    "critical",
    `As far as this site knows, ${what} will then run nowhere`,
    make(
      "p",
      "",
      `${site} is unreachable, and cancelling starts nothing there. Cancel only if you know that ${site} is running, or to fail over again.`,
    ),
    make(
      "p",
      "",
      `Changes made here since the failover never reach ${site}. They remain only in a branch (a saved version of the disks) here.`,
    ),
  );

/** An action of another site, whose button only gives instructions. @param {string} verb @param {string} site @param {string} why @param {string} line @returns {Action} */
export const howTo = (verb, site, why, line) => ({
  label: `How to ${verb}`,
  hint: `at ${site}…`,
  act: () => elsewhere(verb, site, why, line),
});

/** Explains that an action belongs to another site. @param {string} verb @param {string} site @param {string} why @param {string} line */
export const elsewhere = (verb, site, why, line) =>
  show(
    sheet(`How to ${verb} at ${site}`, [
      alert("info", `Nothing was started. Do this at ${site}.`, make("p", "", why)),
      make("p", "", "Open Landfall at ", named(site), ", or run this on any of its hosts:"),
      make("p", "command", command(line)),
    ]),
  );

/**
 * Applies `change` to each VM in turn, and closes the dialog unless some fail or add to `notes`.
 * @template {{name: string}} Vm @param {string} title @param {Vm[]} vms @param {(vm: Vm) => Promise<unknown>} change
 * @param {Set<string>} notes
 */
export const forEachVm = (title, vms, change, notes = new Set()) =>
  work(title, "Working…", async () => {
    /** @type {Child[]} */
    const failures = [];
    for (const vm of vms)
      await change(vm).catch(refusal => failures.push(make("div", "", make("h3", "", named(vm.name)), refused(refusal))));
    const noted = warnings([...notes], "warning", "Still to do");
    if (failures.length > 0)
      return sheet(title, [make("p", "", status("warning", `${failures.length} of ${vms.length} failed.`)), ...failures, noted]);
    if (noted) return sheet(title, [noted]);
  });
