// The overview: the verdict, four statistics, the sites, and what has gone wrong or happened lately.

import { ask } from "./agent.js";
import { sitesCard } from "./diagram.js";
import { make } from "./dom.js";
import { ago, clock, count, isolate, size, span } from "./format.js";
import { icon } from "./icons.js";
import { hopsOf, runs } from "./known.js";
import { problemsCard } from "./problems.js";
import { outcome } from "./run-table.js";
import { NO_RUNS, runItem } from "./runs.js";
import { freeBytes } from "./storage.js";
import { redraw, trouble, want } from "./store.js";
import { heroes } from "./verdict.js";
import { rpoText, sparkline, stateOf } from "./vm-state.js";
import { button, card, empty, faint, named, paged, pending, sentence, status, table, vmLink } from "./widgets.js";

/** @import {EventList, Figure, NodeStatus} from "Api" */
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

/** @param {Icon} symbol @param {string} title @param {string} href @param {Figure} figure */
const figureTile = (symbol, title, href, { value, at, detail }) =>
  trouble() ? tile(symbol, title, href, "Unknown") : tile(symbol, title, href, at ? ago(at) : value, named(detail));

/** @param {Known} known */
function drillTile({ site }) {
  const [drill] = site.peers.flatMap(peer => peer.drill ?? []).sort((a, b) => b.begun_at.localeCompare(a.begun_at));
  if (!drill) return figureTile("drill", "Last drill", site.tallies.proof.at ? "#vms" : "#runs", site.tallies.proof);
  const [tone, words] = outcome(drill);
  const took = drill.recovery_seconds === null || tone !== "good" ? "" : ` in ${span(drill.recovery_seconds)}`;
  return tile("drill", "Last drill", `#runs/${drill.id}`, status(tone, words), `${ago(drill.begun_at)} · ${drill.tally}${took}`);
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
  const rows = [...known.vms].sort((a, b) => (b.condition.rpo_seconds ?? -1) - (a.condition.rpo_seconds ?? -1)).slice(0, ROWS);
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
  const frame = card.bind(null, "events", "Events");
  if (!showsEvents) return frame([toggle]);
  const { value: list, fault } = want("events", 10, () => /** @type {Promise<EventList>} */ (ask("events/history?limit=100")));
  const [shown, pager] = paged("events", [...(list?.events ?? [])].reverse(), 20);
  const items = shown.map(({ at, severity, message, vm: uuid, recorded_by: host }) => {
    const vm = vms.find(one => one.uuid === uuid);
    const text = sentence(`${host}: ${vm ? message.split(vm.uuid).join(isolate(vm.name)) : message}`);
    return make("li", "", faint(clock(at)), severity === "info" ? text : status(severity, make("span", "unseen", `${severity}: `), text));
  });
  if (!list) return frame([pager, toggle], pending(fault));
  const missing = list.missing.map(({ node, reason }) => make("p", "", status("warning", `Events of ${node} are missing: ${reason}`)));
  return frame([pager, toggle], ...missing, items.length > 0 ? make("ul", "log", ...items) : empty("No events"));
}

/** @param {Known} known */
export function overview(known) {
  const all = trouble() ? [] : known.site.headlines;
  // A headline that lists the VMs needs no second list, and an outage leaves room for nothing but the decision.
  const isOutage = all.some(headline => headline.is_outage);
  const listsVms = isOutage || all.some(headline => headline.shows_run);
  // Three sites in a row need the whole width.
  const isChain = hopsOf(known.vms).length > 0;
  const { vms, rpo } = known.site.tallies;
  const figures = [figureTile("vm", "Virtual machines", "#vms", vms), figureTile("clock", "Worst RPO", "#vms", rpo)];
  return [
    ...heroes(known),
    !isOutage && make("div", "tiles", ...figures, drillTile(known), spaceTile()),
    isChain && sitesCard(known),
    make(
      "div",
      isChain ? "columns even" : "columns",
      !isChain && sitesCard(known),
      problemsCard(known),
      !listsVms && known.vms.some(vm => vm.condition.is_replicated) && vmsCard(known),
      !listsVms && runsCard(),
    ),
    eventsCard(known),
  ];
}
