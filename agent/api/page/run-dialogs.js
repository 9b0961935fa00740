// The dialogs that start and cancel runs. Each shows the agent's dry run, and then sends the same request.

import { ask } from "./agent.js";
import { confirmation, runsNowhere, sheet, show, warnings, work } from "./dialog.js";
import { make } from "./dom.js";
import { field, options } from "./form.js";
import { count, names, time } from "./format.js";
import { siteName } from "./known.js";
import { cancelLabel, goalNoun, lines, planTable, takingPart } from "./run-table.js";
import { alert, button, refused, sentence } from "./widgets.js";

/** @import {MonthReport, RunReport, RunRequest, RunStatus, SitePeer} from "Api" */
/** @import {Known} from "./known.js" */
/** @typedef {{title: string, verb: string, says: string, effect?: (vms: string) => string, danger?: string, request: RunRequest}} Offer */

/** @param {RunStatus} plan */
const selection = plan =>
  takingPart(plan)
    .map(vm => vm.uuid)
    .sort()
    .join();

/** @param {Offer} offer @param {boolean} hasChanged whether a plan with other VMs was just confirmed */
function start(offer, hasChanged = false) {
  const { title, verb, says, effect, danger, request } = offer;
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
            // The dialog may have been open for long, and a confirmation covers only the VMs that it showed.
            if (selection(await ask("site/runs", "POST", { ...request, dry_run: true })) !== selection(plan)) return start(offer, true);
            /** @type {RunStatus} */
            const run = await ask("site/runs", "POST", { ...request, name });
            // The overview follows a run that changes where VMs run, and then offers the next step.
            location.hash = run.goal === "drill" ? `#runs/${run.id}` : "#overview";
          },
          again,
        );
      const isBlocked = plan.blockers.length > 0;
      const canChooseTime = plan.goal === "failover" || plan.goal === "drill";
      const vms = count(plan.counts.total);
      return sheet(
        `${title}: ${vms}`,
        [
          hasChanged && alert("warning", "Nothing was started", make("p", "", "The plan now has other VMs. Check it, and confirm again.")),
          ...plan.blockers.map(refused),
          ...lines(plan.outline?.first),
          danger && warnings(plan.warnings, "critical", danger),
          make("p", "", says),
          !isBlocked && make("p", "", sentence(plan.summary)),
          canChooseTime &&
            make(
              "p",
              "",
              request.before
                ? `Each VM starts from its last point before ${time(request.before)}. `
                : "Each VM starts from its newest point. ",
              button("Choose a time…", () => chooseTime(offer), { className: "link inline" }),
            ),
          !danger && warnings(plan.warnings),
          ...planTable(plan),
        ],
        ...(isBlocked ? [button("Check again", again)] : confirmation(verb, plan.confirm_with, act, effect?.(vms))),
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
  effect: vms => `start ${vms} here without the latest changes at ${peer.cluster}`,
  request: { goal: "failover", site: peer.cap, vms },
});

/** @param {SitePeer} peer @param {string[]} [vms] */
export const failOver = (peer, vms) => start(failoverOffer(peer, vms));

/** @param {SitePeer} peer */
export const failOverToTime = peer => chooseTime(failoverOffer(peer));

/** @param {Known} known @param {SitePeer} peer @param {string[]} [vms] */
export const move = ({ cluster }, peer, vms) =>
  start({
    title: `Planned failover to ${peer.cluster}`,
    verb: "Start planned failover",
    effect: vms => `shut down ${vms} here for a restart at ${peer.cluster}`,
    says: `The VMs shut down here and start at ${peer.cluster} without data loss. They then replicate back to this site.`,
    request: { goal: "failover", site: cluster.cap, peer: peer.cap, vms },
  });

/** @param {SitePeer} peer */
export const failBack = peer =>
  start({
    title: "Fail back",
    verb: "Fail back",
    // VMs that already replicate to their home site have no old copy there.
    ...(peer.next?.need === "optional"
      ? { says: "Each VM restarts once at its home site. No data is lost.", effect: vms => `restart ${vms} at the home site` }
      : {
          danger: "A failback cannot be undone",
          says: "The version that has run since the failover is kept, and replaces the old copy at the home site. The VMs keep running while it is copied, and then restart there once.",
          effect: vms => `overwrite the old copies of ${vms} at the home site`,
        }),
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
    const vms = takingPart(plan).map(vm => vm.name);
    const [from, to] = [plan.from, plan.to].map(cap => siteName(known, cap));
    const isFailover = plan.goal === "failover";
    const isOutage = known.site.peers.some(peer => peer.cap === plan.from && peer.silent_since);
    const danger = isOutage
      ? runsNowhere(count(vms.length), from)
      : alert(
          "warning",
          `The VMs stop at ${to}`,
          make("p", "", `Nothing starts them at ${from}: start its old copies there yourself. They lack the changes made at ${to}.`),
        );
    const effect = isFailover ? `stop ${count(vms.length)} at ${to} and set aside the changes made since the failover` : undefined;
    return sheet(
      title,
      [
        ...plan.blockers.map(refused),
        isFailover && danger,
        plan.warnings.length === 0 && make("p", "", `This affects ${count(vms.length)}: ${names(vms)}.`),
        warnings(plan.warnings),
      ],
      ...(plan.blockers.length > 0 ? [button("Check again", again)] : confirmation(cancelLabel(run), plan.confirm_with, act, effect)),
    );
  });
}

/** @param {string} name @param {string} html */
const saveHtml = (name, html) =>
  make("a", { href: URL.createObjectURL(new Blob([html], { type: "text/html" })), download: `${name}.html` }).click();

/** @param {Pick<RunStatus, "goal" | "id">} run */
export const downloadReport = run =>
  work("Download report", "Generating…", async () => {
    /** @type {RunReport} */
    const { html } = await ask(`site/runs/${run.id}/report`);
    saveHtml(`${run.goal}-${run.id}`, html);
  });

/** The months for which the hosts keep records, including the current one. */
const REPORT_MONTHS = 14;

/** Asks for a site, a month and a target, and downloads their report. @param {SitePeer[]} peers */
export function monthlyReport(peers) {
  const [title, now] = ["Monthly report", new Date()];
  const monthsAgo = (/** @type {number} */ back) => new Date(Date.UTC(now.getFullYear(), now.getMonth() - back)).toISOString().slice(0, 7);
  const months = Array.from({ length: REPORT_MONTHS }, (_, back) => make("option", { value: monthsAgo(back) }, monthsAgo(back)));
  const peer = make("select", { id: "report-peer" }, ...options(peers.map(({ cap, cluster }) => [cap, cluster])));
  const month = make("select", { id: "report-month" }, ...months);
  const rpo = make("input", { id: "report-rpo", type: "number", min: "1" });
  const download = async () => {
    const target = rpo.value && `&rpo_seconds=${60 * Number(rpo.value)}`;
    /** @type {MonthReport} */
    const report = await ask(`site/report?month=${month.value}&peer=${peer.value}${target}`);
    saveHtml(`${report.peer}-${report.month}`, report.html);
  };
  const next = () => rpo.reportValidity() && work(title, "Generating…", download, () => show(content));
  const fields = [
    peers.length > 1 && field("Site", peer),
    field("Month", month),
    field("RPO target in minutes", rpo, "By default 15, or 30 if a VM replicates every 15 minutes"),
  ];
  /** @type {HTMLElement} */
  const content = sheet(title, fields, button("Download", next, { type: "submit", className: "primary" }));
  show(content);
}
