// The sites with their hosts, and the direction and state of the links between them.

import { make } from "./dom.js";
import { clock, count, names } from "./format.js";
import { icon } from "./icons.js";
import { groupBy, hopsOf, isReplica, siteName, sitesOf } from "./known.js";
import { trouble, want } from "./store.js";
import { forwardingState, replicaState, worstReplica } from "./vm-state.js";
import { advice, card, faint, named, sentence, status } from "./widgets.js";

/** @import {PeerStatus, ReplicaSiteStatus, SitePeer, VmHops} from "Api" */
/** @import {Child} from "./dom.js" */
/** @import {Known} from "./known.js" */
/** @import {Tone} from "./widgets.js" */

/** @type {Record<string, [Tone, string]>} */
export const HOST_STATES = {
  up: ["good", "Up"],
  suspect: ["warning", "Not responding"],
  down: ["critical", "Down"],
  drained: ["idle", "Drained"],
};

/** @param {string} name @param {string} duty @param {[Tone, string]} state */
const host = (name, duty, state) => make("li", "", icon("host"), make("span", "", name, " ", duty && faint(duty)), status(...state));

/** @param {string} name @param {string} role @param {Child[]} hosts @param {Child} [tag] */
const box = (name, role, hosts, tag) =>
  make("div", "site", make("h3", "", icon("site"), named(name), tag), make("p", "faint", role), make("ul", "", ...hosts));

/** @param {number} runs @param {number} stores */
const roleText = (runs, stores) =>
  [runs > 0 && `Runs ${count(runs)}`, stores > 0 && `${runs > 0 ? "stores" : "Stores"} ${count(stores, "replica")}`]
    .filter(Boolean)
    .join(", ") || "No VMs or replicas";

/** @param {Known} known @param {SitePeer} peer */
function traffic({ vms }, { cap }) {
  const related = vms.filter(vm => vm.connection_point === cap);
  const of = (/** @type {string} */ phase) => related.filter(vm => vm.phase === phase).length;
  return { out: of("sending"), in: of("receiving"), away: related.filter(vm => vm.protection === "elsewhere").length };
}

/** @param {Known} known */
function ownBox({ cluster, vms }) {
  const hosts = cluster.members.map(({ node, state, role }) =>
    host(node, node === cluster.owner ? "leader" : role === "witness" ? "witness" : "", HOST_STATES[state] ?? ["unknown", state]),
  );
  const stores = vms.filter(vm => isReplica(vm)).length;
  const away = vms.filter(vm => vm.protection === "elsewhere" && !isReplica(vm)).length;
  const role = away > 0 && away === vms.length ? `Has the old copies of ${count(away)}` : roleText(vms.length - stores - away, stores);
  return box(
    cluster.cluster,
    trouble() ? "State unknown" : role,
    [...hosts, !cluster.quorate && make("li", "", status("critical", "No quorum"))],
    make("span", "tag", "This site"),
  );
}

/** @param {Known} known @param {SitePeer} peer @param {PeerStatus[]} paired @param {string} [duty] replaces the count of its VMs */
function peerBox(known, peer, paired, duty) {
  const members = paired.find(({ cap }) => cap === peer.cap)?.members ?? [];
  const { doctor, cluster } = known;
  const hosts = members.map(({ node, fqdn, witness }) => {
    const isMissed = doctor?.findings.some(({ code, about }) => code === "unreachable_control" && about === `${cluster.node} -> ${fqdn}`);
    return host(
      node,
      witness ? "witness" : "",
      peer.silent_since || isMissed ? ["critical", "Unreachable"] : doctor ? ["good", "Reachable"] : ["unknown", "Checking"],
    );
  });
  const flow = traffic(known, peer);
  const runs = flow.in + flow.away;
  const role =
    trouble() || peer.silent_since
      ? "State unknown"
      : (duty ?? (runs + flow.out === 0 && peer.failed_over > 0 ? `Home site of ${count(peer.failed_over)}` : roleText(runs, flow.out)));
  return box(peer.cluster, role, hosts);
}

/** @param {[Tone, string]} state @param {string} detail @param {boolean} isForward @param {boolean} isBackward */
const wire = ([tone, words], detail, isForward, isBackward) =>
  make(
    "div",
    `wire ${tone}`,
    status(tone, words),
    make("div", "line", isBackward && icon("left"), make("span", ""), isForward && icon("right")),
    make("small", "", detail),
  );

/** @param {Known} known @param {SitePeer} peer @param {boolean} isPeerFirst */
function link(known, peer, isPeerFirst) {
  const flow = traffic(known, peer);
  const total = flow.in + flow.out;
  const [forward, backward] = isPeerFirst ? [flow.in, flow.out] : [flow.out, flow.in];
  const isFlowing = known.vms.some(vm => vm.connection_point === peer.cap && ["protected", "pending", "moving"].includes(vm.protection));
  /** @type {[Tone, string]} */
  const [tone, words] = trouble()
    ? ["unknown", "Unknown"]
    : peer.silent_since
      ? ["critical", "No contact"]
      : total === 0
        ? ["idle", "Connected"]
        : isFlowing
          ? ["good", "Replicating"]
          : ["warning", "Behind"];
  const directions = [
    flow.out > 0 && `${count(flow.out)} to ${peer.cluster}`,
    flow.in > 0 && `${count(flow.in)} to ${known.cluster.cluster}`,
  ];
  const detail = peer.silent_since ? `since ${clock(peer.silent_since)}` : directions.filter(Boolean).join(", ") || "No replication";
  return wire([tone, words], detail, forward > 0, backward > 0);
}

/** One hop of `vms`. This site sees for itself only whether a link of its own is down. @param {Known} known @param {string[]} ends @param {[Tone, string]} state @param {number} vms */
function hop(known, ends, state, vms) {
  const since = ends.includes(known.cluster.cap) && known.site.peers.find(({ cap }) => ends.includes(cap))?.silent_since;
  if (since && !trouble()) return wire(["critical", "No contact"], `since ${clock(since)}`, true, false);
  const isSenderSilent = known.site.peers.some(peer => peer.cap === ends[0] && peer.silent_since);
  if (trouble() || isSenderSilent) return wire(["unknown", "Unknown"], "", true, false);
  return wire(state, `${count(vms)} to ${siteName(known, ends[1])}`, true, false);
}

/** The verdict about a replica site, which is that about its worst replica. @param {ReplicaSiteStatus[]} replicas */
function replicaVerdict(replicas) {
  const worst = worstReplica(replicas);
  const { length } = replicas.filter(({ verdict }) => verdict === worst.verdict);
  const share = length < replicas.length && faint(` (${length} of ${count(replicas.length)})`);
  return make("p", "verdict", status(replicaState(worst)[0], trouble() ? "Unknown" : advice(worst.sentence), !trouble() && share));
}

/** The agent's advice where to fail over, without repetitions. @param {Known} known @param {VmHops[]} all */
const failoverAdvice = (known, all) =>
  groupBy(all, hops => hops.advice).map(group => {
    const [{ fail_over_at: site, advice: text }] = group;
    const which = group.length < all.length && `${names(group.map(({ name }) => name))}: `;
    const where = site && make("strong", "", `Failover site: ${siteName(known, site)}. `);
    return make("li", "", status("info", which, where, advice(text)));
  });

/** Both hops of VMs that have the same three sites. @param {Known} known @param {VmHops[]} all @param {PeerStatus[]} paired */
function chain(known, all, paired) {
  const caps = sitesOf(all[0]);
  const [nears, fars] = [all.map(hops => hops.near), all.map(hops => hops.far)];
  const [home, near, far] = ["Home site", "Replica site", "Third site"].map((duty, index) => {
    const peer = known.site.peers.find(({ cap }) => cap === caps[index]);
    if (peer) return peerBox(known, peer, paired, `${duty} of ${count(all.length)}`);
    return caps[index] === known.cluster.cap ? ownBox(known) : box(caps[index], "Not paired with this site", []);
  });
  near.append(replicaVerdict(nears));
  far.append(replicaVerdict(fars));
  const first = hop(known, caps.slice(0, 2), replicaState(worstReplica(nears)), all.length);
  const second = hop(known, caps.slice(1), forwardingState(all), all.length);
  const failed = all.filter(hops => hops.forwarding_error);
  const error = failed.length > 0 && status("warning", `${names([failed[0].name])}: `, sentence(failed[0].forwarding_error ?? ""));
  return [
    make("div", "diagram chain", home, first, near, second, far),
    !trouble() && make("ul", "reasons", ...failoverAdvice(known, all), error && make("li", "", error)),
  ];
}

/** This site and its links to `peers`. @param {Known} known @param {SitePeer[]} peers @param {PeerStatus[]} paired */
function directLinks(known, peers, paired) {
  // With one peer, both sites show the same picture: the VMs' home on the left.
  const isPeerFirst = peers.length === 1 && peers[0].received + peers[0].failed_over > peers[0].sent;
  const rows = peers.map(peer => {
    const parts = [link(known, peer, isPeerFirst), peerBox(known, peer, paired)];
    return isPeerFirst ? parts.reverse() : parts;
  });
  const content = isPeerFirst ? [...rows[0], ownBox(known)] : [ownBox(known), ...rows.flat()];
  return make("div", "diagram", ...content);
}

/** @param {Known} known */
export function sitesCard(known) {
  /** @type {PeerStatus[]} */
  const paired = want("peers", 10).value ?? [];
  const all = hopsOf(known.vms);
  if (all.length === 0) return card("sites", "Sites", [], directLinks(known, known.site.peers, paired));
  const chains = groupBy(all, hops => `${sitesOf(hops)}`).flatMap(group => chain(known, group, paired));
  const direct = known.vms.filter(({ hops }) => !hops || hops.state === "off" || hops.state === "suspended");
  const others = known.site.peers.filter(
    ({ cap }) => direct.some(vm => vm.connection_point === cap) || !all.some(hops => sitesOf(hops).includes(cap)),
  );
  const rest = others.length > 0 ? [make("h3", "", "Direct links"), directLinks(known, others, paired)] : [];
  return card("sites", "Sites", [], ...chains, ...rest);
}
