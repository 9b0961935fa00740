// Past and current drills, failovers, failbacks and restores, and the progress of the chosen one.

import { sheet, show } from "./dialog.js";
import { make } from "./dom.js";
import { clock, count, isolate, names, span, time } from "./format.js";
import { runs, siteName } from "./known.js";
import { cancel, downloadReport, monthlyReport } from "./run-dialogs.js";
import { cancelLabel, outcome, progressBar, progressTable } from "./run-table.js";
import { drillAction } from "./situation.js";
import { need, want } from "./store.js";
import { actionButton, button, card, empty, explained, facts, faint, label, named, paged, pending, status } from "./widgets.js";

/** @import {RunStatus, RunSummary, Screenshot} from "Api" */
/** @import {Refusal} from "./agent.js" */
/** @import {Known} from "./known.js" */

export const NO_RUNS = "No runs at this site yet. Drills are listed at the site that stores the replicas.";
const RUNS_PER_PAGE = 12;
const SCREENSHOTS_PER_PAGE = 12;

/** A VM's screen as a thumbnail, if there is one. @param {{uuid: string, name: string}} vm @param {number?} [run] by default the latest */
export function screenshot({ uuid, name }, run) {
  /** @type {Screenshot | undefined} */
  const shot = want(`vms/${uuid}/screenshot${run ? `?run=${run}` : ""}`, 60).value;
  if (!shot) return null;
  const image = () => make("img", { alt: `Screen of ${name}`, src: `data:image/png;base64,${shot.png}` });
  const enlarge = () => show(sheet(`Screen of ${isolate(name)}`, [image(), make("p", "faint", `Started ${time(shot.started_at)}`)]));
  const thumbnail = make("button", { type: "button", id: `shot-${uuid}`, onclick: enlarge }, image());
  return make("figure", "shot", thumbnail, make("figcaption", "", named(name), " ", faint(clock(shot.started_at))));
}

/** @param {RunStatus} run */
function screenshots(run) {
  const finished = run.goal === "drill" ? run.vms.filter(vm => vm.started_at && vm.result !== "pending") : [];
  const [shown, pager] = paged(`shots-${run.id}`, finished, SCREENSHOTS_PER_PAGE);
  const figures = shown.map(vm => screenshot(vm, run.id));
  return (
    (figures.some(Boolean) || pager) &&
    card(
      "shots",
      "Screenshots",
      [pager],
      figures.some(Boolean) ? make("div", "gallery", ...figures) : empty("These VMs have no screenshot."),
    )
  );
}

/** @param {Known} known @param {number} id */
function runCards(known, id) {
  /** @type {{value?: RunStatus, fault?: Refusal}} */
  const { value: run, fault } = need(`site/runs/${id}`, 2);
  if (!run) return [card("run", `Run ${id}`, [], pending(fault))];
  const tools = [
    run.state !== "running" && button("Download report", () => downloadReport(run), { id: "report" }),
    run.cancellable && button(`${cancelLabel(run)}…`, () => cancel(known, run), { id: "cancel" }),
  ];
  const downtime = run.downtime_seconds ?? null;
  const isTimed = run.state !== "cancelled" && (run.goal !== "drill" || run.counts.booted > 0);
  const isUnproven = run.counts.unproven > 0;
  const route = run.goal !== "restore" && `${siteName(known, run.from)} → ${siteName(known, run.to)}`;
  const summary = facts([
    ["Result", run.tally],
    ["Sites", route],
    ["Started", `${time(run.begun_at)} by ${isolate(run.by)}`],
    ["Points from before", run.before && time(run.before)],
    ["Restart at", !run.ended_at && run.start_at && time(run.start_at)],
    downtime !== null
      ? [isUnproven ? "Downtime until started" : "Downtime", span(downtime)]
      : [isUnproven ? "Time until started" : "Recovery time", isTimed && run.recovery_seconds !== null && span(run.recovery_seconds)],
  ]);
  const [tone, words] = outcome(run);
  const problem = run.fault && explained(tone === "warning" ? tone : "critical", run.fault);
  const title = make("span", "title", run.title, label(tone, words));
  return [
    card("run", title, tools, summary, problem, run.state === "running" && progressBar(run), ...progressTable(run, "run")),
    screenshots(run),
  ];
}

/** @param {RunSummary} run @param {boolean} isCurrent */
export function runItem(run, isCurrent) {
  const vms = run.vm_count > run.vm_names.length ? count(run.vm_count) : names(run.vm_names);
  const link = make(
    "a",
    { id: `run-${run.id}`, href: `#runs/${run.id}`, ariaCurrent: isCurrent ? "true" : null },
    make("strong", "", run.title),
    status(...outcome(run)),
    make("small", "", `${clock(run.begun_at)} · ${vms}`),
  );
  return make("li", { id: `item-${run.id}` }, link);
}

/** @param {Known} known @param {string} chosen the run's number, by default the latest */
export function runsView(known, chosen) {
  const { value: all, fault } = runs();
  const peers = known.site.peers.filter(peer => peer.received + peer.sent > 0);
  const start = peers.length === 1 && actionButton("runs", drillAction(known, peers[0]));
  const report = known.site.peers.length > 0 && button("Monthly report…", () => monthlyReport(known.site.peers), { id: "monthly-report" });
  if (!all) return [card("runs", "Runs", [], pending(fault))];
  const id = Number(chosen) || all[0]?.id;
  if (!id) return [card("runs", "Runs", [start, report], empty(NO_RUNS))];
  const [shown, pager] = paged("runs", all, RUNS_PER_PAGE);
  const list = card("runs", "Runs", [start, report], make("ul", "picker", ...shown.map(run => runItem(run, run.id === id))), pager);
  return [make("div", "split", list, make("div", "stack", ...runCards(known, id)))];
}
