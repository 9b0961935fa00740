// The first card: could this site take over now? Its one button follows the state, and a run's progress is the agent's.

import { ask } from "./agent.js";
import { confirmation, view, work } from "./dialog.js";
import { choice, clock, machines, make, refused, sentence, sign, size, span, time } from "./elements.js";

/** @import {Child} from "./elements.js" */
/** @import {NodeMemory, Protected, Readiness, Run, RunVm, SitePeer, UnprotectedVm, Vm} from "./shapes.js" */

/** @type {Record<string, string>} */
const LABELS = { drill: "Run drill", failover: "Fail over to this site", failback: "Fail back" };
/** @type {Record<string, string>} */
const TONES = { booted: "good", succeeded: "good", unproven: "warning", failed: "critical" };

/** @type {Record<string, string>} */
const VERDICTS = { ready: "good", unproven: "idle", not_ready: "warning" };

/** @param {NodeMemory[]} nodes */
const memory = nodes => nodes.map(node => `${node.node} ${size(node.needed_bytes)} of ${size(node.offered_bytes)}`).join(", ");

/** @param {string[]} head @param {Child[][]} rows */
const table = (head, rows) =>
  make(
    "table",
    {},
    make("thead", {}, make("tr", {}, ...head.map(name => make("th", {}, name)))),
    make("tbody", {}, ...rows.map(row => make("tr", {}, ...row.map(cell => make("td", {}, cell))))),
  );

/** @param {RunVm} vm @param {string} words */
const withNotes = (vm, words) =>
  make(
    "span",
    {},
    vm.result === "pending" ? words : sign(TONES[vm.result] ?? "idle", vm.words),
    ...[...vm.notes, vm.obstacle?.message, vm.result === "failed" && vm.fault?.remedy].map(
      note => note && make("small", {}, ...sentence(note)),
    ),
  );

/** @param {Run} run */
const progress = run =>
  table(
    ["Order", "VM", "Status"],
    run.vms.map(vm => [`${vm.order}`, vm.name, withNotes(vm, vm.words)]),
  );

/** @param {Run} run */
function plan(run) {
  const lost = (/** @type {RunVm} */ vm) => {
    if (vm.loss_seconds === null) return "none";
    return run.goal === "failback" ? "old copy's writes" : span(vm.loss_if_died?.seconds ?? vm.loss_seconds);
  };
  const rows = run.vms.map(vm => [`${vm.order}`, vm.name, withNotes(vm, lost(vm)), vm.node, vm.proven_at ? clock(vm.proven_at) : "never"]);
  const absent = run.unprotected.map(name => ["", name, sign("warning", "has no replica"), "", ""]);
  return table(["Order", "VM", run.goal === "drill" ? "Point age" : "Data loss", "Host", "Verified"], [...rows, ...absent]);
}

/**
 * Shows a dry run, and carries it out once it is confirmed.
 * @param {string} label @param {string} path @param {object} request
 */
function offer(label, path, request) {
  work(label, "Checking…", async () => {
    /** @type {Run} */
    const run = await ask(path, "POST", { ...request, dry_run: true });
    const { go, field } = confirmation(label, run.confirm_with, `To confirm, type ${run.confirm_with}`, name =>
      work(label, "Working…", async () => void (await ask(path, "POST", { ...request, name }))),
    );
    const isBlocked = run.blockers.length > 0;
    return view(
      label,
      [
        ...run.warnings.map(warning => make("p", {}, sign("warning", "Note: "), ...sentence(warning))),
        run.id === null ? plan(run) : progress(run),
        run.memory.length > 0 && make("p", {}, `Memory: ${memory(run.memory)}.`),
        ...run.blockers.map(blocker => refused(blocker)),
        !isBlocked && field,
      ],
      !isBlocked && go,
    );
  });
}

/** @param {UnprotectedVm} vm */
const why = ({ name, fault }) =>
  make("p", {}, sign("warning", `${name}: `), ...sentence(fault?.message ?? "the VM is exempt from protection"));

/** @param {SitePeer} peer @param {string} className */
function protectAll(peer, className) {
  const send = (/** @type {boolean} */ dry) =>
    /** @type {Promise<Protected>} */ (ask("site/protection", "PUT", { to: peer.cap, dry_run: dry }));
  const finish = async () => {
    const { unprotected } = await send(false);
    return view("Initial replication has started", unprotected.map(why));
  };
  return choice(
    "Protect all…",
    () =>
      work("Protect all", "Checking…", async () => {
        const { protection, enabled, unprotected, warnings } = await send(true);
        const how = `every ${span(protection.frequency_seconds)}, with ${protection.recovery_points} hourly recovery points`;
        return view(
          "Protect all",
          [
            make("p", {}, `${enabled.map(vm => vm.name).join(", ")} and every new VM will replicate to ${peer.cluster}, ${how}.`),
            ...unprotected.map(why),
            ...warnings.map(warning => make("p", {}, sign("warning", "Note: "), ...sentence(warning))),
          ],
          confirmation("Protect all", null, "", () => work("Protect all", "Working…", finish)).go,
        );
      }),
    { id: `protect-${peer.cap}`, className },
  );
}

/** @param {Run} run */
const report = run =>
  choice(
    `Download ${run.goal} report`,
    () =>
      work("Report", "Generating…", async () => {
        /** @type {{html: string}} */
        const { html } = await ask(`site/runs/${run.id}/report`);
        make("a", { href: URL.createObjectURL(new Blob([html], { type: "text/html" })), download: `${run.goal}-${run.id}.html` }).click();
      }),
    { id: `report-${run.id}` },
  );

/** A drill in which nothing failed may still have proven nothing. @param {Run} drill */
function proven({ state, vms }) {
  const started = vms.filter(vm => vm.result !== "off" && vm.result !== "left_out");
  const booted = started.filter(vm => vm.result === "booted").length;
  return sign(state === "succeeded" && booted < started.length ? "warning" : TONES[state], `${booted} of ${started.length} booted`);
}

/** @param {SitePeer} peer @param {Vm[]} vms those that are replicated with it @param {number} unprotected @returns {Child[]} */
function facts(peer, vms, unprotected) {
  const [worst] = vms
    .filter(vm => vm.recoverable_rpo_seconds !== null)
    .sort((a, b) => Number(b.recoverable_rpo_seconds) - Number(a.recoverable_rpo_seconds));
  const without = peer.received > 0 ? peer.unprotected.length : unprotected;
  const drill =
    peer.drill && make("span", {}, proven(peer.drill), ` at ${clock(peer.drill.begun_at)}, took ${span(peer.drill.recovery_seconds ?? 0)}`);
  const tooSmall = peer.without_memory.length > 0 && sign("warning", `not enough for ${peer.without_memory.join(", ")}`);
  /** @type {[string, Child][]} */
  const rows = [
    ["Protected", `${vms.length} of ${machines(vms.length + without)}`],
    ["Worst RPO", worst && `${span(worst.loss_if_died?.seconds ?? Number(worst.recoverable_rpo_seconds))} (${worst.name})`],
    ["Memory", tooSmall || memory(peer.memory)],
    ["Last drill", peer.received > 0 && (drill ?? make("span", {}, "none yet; ", make("a", { href: "#settings" }, "schedule one")))],
  ];
  return rows.map(([name, value]) => value && make("div", {}, make("dt", {}, name), make("dd", {}, value)));
}

/** @param {SitePeer} peer @param {Readiness | undefined} verdict @returns {[string, string]} the tone and the headline */
function headline({ cluster, silent_since: since, failed_over: failedOver, run, next }, verdict) {
  if (run?.state === "running") return ["idle", run.summary];
  if (since) return ["critical", `${cluster} has been unreachable since ${clock(since)}`];
  if (next?.action === "failback")
    return [
      "warning",
      failedOver > 0 ? `${cluster} is reachable again, but its VMs are still running here` : "The VMs are not running at their home site",
    ];
  return verdict ? [VERDICTS[verdict.verdict] ?? "warning", verdict.sentence] : ["idle", `No VMs replicate to or from ${cluster}`];
}

/**
 * @param {SitePeer} peer @param {Vm[]} all
 * @param {number} unprotected how many VMs of this site could be protected, and are not
 * @param {Readiness[]} readiness
 * @param {Readiness | null | undefined} hostLoss
 */
export function card(peer, all, unprotected, readiness, hostLoss) {
  const { cap, run, drill, next, silent_since: since } = peer;
  const related = all.filter(vm => vm.connection_point === cap);
  const verdicts = readiness.filter(one => one.from === cap || one.to === cap);
  const [tone, words] = headline(peer, verdicts[0]);
  const told = (/** @type {Readiness} */ one, /** @type {number} */ at) => [
    at > 0 && make("p", {}, sign(VERDICTS[one.verdict] ?? "warning", one.sentence)),
    ...one.reasons.map(why => make("p", {}, ...sentence(`${why.message}; ${why.remedy}`))),
  ];
  const [action, isOpen] = [next?.action ?? "", run !== null && run.ended_at === null];
  const request = { goal: action, ...(action === "failover" ? { site: cap } : { peer: cap }) };
  const protects = unprotected > 0 && !since && !isOpen && action !== "failback";
  const begin =
    LABELS[action] &&
    next?.need !== "waiting" &&
    !(protects && peer.received === 0) &&
    choice(`${LABELS[action]}…`, () => offer(LABELS[action], "site/runs", request), {
      id: `begin-${cap}`,
      className: action === "failover" ? "danger" : "main",
    });
  const isTold = run && (isOpen || run.state === "failed" || peer.failed_over > 0);
  const reported = isTold ? run : drill;
  return make(
    "div",
    { id: `peer-${cap}`, className: `card ${tone}` },
    make("h3", { className: "headline" }, sign(tone, words)),
    ...(words === verdicts[0]?.sentence ? verdicts.flatMap(told) : []),
    ...(hostLoss && peer.failed_over > 0 ? told(hostLoss, 1) : []),
    since &&
      action === "failover" &&
      make("p", {}, `No host at that site has responded since ${time(since)}. If only the link is down, the site's VMs are still running.`),
    isTold && run.state !== "running" && make("p", {}, ...sentence(run.summary)),
    isTold
      ? progress(run)
      : make(
          "dl",
          {},
          ...facts(
            peer,
            related.filter(vm => vm.phase === "sending" || vm.phase === "receiving"),
            unprotected,
          ),
        ),
    make(
      "div",
      { className: "buttons" },
      begin,
      protects && protectAll(peer, begin ? "" : "main"),
      run &&
        isOpen &&
        choice(`Cancel the ${run.goal}…`, () => offer(`Cancel the ${run.goal}`, `site/runs/${run.id}/cancel`, {}), { id: `cancel-${cap}` }),
      reported && reported.state !== "running" && action !== "failover" && report(reported),
    ),
  );
}
