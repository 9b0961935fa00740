// The settings, each with who changed it last. The agent judges the values, as it does for the command line.

import { ask } from "./agent.js";
import { make, part, refused, sign, time } from "./elements.js";

/** @param {string} key @param {unknown} value @param {any} last the revision that changed it last */
function form(key, value, last) {
  const input = make("input", { id: `setting-${key}`, value: String(value ?? "") });
  const outcome = make("div", { role: "status" }, last && make("small", {}, `set by ${last.who}, ${time(last.when)}`));
  const onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    const saved = ask("settings", "PATCH", { settings: { [key]: input.value.trim() || null } });
    outcome.replaceChildren(await saved.then(() => sign("good", "Saved"), refused));
  };
  return make("form", { onsubmit }, make("label", { htmlFor: input.id }, key), input, make("button", { ariaLabel: `Save ${key}` }, "Save"), outcome);
}

export async function drawSettings() {
  try {
    /** @type {[any, {revision: number, changes: any[]}[]]} */
    const [{ settings }, history] = await Promise.all([ask("settings"), ask("settings/history")]);
    history.sort((a, b) => b.revision - a.revision);
    const last = (/** @type {string} */ key) => history.find(({ changes }) => changes.some(change => change.key === key));
    const forms = Object.entries(settings).map(([key, value]) => form(key, value, last(key)));
    part("settings").replaceChildren(make("p", {}, "A change holds on every node. An empty value is the default."), ...forms);
  } catch (refusal) {
    part("settings").replaceChildren(refused(refusal));
  }
}
