// The hosts of this site, and the disk space that replicas use on them.

import { ask } from "./agent.js";
import { HOST_STATES } from "./diagram.js";
import { confirmation, sheet, show, work } from "./dialog.js";
import { make } from "./dom.js";
import { count, names, size, sum } from "./format.js";
import { need, trouble, want } from "./store.js";
import { alert, bar, button, card, empty, faint, named, paged, pending, sentence, status, table, vmLink } from "./widgets.js";

/** @import {NodeDrained, NodeStatus, StorageList, StorageSpace, StoredReplica} from "Api" */
/** @import {Refusal} from "./agent.js" */
/** @import {Known} from "./known.js" */

const DRAIN_WAIT_SECONDS = 3600;
/** @type {Record<string, string>} */
const UNUSED = { superseded: "superseded copy", ended: "replication ended" };

/** A host's free space, or null if it is not current. @param {NodeStatus} host */
export const freeBytes = ({ state, free_bytes: free }) => (!trouble() && (state === "up" || state === "drained") ? free : null);

/** @param {NodeDrained} drained */
function drainResult({ node, may_be_off: mayBeOff, remaining, running }) {
  const stay = remaining.filter(replica => replica.stays && !replica.kept_by);
  return [
    mayBeOff
      ? alert("good", `${node} is drained, and may be switched off`)
      : alert("warning", `${node} is drained, but do not switch it off yet`),
    running && running.length > 0 && make("p", "", `Move or stop the VMs that run on it: ${names(running.map(vm => vm.name))}.`),
    ...stay.map(({ name, stays }) => make("p", "", "The replica of ", named(name), " was not moved: ", sentence(stays ?? ""))),
    make("p", "", "After the maintenance, restore the host so that it accepts replicas again."),
  ];
}

/** @param {string} node */
function drain(node) {
  const title = `Drain ${node}`;
  const act = () =>
    work(title, "Moving replicas away… This continues if you close the dialog.", async () =>
      sheet(title, drainResult(await ask(`nodes/${node}/drain?wait_seconds=${DRAIN_WAIT_SECONDS}`, "POST"))),
    );
  const says = `This prepares ${node} for maintenance. Its replicas and the leader role move to other hosts, and it gets no new replicas. Running VMs stay.`;
  show(sheet(title, [make("p", "", says)], ...confirmation("Drain", null, act)));
}

/** @param {string} node */
const restore = node => work(`Restore ${node}`, "Working…", async () => void (await ask(`nodes/${node}/restore`, "POST")));

/** @param {Known} known @param {NodeStatus} host @param {StoredReplica[] | undefined} replicas @param {StorageSpace[]} spaces */
function hostRow({ cluster }, host, replicas, spaces) {
  const { node, role, state, quarantine } = host;
  const free = freeBytes(host);
  const used = replicas && sum(replicas.filter(replica => replica.node === node).map(replica => replica.bytes));
  const own = spaces.filter(space => space.node === node);
  const reserve = sum(own.map(space => space.reserve_bytes));
  const stores = role !== "witness";
  const reserved = Math.min(reserve, free ?? 0);
  /** @type {[string, number][]} */
  const parts = [
    ["used", used ?? 0],
    ["free", (free ?? 0) - reserved],
    ["reserve", reserved],
  ];
  const isOut = state === "drained" || quarantine !== null;
  const verb = isOut ? "Restore" : "Drain";
  const problems = [host.vm_service_reason, quarantine && `quarantined: it ${quarantine.reason}`];
  const version = cluster.members.find(member => member.node === node)?.version ?? "unknown";
  return [
    make(
      "div",
      "lines",
      make("strong", "", node),
      make("small", "", node === cluster.owner ? "Leader" : stores ? "Member" : "Witness", ` · ${version}`),
    ),
    make(
      "div",
      "lines",
      status(...(HOST_STATES[state] ?? ["unknown", state])),
      ...problems.map(text => text && make("small", "", status("warning", sentence(text)))),
    ),
    stores ? `${host.replicas}` : "–",
    stores && free !== null ? bar(parts, (used ?? 0) + free) : faint(stores ? "Unknown" : "Stores no data"),
    stores && used !== undefined ? size(used) : "–",
    stores && free !== null ? size(free) : "–",
    stores && own.length > 0 ? size(reserve) : "–",
    stores &&
      button(isOut ? verb : `${verb}…`, () => (isOut ? restore(node) : drain(node)), { id: `host-${node}`, ariaLabel: `${verb} ${node}` }),
  ];
}

/** @param {Known} known @param {StorageList} list */
function usageCard({ vms }, { replicas, silent_nodes: silent }) {
  /** @type {Map<string, StoredReplica[]>} */
  const copies = new Map();
  for (const replica of replicas) copies.set(replica.uuid, [...(copies.get(replica.uuid) ?? []), replica]);
  const rows = [...copies].map(([uuid, all]) => ({ uuid, all, bytes: sum(all.map(copy => copy.bytes)) })).sort((a, b) => b.bytes - a.bytes);
  const [shown, pager] = paged("usage", rows, 20);
  const cells = shown.map(({ uuid, all, bytes }) => {
    const vm = vms.find(one => one.uuid === uuid);
    const hosts = [...all]
      .sort((a, b) => a.node.localeCompare(b.node))
      .map(copy => `${copy.node} ${size(copy.bytes)}${UNUSED[copy.state] ? ` (${UNUSED[copy.state]})` : ""}`);
    return [vm ? vmLink(vm, "usage") : named(all[0].name ?? uuid), size(bytes), bar([["used", bytes]], rows[0].bytes), hosts.join(", ")];
  });
  return card(
    "usage",
    "Use by VM",
    [rows.length > 0 && faint(`${count(rows.length)}, ${size(sum(rows.map(row => row.bytes)))} on all hosts`), pager],
    ...silent.map(({ node, reason }) => alert("warning", `The files on ${node} are not counted`, make("p", "", sentence(reason)))),
    rows.length > 0
      ? table(["VM", ["Used", "number"], ["Compared with the largest", "wide share"], "Copies"], cells)
      : empty("This site stores no replicas."),
  );
}

/** @param {Known} known */
export function storageView(known) {
  /** @type {{value?: NodeStatus[], fault?: Refusal}} */
  const { value: hosts, fault } = need("nodes", 3);
  /** @type {{value?: StorageList, fault?: Refusal}} */
  const list = want("storage", 30);
  /** @type {StorageSpace[]} */
  const spaces = want("site/storage", 30).value ?? [];
  if (!hosts) return [card("hosts", "Hosts", [], pending(fault))];
  const counted = (/** @type {string} */ node) => (list.value?.not_asked.includes(node) ? undefined : list.value?.replicas);
  const rows = hosts.map(host => hostRow(known, host, counted(host.node), spaces));
  const key = (/** @type {string} */ part, /** @type {string} */ text) => make("li", "", bar([[part, 1]], 1), text);
  return [
    card(
      "hosts",
      "Hosts",
      [make("ul", "legend wide", key("used", "Used by replicas"), key("free", "Free"), key("reserve", "Failover reserve"))],
      table(
        [
          "Host",
          "State",
          ["VMs received", "number wide"],
          ["Disk space", "wide share"],
          ["Used", "number wide"],
          ["Free", "number"],
          ["Reserve", "number wide"],
          ["Action", "number"],
        ],
        rows,
      ),
      make(
        "p",
        "faint",
        spaces.length > 0 && spaces.every(space => space.reserve_bytes === 0)
          ? "There is no failover reserve, so replication can use the space that failed-over VMs need. "
          : "Replication leaves the failover reserve free, so that failed-over VMs have space to write. ",
        make("a", { href: "#settings/retention" }, "Change it"),
      ),
    ),
    list.value ? usageCard(known, list.value) : card("usage", "Use by VM", [], pending(list.fault)),
  ];
}
