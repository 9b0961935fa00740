// The forms of one VM: its replication and boot options, and its addresses after a failover.

import { ask } from "./agent.js";
import { make } from "./dom.js";
import { field, form } from "./form.js";
import { siteName } from "./known.js";
import { FREQUENCIES } from "./protect-dialogs.js";
import { confirmRetention } from "./retention.js";
import { want } from "./store.js";
import { card, empty, faint, named, sentence } from "./widgets.js";

/** @import {NetworkStatus, VmDetail, VmStatus} from "Api" */
/** @import {Refusal} from "./agent.js" */
/** @import {Known} from "./known.js" */

const ADDRESS_FIELDS = /** @type {const} */ ([
  ["addresses", "Addresses", "10.9.0.5/24"],
  ["gateways", "Gateways", ""],
  ["dns", "DNS servers", ""],
]);

/** @param {Known} known @param {VmDetail} vm @param {boolean} disabled whether only the other site can change the replication */
export function optionsCard(known, vm, disabled) {
  const number = (/** @type {string | undefined} */ text) => (text === undefined ? undefined : Number(text));
  const { control, element } = form(`options-${vm.uuid}`, async ({ frequency, points, limit, order, port }) => {
    const replication = {
      frequency_seconds: number(frequency),
      recovery_points: number(points),
      limit: limit === "" ? "unlimited" : limit,
    };
    if (points !== undefined && !(await confirmRetention({ vm: vm.uuid, recovery_points: number(points) }))) return false;
    if ((frequency ?? points ?? limit) !== undefined) await ask(`vms/${vm.uuid}/replication`, "PATCH", replication);
    if ((order ?? port) !== undefined) await ask(`vms/${vm.uuid}/boot`, "PATCH", { order: number(order), port: number(port) });
  });
  const there = disabled && `Set at ${siteName(known, vm.connection_point)}`;
  /** @type {(key: string, value: number?, more: Partial<HTMLInputElement>) => HTMLElement} */
  const integer = (key, value, more) => control(key, `${value ?? ""}`, { type: "number", more });
  const fields = make(
    "div",
    "fields",
    field(
      "Interval",
      control("frequency", `${vm.frequency_seconds ?? vm.interval_seconds}`, { choices: FREQUENCIES, more: { disabled } }),
      there,
    ),
    field("Hourly points", integer("points", vm.recovery_points, { min: "0", max: "24", required: true, disabled }), there),
    field(
      "Bandwidth limit",
      control("limit", vm.bandwidth_limit ?? "", { more: { placeholder: disabled ? "" : "unlimited", disabled } }),
      there || "Mbit/s",
    ),
    field("Boot order", integer("order", vm.order, { min: "1", max: "9", required: true }), "1 starts first, 9 last"),
    field("Ready port", integer("port", vm.port, { min: "0", max: "65535" }), "TCP port that proves a boot"),
  );
  return card("options", "Options", [], element("Save options", fields));
}

/** @param {string} uuid @param {NetworkStatus["adapters"][number]} adapter */
function adapterForm(uuid, { adapter, mac, set }) {
  const saved = (/** @type {keyof typeof set} */ key) => set[key]?.join(", ") ?? "";
  const { control, element } = form(`adapter-${uuid}-${mac}`, changes => {
    const lists = ADDRESS_FIELDS.map(([key]) => [key, (changes[key] ?? saved(key)).split(/[\s,;]+/).filter(Boolean)]);
    if (lists.every(([, list]) => list.length === 0)) return ask(`vms/${uuid}/network/clear`, "POST", { adapter });
    return ask(`vms/${uuid}/network`, "PUT", { adapter, ...Object.fromEntries(lists) });
  });
  const fields = ADDRESS_FIELDS.map(([key, title, example]) =>
    field(title, control(key, saved(key), { more: { placeholder: example && `e.g. ${example}` } })),
  );
  return element(`Save the addresses of ${adapter}`, make("h3", "", named(adapter), " ", faint(mac)), make("div", "fields", ...fields));
}

/** @param {VmStatus} vm */
export function addressesCard({ uuid }) {
  /** @type {{value?: NetworkStatus, fault?: Refusal}} */
  const { value, fault } = want(`vms/${uuid}/network`, 15);
  const forms = value?.adapters.map(adapter => adapterForm(uuid, adapter)) ?? [];
  const none = empty(fault ? sentence(fault.message) : value ? "This VM has no network adapter." : "Loading…");
  return card("addresses", "Addresses after a failover to this site", [], ...(forms.length > 0 ? forms : [none]));
}
