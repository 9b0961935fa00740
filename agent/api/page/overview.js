// What to do now, the sites, and the VMs.

import { draw, lossText, make, part, sentence, sign, size, span, time } from "./elements.js";
import { button } from "./failover.js";

/** The agent's last answers; each is missing until it has come. @typedef {{cluster?: any, peers?: any[], vms?: any[], doctor?: any}} Known */

/** More rows than this are found by their name. */
const ROWS_MAX = 100;
/** @type {Record<string, string>} */
const TONES = { critical: "critical", down: "critical", warning: "warning", suspect: "warning", normal: "good", up: "good" };
/** The phases in which nothing is being replicated. @type {Record<string, string>} */
const APART = {
  unprotected: "Not protected",
  leaving: "On its way to the other site",
  left: "Given to the other site",
  branched: "At both sites",
  failed_over: "Failed over, not protected",
  reversing: "Failed over, not protected",
  cancelling: "Its failover is being taken back",
  returning: "Not protected yet",
};

/** @param {number} count */
const machines = count => (count === 1 ? "1 VM" : `${count} VMs`);

/** @param {Known} known */
export function drawNow({ doctor, vms }) {
  if (!doctor || !vms) return draw("now", make("p", { className: "card" }, "Not known yet."));
  const [first, ...more] = doctor.causes;
  draw("spoken", first ? `${first.level}: ${first.about}, ${first.code.replaceAll("_", " ")}` : "Nothing to do");
  if (!first) {
    const [worst] = vms.filter(vm => !APART[vm.phase]).sort((a, b) => b.recoverable_rpo_seconds - a.recoverable_rpo_seconds);
    const cost = worst ? `The most that would be lost: ${span(worst.recoverable_rpo_seconds)} (${worst.name}).` : "No VM is protected yet.";
    return draw("now", make("div", { className: "card good" }, sign("good", "Nothing to do."), make("p", {}, cost)));
  }
  /** @param {any} finding */
  const told = ({ level, about, message, remedy }) => [
    make("p", {}, sign(level, `${about}: `), ...sentence(message)),
    make("p", {}, ...sentence(remedy)),
  ];
  const named = vms.filter(vm => vm.name === first.about);
  const acts = named.length === 1 && named[0].next?.need === "due" && named[0].next.site === "here";
  const others = make("ul", {}, ...more.slice(0, ROWS_MAX).map((/** @type {any} */ one) => make("li", {}, ...told(one))));
  draw("now", make("div", { className: `card ${first.level}` },
    ...told(first),
    make("p", {}, acts && button(named[0], "now", "main")),
    more.length > 0 && make("details", {}, make("summary", {}, `${more.length} more`), others)));
}

/** @param {Known} known */
export function drawSites({ cluster, peers = [], vms = [], doctor }) {
  if (!cluster) return;
  draw("site", `${cluster.cluster}, node ${cluster.node}`);
  document.title = `${cluster.cluster} – Landfall`;
  /** @param {string} title @param {string} cap @param {Node[]} nodes @param {import("./elements.js").Child[]} more */
  const site = (title, cap, nodes, ...more) =>
    make("div", { className: "card" }, make("h3", {}, title), make("small", {}, cap), make("ul", {}, ...nodes), ...more);
  const own = cluster.members.map((/** @type {any} */ { node, state, role }) => {
    const duty = node === cluster.owner ? " owns the broker" : role === "witness" && " witness";
    return make("li", {}, `${node} `, sign(TONES[state] ?? "idle", state), make("small", {}, duty));
  });
  const others = peers.map(peer => {
    const nodes = peer.members.map((/** @type {any} */ { node, fqdn }) => {
      const misses = (/** @type {any} */ one) => one.code === "unreachable_control" && one.about === `${cluster.node} -> ${fqdn}`;
      const silent = peer.silent_since || doctor?.findings.some(misses);
      return make("li", {}, `${node} `, silent ? sign("critical", "silent") : doctor ? sign("good", "answers") : sign("idle", "unknown"));
    });
    const count = (/** @type {string} */ role) => machines(vms.filter(vm => vm.connection_point === peer.cap && vm.role === role).length);
    return site(peer.cluster, peer.cap, nodes,
      make("p", {}, `Sends ${count("replica")} here, receives ${count("primary")}`),
      make("small", {}, peer.silent_since ? `silent since ${time(peer.silent_since)}` : doctor && `checked ${time(doctor.at)}`));
  });
  draw("sites", site(`${cluster.cluster} (this site)`, cluster.cap, own, !cluster.quorate && sign("critical", "no quorum")), ...others);
}

/** A healthy VM counts by its interval, so that its row keeps its place. @param {any} vm */
function exposure(vm) {
  if (vm.health === "normal") return vm.interval_seconds;
  return APART[vm.phase] ? 0 : vm.recoverable_rpo_seconds ?? Number.MAX_VALUE;
}
/** @param {any} vm */
const gravity = vm => ["normal", "warning", "critical"].indexOf(vm.health);

/** @param {any} vm */
function loss({ phase, copy, recoverable_rpo_seconds: age, loss_if_died: dead, interval_seconds: interval }) {
  if (APART[phase]) return [APART[phase]];
  if (copy) {
    const left = copy.bytes_per_second ? `, about ${span((copy.total_bytes - copy.done_bytes) / copy.bytes_per_second)} left` : "";
    return [`Copying: ${size(copy.done_bytes)} of ${size(copy.total_bytes)}${left}`];
  }
  if (age === null) return ["No recovery point is known here"];
  const scale = { max: 6 * interval, low: 2 * interval, high: 5 * interval, optimum: 0, value: age, ariaHidden: "true" };
  return [`You would lose ${lossText(age, dead)}`, make("meter", scale)];
}

/** @param {any} vm */
function row(vm) {
  const [tone, [reason]] = [TONES[vm.health] ?? "idle", vm.health_details];
  const here = vm.role === "primary" ? vm.phase !== "left" && (vm.primary_host ?? "no node") : APART[vm.phase] && vm.phase !== "returning" && vm.replica_host;
  const copies = vm.in_sync.length > 0 && !APART[vm.phase] && `, replica on ${vm.in_sync.join(" and ")}`;
  return make("li", { id: `vm-${vm.uuid}`, className: `card ${tone}` },
    make("div", {},
      make("h3", {}, vm.name),
      tone !== "idle" && sign(tone, `${vm.health} `),
      make("small", {}, here ? `on ${here}` : "at the other site", copies)),
    make("div", {}, ...loss(vm)),
    button(vm, "row", ""),
    reason && make("small", { className: "reason" }, ...sentence(reason.message)));
}

/** @param {Known} known */
export function drawVms({ vms }) {
  if (!vms) return;
  const wanted = /** @type {HTMLInputElement} */ (part("filter")).value.toLowerCase();
  part("search").hidden = vms.length <= 10 && !wanted;
  const found = vms.filter(vm => vm.phase !== "test" && vm.name.toLowerCase().includes(wanted));
  found.sort((a, b) => gravity(b) - gravity(a) || exposure(b) - exposure(a));
  const rest = found.length > ROWS_MAX ? `And ${found.length - ROWS_MAX} more.` : found.length === 0 && "No VM.";
  draw("vms", ...found.slice(0, ROWS_MAX).map(row), rest && make("li", { className: "card" }, rest));
}
