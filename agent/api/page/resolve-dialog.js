// The dialog that ends a split brain. It shows both versions side by side, and has no default.

import { ask } from "./agent.js";
import { confirmation, sheet, warnings, work } from "./dialog.js";
import { make } from "./dom.js";
import { count, names, size, span } from "./format.js";
import { siteName } from "./known.js";
import { advice, alert, button, faint, named, sentence, status, table } from "./widgets.js";

/** @import {SitePeer, SiteResolved, VersionStatus} from "Api" */
/** @import {Known} from "./known.js" */

const TITLE = "Resolve split brain";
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
export function resolve(known, peer) {
  const caps = [known.cluster.cap, peer.cap];
  const back = () => resolve(known, peer);
  /** @param {string} keep @param {string[]} vms */
  const confirm = (keep, vms) =>
    work(
      TITLE,
      "Checking the plan…",
      async () => {
        const shown = await plan(keep, vms);
        const site = siteName(known, keep);
        const act = (/** @type {string?} */ name) =>
          work(
            TITLE,
            "Stopping the other versions…",
            async () => {
              /** @type {SiteResolved} */
              const done = await ask("site/resolve", "POST", { keep, name, vms: shown.vms.map(vm => vm.uuid), wait_seconds: WAIT_SECONDS });
              const headline = alert("good", `The version at ${site} is kept for ${names(done.vms.map(vm => vm.name))}`);
              return sheet(TITLE, [
                headline,
                ...done.warnings.map(text => alert("warning", sentence(text))),
                ...done.next.map(text => make("p", "", advice(text))),
              ]);
            },
            back,
          );
        const effect = make("p", "", "The other version is stopped, and what it has written remains only as a branch.");
        return sheet(
          TITLE,
          [
            alert("warning", `Keep the version at ${site} for ${count(shown.vms.length)}`, effect),
            versions(known, shown, caps, keep),
            warnings(shown.warnings),
          ],
          ...confirmation(`Keep ${site}`, shown.keep, act),
          button("Back", back),
        );
      },
      back,
    );
  work(
    TITLE,
    "Comparing the versions…",
    async () => {
      // The agent refuses to keep a mere old copy unless the VMs are named, so only one of the two plans may exist.
      const plans = await Promise.allSettled(caps.map(cap => plan(cap)));
      const [shown] = plans.flatMap(one => (one.status === "fulfilled" ? [one.value] : [])).sort((a, b) => b.vms.length - a.vms.length);
      if (!shown) throw /** @type {PromiseRejectedResult} */ (plans[0]).reason;
      const says =
        "Each site has its own version of these VMs since the failover. They cannot be merged: keep the one that is in production.";
      const choices = caps.map(cap =>
        button(`Keep ${siteName(known, cap)}…`, () =>
          confirm(
            cap,
            shown.vms.map(vm => vm.uuid),
          ),
        ),
      );
      return sheet(TITLE, [make("p", "", says), versions(known, shown, caps)], ...choices);
    },
    back,
  );
}
