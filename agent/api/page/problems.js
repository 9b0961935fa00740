// The agent's findings. Where a button does what a remedy says, the button replaces the command.

import { make } from "./dom.js";
import { clock, count, names } from "./format.js";
import { groupBy, protectable } from "./known.js";
import { protectAction, drillAction } from "./situation.js";
import { resume } from "./protect-dialogs.js";
import { trouble } from "./store.js";
import { SITE_WIDE } from "./vm-state.js";
import { actionButton, advice, card, empty, paged, pending, sentence, status, vmLink } from "./widgets.js";

/** @import {DoctorReport, SitePeer} from "Api" */
/** @import {Known} from "./known.js" */
/** @import {Action} from "./widgets.js" */
/** @typedef {DoctorReport["findings"][number]} Finding */

/** The button that carries out a finding's remedy, if there is one. @param {Known} known @param {Finding} finding @param {SitePeer} [peer] @returns {Action | undefined} */
export function remedyAction(known, { code, about }, peer = known.site.peers.find(({ cap }) => cap === about)) {
  const vms = known.vms.filter(vm => vm.name === about);
  const only = peer ?? (known.site.peers.length === 1 ? known.site.peers[0] : undefined);
  if (code === "paused" && vms.length === 1 && vms[0].role === "primary") return { label: "Resume replication", act: () => resume(vms) };
  if (!only) return undefined;
  if (code === "vm_unproven" || code === "drill_overdue") return drillAction(known, only);
  const isProtectable = protectable(known).some(vm => vms.length === 0 || vm.name === about);
  return code === "vm_unprotected" && isProtectable ? protectAction(known, only) : undefined;
}

/**
 * The findings that no headline explains. While a site is unreachable or failed over, its VMs' findings follow from that.
 * @param {Known} known @param {SitePeer[]} explained
 */
export function openFindings({ doctor, vms }, explained) {
  const caps = new Set(explained.map(peer => peer.cap));
  const covered = new Set([...caps, ...vms.filter(vm => caps.has(vm.connection_point ?? "")).map(vm => vm.name)]);
  return (doctor?.causes ?? []).filter(({ about, code }) => !(covered.has(about) && SITE_WIDE.has(code)));
}

/** Joins findings that differ only in what they are about. @param {Finding[]} findings */
const grouped = findings => groupBy(findings, finding => JSON.stringify({ ...finding, about: "" }));

/** @param {Known} known @param {SitePeer[]} explained the peers whose state has its own headline @param {boolean} isGood whether every headline is good */
export function problemsCard(known, explained, isGood) {
  const { doctor, doctorFault, vms } = known;
  if (trouble()) return card("problems", "Open problems", [], empty(status("unknown", "Unknown")));
  if (!doctor) return card("problems", "Open problems", [], pending(doctorFault));
  const findings = grouped(openFindings(known, explained));
  const [shown, pager] = paged("problems", findings, 4);
  const item = (/** @type {Finding[]} */ group, /** @type {number} */ index) => {
    const [finding] = group;
    const action = remedyAction(known, finding);
    const vm = group.length === 1 && vms.find(({ name }) => name === finding.about);
    const tone = finding.level === "critical" ? "critical" : "warning";
    return make(
      "li",
      "",
      status(
        tone,
        make("span", "unseen", `${tone}: `),
        make("strong", "", vm ? vmLink(vm, `problem-${index}`) : names(group.map(({ about }) => about))),
        ": ",
        sentence(finding.message),
      ),
      make("p", "faint", action ? actionButton(`problem-${index}`, action) : advice(finding.remedy)),
    );
  };
  const passed = isGood ? status("good", "No problems") : status("idle", "Nothing besides the headline above");
  return card(
    "problems",
    findings.length > 0 ? `Open problems (${findings.length.toLocaleString()})` : "Open problems",
    [pager],
    findings.length > 0
      ? make("ul", "list", ...shown.map(item))
      : empty(passed, make("small", "", `${count(doctor.checks, "check")} at ${clock(doctor.at)}`)),
  );
}
