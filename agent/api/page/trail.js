// The trail of a VM: what each tick has changed, and trying one, taking a file of it, or restoring it.

import { ask } from "./agent.js";
import { changes } from "./charts.js";
import { confirmation, view, work } from "./dialog.js";
import { choice, draw, make, part, pause, sentence, sign, size, time } from "./elements.js";
import { fromPoint } from "./failover.js";

/** @import {GuestFiles, Run, Trail, VmDetail} from "./shapes.js" */

/** As many bars as a telephone has room for. */
const ROWS = 120;
const GAPS_NAMED = 3;

/** The time that is shown, and the chosen tick. Choosing one holds the end, so that no bar moves under the pointer. */
let shown = { uuid: "", from: /** @type {string?} */ (null), to: /** @type {string?} */ (null), point: 0 };

/** @param {VmDetail} vm @param {number} point */
async function restore(vm, point) {
  const send = (/** @type {object} */ more) => /** @type {Promise<Run>} */ (ask(`vms/${vm.uuid}/restore`, "POST", { point, ...more }));
  const lines = (/** @type {Run} */ run) => [run.summary, ...run.vms[0].notes].map(line => make("p", {}, ...sentence(line)));
  const plan = await send({ dry_run: true });
  const { go, field } = confirmation("Restore", vm.name, "To confirm, type the VM's name", name =>
    work(vm.name, "Restoring… This continues if you close the dialog.", async () => {
      let run = await send({ name });
      for (; run.state === "running"; run = await ask(`site/runs/${run.id}`)) await pause(1);
      const { fault } = run.vms[0];
      if (fault) throw { ...fault, message: `${run.summary} ${fault.message}` };
      return view(vm.name, lines(run));
    }),
  );
  return view(
    `Restore: ${vm.name}`,
    [make("p", {}, sign("warning", "The VM will be shut down for the restore.")), ...lines(plan), field],
    go,
  );
}

/** @param {VmDetail} vm @param {number} point @param {string} typed @param {GuestFiles} [found] @returns {HTMLElement} */
function files(vm, point, typed, found) {
  const [path, dir] = [make("input", { value: typed }), make("input", { placeholder: "/srv/recovered" })];
  const back = choice("Back", () => work(vm.name, "", async () => files(vm, point, path.value)));
  const read = async () =>
    files(vm, point, path.value, await ask(`vms/${vm.uuid}/points/files`, "POST", { point, path: path.value, dir: dir.value || null }));
  return view(
    `Recover files: ${vm.name}`,
    [
      found?.file && make("p", {}, sign("good", `Copied to ${found.file} on ${found.node}`)),
      found && make("pre", { tabIndex: 0 }, [...found.lines, found.left_out ? `and ${found.left_out} more` : ""].join("\n")),
      make("p", {}, make("label", {}, "Path in the guest", path)),
      make("p", {}, make("label", {}, "Destination directory on the replica host (leave empty to only list the files)", dir)),
    ],
    choice("List or copy", () => work(vm.name, "Reading…", read, back), { className: "main" }),
  );
}

/** What this site can do with a tick. @param {VmDetail} vm @param {Trail} trail */
const actions = (vm, { site }) =>
  site
    ? [choice("Restore…", () => work(vm.name, "Checking…", () => restore(vm, chosen())))]
    : [
        fromPoint(vm, "test", chosen, "rewind point"),
        choice("Recover files…", () => work(vm.name, "", async () => files(vm, chosen(), "/"))),
      ];

const select = () => /** @type {HTMLSelectElement} */ (part("vm-tick"));
const chosen = () => Number(select().value);

/** @param {Trail} trail */
function reach({ first_at: first, last_at: last, stored_bytes: bytes, rewind_seconds: rewind, site }) {
  if (first && last) return `The journal covers ${time(first)} to ${time(last)} and uses ${size(bytes)}${site ? ` at ${site}` : ""}.`;
  return rewind
    ? "The journal starts with the next replication cycle."
    : `The journal is disabled. Set “Rewind” in the settings${site ? ` at ${site}` : ""} to enable it.`;
}

/** @param {VmDetail} vm @param {Trail} trail */
function show(vm, trail) {
  const { rows, labels, gaps } = trail;
  const options = [
    ...labels.map(({ point, label }) => make("option", { value: `${point}` }, label)),
    ...rows.map(({ point, at, bytes }) => make("option", { value: `${point}` }, `${time(at)}: ${size(bytes)}`)),
  ];
  const point = Number((options.find(({ value }) => value === `${shown.point}`) ?? options.at(-1))?.value);
  const place = rows.findIndex(row => row.point === point);
  const choose = (/** @type {number} */ point) => {
    shown = { ...shown, point, to: rows.at(-1)?.at ?? null };
    show(vm, trail);
  };
  const look = (/** @type {string?} */ from, /** @type {string?} */ to) => {
    shown = { ...shown, from, to };
    drawTrail(vm);
  };
  draw(
    "vm-trail",
    make("p", {}, reach(trail)),
    rows.length > 0 && changes(rows, point, choose),
    ...gaps
      .slice(-GAPS_NAMED)
      .map(gap =>
        make("p", {}, sign("warning", `${gap.is_damage ? "Damaged" : "No rewind point"} from ${time(gap.from)} to ${time(gap.to)}`)),
      ),
    options.length > 0 &&
      make("label", {}, make("small", {}, "Rewind point"), make("select", { id: "vm-tick", onchange: () => choose(chosen()) }, ...options)),
    make(
      "div",
      { className: "buttons" },
      rows[place]?.ticks > 1 && choice("Zoom in", () => look(rows[place - 2]?.at ?? shown.from, (rows[place + 1] ?? rows[place]).at)),
      shown.to && choice("Show all", () => look(null, null)),
      ...(options.length > 0 ? actions(vm, trail) : []),
    ),
  );
  if (options.length > 0) select().value = `${point}`;
}

/** Draws the trail of a VM, or forgets it. @param {VmDetail?} vm */
export async function drawTrail(vm) {
  if (vm?.uuid !== shown.uuid) shown = { uuid: vm?.uuid ?? "", from: null, to: null, point: 0 };
  if (!vm) return;
  const asked = shown;
  await /** @type {Promise<Trail>} */ (ask(`vms/${vm.uuid}/trail`, "POST", { from: asked.from, to: asked.to, rows: ROWS })).then(
    trail => asked === shown && show(vm, trail),
    refusal => asked === shown && draw("vm-trail", make("p", {}, ...sentence(refusal.message))),
  );
}
