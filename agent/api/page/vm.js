// The view of one VM: its state and actions, its timeline, and its disks and branches.

import { make } from "./dom.js";
import { clock, exactClock, lossBasis, size, span, sum, time } from "./format.js";
import { isReplica, siteName } from "./known.js";
import { disable, pause, protect, resume } from "./protect-dialogs.js";
import { screenshot } from "./runs.js";
import { actionOf } from "./situation.js";
import { need, trouble, want } from "./store.js";
import { timeline } from "./timeline.js";
import { STEPS, acknowledge, startVm, stopVm, takeStep, toggleDisk } from "./vm-dialogs.js";
import { addressesCard, optionsCard } from "./vm-options.js";
import { ageText, rpoText, sparkline } from "./vm-state.js";
import {
  actionButton,
  advice,
  alert,
  button,
  card,
  empty,
  facts,
  faint,
  label,
  menu,
  named,
  pending,
  refused,
  sentence,
  status,
  table,
} from "./widgets.js";

/** @import {BranchStatus, FailoverStatus, HopBadges, VmAlert, VmDetail, VmHops, VmSummary} from "Api" */
/** @import {Refusal} from "./agent.js" */
/** @import {Known} from "./known.js" */
/** @import {Action} from "./widgets.js" */

/** The failover steps that the agent offers for the VM. @param {VmSummary} vm @returns {(Action & {name: string})[]} */
const stepActions = vm =>
  vm.condition.actions.flatMap(name => (STEPS[name] ? { name, label: `${STEPS[name].label}…`, act: () => takeStep(vm, name) } : []));

/** The harmless actions have buttons. Those that cannot be undone are in the menu. @param {Known} known @param {VmSummary} vm */
function actions(known, vm) {
  const steps = stepActions(vm);
  const { condition } = vm;
  /** @type {(Action | false)[]} */
  const direct = [
    condition.actions.includes("enable") && { label: "Protect…", kind: "primary", act: () => protect(known, [vm]) },
    ...steps.filter(({ name }) => name === "stop_test"),
    condition.can_start && { label: "Start", act: () => startVm(vm) },
    condition.can_stop && { label: "Shut down…", act: () => stopVm(vm) },
    condition.actions.includes("resume") && { label: "Resume replication", act: () => resume([vm]) },
    condition.can_pause && { label: "Pause replication…", act: () => pause([vm]) },
  ];
  /** @type {Action[]} */
  const more = steps.filter(({ name }) => name !== "stop_test");
  if (vm.connection_point) more.push({ label: "Disable replication…", act: () => disable(known, vm) });
  return [...direct.map(action => action && actionButton("vm", action)), menu("vm-more", "More", more)];
}

/** @param {Known} known @param {VmSummary} vm @param {VmDetail} detail */
function problems(known, vm, detail) {
  const { condition, unusual_change: change } = vm;
  const lead = known.site.headlines.find(headline => headline.peer === vm.connection_point && !headline.is_normal);
  const remedyOf = (/** @type {VmAlert} */ one, /** @type {number} */ index) => {
    // The site's headline, above the view, has the next step for all of its VMs.
    if (lead && one.is_site_wide) return lead.text && make("p", "", advice(lead.text));
    const steps = one.actions.flatMap(step => actionOf(known, step, { vms: [vm.uuid] }) ?? []);
    if (steps.length > 0) return make("div", "buttons", ...steps.map(step => actionButton(`alert-${index}`, step)));
    return one.remedy && make("p", "", advice(one.remedy));
  };
  return [
    change &&
      alert(
        "warning",
        change.emptied_disks?.length
          ? `Unusual change: disk ${change.emptied_disks.join(", ")} lost almost all its data at ${clock(change.since)}`
          : `Unusual change: ${size(change.bytes)} in an hour since ${clock(change.since)}, and at most ${size(change.previous_maximum_bytes)} before`,
        make("p", "", change.emptied_disks?.length ? "The image may have been replaced." : "This can be ransomware."),
        make("p", "", "A point from before the change is held: test it, or recover files from it."),
        make(
          "p",
          "",
          button("Accept the change…", () => acknowledge(vm), { id: "acknowledge" }),
        ),
      ),
    ...condition.alerts.map((one, index) => alert(one.tone, sentence(one.message), remedyOf(one, index))),
    vm.health_details.length === 0 && detail.fault && refused(detail.fault),
    ...detail.notes.map(note => make("p", "faint", status("info", sentence(note)))),
  ];
}

/** @param {Known} known @param {VmSummary} vm @param {VmDetail} detail */
function summary(known, vm, detail) {
  const other = siteName(known, vm.connection_point);
  const power = detail.vm_state === "running" ? "Running" : detail.vm_state === "stopped" ? "Off" : "State unknown";
  const [copy, isReplicated] = [vm.copy, vm.condition.is_replicated];
  const hosts = vm.in_sync.length > 0 ? `, on ${vm.in_sync.join(" and ")}` : "";
  const left = copy?.bytes_per_second ? `, about ${span((copy.total_bytes - copy.done_bytes) / copy.bytes_per_second)} left` : "";
  return facts([
    ["VM", vm.condition.at ? `At ${siteName(known, vm.condition.at)}` : `${power} on ${vm.host ?? "an unknown host"}`],
    ["Replica", isReplicated && `At ${isReplica(vm) ? "this site" : other}${hosts}`],
    ["Recovery point", isReplicated && vm.last_point_at && exactClock(vm.last_point_at)],
    [vm.loss_if_died ? "Data loss" : "RPO", isReplicated && rpoText(vm)],
    ["Lag, up to 24 h", isReplicated && sparkline(vm)],
    ["Copied", copy && `${size(copy.done_bytes)} of ${size(copy.total_bytes)}${left}`],
    ["Size", detail.disks.length > 0 && size(sum(detail.disks.map(disk => disk.bytes)))],
    ["Last booted in a drill", vm.proven_at ? time(vm.proven_at) : "Never"],
  ]);
}

/** Both replica sites of a VM that has a third site. @param {Known} known @param {VmHops} hops @param {HopBadges} badges */
function hopsCard(known, hops, badges) {
  const { near, far, forwarding_error: error, holds } = hops;
  const rows = [near, far].map(replica => [
    make("span", "", named(siteName(known, replica.site)), replica === far && make("span", "tag", "Third site")),
    status((replica === far ? badges.far : badges.near).tone, advice(replica.sentence)),
    ageText(replica),
  ]);
  return card(
    "hops",
    "Replica sites",
    [label(badges.second.tone, badges.second.label)],
    make("p", "faint", sentence(hops.summary)),
    table(["Site", "State", ["Newest point", "number"]], rows),
    !trouble() && alert("info", advice(hops.advice)),
    error && alert("warning", `${siteName(known, near.site)} cannot forward the VM`, make("p", "", sentence(error))),
    hops.marked &&
      make("p", "faint", `The newest points at ${siteName(known, far.site)} come from a failover at ${siteName(known, near.site)}.`),
    holds.length > 0 && make("p", "faint", `Points that are held because other data has replaced them: ${holds.join(", ")}.`),
  );
}

/** @param {VmSummary} vm @param {VmDetail} detail */
function disksCard(vm, { disks, excluded_disks: excluded }) {
  const targets = [...new Set([...disks.map(disk => disk.target), ...excluded])];
  const row = (/** @type {string} */ target) => {
    const disk = disks.find(one => one.target === target);
    const isExcluded = excluded.includes(target);
    const verb = isExcluded ? "Include" : "Exclude";
    const toggle = button(`${verb}…`, () => toggleDisk(vm, target, isExcluded), {
      id: `disk-${target}`,
      className: "link inline",
      ariaLabel: `${verb} ${target}`,
    });
    return [
      make("div", "lines", target, disk?.path && make("small", "", named(disk.path))),
      disk ? size(disk.bytes) : "–",
      make(
        "div",
        "tools",
        isExcluded ? status("idle", "Excluded") : vm.connection_point ? "Included" : faint("No replica"),
        vm.condition.is_replicated && !isReplica(vm) && targets.length > 1 && toggle,
      ),
    ];
  };
  const list = targets.length > 0 ? table(["Disk", ["Size", "number"], "Replication"], targets.map(row)) : empty("No disks are known.");
  return card("disks", "Disks", [], list);
}

/** @param {VmSummary} vm */
function branchesCard(vm) {
  /** @type {BranchStatus[]} */
  const branches = want(`vms/${vm.uuid}/branches`, 15).value ?? [];
  const row = (/** @type {BranchStatus} */ { branch, node, point, expires_at: until, written_at: at, bytes }) => {
    const step = (/** @type {string} */ name, /** @type {string} */ text) =>
      button(`${text}…`, () => takeStep(vm, name, { branch }), {
        id: `${name}-${branch}`,
        className: "link inline",
        ariaLabel: `${text} branch ${branch}`,
      });
    return [
      make(
        "div",
        "lines",
        make("span", "", make("code", { title: branch }, branch.slice(0, 8))),
        at && make("small", "", `Last written ${clock(at)}${bytes === null ? "" : `, ${size(bytes)}`}`),
        point !== null && make("small", "", `Based on point ${point}`),
      ),
      node,
      until ? `Until ${clock(until)}` : "Until you delete it",
      make("div", "tools", step("test", "Test"), step("discard", "Delete")),
    ];
  };
  const says = "A branch is a saved version of the disks, left by a cancelled failover, a failback or a choice between two versions.";
  return card(
    "branches",
    "Branches",
    [],
    branches.length > 0 ? table(["Branch", ["Host", "wide"], "Kept", "Actions"], branches.map(row)) : empty(`None. ${says}`),
  );
}

/** @param {VmSummary} vm */
function testAlert(vm) {
  /** @type {FailoverStatus | undefined} */
  const failover = vm.condition.actions.includes("stop_test") ? want(`vms/${vm.uuid}/failover`, 5).value : undefined;
  return (
    failover?.test &&
    alert(
      "info",
      `A test copy exists${failover.node ? ` on ${failover.node}` : ""}, without a network. Stop the test when you have finished.`,
    )
  );
}

/** @param {Known} known @param {string} uuid */
export function vmView(known, uuid) {
  const crumbs = make("p", "crumbs", make("a", { id: "back", href: "#vms" }, "‹ All VMs"));
  const vm = known.vms.find(one => one.uuid === uuid);
  if (!vm) return [crumbs, alert("info", "This site does not know this VM")];
  /** @type {{value?: VmDetail, fault?: Refusal}} */
  const { value: detail, fault } = need(`vms/${uuid}`, 3);
  const title = make("span", "title", named(vm.name), label(vm.condition.badge.tone, vm.condition.badge.label));
  if (!detail) return [crumbs, card("vm", title, [], pending(fault))];
  const screen = vm.role !== "primary" && screenshot(vm);
  const isPaired = Boolean(vm.connection_point);
  return [
    crumbs,
    card(
      "vm",
      title,
      actions(known, vm),
      summary(known, vm, detail),
      vm.condition.is_replicated && vm.loss_if_died && make("p", "faint", lossBasis(vm.loss_if_died)),
      testAlert(vm),
      ...problems(known, vm, detail),
    ),
    vm.hops && vm.condition.hops && hopsCard(known, vm.hops, vm.condition.hops),
    isPaired && timeline(known, vm),
    make(
      "div",
      "columns even",
      disksCard(vm, detail),
      isPaired && optionsCard(known, detail, isReplica(vm)),
      isPaired && branchesCard(vm),
      isPaired && addressesCard(vm),
      screen && card("screen", "Latest screenshot", [], screen),
    ),
  ];
}
