// The headline of a site: large on the overview, and as one line above every other view.

import { make } from "./dom.js";
import { clock, exactClock, lossBasis, names, span } from "./format.js";
import { icon } from "./icons.js";
import { openFindings, remedyAction } from "./problems.js";
import { PAIRING } from "./protect-dialogs.js";
import { progressBar, progressTable, runTitle, tally } from "./run-table.js";
import { cancelAction, siteActions, situations, verdictOf, verdictsFor } from "./situation.js";
import { trouble } from "./store.js";
import { rpoOf } from "./vm-state.js";
import { actionButton, advice, faint, menu, paged, refused, sentence, status, table, vmLink } from "./widgets.js";

/** @import {Readiness, SitePeer} from "Api" */
/** @import {Child} from "./dom.js" */
/** @import {Known} from "./known.js" */
/** @import {Situation} from "./situation.js" */
/** @import {Tone} from "./widgets.js" */

/** @param {string} id @param {Tone} tone @param {string} title @param {Child[]} text @param {Child[]} buttons @param {Child[]} body */
const hero = (id, tone, title, text, buttons, ...body) =>
  make(
    "section",
    { id, className: `card hero ${tone}` },
    make(
      "div",
      "hero-head",
      make("span", "badge", icon(tone)),
      make("div", "hero-text", make("h2", "", title), ...text),
      make("div", "buttons", ...buttons),
    ),
    ...body,
  );

/** What each VM would lose in a failover now. @param {Known} known @param {SitePeer} peer */
function losses({ vms }, peer) {
  const replicas = vms
    .filter(vm => vm.connection_point === peer.cap && vm.phase === "receiving")
    .sort((a, b) => (a.order ?? 0) - (b.order ?? 0));
  const [dead] = replicas.flatMap(vm => vm.loss_if_died ?? []);
  const [shown, pager] = paged(`losses-${peer.cap}`, replicas, 20);
  const rows = shown.map(vm => {
    const loss = rpoOf(vm);
    return [
      `${vm.order ?? ""}`,
      vmLink(vm, "loss"),
      vm.last_point_at ? exactClock(vm.last_point_at) : "–",
      loss === null ? status("critical", vm.age_unknown ? "Unknown" : "No recovery point") : make("strong", "", span(loss)),
      vm.proven_at ? clock(vm.proven_at) : faint("Not yet"),
    ];
  });
  return [
    table([["Order", "narrow wide"], "VM", "Recovery point", "Data loss", ["Boot proven", "wide"]], rows),
    pager,
    dead && make("p", "faint", lossBasis(dead)),
  ];
}

/** Why a site is not ready. A remedy that a button carries out is not repeated. @param {Known} known @param {SitePeer} peer @param {Readiness} verdict @param {string} [shownLabel] */
const reasons = (known, peer, verdict, shownLabel) =>
  verdict.reasons.map((reason, index) => {
    const action = remedyAction(known, reason, peer);
    const remedy = action
      ? action.label !== shownLabel &&
        !(shownLabel && reason.code === "vm_unproven") &&
        actionButton(`reason-${verdict.from}-${index}`, action)
      : make("span", "faint", advice(reason.remedy));
    return make("li", "", status(reason.level === "critical" ? "critical" : "warning", sentence(reason.message)), remedy);
  });

/** @param {Known} known @param {Situation & {peer: SitePeer}} situation */
function peerHero(known, { peer, tone, title, text, next, run, isOutage, isNormal }) {
  const id = `peer-${peer.cap}`;
  const { host_loss: hostLoss } = known.site;
  const verdicts = isNormal ? verdictsFor(known, peer) : peer.failed_over > 0 && hostLoss && run?.state !== "running" ? [hostLoss] : [];
  const why = verdicts.flatMap(verdict => [
    verdict.sentence !== title && make("li", "", status(verdictOf(verdict)[0], sentence(verdict.sentence))),
    ...reasons(known, peer, verdict, next?.label),
  ]);
  const cancel = isOutage ? undefined : cancelAction(known, peer);
  const others = siteActions(known, peer).filter(({ label }) => label !== next?.label && label !== cancel?.label);
  return hero(
    id,
    tone,
    title,
    [text && make("p", "", advice(text)), why.some(Boolean) && make("ul", "reasons", ...why)],
    [
      next && actionButton(id, next),
      run && make("a", { id: `${id}-run`, className: "button", href: `#runs/${run.id}` }, "View run"),
      cancel && actionButton(id, cancel),
      menu(`${id}-more`, next || cancel ? "More" : "Actions", others),
    ],
    ...(isOutage ? losses(known, peer) : []),
    run?.fault && refused(run.fault),
    run && (run.state === "running" ? progressBar(run) : make("h3", "", `${runTitle(run)} at ${clock(run.begun_at)} · ${tally(run)}`)),
    ...(run ? progressTable(run, "hero") : []),
  );
}

/** A fault of this site that the peers' headlines do not mention. @param {Known} known @param {Situation[]} all @returns {Situation | undefined} */
function siteFault(known, all) {
  const { members, quorate, cluster } = known.cluster;
  const down = members.filter(({ state }) => state === "down").map(({ node }) => node);
  const text = "See Open problems for what to do.";
  if (!quorate) return { tone: "critical", title: `${cluster} has no quorum`, text };
  if (down.length > 0)
    return { tone: "critical", title: down.length > 1 ? `Hosts ${names(down)} are down` : `Host ${down[0]} is down`, text };
  // During an outage or a run, critical findings are mostly its consequences.
  if (!all.every(({ isNormal, tone }) => isNormal && tone !== "critical")) return undefined;
  const worst = openFindings(known, []).find(({ level }) => level === "critical");
  return worst && { tone: "critical", title: `Critical problem with ${names([worst.about])}`, text: worst.message };
}

/** All headlines, the worst first. @param {Known} known @returns {(Situation & {peer?: SitePeer})[]} */
export function headlines(known) {
  const all = situations(known);
  const fault = siteFault(known, all);
  if (!fault) return all;
  const isWorse = (/** @type {Situation} */ { tone, isNormal }) => tone === "critical" && !isNormal;
  return [...all.filter(isWorse), fault, ...all.filter(one => !isWorse(one))];
}

/** @param {Known} known */
export function heroes(known) {
  if (trouble())
    return [
      hero(
        "unknown",
        "unknown",
        "The site's state is unknown",
        [make("p", "", "Everything below is from before the connection was lost.")],
        [],
      ),
    ];
  const { next } = known.site;
  const all = headlines(known).map(({ peer, ...one }) =>
    peer ? peerHero(known, { peer, ...one }) : hero("fault", one.tone, one.title, [make("p", "", sentence(one.text ?? ""))], []),
  );
  if (known.site.peers.length > 0) return all;
  return [...all, hero("alone", "info", "This site is not paired with another", [make("p", "", advice(next?.sentence ?? PAIRING))], [])];
}

/** The most urgent headline with its button. @param {Known} known */
export function strip(known) {
  const [first] = headlines(known);
  if (!first || trouble()) return null;
  const { tone, title, text, next } = first;
  const link = make("a", { id: "strip-link", href: "#overview" }, "Details");
  return make(
    "div",
    `strip ${tone}`,
    status(tone, make("strong", "", title)),
    tone !== "good" && !next && text && advice(text),
    tone !== "good" && link,
    next && tone !== "good" && actionButton("strip", next),
  );
}
