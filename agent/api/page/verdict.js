// The headline of a site: large on the overview, and as one line above every other view.

import { make } from "./dom.js";
import { clock, exactClock, lossBasis, span } from "./format.js";
import { icon } from "./icons.js";
import { failOverToTime } from "./run-dialogs.js";
import { progressBar, progressTable } from "./run-table.js";
import { actionOf, adviceFor, headlines, titleOf } from "./situation.js";
import { trouble } from "./store.js";
import { actionButton, advice, faint, menu, paged, refused, sentence, status, table, vmLink } from "./widgets.js";

/** @import {Headline, Readiness, SitePeer} from "Api" */
/** @import {Child} from "./dom.js" */
/** @import {Known} from "./known.js" */
/** @import {Action, Tone} from "./widgets.js" */

/** @type {Record<Readiness["verdict"], Tone>} */
const VERDICTS = { ready: "good", unproven: "warning", not_ready: "critical" };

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
    .filter(vm => vm.connection_point === peer.cap && vm.condition.is_replicated && vm.condition.here === "replica")
    .sort((a, b) => (a.order ?? 0) - (b.order ?? 0));
  const [dead] = replicas.flatMap(vm => vm.loss_if_died ?? []);
  const [shown, pager] = paged(`losses-${peer.cap}`, replicas, 20);
  const rows = shown.map(vm => {
    const loss = vm.condition.rpo_seconds;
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

/** @param {Known} known @param {Headline} headline @returns {Action | undefined} */
function nextAction(known, { peer, tone, next, needs_port: vm, is_outage: isOutage }) {
  if (vm) return { label: "Set a Ready port…", act: () => void (location.hash = `#vms/${vm}`) };
  const action = actionOf(known, next, { peer });
  return action && { ...action, kind: action.hint || tone === "good" ? undefined : isOutage ? "danger" : "primary" };
}

/** A verdict and its reasons. A remedy that a button carries out is not repeated. @param {Known} known @param {Headline} headline @param {Readiness} verdict */
const reasons = (known, headline, verdict) => [
  verdict.sentence !== headline.title && make("li", "", status(VERDICTS[verdict.verdict], sentence(verdict.sentence))),
  ...verdict.reasons.map((reason, index) => {
    const action = actionOf(known, reason.action, { peer: headline.peer, vms: reason.vms });
    const remedy = action
      ? action.label !== nextAction(known, headline)?.label && actionButton(`reason-${verdict.from}-${index}`, action)
      : make("span", "faint", advice(reason.remedy));
    return make("li", "", status(reason.level === "critical" ? "critical" : "warning", sentence(reason.message)), remedy);
  }),
];

/** @param {Known} known @param {Headline} headline @param {SitePeer} peer */
function peerHero(known, headline, peer) {
  const id = `peer-${peer.cap}`;
  const run = headline.shows_run ? peer.run : null;
  const why = headline.verdicts.flatMap(verdict => reasons(known, headline, verdict));
  const [next, cancel] = [nextAction(known, headline), actionOf(known, headline.cancel, headline)];
  const others = headline.actions.flatMap(one => actionOf(known, one, headline) ?? []);
  if (adviceFor(known, peer).some(({ action, target, site }) => action === "site_failover" && target === peer.cap && !site))
    others.push({ label: "Fail over to an earlier time…", act: () => failOverToTime(peer) });
  return hero(
    id,
    headline.tone,
    titleOf(headline),
    [headline.text && make("p", "", advice(headline.text)), why.some(Boolean) && make("ul", "reasons", ...why)],
    [
      next && actionButton(id, next),
      run && make("a", { id: `${id}-run`, className: "button", href: `#runs/${run.id}` }, "View run"),
      cancel && actionButton(id, cancel),
      menu(`${id}-more`, next || cancel ? "More" : "Actions", others),
    ],
    ...(headline.is_outage ? losses(known, peer) : []),
    run?.fault && refused(run.fault),
    run && make("h3", "", `${run.title} at ${clock(run.begun_at)} · ${run.tally}`),
    run?.state === "running" && progressBar(run),
    ...(run ? progressTable(run, "hero") : []),
  );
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
  return headlines(known).map(one => {
    const peer = known.site.peers.find(({ cap }) => cap === one.peer);
    return peer ? peerHero(known, one, peer) : hero(`site-${one.tone}`, one.tone, one.title, [make("p", "", sentence(one.text))], []);
  });
}

/** The most urgent headline with its button. @param {Known} known */
export function strip(known) {
  const [first] = headlines(known);
  if (!first || trouble()) return null;
  const { tone, text } = first;
  const next = nextAction(known, first);
  const link = make("a", { id: "strip-link", href: "#overview" }, "Details");
  return make(
    "div",
    `strip ${tone}`,
    status(tone, make("strong", "", titleOf(first))),
    tone !== "good" && !next && text && advice(text),
    tone !== "good" && link,
    next && tone !== "good" && actionButton("strip", next),
  );
}
