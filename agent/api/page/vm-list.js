// The table of VMs. It is sorted and filtered in memory, and only the current page is drawn.

import { elsewhere, sheet, show } from "./dialog.js";
import { make } from "./dom.js";
import { options } from "./form.js";
import { clock, count, size, uncapital } from "./format.js";
import { icon } from "./icons.js";
import { hopsOf, isReplica, siteName, vmArgument } from "./known.js";
import { pause, protect, resume } from "./protect-dialogs.js";
import { drill, failOver, move } from "./run-dialogs.js";
import { adviceFor } from "./situation.js";
import { redraw, trouble } from "./store.js";
import { ageText, rpoText, sparkline, stateOf, urgency } from "./vm-state.js";
import { button, empty, faint, firstPage, paged, sentence, status, vmLink } from "./widgets.js";

/** @import {SitePeer, VmCondition, VmSummary} from "Api" */
/** @import {Child} from "./dom.js" */
/** @import {Known} from "./known.js" */

const ROWS_PER_PAGE = 50;
const collator = new Intl.Collator(undefined, { numeric: true });

/** Each column's title, class and sort key. @type {[string, string, (vm: VmSummary) => string | number][]} */
const COLUMNS = [
  ["Name", "", vm => vm.name],
  ["State", "", vm => urgency(vm.condition.badge)],
  ["RPO", "number", vm => vm.condition.rpo_seconds ?? Number.MAX_SAFE_INTEGER],
  ["Size", "number wide", vm => vm.bytes ?? 0],
  ["Host", "wide", vm => vm.host ?? ""],
  ["Boot order", "number wide", vm => vm.order ?? 10],
  ["Boot proven", "wide", vm => vm.proven_at ?? ""],
];
/** Shown only while a VM has a third site. @type {typeof COLUMNS[number]} */
const THIRD_SITE = ["Third site", "wide", vm => (vm.hops ? (vm.hops.far.age_seconds ?? Number.MAX_SAFE_INTEGER) : -1)];
/** Shown only while the VMs belong to several sites. @type {typeof COLUMNS[number]} */
const SITE = ["Site", "", vm => vm.site_name ?? ""];
/** @type {Record<string, [string, (vm: VmSummary) => boolean]>} */
const FILTERS = {
  all: ["All VMs", () => true],
  attention: ["Need attention", vm => vm.condition.needs_attention],
  unprotected: ["Without a replica", vm => vm.protection === "unprotected"],
  primary: ["Of this site", vm => vm.role === "primary"],
  replica: ["Replicas", vm => isReplica(vm)],
  failedOver: ["Failed over", vm => vm.condition.is_failed_over],
};

const view = { text: "", filter: "all", column: "Name", direction: 1 };
// A reload keeps the filter and the order.
Object.assign(view, JSON.parse(sessionStorage.getItem("vm-list") ?? "{}"));
/** The UUIDs of the selected VMs. @type {Set<string>} */
const selected = new Set();
/** Each VM's position when the table was last sorted. @type {Map<string, number>} */
let positions = new Map();

/** The VM's name, with its site if there are several. @param {VmSummary} vm */
const fullName = vm => (vm.site_name ? `${vm.site_name}/${vm.name}` : vm.name);

/** @param {Partial<typeof view>} change */
function arrange(change) {
  sessionStorage.setItem("vm-list", JSON.stringify(Object.assign(view, change)));
  positions.clear();
  firstPage("vms");
  redraw();
}

/** @param {Known} known */
function matching(known) {
  const text = view.text.trim().toLowerCase();
  const found = known.vms.filter(
    vm => (FILTERS[view.filter] ?? FILTERS.all)[1](vm) && `${fullName(vm)} ${vm.host ?? ""}`.toLowerCase().includes(text),
  );
  // Rows stay in place while the user is working in them.
  if (positions.size > 0 && document.querySelector("#vms tbody:is(:hover, :focus-within)")) {
    return found.sort((a, b) => (positions.get(a.uuid) ?? positions.size) - (positions.get(b.uuid) ?? positions.size));
  }
  const [, , keyOf] = [...COLUMNS, SITE, THIRD_SITE].find(([title]) => title === view.column) ?? COLUMNS[0];
  const keyed = found.map(vm => ({ vm, key: keyOf(vm) }));
  /** @type {(a: string | number, b: string | number) => number} */
  const compare = (a, b) => (typeof a === "string" ? collator.compare(a, `${b}`) : a - Number(b));
  keyed.sort((a, b) => view.direction * compare(a.key, b.key) || compare(a.vm.name, b.vm.name));
  positions = new Map(keyed.map(({ vm }, index) => [vm.uuid, index]));
  return keyed.map(({ vm }) => vm);
}

/** A run involves one other site, so the user chooses if the VMs have several. @param {Known} known @param {VmSummary[]} vms @param {(peer: SitePeer, uuids: string[]) => void} act */
function withPeer({ site }, vms, act) {
  const groups = site.peers.map(peer => ({ peer, uuids: vms.filter(vm => vm.connection_point === peer.cap).map(vm => vm.uuid) }));
  const used = groups.filter(({ uuids }) => uuids.length > 0);
  if (used.length === 1) return act(used[0].peer, used[0].uuids);
  const choices = used.map(({ peer, uuids }) => button(`${peer.cluster} (${count(uuids.length)})`, () => act(peer, uuids)));
  show(sheet("Choose a site", [make("p", "", "A run involves this site and one other.")], ...choices));
}

/** @param {Known} known @param {VmSummary[]} vms the selection */
function selectionButtons(known, vms) {
  const those = (/** @type {(condition: VmCondition) => boolean} */ isWanted) => vms.filter(vm => isWanted(vm.condition));
  const [replicas, primaries] = [those(({ here }) => here === "replica"), those(({ there }) => there === "replica")];
  const [unprotected, paused] = [those(({ actions }) => actions.includes("enable")), those(({ actions }) => actions.includes("resume"))];
  const replicating = those(condition => condition.can_pause);
  /** @type {(label: string, eligible: VmSummary[], act: (vms: VmSummary[]) => void, end?: string) => Child} */
  const action = (label, eligible, act, end = "…") => {
    const { length } = eligible;
    const part = length < vms.length ? `${length} of the` : length;
    return length > 0 && button(`${label} ${part} selected${end}`, () => act(eligible), { id: `selection-${label.replace(/ /g, "")}` });
  };
  /** @type {(label: string, here: (peer: SitePeer, uuids: string[]) => void, name: string) => Child} */
  const onReplicas = (label, here, name) => {
    if (replicas.length > 0 || primaries.length === 0) return action(label, replicas, chosen => withPeer(known, chosen, here));
    const there = (/** @type {SitePeer} */ peer, /** @type {string[]} */ uuids) => {
      const advice = adviceFor(known, peer).find(({ action, site, target }) => action === name && site === peer.cap && target !== site);
      const rest = known.vms.filter(vm => vm.condition.there === "replica" && vm.connection_point === peer.cap && !uuids.includes(vm.uuid));
      const except = rest.map(vm => ` --except ${vmArgument(known, vm)}`).join("");
      const why = `${peer.cluster} stores the replicas, so the VMs start there.`;
      if (advice) elsewhere(uncapital(label), peer.cluster, why, advice.command + except);
    };
    return action(
      `How to ${uncapital(label)}`,
      primaries,
      chosen => withPeer(known, chosen, there),
      ` at ${siteName(known, primaries[0].connection_point)}…`,
    );
  };
  return [
    action("Protect", unprotected, chosen => protect(known, chosen)),
    action("Pause replication of", replicating, pause),
    action("Resume replication of", paused, resume, ""),
    onReplicas("Drill", drill, "site_drill"),
    action("Planned failover of", primaries, chosen => withPeer(known, chosen, (peer, uuids) => move(known, peer, uuids))),
    onReplicas("Fail over", failOver, "site_failover"),
  ];
}

/** @param {string} id @param {string} ariaLabel @param {VmSummary[]} vms */
function checkbox(id, ariaLabel, vms) {
  const chosen = vms.filter(vm => selected.has(vm.uuid)).length;
  const checked = chosen > 0 && chosen === vms.length;
  const onchange = () => {
    for (const { uuid } of vms) selected[checked ? "delete" : "add"](uuid);
    redraw();
  };
  return make("input", { id, type: "checkbox", ariaLabel, checked, indeterminate: chosen > 0 && !checked, onchange });
}

/** @param {VmSummary[]} found @param {boolean} hasSites @param {boolean} hasThirdSite */
function head(found, hasSites, hasThirdSite) {
  const columns = [...(hasSites ? [SITE] : []), ...COLUMNS, ...(hasThirdSite ? [THIRD_SITE] : [])];
  const cells = columns.map(([title, className]) => {
    const isSorted = title === view.column;
    const onclick = () => arrange({ column: title, direction: isSorted ? -view.direction : 1 });
    const sort = make(
      "button",
      { type: "button", id: `sort-${title.replace(" ", "-")}`, onclick },
      title,
      isSorted && icon(view.direction > 0 ? "up" : "down"),
    );
    return make("th", { className, ariaSort: isSorted ? (view.direction > 0 ? "ascending" : "descending") : null }, sort);
  });
  const all = make("td", "narrow", checkbox("select-all", "Select all matching VMs", found));
  const lagAt = hasSites ? 4 : 3;
  return make("tr", "", all, ...cells.slice(0, lagAt), make("th", "wide", "Lag, up to 24 h"), ...cells.slice(lagAt));
}

/** @param {Known} known @param {VmSummary} vm */
function thirdSite(known, vm) {
  const [hops] = hopsOf([vm]);
  if (!hops || !vm.condition.hops) return "–";
  const { tone, label } = vm.condition.hops.second;
  const state = status(tone, `${siteName(known, hops.far.site)}: `, tone !== "good" && `${label}, `, ageText(hops.far));
  return make("div", "lines", state, hops.forwarding_error && make("small", "", sentence(hops.forwarding_error)));
}

/** @param {Known} known @param {VmSummary} vm @param {boolean} hasThirdSite */
const row = (known, vm, hasThirdSite) =>
  make(
    "tr",
    { id: `row-${vm.uuid}`, className: selected.has(vm.uuid) ? "selected" : "" },
    make("td", "narrow", checkbox(`select-${vm.uuid}`, `Select ${fullName(vm)}`, [vm])),
    Boolean(vm.site_name) && make("td", "", vm.site_name ?? ""),
    make("td", "", vmLink(vm, "open")),
    make("td", "", stateOf(vm), ...vm.condition.tags.map(tag => make("span", "tag", tag))),
    make("td", "number", rpoText(vm)),
    make("td", "wide", sparkline(vm)),
    make("td", "number wide", vm.bytes ? size(vm.bytes) : "–"),
    make("td", "wide", vm.host ?? "–", vm.host && isReplica(vm) && faint(" replica")),
    make("td", "number wide", `${vm.order ?? "–"}`),
    make("td", "wide", vm.proven_at ? clock(vm.proven_at) : faint("Not yet")),
    hasThirdSite && make("td", "wide", thirdSite(known, vm)),
  );

/** @param {Known} known */
export function vmList(known) {
  const found = matching(known);
  const [shown, pager] = paged("vms", found, ROWS_PER_PAGE);
  // An action never applies to a VM that the filter hides.
  const chosen = found.filter(vm => selected.has(vm.uuid));
  const valueOf = (/** @type {Event} */ { target }) => /** @type {HTMLInputElement} */ (target).value;
  const filters = options(Object.entries(FILTERS).map(([key, [title]]) => [key, title]));
  const hasTally = found.length === known.vms.length && !trouble();
  const total = hasTally ? `${count(found.length)} · ${known.site.tallies.vms.detail}` : count(found.length);
  const hasSites = known.vms.some(vm => vm.site_name);
  const filterLabel = hasSites ? "Filter by name, site or host" : "Filter by name or host";
  const toolbar = make(
    "div",
    "toolbar",
    make("input", {
      id: "filter",
      type: "search",
      ariaLabel: filterLabel,
      placeholder: filterLabel,
      value: view.text,
      oninput: event => arrange({ text: valueOf(event) }),
    }),
    make(
      "select",
      { id: "show", ariaLabel: "Show", value: view.filter, onchange: event => arrange({ filter: valueOf(event) }) },
      ...filters,
    ),
    make("span", "faint", chosen.length > 0 ? `${chosen.length.toLocaleString()} selected` : total),
    pager,
  );
  const hasThirdSite = hopsOf(known.vms).length > 0;
  const body = make("tbody", "", ...shown.map(vm => row(known, vm, hasThirdSite)));
  const rows = make("table", "dense", make("thead", "", head(found, hasSites, hasThirdSite)), body);
  const none = known.vms.length > 0 ? "No VM matches the filter." : "This site has no VMs and no replicas.";
  return [
    make(
      "section",
      { id: "vms", className: "card" },
      make("h2", "unseen", "Virtual machines"),
      toolbar,
      // The row is always there, so that selecting a VM does not move the table.
      make(
        "div",
        "selection buttons",
        ...(chosen.length > 0 ? selectionButtons(known, chosen) : [faint("Select VMs to protect, drill or fail over.")]),
      ),
      found.length > 0 ? rows : empty(none),
    ),
  ];
}
