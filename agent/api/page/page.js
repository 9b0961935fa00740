// Keeps the page current. Each part is drawn when its answer comes: beside a dead node some take seconds.

import { ask, follow } from "./agent.js";
import { draw, make, part, pause, refused, sentence, sign, time } from "./elements.js";
import { drawNow, drawSites, drawVms } from "./overview.js";
import { drawSettings } from "./settings.js";
import { drawVm } from "./vm.js";

const EVENTS_MAX = 100;
/** An agent that hangs counts as gone after so many seconds. */
const PATIENCE = 15;

/** @type {import("./shapes.js").Known} */
const known = {};
/** Why a part is not current, by part. */
const failures = new Map();
let current = "";

function drawAll() {
  const [failure] = failures.values();
  if (!failure) current = new Date().toISOString();
  document.body.classList.toggle("stale", Boolean(failure));
  draw("trouble", failure && refused(failure, current && make("p", {}, `This page was last updated ${time(current)}.`)));
  drawNow(failure ? {} : known);
  drawSites(known);
  drawVms(known);
}

/** @param {keyof typeof known} name @param {number} seconds */
async function poll(name, seconds) {
  for (; ; await pause(seconds)) {
    const late = setTimeout(() => {
      failures.set(name, { message: "the agent is not responding" });
      drawAll();
    }, PATIENCE * 1000);
    try {
      Object.assign(known, { [name]: await ask(name) });
      failures.delete(name);
    } catch (refusal) {
      failures.set(name, refusal);
    }
    clearTimeout(late);
    drawAll();
  }
}

async function followEvents() {
  for (const list = part("events"); ; await pause(3)) {
    // Each stream begins with the past events again. That it has ended, the other parts report.
    let count = 0;
    await follow(({ at, severity, message }) => {
      if (!at) return;
      if (count++ === 0) list.replaceChildren();
      list.prepend(
        make("li", {}, make("small", {}, `${time(at)} `), severity !== "info" && sign(severity, `${severity} `), ...sentence(message)),
      );
      list.children[EVENTS_MAX]?.remove();
    }).catch(() => {});
  }
}

const shownVm = () => /^#vm=([0-9a-f-]{36})$/.exec(location.hash)?.[1] ?? "";

/** The address says which view is shown, so a reload and the browser's Back keep it. */
function chooseView() {
  const chosen = shownVm() ? "vm-view" : location.hash === "#settings" ? "settings-view" : "overview";
  for (const id of ["overview", "vm-view", "settings-view"]) part(id).hidden = id !== chosen;
  if (chosen === "settings-view") drawSettings();
  drawVm(shownVm());
  scrollTo(0, 0);
}

async function followVm() {
  for (; ; await drawVm(shownVm())) await pause(5);
}

const prefersDark = matchMedia("(prefers-color-scheme: dark)");
function chooseColours() {
  // Cockpit's own switch.
  const style = localStorage.getItem("shell:style") ?? "auto";
  document.documentElement.classList.toggle("dark", style === "auto" ? prefersDark.matches : style === "dark");
}

prefersDark.onchange = window.onstorage = chooseColours;
chooseColours();
part("filter").oninput = drawAll;
window.onhashchange = chooseView;
poll("cluster", 3);
poll("peers", 3);
poll("site", 2);
poll("vms", 3);
poll("doctor", 10);
followEvents();
chooseView();
followVm();
