//! Declares every setting: its level, key, type, range, default, description and Hyper-V equivalent.

use std::time::Duration;

use landfall_proto::Refusal;

use super::zone::TIME_ZONE;

/// The type of a setting's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `true` or `false`.
    Flag,
    /// One of a fixed list of words.
    Choice {
        /// The accepted words.
        allowed: &'static [&'static str],
        /// Unsupported words that users may try, each with advice.
        refused: &'static [(&'static str, &'static str)],
    },
    /// A whole number.
    Count {
        /// The minimum value.
        least: u64,
        /// The maximum value.
        most: u64,
    },
    /// A duration: a whole number with a unit.
    Span {
        /// The minimum duration.
        least: Duration,
        /// The maximum duration.
        most: Duration,
    },
    /// A time of day, `HH:MM`, UTC.
    TimeOfDay,
    /// The name of a time zone.
    Zone,
    /// The name of a storage location.
    Storage,
    /// `always`, `never`, or a daily window `HH:MM-HH:MM` in the cluster's time zone.
    Daily,
    /// A rate in Mbit/s, or a weekly schedule of rates in the cluster's time zone.
    Bandwidth,
    /// Mail addresses.
    Recipients,
    /// A time of each day or week, such as `sun 03:00`, in the cluster's time zone.
    Schedule,
}

/// The declaration of one setting.
#[derive(Clone, Copy, Debug)]
pub struct Declaration {
    /// The name of the setting.
    pub key: &'static str,
    /// The type and range of the value.
    pub kind: Kind,
    /// The default value, if any.
    pub default: Option<&'static str>,
    /// The name of the equivalent Hyper-V setting, or empty if there is none.
    pub hyper_v: &'static str,
    /// The description shown to users.
    pub prose: &'static str,
}

impl Declaration {
    /// Returns the error for the invalid value `text`.
    pub(crate) fn invalid_value_error(&self, text: &str) -> Refusal {
        Refusal::invalid(self.key, text, &format!("use {}", self.kind.allowed()))
    }
}

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// All settings, in display order. An older host rejects an unknown key, so its state would diverge: a new key must not
/// be committed before the site's level has risen.
pub const DECLARATIONS: &[Declaration] = &[
    Declaration {
        key: "replication_enabled",
        kind: Kind::Flag,
        default: Some("false"),
        hyper_v: "ReplicationEnabled",
        prose: "Whether this site accepts replicas from other sites.",
    },
    Declaration {
        key: "authentication",
        kind: Kind::Choice {
            allowed: &["certificate"],
            refused: &[
                ("kerberos", "use certificate: host certificates replace Kerberos, no domain is needed"),
                (
                    "certificate_and_kerberos",
                    "use certificate: host certificates replace Kerberos, no domain is needed",
                ),
            ],
        },
        default: Some("certificate"),
        hyper_v: "AllowedAuthenticationType",
        prose: "How primaries authenticate. The only method is a host certificate signed by the CA of a paired \
                site.",
    },
    Declaration {
        key: "allowed_from_any_server",
        kind: Kind::Flag,
        default: Some("false"),
        hyper_v: "ReplicationAllowedFromAnyServer",
        prose: "Whether every paired site may replicate here. Their replicas get the trust group DEFAULT and are \
             stored in default_storage_location, which must be set. An authorization entry then only sets a \
             primary site's trust and limits.",
    },
    Declaration {
        key: "default_storage_location",
        kind: Kind::Storage,
        default: None,
        hyper_v: "DefaultStorageLocation",
        prose: "Where replicas are stored when allowed_from_any_server is on. Use the name of a storage location \
             from the hosts' configuration files.",
    },
    Declaration {
        key: "monitoring_interval",
        kind: Kind::Span { least: HOUR, most: Duration::from_secs(7 * 24 * 3600) },
        default: Some("12h"),
        hyper_v: "MonitoringInterval",
        prose: "The period over which replication statistics are collected. They are reset at the start of each \
             interval.",
    },
    Declaration {
        key: "monitoring_start_time",
        kind: Kind::TimeOfDay,
        default: Some("09:00"),
        hyper_v: "MonitoringStartTime",
        prose: "The time of day, in UTC, at which a monitoring interval begins. The other intervals are counted from \
                it.",
    },
    Declaration {
        key: TIME_ZONE,
        kind: Kind::Zone,
        default: Some("UTC"),
        hyper_v: "the host's",
        prose: "The IANA time zone for the times in auto_resync, bandwidth_limit and drill, and in a VM's bandwidth \
             schedule, including daylight saving time. `landfall cluster init` sets it to the time zone of the \
             first host.",
    },
    Declaration {
        key: "auto_resync",
        kind: Kind::Daily,
        default: Some("always"),
        hyper_v: "AutoResynchronizeEnabled, AutoResynchronizeIntervalStart, AutoResynchronizeIntervalEnd",
        prose: "When a VM whose replica has a different history is resynced automatically: always, never, or in a \
             daily window in the site's time_zone. Until then, the VM's state is waiting_to_resynchronize and it \
             gets no recovery points. Run `landfall vm resync` to start immediately. Other resyncs, such as after a \
             migration or the loss of an index, never wait. While a host of the site runs 0.7.0, the default is \
             18:30-06:00.",
    },
    Declaration {
        key: "compression",
        kind: Kind::Choice { allowed: &["auto", "off"], refused: &[] },
        default: Some("auto"),
        hyper_v: "CompressionEnabled",
        prose: "Whether this site compresses the replication data that it sends (zstd, level 1). With auto, each \
             chunk of up to 512 KiB is compressed if a sample of it shrinks by at least an eighth. This helps on \
             links slower than about 4 Gbit/s.",
    },
    Declaration {
        key: "maximum_active_transfers",
        kind: Kind::Count { least: 1, most: 1024 },
        default: Some("3"),
        hyper_v: "MaximumActiveTransfers (registry)",
        prose: "How many change sets a host sends at the same time. Incoming transfers are not limited. If more VMs \
             have data to send, they take turns of two seconds each, so that a large or throttled transfer does \
             not delay the other VMs.",
    },
    Declaration {
        key: "maximum_initial_copies",
        kind: Kind::Count { least: 1, most: 1024 },
        default: Some("2"),
        hyper_v: "",
        prose: "How many initial replications a host runs at the same time. Additional ones are queued, which does \
             not delay the regular replication of other VMs. One transfer saturates most links, and a second \
             keeps the link busy while the first freezes its VM or verifies its recovery point. Higher values \
             usually slow all of them down.",
    },
    Declaration {
        key: "bandwidth_limit",
        kind: Kind::Bandwidth,
        default: Some("unlimited"),
        hyper_v: "",
        prose: "The total bandwidth that this site may use for outgoing replication, in Mbit/s: a number, \
             unlimited, or a schedule in the site's time_zone such as mon-fri 08:00-18:00=5, else=50. Each \
             sending host gets an equal share, and unused bandwidth is not passed on to other hosts. The limit \
             is accurate to 5 % over 10 s of steady sending, not counting QUIC headers, which add about 3 %. \
             Changes take effect within a second. Control traffic is never limited. To also limit a single VM, \
             use `landfall vm set VM --limit`.",
    },
    Declaration {
        key: "apply_disk_limit",
        kind: Kind::Count { least: 0, most: 260 },
        default: Some("4"),
        hyper_v: "ApplyVHDLimit (registry)",
        prose: "How many disks of one VM a replica host writes at the same time; 0 means 4.",
    },
    Declaration {
        key: "apply_vm_limit",
        kind: Kind::Count { least: 0, most: 1024 },
        default: Some("0"),
        hyper_v: "ApplyVMLimit (registry)",
        prose: "How many replicas from one primary site a replica host writes at the same time; 0 means no limit.",
    },
    Declaration {
        key: "copies",
        kind: Kind::Count { least: 1, most: 2 },
        default: Some("2"),
        hyper_v: "",
        prose: "How many hosts store each replica. With 2, every recovery point is on both hosts before it is \
             acknowledged, and if one host fails, the other takes over immediately. The primary site sends the \
             data only once. If no second host can store a replica, only one copy is kept; the VM's health \
             reports this if the site has another host.",
    },
    Declaration {
        key: "point_interval",
        kind: Kind::Span { least: Duration::from_secs(60), most: DAY },
        default: Some("1h"),
        hyper_v: "hourly, fixed",
        prose: "The time between the older recovery points of a replica (`vm enable --recovery-points`). The newest \
             point is always the last acknowledged change set. Changes between two older points are merged into \
             the later one. Set it at the replica site.",
    },
    Declaration {
        key: "application_points",
        kind: Kind::Count { least: 0, most: 12 },
        default: Some("0"),
        hyper_v: "VSSSnapshotFrequencyHour",
        prose: "The hours between application-consistent recovery points of a libvirt VM; 0 turns them off. To \
             create one, the QEMU guest agent flushes and briefly freezes the guest's file systems. They are \
             retained as older recovery points, so the VM needs `--recovery-points` above 0. Set it at the \
             primary site. Both sites need a version newer than the first build of 0.1.0.",
    },
    Declaration {
        key: "keep_days",
        kind: Kind::Count { least: 0, most: 90 },
        default: Some("14"),
        hyper_v: "",
        prose: "The retention, in days, of recovery points that the primary site cannot delete. One point a day is \
             kept for a week, then one a week. 0 deletes all of these points. If no value is set, the oldest points \
             are pruned when disk space is low; a value that you set, even 14, is kept regardless. While a host of \
             the site runs 0.7.0, the default is 0. Set it at the replica site.",
    },
    Declaration {
        key: "rewind",
        kind: Kind::Span { least: Duration::from_secs(60), most: Duration::from_secs(14 * 24 * 3600) },
        default: None,
        hyper_v: "",
        prose: "How long every change set is kept in the rewind journal, so that `--before` can go back to the \
             state after any of them. The journal needs as much disk space as the VMs send in this time. It is \
             off if no value is set. Set it at the replica site.",
    },
    Declaration {
        key: "unusual_change",
        kind: Kind::Choice { allowed: &["2", "3", "4", "5", "10", "20", "off"], refused: &[] },
        default: Some("3"),
        hyper_v: "",
        prose: "The factor by which the data that a VM changes in an hour must exceed its maximum of the previous 35 \
             days to raise the warning unusual_change, which holds an earlier recovery point for 7 days. Changes of \
             up to 1 GiB never raise it. Set it at the replica site.",
    },
    Declaration {
        key: "failover_reserve",
        kind: Kind::Count { least: 0, most: 100_000 },
        default: None,
        hyper_v: "",
        prose: "The disk space, in GiB, that replication leaves free in each storage location, so that VMs can \
             start and write after a failover. If no value is set, 5 % of the file system is reserved, up to 20 \
             GiB. Set it at the replica site.",
    },
    Declaration {
        key: "drill",
        kind: Kind::Schedule,
        default: None,
        hyper_v: "",
        prose: "The schedule for drills, which start all replicas on a test network to check that they boot. A \
             drill needs as much memory as a failover. Set it at the replica site.",
    },
    Declaration {
        key: "recovery_target",
        kind: Kind::Span { least: Duration::from_secs(60), most: Duration::from_secs(7 * DAY.as_secs()) },
        default: None,
        hyper_v: "",
        prose: "The recovery time objective (RTO): how long it may take until all VMs of another site are ready \
             here. Reports compare the measured time with this target.",
    },
    Declaration {
        key: "scrub_interval",
        kind: Kind::Span { least: HOUR, most: Duration::from_secs(90 * DAY.as_secs()) },
        default: Some("7d"),
        hyper_v: "",
        prose: "How often each host reads all of its replica data and verifies it against the stored hashes. A VM \
             that has not been verified for twice this time gets the warning read_back_overdue. A recovery point \
             that fails verification is marked as damaged. If it is damaged on every host, failing over to it \
             requires `--force`.",
    },
    Declaration {
        key: "scrub_rate",
        kind: Kind::Count { least: 0, most: 10_000 },
        default: Some("10"),
        hyper_v: "",
        prose: "The read rate for the background verification of recovery points, in MiB/s; 0 turns it off. Empty \
             disk regions do not count. Verification pauses while a failover or a copy is reading the replica.",
    },
    Declaration {
        key: "notify_mail",
        kind: Kind::Recipients,
        default: None,
        hyper_v: "",
        prose: "Who gets an email when a problem needs attention, and when it is resolved. Set it at both sites, so \
             that each can report that the other is unreachable. The hosts need a sendmail program. Without a \
             value or a hook program, alerts go to root. Run `landfall notify --test` to test delivery.",
    },
    Declaration {
        key: "notify_after",
        kind: Kind::Span { least: Duration::from_secs(1), most: HOUR },
        default: Some("5m"),
        hyper_v: "",
        prose: "How long a problem must last before it is reported, and how long it must be absent before it counts \
             as resolved.",
    },
    Declaration {
        key: "heartbeat",
        kind: Kind::Span { least: Duration::from_secs(60), most: DAY },
        default: None,
        hyper_v: "",
        prose: "How often the site's leader runs the alert hook with the takeover verdict, so that an external dead \
             man's switch notices when the site stops. The hook sees LANDFALL_KIND=heartbeat. It is off if no \
             value is set.",
    },
    Declaration {
        key: "placement",
        kind: Kind::Choice { allowed: &["random"], refused: &[] },
        default: Some("random"),
        hyper_v: "",
        prose: "How the host for a new replica is chosen from the eligible hosts.",
    },
    Declaration {
        key: "node_down_after",
        kind: Kind::Span { least: Duration::from_secs(2), most: HOUR },
        default: Some("5s"),
        hyper_v: "",
        prose: "How long a host must be unreachable before its replicas are reassigned. Both the leader and the \
             hosts that it asks to check must fail to reach the host.",
    },
    Declaration {
        key: "rehome_without_copy_after",
        kind: Kind::Span { least: Duration::from_secs(1), most: Duration::from_secs(7 * DAY.as_secs()) },
        default: Some("15m"),
        hyper_v: "",
        prose: "How long to wait when no host with an up-to-date copy of a replica is reachable. After this time, \
             the replica is rebuilt on another host from the primary site.",
    },
];
