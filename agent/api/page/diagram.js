// The sites with their hosts, and the direction and state of the links between them.

import { make } from "./dom.js";
import { clock, count, names, size } from "./format.js";
import { icon } from "./icons.js";
import { groupBy, hopsOf, siteName, sitesOf } from "./known.js";
import { trouble, want } from "./store.js";
import { urgency } from "./vm-state.js";
import { advice, card, faint, named, sentence, status } from "./widgets.js";

/** @import {Badge, HopBadges, PeerStatus, QuotaUse, ReplicaSiteStatus, SitePeer, VmHops} from "Api" */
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

/** @type {Badge} */
const UNKNOWN = { tone: "unknown", label: "Unknown" };

/** @param {Known} known @param {SitePeer} peer */
const headlineOf = ({ site }, { cap }) => site.headlines.find(({ peer }) => peer === cap);

/** @param {Known} known */
function ownBox({ cluster, site }) {
  const hosts = cluster.members.map(({ node, state, role }) =>
    host(node, node === cluster.owner ? "leader" : role === "witness" ? "witness" : "", HOST_STATES[state] ?? ["unknown", state]),
  );
  return box(
    cluster.cluster,
    trouble() ? "State unknown" : site.tallies.presence,
    [...hosts, !cluster.quorate && make("li", "", status("critical", "No quorum"))],
    make("span", "tag", "This site"),
  );
}

/** @param {QuotaUse} quota */
const quotaItem = ({ used_bytes: used, quota_bytes: quota }) =>
  make("li", "", icon("disk"), make("span", "", "Quota here"), faint(`${size(used)} of ${size(quota)}`));

/** @param {Known} known @param {SitePeer} peer @param {PeerStatus[]} paired @param {string} [duty] replaces the count of its VMs */
function peerBox(known, peer, paired, duty) {
  const members = paired.find(({ cap }) => cap === peer.cap)?.members ?? [];
  const { doctor, cluster } = known;
  const hosts = members.map(({ node, fqdn, witness }) => {
    const fault = doctor?.findings.find(({ line }) => line?.from === cluster.node && line.to === fqdn);
    /** @type {[Tone, string]} */
    const probed = fault ? [fault.level === "critical" ? "critical" : "warning", "Link problem"] : ["good", "Reachable"];
    return host(
      node,
      witness ? "witness" : "",
      peer.silent_since ? ["critical", "Unreachable"] : doctor ? probed : ["unknown", "Checking"],
    );
  });
  const role = duty ?? headlineOf(known, peer)?.presence ?? "";
  const quota = !trouble() && peer.quota && quotaItem(peer.quota);
  return box(peer.cluster, trouble() || peer.silent_since ? "State unknown" : role, [...hosts, quota]);
}

/** @param {Badge} badge @param {string} detail @param {boolean} isForward @param {boolean} isBackward */
function wire(badge, detail, isForward, isBackward) {
  const { tone, label } = trouble() ? UNKNOWN : badge;
  const line = make("div", "line", isBackward && icon("left"), make("span", ""), isForward && icon("right"));
  return make("div", `wire ${tone}`, status(tone, label), line, make("small", "", detail));
}

/** @param {Known} known @param {SitePeer} peer @param {boolean} isPeerFirst */
function link(known, peer, isPeerFirst) {
  const { link: badge, sent, received } = headlineOf(known, peer) ?? { link: UNKNOWN, sent: 0, received: 0 };
  const [forward, backward] = isPeerFirst ? [received, sent] : [sent, received];
  const directions = [sent > 0 && `${count(sent)} to ${peer.cluster}`, received > 0 && `${count(received)} to ${known.cluster.cluster}`];
  const detail = peer.silent_since ? `since ${clock(peer.silent_since)}` : directions.filter(Boolean).join(", ") || "No replication";
  return wire(badge, detail, forward > 0, backward > 0);
}

/** The verdict about a replica site, which is that about its worst and oldest replica. @param {[ReplicaSiteStatus, Badge][]} replicas */
function replicaVerdict(replicas) {
  const [[worst, { tone }]] = replicas.sort(
    ([a, ofA], [b, ofB]) => urgency(ofA) - urgency(ofB) || (b.age_seconds ?? 0) - (a.age_seconds ?? 0),
  );
  const { length } = replicas.filter(([{ verdict }]) => verdict === worst.verdict);
  const share = length < replicas.length && faint(` (${length} of ${count(replicas.length)})`);
  return make("p", "verdict", status(tone, trouble() ? "Unknown" : advice(worst.sentence), !trouble() && share));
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
  const badges = new Map(known.vms.map(vm => [vm.uuid, vm.condition.hops]));
  const badgeOf = (/** @type {VmHops} */ hops, /** @type {keyof HopBadges} */ part) => badges.get(hops.uuid)?.[part] ?? UNKNOWN;
  const [home, near, far] = ["Home site", "Replica site", "Third site"].map((duty, index) => {
    const peer = known.site.peers.find(({ cap }) => cap === caps[index]);
    if (peer) return peerBox(known, peer, paired, `${duty} of ${count(all.length)}`);
    return caps[index] === known.cluster.cap ? ownBox(known) : box(caps[index], "Not paired with this site", []);
  });
  near.append(replicaVerdict(all.map(hops => [hops.near, badgeOf(hops, "near")])));
  far.append(replicaVerdict(all.map(hops => [hops.far, badgeOf(hops, "far")])));
  const hop = (/** @type {keyof HopBadges} */ part, /** @type {string} */ to) => {
    const [worst] = all.map(hops => badgeOf(hops, part)).sort((a, b) => urgency(a) - urgency(b));
    return wire(worst, `${count(all.length)} to ${siteName(known, to)}`, true, false);
  };
  const failed = all.filter(hops => hops.forwarding_error);
  const error = failed.length > 0 && status("warning", `${names([failed[0].name])}: `, sentence(failed[0].forwarding_error ?? ""));
  return [
    make("div", "diagram chain", home, hop("first", caps[1]), near, hop("second", caps[2]), far),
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
