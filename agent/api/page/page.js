// The frame of the page: its header, its theme, and the choice of a view from the address.

import { token } from "./agent.js";
import { byId, draw, make } from "./dom.js";
import { time } from "./format.js";
import { icon } from "./icons.js";
import { load } from "./known.js";
import { overview } from "./overview.js";
import { runsView } from "./runs.js";
import { settingsView } from "./settings.js";
import { headlines, titleOf } from "./situation.js";
import { storageView } from "./storage.js";
import { redraw, start, trouble } from "./store.js";
import { strip } from "./verdict.js";
import { vmList } from "./vm-list.js";
import { vmView } from "./vm.js";
import { advice, alert, closeMenus, faint, named, pending, refused } from "./widgets.js";

/** @import {Child} from "./dom.js" */
/** @import {Known} from "./known.js" */

/** The address is `#VIEW` or `#VIEW/ITEM`, so a reload and the Back button keep the view. @type {Record<string, [string, (known: Known, item: string) => Child[]]>} */
const VIEWS = {
  overview: ["Overview", overview],
  vms: ["VMs", (known, uuid) => (uuid ? vmView(known, uuid) : vmList(known))],
  runs: ["Runs", runsView],
  storage: ["Storage and hosts", storageView],
  settings: ["Settings", settingsView],
};

/** @param {Known | undefined} known @param {string} current */
function drawHeader(known, current) {
  const tabs = Object.entries(VIEWS).map(([name, [title]]) =>
    make("a", { id: `tab-${name}`, href: `#${name}`, ariaCurrent: name === current ? "page" : null }, title),
  );
  draw(
    "header",
    make("h1", "", icon("logo"), "Landfall", known && make("span", "", named(known.cluster.cluster))),
    make("nav", { ariaLabel: "Views" }, ...tabs),
    known && make("p", "wide", faint(`${known.cluster.cap} · host ${known.cluster.node}`)),
  );
  document.title = [trouble() && "Disconnected", VIEWS[current][0], known?.cluster.cluster, "Landfall"].filter(Boolean).join(" – ");
}

function drawPage() {
  const [name, item = ""] = location.hash.slice(1).split("/");
  const current = Object.hasOwn(VIEWS, name) ? name : "overview";
  const { known, fault } = load();
  const lost = trouble();
  document.body.classList.toggle("stale", Boolean(lost));
  drawHeader(known, current);
  const why = lost && make("p", "", advice([lost.fault.message, lost.fault.remedy].filter(Boolean).join("; ")), ". The page keeps trying.");
  draw(
    "trouble",
    lost ? alert("critical", `Connection lost. This page was last updated ${time(lost.since)}.`, why) : fault && refused(fault),
  );
  if (!known) return draw("view", !fault && pending());
  draw("spoken", !lost && headlines(known).map(titleOf)[0]);
  draw("view", current !== "overview" && strip(known), ...VIEWS[current][1](known, item));
}

const prefersDark = matchMedia("(prefers-color-scheme: dark)");
function chooseTheme() {
  // Cockpit stores its own switch under this key.
  const style = localStorage.getItem("shell:style") ?? "auto";
  document.documentElement.classList.toggle("dark", style === "auto" ? prefersDark.matches : style === "dark");
}

function navigate() {
  token();
  redraw();
  scrollTo(0, 0);
  // The link that was followed may be gone. Keyboard users then continue from the new view.
  if (document.activeElement === document.body) Object.assign(byId("view"), { tabIndex: -1 }).focus({ preventScroll: true });
}

prefersDark.onchange = window.onstorage = chooseTheme;
window.onhashchange = navigate;
// Menus close first, so that a dialog returns the focus to the menu's title.
document.addEventListener("click", closeMenus, { capture: true });
document.addEventListener("keydown", event => event.key === "Escape" && closeMenus(event));
chooseTheme();
token();
start(drawPage);
