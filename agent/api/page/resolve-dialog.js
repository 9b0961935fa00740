// The dialog that chooses between two versions of VMs, as in a split brain. It shows both side by side, and has no default.

import { ask } from "./agent.js";
import { confirmation, sheet, warnings, work } from "./dialog.js";
import { make } from "./dom.js";
import { count, names, size, span } from "./format.js";
import { siteName } from "./known.js";
import { isSplit } from "./vm-state.js";
import { advice, alert, button, faint, named, sentence, status, table } from "./widgets.js";

/** @import {SitePeer, SiteResolved, VersionStatus} from "Api" */
/** @import {Known} from "./known.js" */

/** A guest has two minutes to shut down, and a host stops several. */
const WAIT_SECONDS = 900;

/** @param {string} keep @param {string[]} [vms] @returns {Promise<SiteResolved>} */
const plan = (keep, vms) => ask("site/resolve", "POST", { keep, vms, dry_run: true });

/** @param {VersionStatus | undefined} version */
function describe(version) {
  if (!version) return faint("This site does not answer");
  const atLeast = version.has_gaps ? "at least " : "";
  const written = version.written_bytes === null ? "" : `, wrote ${atLeast}${size(version.written_bytes)}`;
  const state = version.is_running ? status("info", "Running") : status("idle", "Off");
  const hasRun = version.ran_seconds > 0 || version.ran_through;
  const history = hasRun
    ? `${version.ran_through ? "Ran through the failover, then" : "Ran"} for ${atLeast}${span(version.ran_seconds)}${written}`
    : "Not seen running since the failover";
  return make("div", "lines", state, make("small", "", history));
}

/** @param {Known} known @param {SiteResolved} shown @param {string[]} caps @param {string} [kept] */
const versions = (known, shown, caps, kept) =>
  table(
    ["VM", ...caps.map(cap => `At ${siteName(known, cap)}${kept ? (cap === kept ? ": will be kept" : ": will be stopped") : ""}`)],
    shown.vms.map(vm => [named(vm.name), ...caps.map(cap => describe(vm.activity?.find(version => version.site === cap)))]),
  );

/** @param {Known} known @param {SitePeer} peer */
const hasSplit = ({ vms }, { cap }) => vms.some(vm => vm.connection_point === cap && isSplit(vm));

/** An old copy that has stayed off is not a split brain. @param {Known} known @param {SitePeer} peer */
export const resolveTitle = (known, peer) => (hasSplit(known, peer) ? "Resolve split brain" : "Choose which version to keep");

/** What keeping the version at `keep` does to both versions. @param {Known} known @param {string[]} caps @param {string} keep */
function consequence(known, caps, keep) {
  const [kept, other] = [keep, caps[1 - caps.indexOf(keep)]].map(cap => siteName(known, cap));
  return `The VMs continue with the data at ${kept}. The version at ${other} is stopped, and its own changes are set aside in a branch (a saved version of the disks).`;
}

/** @param {Known} known @param {SitePeer} peer */
export function resolve(known, peer) {
  const title = resolveTitle(known, peer);
  const caps = [known.cluster.cap, peer.cap];
  const back = () => resolve(known, peer);
  /** @param {string} keep @param {string[]} vms */
  const confirm = (keep, vms) =>
    work(
      title,
      "Checking the plan…",
      async () => {
        const shown = await plan(keep, vms);
        const site = siteName(known, keep);
        const act = (/** @type {string?} */ name) =>
          work(
            title,
            "Stopping the other versions…",
            async () => {
              /** @type {SiteResolved} */
              const done = await ask("site/resolve", "POST", { keep, name, vms: shown.vms.map(vm => vm.uuid), wait_seconds: WAIT_SECONDS });
              const headline = alert("good", `The version at ${site} is kept for ${names(done.vms.map(vm => vm.name))}`);
              return sheet(title, [
                headline,
                ...done.warnings.map(text => alert("warning", sentence(text))),
                ...done.next.map(text => make("p", "", advice(text))),
              ]);
            },
            back,
          );
        const effect = make("p", "", consequence(known, caps, keep));
        return sheet(
          title,
          [
            alert("warning", `Keep the version at ${site} for ${count(shown.vms.length)}`, effect),
            versions(known, shown, caps, keep),
            warnings(shown.warnings),
          ],
          ...confirmation(`Keep ${site}`, shown.keep, act, `keep the data at ${site} and set aside the other version`),
          button("Back", back),
        );
      },
      back,
    );
  work(
    title,
    "Comparing the versions…",
    async () => {
      // The agent refuses to keep a mere old copy unless the VMs are named, so only one of the two plans may exist.
      const plans = await Promise.allSettled(caps.map(cap => plan(cap)));
      const [shown] = plans.flatMap(one => (one.status === "fulfilled" ? [one.value] : [])).sort((a, b) => b.vms.length - a.vms.length);
      if (!shown) throw /** @type {PromiseRejectedResult} */ (plans[0]).reason;
      const says = hasSplit(known, peer)
        ? "These VMs have run at both sites since the failover. The versions cannot be merged: keep the one that is in production."
        : "Normally you need not choose: a failback keeps the version that has run since the failover, and replaces the old copy.";
      const effects = caps.map(cap => make("li", "", make("strong", "", `Keep ${siteName(known, cap)}: `), consequence(known, caps, cap)));
      const choices = caps.map(cap =>
        button(`Keep ${siteName(known, cap)}…`, () =>
          confirm(
            cap,
            shown.vms.map(vm => vm.uuid),
          ),
        ),
      );
      return sheet(title, [make("p", "", says), make("ul", "bullets", ...effects), versions(known, shown, caps)], ...choices);
    },
    back,
  );
}
