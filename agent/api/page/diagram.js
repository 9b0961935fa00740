// The sites with their hosts, and the direction and state of the links between them.

import { make } from "./dom.js";
import { clock, count } from "./format.js";
import { icon } from "./icons.js";
import { isReplica } from "./known.js";
import { trouble, want } from "./store.js";
import { card, faint, named, status } from "./widgets.js";

/** @import {PeerStatus, SitePeer} from "Api" */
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

/** @param {Known} known @param {SitePeer} peer @param {PeerStatus["members"]} members */
function peerBox(known, peer, members) {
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
      : runs + flow.out === 0 && peer.failed_over > 0
        ? `Home site of ${count(peer.failed_over)}`
        : roleText(runs, flow.out);
  return box(peer.cluster, role, hosts);
}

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
  return make(
    "div",
    `wire ${tone}`,
    status(tone, words),
    make("div", "line", backward > 0 && icon("left"), make("span", ""), forward > 0 && icon("right")),
    make("small", "", peer.silent_since ? `since ${clock(peer.silent_since)}` : directions.filter(Boolean).join(", ") || "No replication"),
  );
}

/** @param {Known} known */
export function sitesCard(known) {
  const { peers } = known.site;
  /** @type {PeerStatus[]} */
  const paired = want("peers", 10).value ?? [];
  // With one peer, both sites show the same picture: the VMs' home on the left.
  const isPeerFirst = peers.length === 1 && peers[0].received + peers[0].failed_over > peers[0].sent;
  const rows = peers.map(peer => {
    const parts = [link(known, peer, isPeerFirst), peerBox(known, peer, paired.find(({ cap }) => cap === peer.cap)?.members ?? [])];
    return isPeerFirst ? parts.reverse() : parts;
  });
  const content = isPeerFirst ? [...rows[0], ownBox(known)] : [ownBox(known), ...rows.flat()];
  return card("sites", "Sites", [], make("div", "diagram", ...content));
}
