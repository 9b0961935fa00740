//! The typed form of the settings, with defaults filled in.

use std::time::Duration;

use landfall_proto::id::StorageName;
use landfall_proto::model::Bandwidth;
pub use landfall_proto::model::Compression;

use super::value::{AutoResync, TimeOfDay, parse_span};
use super::zone::{TIME_ZONE, Zone, Zoned};
use super::{Schedule, Values, effective};

/// How primaries authenticate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authentication {
    /// By certificates of a paired cluster's CA.
    Certificate,
}

/// How the host for a new replica is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// At random among the eligible hosts.
    Random,
}

/// All settings of a cluster. The settings reference describes each in detail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Whether replicas are accepted.
    pub replication_enabled: bool,
    /// How primaries authenticate.
    pub authentication: Authentication,
    /// Whether every paired cluster may replicate here.
    pub allowed_from_any_server: bool,
    /// Where replicas go when any server is allowed.
    pub default_storage_location: Option<StorageName>,
    /// The period over which statistics are collected.
    pub monitoring_interval: Duration,
    /// The time of day at which a monitoring interval begins.
    pub monitoring_start_time: TimeOfDay,
    /// When a pending resync may start automatically.
    pub auto_resync: Zoned<AutoResync>,
    /// Whether senders compress.
    pub compression: Compression,
    /// Change sets that a node sends at a time.
    pub maximum_active_transfers: usize,
    /// The maximum number of concurrent initial replications per host.
    pub maximum_initial_copies: usize,
    /// The total bandwidth for outgoing replication.
    pub bandwidth_limit: Zoned<Bandwidth>,
    /// Disks of one VM written at a time; never 0 here.
    pub apply_disk_limit: usize,
    /// VMs of one primary cluster written at a time; `None` is no limit.
    pub apply_vm_limit: Option<usize>,
    /// On how many nodes each replica is kept: 1 or 2.
    pub copies: usize,
    /// The time between older recovery points.
    pub point_interval: Duration,
    /// The recipients of alert emails.
    pub notify_mail: Option<String>,
    /// How long a problem must last before it is reported.
    pub notify_after: Duration,
    /// How far apart application-consistent points are; `None` if there are none.
    pub application_points: Option<Duration>,
    /// The retention of daily and weekly points, in days. 0 disables them.
    pub keep_days: u64,
    /// How far back the rewind journal reaches, if there is one.
    pub rewind: Option<Duration>,
    /// How many times its usual amount a VM must change to raise an alert; `None` disables that alert.
    pub unusual_change: Option<u64>,
    /// The bytes that each storage location keeps free for a failover; `None` is a share of its size.
    pub failover_reserve: Option<u64>,
    /// How often the notification hook gets a heartbeat, if at all.
    pub heartbeat: Option<Duration>,
    /// When drills begin.
    pub drill: Option<Zoned<Schedule>>,
    /// The recovery time objective for starting all VMs of a site.
    pub recovery_target: Option<Duration>,
    /// How often each recovery point is verified.
    pub scrub_interval: Duration,
    /// The read rate for verification, in bytes per second. `None` disables verification.
    pub scrub_rate: Option<u64>,
    /// How the host for a new replica is chosen.
    pub placement: Placement,
    /// How long a host must be unreachable before its replicas are reassigned.
    pub node_down_after: Duration,
    /// How long to wait before a replica with no reachable copy is rebuilt from its primary.
    pub rehome_without_copy_after: Duration,
}

const MIB: u64 = 1 << 20;

/// The limit used when `apply_disk_limit` is 0, as in Hyper-V.
const DEFAULT_DISK_LIMIT: usize = 4;

impl Settings {
    /// Parses `values` and fills in the defaults. The values were validated before they were committed.
    pub fn resolve(values: &Values) -> Self {
        let text = |key| effective(values, key).unwrap_or_default();
        let count = |key| text(key).parse::<usize>().unwrap_or_default();
        let span = |key| parse_span(&text(key)).unwrap_or_default();
        let zone = Zone::find(&text(TIME_ZONE)).unwrap_or_default();
        Self {
            replication_enabled: text("replication_enabled") == "true",
            authentication: Authentication::Certificate,
            allowed_from_any_server: text("allowed_from_any_server") == "true",
            default_storage_location: text("default_storage_location").parse().ok(),
            monitoring_interval: span("monitoring_interval"),
            monitoring_start_time: TimeOfDay::parse(&text("monitoring_start_time")).unwrap_or_default(),
            auto_resync: Zoned { windows: AutoResync::parse(&text("auto_resync")).unwrap_or_default(), zone },
            compression: if text("compression") == "off" { Compression::Off } else { Compression::Auto },
            maximum_active_transfers: count("maximum_active_transfers").max(1),
            maximum_initial_copies: count("maximum_initial_copies").max(1),
            bandwidth_limit: Zoned { windows: Bandwidth::read(&text("bandwidth_limit")).unwrap_or_default(), zone },
            apply_disk_limit: Some(count("apply_disk_limit")).filter(|limit| *limit > 0).unwrap_or(DEFAULT_DISK_LIMIT),
            apply_vm_limit: Some(count("apply_vm_limit")).filter(|limit| *limit > 0),
            copies: count("copies").max(1),
            point_interval: span("point_interval"),
            notify_mail: effective(values, "notify_mail"),
            notify_after: span("notify_after"),
            application_points: Some(Duration::from_secs(count("application_points") as u64 * 3600))
                .filter(|every| !every.is_zero()),
            keep_days: count("keep_days") as u64,
            rewind: parse_span(&text("rewind")),
            unusual_change: text("unusual_change").parse().ok(),
            failover_reserve: text("failover_reserve").parse::<u64>().ok().map(|gibibytes| gibibytes << 30),
            heartbeat: parse_span(&text("heartbeat")),
            drill: Schedule::parse(&text("drill")).map(|windows| Zoned { windows, zone }),
            recovery_target: parse_span(&text("recovery_target")),
            scrub_interval: span("scrub_interval"),
            scrub_rate: Some(count("scrub_rate") as u64 * MIB).filter(|rate| *rate > 0),
            placement: Placement::Random,
            node_down_after: span("node_down_after"),
            rehome_without_copy_after: span("rehome_without_copy_after"),
        }
    }
}

impl Default for Settings {
    /// Every setting at its default.
    fn default() -> Self {
        Self::resolve(&Values::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typed_settings_struct_has_the_expected_default_values() {
        let settings = Settings::default();
        assert!(!settings.replication_enabled);
        assert_eq!(settings.monitoring_interval, Duration::from_secs(12 * 3600));
        assert_eq!(settings.monitoring_start_time, TimeOfDay { hour: 9, minute: 0 });
        assert_eq!((settings.auto_resync.windows, settings.keep_days), (AutoResync::Always, 14));
        assert_eq!((settings.maximum_active_transfers, settings.apply_disk_limit), (3, 4));
        assert!(settings.bandwidth_limit.is_unlimited() && settings.maximum_initial_copies == 2);
        assert_eq!((settings.apply_vm_limit, settings.compression), (None, Compression::Auto));
        assert_eq!(settings.copies, 2);
        assert_eq!(settings.node_down_after, Duration::from_secs(5));
        assert_eq!(settings.rehome_without_copy_after, Duration::from_secs(900));
    }
}
