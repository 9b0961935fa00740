// The overview: the verdict, four statistics, the sites, and what has gone wrong or happened lately.

import { recentEvents } from "./agent.js";
import { sitesCard } from "./diagram.js";
import { make } from "./dom.js";
import { ago, clock, count, isolate, size, span, sum } from "./format.js";
import { icon } from "./icons.js";
import { hopsOf, runs, siteName } from "./known.js";
import { problemsCard } from "./problems.js";
import { outcome } from "./run-table.js";
import { NO_RUNS, runItem } from "./runs.js";
import { freeBytes } from "./storage.js";
import { redraw, trouble, want } from "./store.js";
import { heroes } from "./verdict.js";
import { census, isReplicated, rpoOf, rpoText, sparkline, stateOf } from "./vm-state.js";
import { button, card, empty, faint, named, paged, pending, sentence, status, table, vmLink } from "./widgets.js";

/** @import {NodeStatus, VmSummary} from "Api" */
/** @import {Child} from "./dom.js" */
/** @import {Icon} from "./icons.js" */
/** @import {Known} from "./known.js" */

const ROWS = 5;
const RECENT_RUNS = 3;

let showsEvents = false;

/** @param {Icon} symbol @param {string} title @param {string} href @param {Child} value @param {Child[]} detail */
const tile = (symbol, title, href, value, ...detail) =>
  make(
    "a",
    { id: `tile-${symbol}`, className: "card tile", href },
    make("span", "faint", icon(symbol), title),
    make("strong", "", value),
    make("small", "", ...detail),
  );

/** @param {VmSummary[]} vms */
const byRpo = vms => [...vms].sort((a, b) => (rpoOf(b) ?? -1) - (rpoOf(a) ?? -1));

/** @param {Known} known */
function vmsTile({ vms, site }) {
  const missing = sum(site.peers.map(peer => peer.unprotected.length));
  const parts = [...census(vms), ...(missing > 0 ? [`${missing} at the other site without a replica`] : [])];
  return tile("vm", "Virtual machines", "#vms", (vms.length + missing).toLocaleString(), parts.join(", ") || "None yet");
}

/** @param {Known} known */
function rpoTile({ vms }) {
  const replicated = vms.filter(isReplicated);
  const [worst] = byRpo(replicated);
  const without = replicated.filter(vm => rpoOf(vm) === null).length;
  if (!worst) return tile("clock", "Worst RPO", "#vms", "–", "No VM replicates between the sites");
  if (trouble() || replicated.some(vm => vm.age_unknown)) return tile("clock", "Worst RPO", "#vms", "Unknown");
  const detail = without > 0 ? [`${count(without)} without a known recovery point`] : ["What VM “", named(worst.name), "” would lose now"];
  return tile("clock", "Worst RPO", "#vms", rpoText(worst), ...detail);
}

/** @param {Known} known */
function drillTile(known) {
  const [drill] = known.site.peers.flatMap(peer => peer.drill ?? []).sort((a, b) => b.begun_at.localeCompare(a.begun_at));
  if (drill) {
    const [tone, words] = outcome(drill);
    const took = drill.recovery_seconds === null || tone !== "good" ? "" : ` in ${span(drill.recovery_seconds)}`;
    return tile("drill", "Last drill", `#runs/${drill.id}`, status(tone, words), `${ago(drill.begun_at)} · ${drill.tally}${took}`);
  }
  // The site that runs the VMs learns only which of them have booted.
  const proven = known.vms.flatMap(vm => vm.proven_at ?? []).sort();
  const at = known.vms.find(vm => vm.phase === "sending")?.connection_point;
  if (proven.length === 0) {
    const isDrilledHere = known.site.peers.some(peer => peer.received > 0);
    const where = `Drills and their results are at ${at ? siteName(known, at) : "the replica site"}`;
    return isDrilledHere
      ? tile("drill", "Last drill", "#runs", "Never run", "A drill proves that the VMs boot")
      : tile("drill", "Last drill", "#runs", "No boot proven", where);
  }
  return tile(
    "drill",
    "Last drill",
    "#vms",
    ago(proven[proven.length - 1]),
    `${proven.length} of ${count(known.vms.length)} have booted in a drill`,
  );
}

function spaceTile() {
  /** @type {NodeStatus[]} */
  const nodes = want("nodes", 10).value ?? [];
  const hosts = nodes.flatMap(host => {
    const free = freeBytes(host);
    return free === null ? [] : { node: host.node, free };
  });
  const unknown = nodes.filter(host => host.role !== "witness").length - hosts.length;
  const [least] = hosts.sort((a, b) => a.free - b.free);
  const detail = !least
    ? "No host reports it now"
    : hosts.length > 1
      ? `On ${least.node}, the fullest of ${hosts.length} hosts`
      : `On ${least.node}`;
  return tile(
    "disk",
    "Free space",
    "#storage",
    least ? size(least.free) : "Unknown",
    detail,
    least && unknown > 0 && `; unknown on ${count(unknown, "host")}`,
  );
}

/** @param {Known} known */
function vmsCard(known) {
  const rows = byRpo(known.vms).slice(0, ROWS);
  return card(
    "riskiest",
    known.vms.length > ROWS ? "VMs with the highest RPO" : "Virtual machines",
    [make("a", { id: "all-vms", href: "#vms" }, "All VMs")],
    table(
      ["VM", "State", ["RPO", "number"], ["Lag, up to 24 h", "wide"]],
      rows.map(vm => [vmLink(vm, "top"), stateOf(vm), rpoText(vm), sparkline(vm)]),
    ),
  );
}

function runsCard() {
  const { value: all, fault } = runs();
  const items = all?.slice(0, RECENT_RUNS).map(run => runItem(run, false));
  const body = !items ? pending(fault) : items.length > 0 ? make("ul", "picker", ...items) : empty(NO_RUNS);
  return card("recent-runs", "Recent runs", [make("a", { id: "all-runs", href: "#runs" }, "All runs")], body);
}

/** @param {Known} known */
function eventsCard({ vms }) {
  const onclick = () => ((showsEvents = !showsEvents), redraw());
  const toggle = button(showsEvents ? "Hide" : "Show", onclick, {
    id: "events-toggle",
    className: "link inline",
    ariaExpanded: `${showsEvents}`,
  });
  const frame = card.bind(null, "events", "Events on this host");
  if (!showsEvents) return frame([toggle]);
  const { value: events, fault } = want("events", 5, () => recentEvents(100));
  const [shown, pager] = paged("events", events ?? [], 20);
  const items = shown.map(({ at, severity, message, vm: uuid }) => {
    const vm = vms.find(one => one.uuid === uuid);
    const text = sentence(vm ? message.split(vm.uuid).join(isolate(vm.name)) : message);
    return make("li", "", faint(clock(at)), severity === "info" ? text : status(severity, make("span", "unseen", `${severity}: `), text));
  });
  return frame([pager, toggle], !events ? pending(fault) : items.length > 0 ? make("ul", "log", ...items) : empty("No events"));
}

/** @param {Known} known */
export function overview(known) {
  const all = trouble() ? [] : known.site.headlines;
  // A headline that lists the VMs needs no second list, and an outage leaves room for nothing but the decision.
  const isOutage = all.some(headline => headline.is_outage);
  const listsVms = isOutage || all.some(headline => headline.shows_run);
  // Three sites in a row need the whole width.
  const isChain = hopsOf(known.vms).length > 0;
  return [
    ...heroes(known),
    !isOutage && make("div", "tiles", vmsTile(known), rpoTile(known), drillTile(known), spaceTile()),
    isChain && sitesCard(known),
    make(
      "div",
      isChain ? "columns even" : "columns",
      !isChain && sitesCard(known),
      problemsCard(known),
      !listsVms && known.vms.some(isReplicated) && vmsCard(known),
      !listsVms && runsCard(),
    ),
    eventsCard(known),
  ];
}
