// The site's settings, grouped by task. The agent supplies units and defaults, and judges the values.

import { ask } from "./agent.js";
import { make } from "./dom.js";
import { form } from "./form.js";
import { clock, isolate } from "./format.js";
import { confirmRetention } from "./retention.js";
import { need, redraw, want } from "./store.js";
import { advice, alert, button, card, pending, refused } from "./widgets.js";

/** @import {DeliveryStatus, NoticeDue, SettingDeclaration, Settings, SettingsRevision} from "Api" */
/** @import {Refusal} from "./agent.js" */
/** @import {Known} from "./known.js" */
/** A label, a line of help, and an example. @typedef {[string, string, string?]} About */

/** @type {Record<string, [string, Record<string, About>]>} */
const GROUPS = {
  drills: [
    "Drills",
    {
      drill: ["Drill schedule", "When to boot all replicas on a test network.", "sun 03:00"],
      recovery_target: ["Recovery target", "The recovery time objective (RTO) against which reports judge a run.", "30m"],
      time_zone: ["Time zone", "The time zone of all schedules.", "Europe/Berlin"],
    },
  ],
  retention: [
    "Retention and ransomware",
    {
      rewind: ["Rewind", "How long to keep a point from every replication cycle.", "24h"],
      keep_days: [
        "Protected retention",
        "How long to keep points that the other site cannot remove. 0 deletes these points. Only the default is shortened when disk space is low.",
      ],
      point_interval: ["Recovery point interval", "The time between older recovery points."],
      application_points: [
        "Application-consistent points",
        "The time between points taken with the guest's file systems frozen. 0 disables them.",
      ],
      unusual_change: ["Unusual change", "Warns and holds a point when a VM changes this many times more data than usual."],
      failover_reserve: ["Failover reserve", "Disk space that replication leaves free. If empty: 5 %, up to 20 GiB.", "20"],
    },
  ],
  alerts: [
    "Alerts",
    {
      notify_mail: ["Email recipients", "Where to send alerts. Separate addresses with commas.", "ops@example.com"],
      notify_after: ["Alert after", "How long a problem must last before an alert is sent."],
      heartbeat: ["Heartbeat", "How often the alert hook is run for a dead man's switch.", "5m"],
      monitoring_interval: ["Statistics period", "How often the statistics are reset."],
      monitoring_start_time: ["Statistics start time", "The time of day, in UTC, at which a period starts."],
    },
  ],
  sending: [
    "Sending",
    {
      bandwidth_limit: ["Bandwidth limit", "The total for all VMs, or a schedule such as 08:00-18:00=5, else=50."],
      compression: ["Compression", "With auto, data is compressed when that reduces its size."],
      maximum_initial_copies: ["Concurrent initial replications", "How many initial replications a host runs at once."],
      auto_resync: ["Resync window", "When a diverged replica may be resynced: always, never, or a daily window."],
    },
  ],
  receiving: [
    "Receiving",
    {
      replication_enabled: ["Accept replicas", "Whether authorized sites may replicate to this one."],
      allowed_from_any_server: ["Accept every paired site", "Also accept replicas from paired sites that have no authorization entry."],
      default_storage_location: [
        "Default storage location",
        "Where to store replicas from sites that have no authorization entry.",
        "default",
      ],
    },
  ],
  redundancy: [
    "Redundancy and verification",
    {
      copies: ["Copies", "How many hosts store each replica."],
      node_down_after: ["Mark host as down after", "How long a host can be unreachable before other hosts take over its replicas."],
      rehome_without_copy_after: [
        "Rebuild replica after",
        "How long to wait for a failed host before rebuilding a replica that has no second copy.",
      ],
      scrub_interval: ["Verification interval", "How often all replica data is verified against its checksums."],
      scrub_rate: ["Verification rate", "How fast the data is read. 0 disables periodic verification."],
    },
  ],
  advanced: [
    "Advanced",
    {
      maximum_active_transfers: ["Concurrent transfers", "How many change sets a host sends at once."],
      apply_disk_limit: ["Concurrent disks", "How many disks of one VM are written at once."],
      apply_vm_limit: ["Concurrent VMs", "How many VMs of one site are written at once. 0 means unlimited."],
      authentication: ["Authentication", "How other sites authenticate."],
      placement: ["Placement", "How the host of a new replica is chosen."],
    },
  ],
};

/** @param {ReturnType<typeof form>["control"]} control @param {SettingDeclaration} declared @param {About} about @param {unknown} value @param {SettingsRevision} [last] */
function row(control, { key, default: standard, unit, choices, allowed }, [title, help, example], value, last) {
  const more = { placeholder: example ? `e.g. ${example}` : "", title: allowed };
  const isSwitch = typeof value === "boolean";
  const input = control(
    key,
    `${value ?? ""}`,
    isSwitch ? { type: "checkbox" } : choices.length > 0 ? { choices: choices.map(one => [one, one]) } : { more },
  );
  input.setAttribute("aria-describedby", `help-${key}`);
  const fallback = isSwitch
    ? standard === "true"
      ? "on"
      : "off"
    : standard === null
      ? "not set"
      : [standard, unit].filter(Boolean).join(" ");
  return make(
    "div",
    { id: `row-${key}`, className: "setting" },
    make("div", "lines", make("label", { htmlFor: input.id }, title), make("small", { id: `help-${key}` }, help)),
    make(
      "div",
      "lines",
      make("div", "tools", input, unit && make("span", "unit", unit)),
      make("small", "", `Default: ${fallback}`, last && ` · set ${clock(last.when)} by ${isolate(last.who)}`),
    ),
    make("code", "wide", key),
  );
}

/** @type {{seconds?: number, refusal?: unknown}} */
let lastTest = {};

/** The notifier is a separate service, which fetches the test alert with its next poll. */
async function sendTestAlert() {
  try {
    /** @type {NoticeDue} */
    const due = await ask("notices", "POST", { test: true, queue: true });
    lastTest = { seconds: due.again_seconds };
  } catch (refusal) {
    lastTest = { refusal };
  }
  redraw();
}

function alertNotes() {
  /** @type {DeliveryStatus | undefined} */
  const deliveries = want("site/deliveries", 15).value;
  return [
    ...(deliveries?.failing ?? []).map(channel => alert("critical", `The last delivery by ${channel} failed on this host`)),
    alert(
      "info",
      "Send a test alert",
      make("p", "", advice("save first. Each host sends its own alerts, so run `landfall notify --test` on the other hosts.")),
      make("p", "", button("Send from this host", sendTestAlert, { id: "test-alert" })),
      ...(lastTest.seconds
        ? [make("p", "", advice(`the alert is due within ${lastTest.seconds} s. If none arrives, read \`journalctl -u landfall-notify\`.`))]
        : []),
    ),
    ...(lastTest.refusal ? [refused(lastTest.refusal)] : []),
  ];
}

/** @param {Known} known @param {string} chosen the group to show */
export function settingsView({ cluster }, chosen) {
  /** @type {{value?: Settings, fault?: Refusal}} */
  const { value: current, fault } = need("settings", 5);
  /** @type {{value?: SettingDeclaration[], fault?: Refusal}} */
  const { value: declarations, fault: missing } = need("settings/declarations", 600);
  /** @type {SettingsRevision[]} */
  const history = [...(want("settings/history", 30).value ?? [])].reverse();
  if (!current || !declarations) return [card("settings", "Settings", [], pending(fault ?? missing))];
  const newer = declarations.filter(({ key }) => !Object.values(GROUPS).some(([, group]) => key in group));
  /** @type {typeof GROUPS} */
  const groups = {
    ...GROUPS,
    ...(newer.length > 0 && { other: ["Other", Object.fromEntries(newer.map(one => [one.key, [one.key, one.description]]))] }),
  };
  const shown = Object.hasOwn(groups, chosen) ? chosen : "drills";
  const [title, group] = groups[shown];
  // Each group has its own form, so that Save never sends a draft that is out of sight.
  const { control, element } = form(`settings-${shown}`, async changes => {
    const settings = Object.fromEntries(Object.entries(changes).map(([key, value]) => [key, value || null]));
    if (!(await confirmRetention({ settings }))) return false;
    return ask("settings", "PATCH", { settings, expect: current.revision }).catch(refusal => {
      throw refusal.field === "expect" ? { message: "the settings have just changed", remedy: "check them, and save again" } : refusal;
    });
  });
  const rows = Object.entries(group).map(([key, about]) => {
    const declared = declarations.find(one => one.key === key);
    return (
      declared &&
      row(
        control,
        declared,
        about,
        current.settings[key],
        history.find(({ changes }) => changes.some(change => change.key === key)),
      )
    );
  });
  const links = Object.entries(groups).map(([name, [text]]) =>
    make("li", "", make("a", { id: `group-${name}`, href: `#settings/${name}`, ariaCurrent: name === shown ? "true" : null }, text)),
  );
  const scope = make(
    "p",
    "faint",
    `These settings apply to every host of ${cluster.cluster}. Times take a unit: s, m, h or d. An empty field means the default.`,
  );
  const content = element("Save settings", ...rows, ...(shown === "alerts" ? alertNotes() : []));
  return [
    make("div", "split", card("groups", "Settings", [], make("ul", "picker", ...links)), card("settings", title, [], scope, content)),
  ];
}
