// The settings in groups, with one Save. The agent judges the values, as it does for the command line.

import { ask } from "./agent.js";
import { make, part, refused, sign, time } from "./elements.js";

/** @import {Revision, Settings} from "./shapes.js" */
/** A label, a line of help, and the choices or an example. @typedef {[string, string, (string[] | string)?]} About */

/** @type {Record<string, Record<string, About>>} */
const GROUPS = {
  "Drills and history": {
    drill: ["Drill schedule", "When to start all replicas on a test network. Leave empty for no scheduled drills.", "sun 03:00"],
    recovery_target: ["Recovery target", "Recovery time objective (RTO) for a failover to this site, used in reports.", "30m"],
    keep_days: ["Retention in days", "How long to keep recovery points that the other site cannot remove. 0 deletes these points."],
    rewind: ["Rewind", "How long to keep a rewind point for every replication cycle. Leave empty to disable.", "24h"],
    failover_reserve: ["Reserve for failovers", "Disk space in GiB that replication leaves free. The default is 5 %, up to 20 GiB.", "20"],
    point_interval: ["Recovery point interval", "Time between older recovery points."],
    application_points: [
      "Application-consistent points",
      "Hours between recovery points taken with the guest's file systems frozen. 0 disables them.",
    ],
  },
  Alerts: {
    notify_mail: ["Email recipients", "Where to send alerts.", "ops@example.com"],
    notify_after: ["Alert after", "How long a problem must last before an alert is sent."],
    heartbeat: ["Heartbeat", "How often the alert hook is run for a dead man's switch. Leave empty to disable.", "5m"],
    time_zone: ["Time zone", "The time zone for all schedules.", "Europe/Berlin"],
    monitoring_interval: ["Statistics period", "How often the statistics are reset."],
    monitoring_start_time: ["Statistics start time", "The time of day, in UTC, at which a period starts."],
  },
  Sending: {
    bandwidth_limit: ["Bandwidth limit", "Total Mbit/s for all VMs, or a schedule such as 08:00-18:00=5, else=50."],
    compression: ["Compression", "With auto, data is compressed when that reduces its size.", ["auto", "off"]],
    maximum_active_transfers: ["Concurrent transfers", "How many change sets a host sends at once."],
    maximum_initial_copies: ["Concurrent initial replications", "How many initial replications a host runs at once."],
    auto_resync: ["Resync window", "When a full resync may start automatically."],
  },
  Receiving: {
    replication_enabled: ["Accept replicas", "Whether authorized sites may replicate to this one."],
    allowed_from_any_server: ["Accept every paired site", "Also accept replicas from paired sites that have no authorization entry."],
    default_storage_location: [
      "Default storage location",
      "Where to store replicas from sites that have no authorization entry.",
      "default",
    ],
    authentication: ["Authentication", "How other sites authenticate.", ["certificate"]],
    apply_disk_limit: ["Concurrent disks", "How many disks of one VM are written at once."],
    apply_vm_limit: ["Concurrent VMs", "How many VMs of one site are written at once. 0 means unlimited."],
  },
  "Redundancy and verification": {
    copies: ["Copies", "How many hosts store each replica.", ["1", "2"]],
    placement: ["Placement", "How the host of a new replica is chosen.", ["random"]],
    node_down_after: ["Mark host as down after", "How long a host can be unreachable before other hosts take over its replicas."],
    rehome_without_copy_after: [
      "Rebuild replica after",
      "How long to wait for a failed host before rebuilding a replica that has no second copy.",
    ],
    scrub_interval: ["Verification interval", "How often all replica data is verified against its checksums."],
    scrub_rate: ["Verification rate", "Read rate in MiB/s. 0 disables periodic verification."],
  },
};

/** @param {string} id @param {Settings["settings"][string]} value @param {About[2]} hint */
function control(id, value, hint) {
  if (Array.isArray(hint)) return make("select", { id }, ...hint.map(one => make("option", { selected: one === `${value}` }, one)));
  if (typeof value === "boolean") return make("input", { id, type: "checkbox", checked: value });
  return make("input", {
    id,
    type: typeof value === "number" ? "number" : "text",
    min: "0",
    value: `${value ?? ""}`,
    placeholder: hint ? `e.g. ${hint}` : "",
  });
}

/** @param {HTMLInputElement | HTMLSelectElement} input */
const valueOf = input => (input instanceof HTMLInputElement && input.type === "checkbox" ? `${input.checked}` : input.value.trim());

/** @param {Settings} settings @param {Revision[]} history the newest first */
function form({ settings, revision }, history) {
  const known = Object.values(GROUPS).flatMap(Object.keys);
  const newer = Object.keys(settings)
    .filter(key => !known.includes(key))
    .map(key => [key, [key, ""]]);
  /** @type {Map<string, HTMLInputElement | HTMLSelectElement>} */
  const inputs = new Map();
  const line = (/** @type {[string, About]} */ [key, [label, help, hint]]) => {
    const [input, last] = [
      control(`setting-${key}`, settings[key], hint),
      history.find(({ changes }) => changes.some(one => one.key === key)),
    ];
    inputs.set(key, input);
    return make(
      "div",
      { className: "setting" },
      make("label", { htmlFor: input.id }, label),
      input,
      make("small", {}, `${help} `, make("code", {}, key), last && ` Set by ${last.who}, ${time(last.when)}.`),
    );
  };
  const groups = Object.entries({ ...GROUPS, Other: /** @type {Record<string, About>} */ (Object.fromEntries(newer)) }).map(
    ([name, group]) => {
      const lines = Object.entries(group)
        .filter(([key]) => key in settings)
        .map(line);
      return lines.length > 0 && make("fieldset", { className: "card" }, make("legend", {}, name), ...lines);
    },
  );
  const onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    const changed = [...inputs]
      .filter(([key, input]) => valueOf(input) !== `${settings[key] ?? ""}`)
      .map(([key, input]) => [key, valueOf(input) || null]);
    if (changed.length === 0) return part("saved").replaceChildren("No changes to save.");
    const saved = ask("settings", "PATCH", { settings: Object.fromEntries(changed), expect: revision });
    const outcome = await saved.then(drawSettings).then(() => sign("good", "Saved"), refused);
    part("saved").replaceChildren(outcome);
    part("save").focus();
  };
  return make(
    "form",
    { onsubmit },
    ...groups,
    make(
      "div",
      { className: "save" },
      make("button", { id: "save", className: "main" }, "Save"),
      make("div", { id: "saved", role: "status" }),
    ),
  );
}

export async function drawSettings() {
  try {
    const [settings, history] = await Promise.all([
      /** @type {Promise<Settings>} */ (ask("settings")),
      /** @type {Promise<Revision[]>} */ (ask("settings/history")),
    ]);
    part("settings-form").replaceChildren(form(settings, history.reverse()));
  } catch (refusal) {
    part("settings-form").replaceChildren(refused(refusal));
  }
}
