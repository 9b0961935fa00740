// The view of one VM: its points, its trail, its last day, its last screen, and what can be changed of it.

import { ask } from "./agent.js";
import { chart, timeLine } from "./charts.js";
import { choice, draw, make, part, refused, sentence, sign, size, span, time } from "./elements.js";
import { button, fromPoint } from "./failover.js";
import { bootField, loss } from "./overview.js";
import { drawTrail } from "./trail.js";

/** @import {Network, Point, Sample, Screenshot, VmDetail} from "./shapes.js" */

const FREQUENCIES = [5, 15, 30, 300, 900];

/** The VM that is shown, and the point that is chosen of it. */
let shown = { uuid: "", point: 0 };

/** Shows how a change has ended. @param {Promise<unknown>} change */
async function say(change) {
  part("vm-saved").replaceChildren(await change.then(() => sign("good", "Saved"), refused));
  await drawVm(shown.uuid);
}

/** @param {VmDetail} vm @param {Point[]} points */
function drawPoints(vm, points) {
  if (points.length === 0) {
    return draw(
      "vm-points",
      make(
        "p",
        {},
        vm.role === "primary" && vm.connection_point
          ? `The recovery points are stored at ${vm.connection_point}. Open that site's page to choose one.`
          : "This VM has no recovery points.",
      ),
    );
  }
  const chosen = (points.find(({ point }) => point === shown.point) ?? points[points.length - 1]).point;
  const choose = (/** @type {number} */ point) => {
    shown.point = point;
    drawPoints(vm, points);
  };
  const options = points.map(({ point, taken_at: at, state, kept_at: kept }) =>
    make("option", { value: `${point}` }, `${time(at)}${kept ? ", kept" : ""}${state === "listed" ? "" : `, ${state}`}`),
  );
  const select = make(
    "select",
    { id: "vm-point", onchange: ({ target }) => choose(Number(/** @type {HTMLSelectElement} */ (target).value)) },
    ...options,
  );
  draw(
    "vm-points",
    timeLine(points, chosen, choose),
    make("label", {}, make("small", {}, "Recovery point"), select),
    vm.phase === "receiving" &&
      make(
        "div",
        { className: "buttons" },
        fromPoint(vm, "test", () => chosen),
        fromPoint(vm, "unplanned", () => chosen),
      ),
  );
  /** @type {HTMLSelectElement} */ (part("vm-point")).value = `${chosen}`;
}

/** @param {VmDetail} vm */
function drawOptions(vm) {
  if (!vm.connection_point) return draw("vm-options", make("p", {}, "This VM is not replicated."));
  const options = FREQUENCIES.map(seconds =>
    make("option", { value: `${seconds}`, defaultSelected: seconds === vm.interval_seconds }, `every ${span(seconds)}`),
  );
  const onchange = (/** @type {Event} */ { target }) =>
    say(ask(`vms/${vm.uuid}/replication`, "PATCH", { frequency_seconds: Number(/** @type {HTMLSelectElement} */ (target).value) }));
  const isOwn = vm.role === "primary";
  draw(
    "vm-options",
    make(
      "label",
      {},
      make("small", {}, isOwn ? "Frequency" : "Frequency (set at the primary site)"),
      make("select", { id: "vm-frequency", disabled: !isOwn, onchange }, ...options),
    ),
    bootField(vm, "order", "vm"),
    bootField(vm, "port", "vm"),
    choice(vm.paused_since ? "Resume" : "Pause", () => say(ask(`vms/${vm.uuid}/${vm.paused_since ? "resume" : "pause"}`, "POST")), {
      id: "vm-pause",
    }),
  );
}

/** @param {string} uuid @param {Network["adapters"][number]} adapter */
function addresses(uuid, { adapter, mac, set }) {
  const fields = Object.entries({ addresses: "Addresses", gateways: "Gateways", dns: "DNS servers" }).map(([key, label]) => ({
    key,
    label,
    input: make("input", {
      value: set[/** @type {keyof typeof set} */ (key)]?.join(", ") ?? "",
      placeholder: key === "addresses" ? "10.9.0.5/24" : "",
    }),
  }));
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    const given = Object.fromEntries(fields.map(({ key, input }) => [key, input.value.split(/[\s,;]+/).filter(Boolean)]));
    const isEmpty = Object.values(given).every(list => list.length === 0);
    say(isEmpty ? ask(`vms/${uuid}/network/clear`, "POST", { adapter }) : ask(`vms/${uuid}/network`, "PUT", { adapter, ...given }));
  };
  return make(
    "form",
    { onsubmit },
    make("p", {}, `${adapter} (${mac})`),
    make(
      "div",
      { className: "fields" },
      ...fields.map(({ label, input }) => make("label", {}, make("small", {}, label), input)),
      make("button", { ariaLabel: `Save the addresses of ${adapter}` }, "Save"),
    ),
  );
}

/** What is drawn once, so that nobody's typing is lost. @param {string} uuid */
function open(uuid) {
  shown = { uuid, point: 0 };
  drawTrail(null);
  for (const id of ["vm-head", "vm-points", "vm-trail", "vm-charts", "vm-screen", "vm-options", "vm-saved", "vm-addresses"])
    part(id).replaceChildren();
  const fill = (/** @type {string} */ id, /** @type {(Node | string)[]} */ ...content) =>
    shown.uuid === uuid && part(id).replaceChildren(...content);
  /** @type {Promise<Network>} */ (ask(`vms/${uuid}/network`)).then(
    ({ adapters }) =>
      fill(
        "vm-addresses",
        ...adapters.map(adapter => addresses(uuid, adapter)),
        adapters.length === 0 ? "This VM has no network adapter." : "",
      ),
    refusal => fill("vm-addresses", refusal.message),
  );
  /** @type {Promise<Screenshot>} */ (ask(`vms/${uuid}/screenshot`)).then(
    ({ png, started_at: at }) =>
      fill(
        "vm-screen",
        make("img", { alt: "Screenshot of the VM's console", src: `data:image/png;base64,${png}` }),
        make("small", {}, `Started ${time(at)}`),
      ),
    () => fill("vm-screen", "No screenshot is available at this site. A drill takes one if the VM has a display."),
  );
}

/** Draws the view of a VM, or forgets it. @param {string} uuid */
export async function drawVm(uuid) {
  if (!uuid) return void (shown.uuid = "");
  if (uuid !== shown.uuid) open(uuid);
  try {
    /** @type {[VmDetail, Point[], Sample[]]} */
    const [vm, points, samples] = await Promise.all([
      /** @type {Promise<VmDetail>} */ (ask(`vms/${uuid}`)),
      /** @type {Promise<Point[]>} */ (ask(`vms/${uuid}/points`)).catch(() => []),
      /** @type {Promise<Sample[]>} */ (ask(`vms/${uuid}/history`)).catch(() => []),
    ]);
    if (uuid !== shown.uuid) return;
    draw(
      "vm-head",
      make("h2", {}, vm.name),
      make(
        "div",
        { className: "card lines" },
        ...loss(vm),
        make("small", {}, vm.proven_at ? `Last booted in a drill on ${time(vm.proven_at)}.` : "No drill has verified that this VM boots."),
        ...vm.health_details.map(({ message }) => make("p", {}, ...sentence(message))),
        make("p", {}, button(vm, "vm", "")),
      ),
    );
    drawPoints(vm, points);
    draw("vm-charts", chart("Lag", samples, "lag_seconds", span), chart("Sent", samples, "bytes", size));
    drawOptions(vm);
    drawTrail(vm);
  } catch (refusal) {
    draw("vm-head", refused(refusal));
  }
}
