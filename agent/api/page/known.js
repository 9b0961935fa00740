// What every view knows about the site, and the names by which it refers to sites and VMs.

import { ask } from "./agent.js";
import { need, want } from "./store.js";

/** @import {ClusterStatus, DoctorReport, RunSummary, SiteStatus, VmHops, VmSummary} from "Api" */
/** @import {Refusal} from "./agent.js" */
/** @typedef {{cluster: ClusterStatus, site: SiteStatus, vms: VmSummary[], doctor?: DoctorReport, doctorFault?: Refusal}} Known */

/** @returns {{known?: Known, fault?: Refusal}} */
export function load() {
  /** @type {{value?: ClusterStatus, fault?: Refusal}} */
  const cluster = need("cluster", 5);
  /** @type {{value?: SiteStatus, fault?: Refusal}} */
  const site = need("site", 2);
  /** @type {{value?: VmSummary[], fault?: Refusal}} */
  const vms = need("site/vms", 3);
  if (!cluster.value || !site.value || !vms.value) return { fault: cluster.fault ?? site.fault ?? vms.fault };
  // Findings from before an outage, a run or a split brain would contradict the headline, so each such change discards them.
  const tones = site.value.headlines.filter(({ peer }) => peer).map(({ tone }) => tone);
  const era = [tones, site.value.peers.map(({ silent_since: since, run }) => [since, run?.id, run?.state])];
  /** @type {{value?: DoctorReport, fault?: Refusal}} */
  const doctor = want(`doctor ${era}`, 10, () => ask("doctor?wait_seconds=8"));
  // Test copies and the VM of a self-test say nothing about the data at risk.
  const real = vms.value.filter(vm => vm.protection !== "not_applicable");
  return { known: { cluster: cluster.value, site: site.value, vms: real, doctor: doctor.value, doctorFault: doctor.fault } };
}

/** The site's runs, newest first. @returns {{value?: RunSummary[], fault?: Refusal}} */
export const runs = () => want("site/runs", 3);

/** The display name of the site with this CAP. @param {Known} known @param {string?} cap */
export const siteName = ({ cluster, site }, cap) =>
  cap === cluster.cap ? cluster.cluster : (site.peers.find(peer => peer.cap === cap)?.cluster ?? cap ?? "the other site");

/** The VM for a command line: its name or `SITE/NAME` if that is unique and needs no quoting, otherwise its UUID. @param {Known} known @param {{name: string, uuid: string}} vm */
export function vmArgument({ vms }, { name, uuid }) {
  if (!/^\w[\w.-]*$/.test(name)) return uuid;
  const namesakes = vms.filter(other => other.name === name && other.uuid !== uuid);
  if (namesakes.length === 0) return name;
  const site = vms.find(vm => vm.uuid === uuid)?.site_name;
  return site && /^\w/.test(site) && namesakes.every(other => other.site_name !== site) ? `${site}/${name}` : uuid;
}

/** Whether this site only stores the VM. @param {VmSummary} vm */
export const isReplica = vm => vm.condition.here === "replica";

/** The hops of the VMs that have a third site. @param {VmSummary[]} vms @returns {VmHops[]} */
export const hopsOf = vms => vms.flatMap(({ hops }) => (hops && hops.state !== "off" ? hops : []));

/** The CAPs of a VM's three sites, in the order in which its data travels. @param {VmHops} hops */
export const sitesOf = ({ home, near, far }) => [home, near.site, far.site];

/** Groups `items` by `keyOf`, in the order of first appearance. @template T @param {T[]} items @param {(item: T) => string} keyOf */
export function groupBy(items, keyOf) {
  /** @type {Map<string, T[]>} */
  const groups = new Map();
  for (const item of items) groups.get(keyOf(item))?.push(item) ?? groups.set(keyOf(item), [item]);
  return [...groups.values()];
}
