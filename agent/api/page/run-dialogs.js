// The dialogs that start and cancel runs. Each shows the agent's dry run, and then sends the same request.

import { ask } from "./agent.js";
import { confirmation, sheet, show, warnings, work } from "./dialog.js";
import { make } from "./dom.js";
import { field } from "./form.js";
import { count, names, time } from "./format.js";
import { siteName } from "./known.js";
import { goalNoun, planTable } from "./run-table.js";
import { alert, button, refused, sentence } from "./widgets.js";

/** @import {RunReport, RunStart, RunStatus, SitePeer} from "Api" */
/** @import {Known} from "./known.js" */
/** @typedef {{title: string, verb: string, says: string, request: RunStart}} Offer */

/** @param {Offer} offer */
function start(offer) {
  const { title, verb, says, request } = offer;
  const again = () => start(offer);
  work(
    title,
    "Checking the plan…",
    async () => {
      /** @type {RunStatus} */
      const plan = await ask("site/runs", "POST", { ...request, dry_run: true });
      const act = (/** @type {string?} */ name) =>
        work(
          title,
          "Starting…",
          async () => {
            /** @type {RunStatus} */
            const run = await ask("site/runs", "POST", { ...request, name });
            // The overview follows a run that changes where VMs run, and then offers the next step.
            location.hash = run.goal === "drill" ? `#runs/${run.id}` : "#overview";
          },
          again,
        );
      const isBlocked = plan.blockers.length > 0;
      const canChooseTime = plan.goal === "failover" || plan.goal === "drill";
      return sheet(
        title,
        [
          ...plan.blockers.map(refused),
          make("p", "", says),
          canChooseTime &&
            make(
              "p",
              "",
              request.before
                ? `Each VM starts from its last point before ${time(request.before)}. `
                : "Each VM starts from its newest point. ",
              button("Choose a time…", () => chooseTime(offer), { className: "link inline" }),
            ),
          warnings(plan.warnings),
          ...planTable(plan),
          !isBlocked && make("p", "", sentence(plan.summary)),
        ],
        ...(isBlocked ? [button("Check again", again)] : confirmation(verb, plan.confirm_with, act)),
      );
    },
    request.before ? () => chooseTime(offer) : again,
  );
}

/** @param {Offer} offer */
function chooseTime(offer) {
  const local = (/** @type {Date} */ date) => new Date(date.getTime() - 60_000 * date.getTimezoneOffset()).toISOString().slice(0, 19);
  const value = local(new Date(offer.request.before ?? Date.now()));
  const input = make("input", { id: "before", type: "datetime-local", step: "1", required: true, value });
  const next = () =>
    input.reportValidity() && start({ ...offer, request: { ...offer.request, before: new Date(input.value).toISOString() } });
  const says = "After an attack or a bad update, choose a time before the damage. A VM's timeline shows when its data changed.";
  const zone = `In your time zone, ${Intl.DateTimeFormat().resolvedOptions().timeZone}`;
  show(
    sheet(
      offer.title,
      [make("p", "", says), field("Use the last point before", input, zone)],
      button("Show plan", next, { type: "submit", className: "primary" }),
    ),
  );
}

/** @param {SitePeer} peer @param {string[]} [vms] the UUIDs of a selection */
export const drill = (peer, vms) =>
  start({
    title: `Run a drill of ${peer.cluster}`,
    verb: "Run drill",
    says: "Test copies of the VMs boot here on an isolated network, and are then removed. Production and replication continue.",
    request: { goal: "drill", peer: peer.cap, vms },
  });

/** @param {SitePeer} peer @param {string[]} [vms] @returns {Offer} */
const failoverOffer = (peer, vms) => ({
  title: `Fail over from ${peer.cluster}`,
  verb: "Fail over",
  says: `The VMs start at this site in boot order. Changes that ${peer.cluster} has not replicated are missing from them.`,
  request: { goal: "failover", site: peer.cap, vms },
});

/** @param {SitePeer} peer @param {string[]} [vms] */
export const failOver = (peer, vms) => start(failoverOffer(peer, vms));

/** @param {SitePeer} peer */
export const failOverToTime = peer => chooseTime(failoverOffer(peer));

/** @param {Known} known @param {SitePeer} peer @param {string[]} [vms] */
export const move = ({ cluster }, peer, vms) =>
  start({
    title: `Planned move to ${peer.cluster}`,
    verb: "Move",
    says: `The VMs shut down here and start at ${peer.cluster} without data loss. They then replicate back to this site.`,
    request: { goal: "failover", site: cluster.cap, peer: peer.cap, vms },
  });

/** @param {SitePeer} peer */
export const failBack = peer =>
  start({
    title: "Fail back",
    verb: "Fail back",
    says: "The VMs keep running while their changes are copied to their home site. Each then restarts there once, and is protected again.",
    request: { goal: "failback", peer: peer.cap },
  });

/** @param {Known} known @param {Pick<RunStatus, "goal" | "id">} run */
export function cancel(known, run) {
  const title = `Cancel the ${goalNoun(run)}`;
  const path = `site/runs/${run.id}/cancel`;
  const again = () => cancel(known, run);
  work(title, "Checking the plan…", async () => {
    /** @type {RunStatus} */
    const plan = await ask(path, "POST", { dry_run: true });
    const act = (/** @type {string?} */ name) => work(title, "Cancelling…", async () => void (await ask(path, "POST", { name })), again);
    const vms = plan.vms.filter(vm => vm.result !== "left_out").map(vm => vm.name);
    const effect = `The VMs stop at ${siteName(known, plan.to)}, and ${siteName(known, plan.from)} may run them again`;
    return sheet(
      title,
      [
        ...plan.blockers.map(refused),
        plan.goal === "failover" && alert("info", effect),
        plan.warnings.length === 0 && make("p", "", `This affects ${count(vms.length)}: ${names(vms)}.`),
        warnings(plan.warnings),
      ],
      ...(plan.blockers.length > 0 ? [button("Check again", again)] : confirmation(title, plan.confirm_with, act)),
    );
  });
}

/** @param {Pick<RunStatus, "goal" | "id">} run */
export const downloadReport = run =>
  work("Download report", "Generating…", async () => {
    /** @type {RunReport} */
    const { html } = await ask(`site/runs/${run.id}/report`);
    make("a", { href: URL.createObjectURL(new Blob([html], { type: "text/html" })), download: `${run.goal}-${run.id}.html` }).click();
  });
