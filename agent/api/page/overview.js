// What to do now, the sites, and the VMs.

import { ask } from "./agent.js";
import { work } from "./dialog.js";
import { clock, draw, machines, make, part, sentence, sign, size, span, time } from "./elements.js";
import { button } from "./failover.js";
import { card } from "./site.js";

/** @import {Child} from "./elements.js" */
/** @import {Finding, Known, SitePeer, Vm} from "./shapes.js" */

/** More rows than this are found by their name. */
const ROWS_MAX = 100;
/** @type {Record<string, string>} */
const TONES = { critical: "critical", down: "critical", warning: "warning", suspect: "warning", normal: "good", up: "good" };
/** The phases in which nothing is being replicated. @type {Record<string, string>} */
const APART = {
  unprotected: "Not protected",
  leaving: "Moving to the other site",
  left: "Handed over to the other site",
  branched: "At both sites (split brain)",
  failed_over: "Failed over, not protected",
  reversing: "Failed over, not protected",
  cancelling: "Cancelling failover",
  returning: "Not protected yet",
};

/** @param {Finding} finding */
const told = ({ level, about, message, remedy }) => [
  make("p", {}, sign(level, `${about}: `), ...sentence(message)),
  make("p", {}, ...sentence(remedy)),
];

/** Whether the card of a site speaks for its VMs. @param {SitePeer} peer */
const isTold = peer => Boolean(peer.silent_since) || (peer.run?.state === "running" && peer.run.goal !== "drill");

/** @param {Known} known */
export function drawNow({ doctor, vms, site, peers: paired = [] }) {
  if (!vms || !site) return draw("now", make("p", { className: "card" }, "The status is not available yet."));
  const unprotected = site.unprotected.filter(vm => !vm.is_exempt && !vm.fault).length;
  const peers = [...site.peers].sort((a, b) => Number(!a.silent_since) - Number(!b.silent_since));
  // The VMs of a site that is down or in a run have their findings from that.
  const busy = peers.filter(peer => isTold(peer) || peer.failed_over > 0);
  const covered = [
    ...busy.map(peer => peer.cap),
    ...vms.filter(vm => busy.some(peer => peer.cap === vm.connection_point)).map(vm => vm.name),
  ];
  // The last findings may be from before the site counted as silent.
  covered.push(...paired.filter(peer => peer.silent_since).flatMap(peer => peer.members.flatMap(member => member.fqdn ?? [])));
  const [first, ...more] =
    doctor?.causes.filter(({ about, line }) => !(line ? [line.from, line.to] : [about]).some(end => covered.includes(end))) ?? [];
  const cards = peers.map(peer => card(peer, vms, unprotected, site.readiness ?? [], site.host_loss));
  draw("spoken", cards[0]?.firstChild?.textContent, first && ` ${first.level}: ${first.about}, ${first.code.replaceAll("_", " ")}`);
  const alone =
    peers.length === 0 &&
    make("p", { className: "card idle" }, ...sentence("Run `landfall peer invite --authorize` to pair this site with another."));
  if (!first) return draw("now", alone, ...cards);
  const named = vms.filter(vm => vm.name === first.about);
  const acts = named.length === 1 && named[0].next?.need === "due" && named[0].next.site === "here";
  const others = make("ul", {}, ...more.slice(0, ROWS_MAX).map(one => make("li", {}, ...told(one))));
  draw(
    "now",
    alone,
    ...cards,
    make(
      "div",
      { id: "findings", className: `card ${first.level}` },
      ...told(first),
      make("p", {}, acts && button(named[0], "now", "main")),
      more.length > 0 && make("details", {}, make("summary", {}, `${more.length} more`), others),
    ),
  );
}

/** @param {Known} known */
export function drawSites({ cluster, peers = [], vms = [], doctor }) {
  if (!cluster) return;
  draw("site", `${cluster.cluster}, host ${cluster.node}`);
  document.title = `${cluster.cluster} – Landfall`;
  /** @param {string} title @param {string} cap @param {Node[]} nodes @param {Child[]} more */
  const site = (title, cap, nodes, ...more) =>
    make("div", { className: "card" }, make("h3", {}, title), make("small", {}, cap), make("ul", {}, ...nodes), ...more);
  const own = cluster.members.map(({ node, state, role }) => {
    const duty = node === cluster.owner ? " leader" : role === "witness" && " witness";
    return make("li", {}, `${node} `, sign(TONES[state] ?? "idle", state), make("small", {}, duty));
  });
  const others = peers.map(peer => {
    const nodes = peer.members.map(({ node, fqdn }) => {
      const misses = (/** @type {Finding} */ one) => one.code === "unreachable_control" && one.about === `${cluster.node} -> ${fqdn}`;
      const silent = peer.silent_since || doctor?.findings.some(misses);
      return make(
        "li",
        {},
        `${node} `,
        silent ? sign("critical", "unreachable") : doctor ? sign("good", "reachable") : sign("idle", "unknown"),
      );
    });
    const count = (/** @type {string} */ role) => machines(vms.filter(vm => vm.connection_point === peer.cap && vm.role === role).length);
    return site(
      peer.cluster,
      peer.cap,
      nodes,
      make("p", {}, `Sends ${count("replica")} here, receives ${count("primary")}`),
      make("small", {}, peer.silent_since ? `unreachable since ${time(peer.silent_since)}` : doctor && `checked ${time(doctor.at)}`),
    );
  });
  draw("sites", site(`${cluster.cluster} (this site)`, cluster.cap, own, !cluster.quorate && sign("critical", "no quorum")), ...others);
}

/** @param {Vm} vm */
export function loss({ phase, state, copy, health, recoverable_rpo_seconds: age, loss_if_died: dead, interval_seconds: seconds }) {
  if (phase && APART[phase]) return [APART[phase]];
  if (copy) {
    const left = copy.bytes_per_second ? `, about ${span((copy.total_bytes - copy.done_bytes) / copy.bytes_per_second)} left` : "";
    return [`${state === "resynchronizing" ? "Resyncing" : "Copying"}: ${size(copy.done_bytes)} of ${size(copy.total_bytes)}${left}`];
  }
  if (age === null) return ["No known recovery point"];
  if (dead) return [`Data at risk: ${span(dead.seconds)}`, make("small", {}, `${span(age)} if only the link is down`)];
  const interval = seconds ?? 300;
  const scale = { max: 6 * interval, low: 2 * interval, high: 5 * interval, optimum: 0, value: age, ariaHidden: "true" };
  return [`Data at risk: ${span(age)}`, health === "normal" && make("meter", scale)];
}

/** The field for a VM's order or port. @param {Vm} vm @param {"order" | "port"} key @param {string} place */
export function bootField(vm, key, place) {
  const [label, max] = key === "order" ? ["Order", "9"] : ["Port", "65535"];
  const onchange = (/** @type {Event} */ { target }) => {
    const input = /** @type {HTMLInputElement} */ (target);
    ask(`vms/${vm.uuid}/boot`, "PATCH", { [key]: Number(input.value) }).catch(refusal => {
      input.value = input.defaultValue;
      work(vm.name, "", () => Promise.reject(refusal));
    });
  };
  const id = `${place}-${key}-${vm.uuid}`;
  const input = make("input", {
    id,
    type: "number",
    min: "1",
    max,
    defaultValue: `${vm[key] ?? ""}`,
    ariaLabel: `${label} of ${vm.name}`,
    onchange,
  });
  return make("label", { className: key }, make("small", {}, label), input);
}

/** @param {Vm} vm @param {boolean} isQuiet whether the card of its site speaks for it */
function row(vm, isQuiet) {
  const tone = TONES[vm.health] ?? "idle";
  const reason = !isQuiet && vm.health_details[0];
  const isApart = vm.phase && APART[vm.phase];
  const here =
    vm.role === "primary" ? vm.phase !== "left" && (vm.primary_host ?? "no host") : isApart && vm.phase !== "returning" && vm.replica_host;
  const copies = vm.in_sync.length > 0 && !isApart && `, replica on ${vm.in_sync.join(" and ")}`;
  const proof = vm.order !== null && (vm.proven_at ? `booted in a drill ${clock(vm.proven_at)}` : "boot not verified");
  return make(
    "li",
    { id: `vm-${vm.uuid}`, className: `card ${tone}` },
    make(
      "div",
      {},
      make("h3", {}, make("a", { id: `open-${vm.uuid}`, href: `#vm=${vm.uuid}` }, vm.name)),
      tone !== "idle" && sign(tone, `${vm.health} `),
      make("small", {}, here ? `on ${here}` : "at the other site", copies),
    ),
    make("div", { className: "lines" }, ...loss(vm), make("small", {}, proof)),
    make(
      "div",
      { className: "boot" },
      vm.order !== null && bootField(vm, "order", "row"),
      vm.order !== null && bootField(vm, "port", "row"),
    ),
    make("div", {}, !isQuiet && button(vm, "row", "")),
    reason && make("small", { className: "reason" }, ...sentence(reason.message)),
  );
}

/** In boot order, so that rows keep their places whatever happens. @param {Known} known */
export function drawVms({ vms, site }) {
  if (!vms) return;
  const wanted = /** @type {HTMLInputElement} */ (part("filter")).value.toLowerCase();
  part("search").hidden = vms.length <= 10 && !wanted;
  const found = vms.filter(vm => vm.phase !== "test" && vm.name.toLowerCase().includes(wanted));
  found.sort((a, b) => (a.order ?? 0) - (b.order ?? 0));
  const isQuiet = (/** @type {Vm} */ vm) => Boolean(site?.peers.some(peer => peer.cap === vm.connection_point && isTold(peer)));
  const rest = found.length > ROWS_MAX ? `And ${found.length - ROWS_MAX} more.` : found.length === 0 && "No VMs found.";
  draw("vms", ...found.slice(0, ROWS_MAX).map(vm => row(vm, isQuiet(vm))), rest && make("li", { className: "card" }, rest));
}
