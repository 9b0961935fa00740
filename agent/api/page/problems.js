// The root causes of the site's problems. Where a button does what a remedy says, the button replaces the command.

import { make } from "./dom.js";
import { clock, count } from "./format.js";
import { actionOf, headlines } from "./situation.js";
import { trouble } from "./store.js";
import { actionButton, advice, card, empty, named, paged, pending, sentence, status, vmLink } from "./widgets.js";

/** @import {Known} from "./known.js" */

/** @param {Known} known */
export function problemsCard(known) {
  const { doctor, doctorFault, vms } = known;
  if (trouble()) return card("problems", "Open problems", [], empty(status("unknown", "Unknown")));
  if (!doctor) return card("problems", "Open problems", [], pending(doctorFault));
  const { length } = doctor.summary;
  const [shown, pager] = paged("problems", doctor.summary, 4);
  const items = shown.map((problem, index) => {
    const action = actionOf(known, problem.action, problem);
    const vm = problem.vms?.length === 1 && vms.find(({ uuid, name }) => uuid === problem.vms?.[0] && name === problem.about);
    const tone = problem.level === "critical" ? "critical" : "warning";
    const subject = make("strong", "", vm ? vmLink(vm, `problem-${index}`) : named(problem.about));
    return make(
      "li",
      "",
      status(tone, make("span", "unseen", `${tone}: `), subject, ": ", sentence(problem.message)),
      make("p", "faint", action ? actionButton(`problem-${index}`, action) : advice(problem.remedy)),
    );
  });
  const isCalm = headlines(known).every(({ tone }) => ["good", "idle", "info"].includes(tone));
  const passed = isCalm ? status("good", "No problems") : status("idle", "Nothing besides the headline above");
  return card(
    "problems",
    length > 0 ? `Open problems (${length.toLocaleString()})` : "Open problems",
    [pager],
    length > 0 ? make("ul", "list", ...items) : empty(passed, make("small", "", `${count(doctor.checks, "check")} at ${clock(doctor.at)}`)),
  );
}
