//! Estimates the bandwidth and disk space needed to protect a site, from its VMs' data sizes and write rates.

use std::collections::BTreeMap;

use landfall_api::shapes::doctor::Problem;
use landfall_api::shapes::site::{HostEstimate, SiteEstimate, VmEstimate, kept_bytes};
use landfall_proto::display::{format_duration, format_size};
use landfall_proto::id::{Fqdn, NodeName, VmId};
use landfall_proto::message::space::{SiteSpace, VmUsage};
use landfall_store::settings::Settings;

use crate::codes;

const DAY_SECONDS: u64 = 24 * 3600;
/// Minimum observation time for a write rate to be representative of a day.
pub const OBSERVATION_SECONDS_MIN: u64 = 3600;
/// Duration of initial replication above which seeding from a portable disk is suggested.
const SEED_AFTER_SECONDS: u64 = 3 * DAY_SECONDS;
/// Maximum spool space: the batch being sent plus the next one.
const SPOOL_BYTES_MAX: u64 = 2 << 30;

/// A VM included in the estimate, whether or not it is protected yet.
#[derive(Clone, Debug)]
pub struct CountedVm {
    /// The VM's UUID.
    pub id: VmId,
    /// The VM's name.
    pub name: String,
    /// The disk usage and write rate that the VM's host reports.
    pub usage: VmUsage,
    /// Whether the VM already has a replica, whose disk space is then not counted again.
    pub is_replicated: bool,
    /// Number of hourly recovery points that the VM retains.
    pub recovery_points: u8,
}

impl CountedVm {
    fn daily_bytes(&self) -> Option<u64> {
        let writes = self.usage.writes.filter(|writes| writes.seconds > 0)?;
        Some(scale(writes.bytes, DAY_SECONDS, writes.seconds))
    }

    /// Returns the bytes that the VM changes in `hours`, capped at the size of its disks.
    fn bytes_changed_in(&self, hours: u64) -> u64 {
        scale(self.daily_bytes().unwrap_or(0), hours, 24).min(self.usage.disk_bytes)
    }

    fn kept_bytes(&self, keep_days: u64) -> u64 {
        kept_bytes(keep_days, self.daily_bytes().unwrap_or(0), self.usage.disk_bytes)
    }

    fn uncopied_bytes(&self) -> u64 {
        if self.is_replicated { 0 } else { self.usage.data_bytes }
    }

    /// Returns the space that a new replica needs: the data, 9 MiB of hashes per GiB, and the hourly and kept points.
    fn replica_bytes(&self, keep_days: u64) -> u64 {
        let hourly = self.bytes_changed_in(1).saturating_mul(self.recovery_points.into());
        let points = if self.is_replicated { 0 } else { hourly.saturating_add(self.kept_bytes(keep_days)) };
        scale(self.uncopied_bytes(), 1024 + 9, 1024).saturating_add(points)
    }

    fn to_estimate(&self) -> VmEstimate {
        VmEstimate {
            uuid: self.id,
            name: self.name.clone(),
            data_bytes: self.usage.data_bytes,
            daily_bytes: self.daily_bytes(),
            observed_seconds: self.usage.writes.map(|writes| writes.seconds),
            is_measured: self.usage.writes.is_some_and(|writes| writes.are_sent),
        }
    }
}

fn scale(bytes: u64, part: u64, whole: u64) -> u64 {
    u64::try_from(u128::from(bytes) * u128::from(part) / u128::from(whole.max(1))).unwrap_or(u64::MAX)
}

fn sum(vms: &[CountedVm], bytes: impl Fn(&CountedVm) -> u64) -> u64 {
    vms.iter().map(bytes).fold(0, u64::saturating_add)
}

/// Computes the estimate for `vms` on a link of `line_kbit`. `remote` is the other site's free space, if known.
pub fn estimate(vms: &[CountedVm], line_kbit: Option<u64>, remote: Option<&SiteSpace>) -> SiteEstimate {
    let daily_bytes = sum(vms, |vm| vm.daily_bytes().unwrap_or(0));
    let needed_kbit = daily_bytes.div_ceil(125 * DAY_SECONDS);
    let first_copy_bytes = sum(vms, CountedVm::uncopied_bytes);
    let spare_kbit = line_kbit.map(|line| line.saturating_sub(needed_kbit));
    // A site that does not report its retention gets the default with its upgrade.
    let keep_days = remote.and_then(|remote| remote.keep_days.0).unwrap_or(Settings::default().keep_days);
    let mut estimate = SiteEstimate {
        keep_days,
        kept_bytes: sum(vms, |vm| vm.kept_bytes(keep_days)),
        vms: vms.iter().map(CountedVm::to_estimate).collect(),
        data_bytes: sum(vms, |vm| vm.usage.data_bytes),
        daily_bytes,
        needed_kbit,
        line_kbit,
        first_copy_bytes,
        first_copy_seconds: spare_kbit.and_then(|spare| first_copy_bytes.checked_div(spare.saturating_mul(125))),
        hosts: [local_hosts(vms), remote_hosts(vms, remote, keep_days)].concat(),
        notes: Vec::new(),
    };
    estimate.notes = notes(&estimate);
    estimate.notes.extend(preparation_note(vms));
    estimate
}

/// Estimates how long a host needs to extend its precomputed hashes of empty disk space by `bytes`: one slow core takes
/// seven minutes per TiB.
pub fn preparation_minutes(bytes: u64) -> u64 {
    bytes.saturating_mul(7).div_ceil(1 << 40)
}

fn preparation_note(vms: &[CountedVm]) -> Option<String> {
    let largest = vms.iter().filter(|vm| !vm.is_replicated).max_by_key(|vm| vm.usage.disk_bytes)?;
    let minutes = preparation_minutes(largest.usage.disk_bytes);
    (minutes > 1).then(|| {
        format!(
            "{} may wait up to {} for its initial replication, while each host prepares once for large disks",
            largest.name,
            format_duration(60 * minutes)
        )
    })
}

fn local_hosts(vms: &[CountedVm]) -> Vec<HostEstimate> {
    let mut by_host = BTreeMap::<&NodeName, Vec<CountedVm>>::new();
    vms.iter().for_each(|vm| by_host.entry(&vm.usage.indexes.node).or_default().push(vm.clone()));
    let host = |(node, vms): (&NodeName, Vec<CountedVm>)| HostEstimate {
        is_here: true,
        node: Some(node.clone()),
        needed_bytes: sum(&vms, |vm| vm.usage.indexes.lasting_bytes)
            .saturating_add(sum(&vms, |vm| vm.usage.data_bytes).min(SPOOL_BYTES_MAX)),
        rewind_day_bytes: 0,
        // Use the maximum rather than the sum, because VMs take turns if their logs do not all fit.
        outage_week_bytes: vms.iter().map(|vm| vm.bytes_changed_in(7 * 24)).max().unwrap_or(0),
        free_bytes: vms.iter().map(|vm| vm.usage.indexes.available_bytes).min(),
    };
    by_host.into_iter().map(host).collect()
}

/// Estimates the needs of the other site's hosts. Replicas are placed at random, so each host gets an equal share.
fn remote_hosts(vms: &[CountedVm], remote: Option<&SiteSpace>, keep_days: u64) -> Vec<HostEstimate> {
    let remote = remote.filter(|remote| !remote.hosts.is_empty());
    let hosts = remote.map_or(1, |remote| remote.hosts.len() as u64);
    let copies = remote.map_or(1, |remote| u64::from(remote.copies)).clamp(1, hosts);
    let per_host = HostEstimate {
        is_here: false,
        node: None,
        needed_bytes: scale(sum(vms, |vm| vm.replica_bytes(keep_days)), copies, hosts),
        // Old change sets are pruned in batches of a quarter of the period.
        rewind_day_bytes: scale(sum(vms, |vm| vm.daily_bytes().unwrap_or(0)), 5 * copies, 4 * hosts),
        // A VM's writes are stored in its overlay and in the recovery points of each copy.
        outage_week_bytes: scale(sum(vms, |vm| vm.bytes_changed_in(7 * 24)), 1 + copies, hosts),
        free_bytes: None,
    };
    let Some(remote) = remote else { return vec![per_host] };
    let hosts = remote.hosts.iter();
    hosts
        .map(|host| HostEstimate {
            node: Some(host.node.clone()),
            free_bytes: Some(host.free_bytes),
            ..per_host.clone()
        })
        .collect()
}

fn notes(estimate: &SiteEstimate) -> Vec<String> {
    let mut notes: Vec<String> = slow_link_note(estimate).into_iter().collect();
    if estimate.first_copy_seconds.is_some_and(|seconds| seconds > SEED_AFTER_SECONDS) {
        let command = "`landfall vm seed export VM DIR` after `landfall vm enable VM --to SITE --start +7d`";
        notes.push(format!("to shorten initial replication, ship the largest VMs on a portable disk: run {command}"));
    }
    notes.extend(estimate.hosts.iter().filter_map(shortage_note));
    let uncertain =
        estimate.vms.iter().filter(|vm| vm.observed_seconds.is_none_or(|seconds| seconds < OBSERVATION_SECONDS_MIN));
    if let count @ 1.. = uncertain.count() {
        notes.push(format!(
            "the write rate of {count} of the VMs was measured for less than an hour; repeat this estimate after \
             a day"
        ));
    }
    notes
}

fn slow_link_note(estimate: &SiteEstimate) -> Option<String> {
    let link_kbit = estimate.line_kbit.filter(|link_kbit| *link_kbit <= estimate.needed_kbit)?;
    let daily = format_size(estimate.daily_bytes);
    Some(format!(
        "a link of {link_kbit} kbit/s is too slow for the {daily} that the VMs write per day, unless the data compresses"
    ))
}

fn shortage_note(host: &HostEstimate) -> Option<String> {
    let (node, free) = host.node.as_ref().zip(host.free_bytes)?;
    // At the primary site, a failback can put its log on another file system.
    let outage_bytes = host.needed_bytes.saturating_add(if host.is_here { 0 } else { host.outage_week_bytes });
    let (needed, purpose) = match host.needed_bytes > free {
        true if host.is_here => (host.needed_bytes, "indexes and spool files (set `work_dir` to store them elsewhere)"),
        true => (host.needed_bytes, "its replicas"),
        false => (outage_bytes, "a week-long failover"),
    };
    let site = if host.is_here { "" } else { " at the other site" };
    (needed > free).then(|| {
        format!("{node}{site} has {} free, but needs about {} for {purpose}", format_size(free), format_size(needed))
    })
}

/// Returns `doctor`'s advice about disk space and bandwidth for the VMs that replicate to `site`.
pub fn advice(site: &Fqdn, estimate: &SiteEstimate) -> Vec<Problem> {
    let estimate_hint = "run `landfall site protect --dry-run` to see the estimate";
    let space_warnings = estimate.hosts.iter().filter(|host| !host.is_here).filter_map(shortage_note);
    let space_warnings = space_warnings.map(|message| {
        let remedy = format!("add disk space on that host; {estimate_hint}");
        Problem::warning(codes::NO_ROOM_FOR_OUTAGE, site, message, remedy)
    });
    let link_warning = slow_link_note(estimate).map(|message| {
        Problem::warning(codes::LINE_TOO_SLOW, site, message, format!("raise `bandwidth_limit`; {estimate_hint}"))
    });
    space_warnings.chain(link_warning).collect()
}

#[cfg(test)]
mod tests {
    use landfall_proto::level::Since;
    use landfall_proto::message::space::{HostSpace, SpaceNeed, Writes};

    use super::*;

    const GIB: u64 = 1 << 30;

    /// 6 TiB in two VMs, which change 100 GiB a day.
    fn vms() -> Vec<CountedVm> {
        let indexes = SpaceNeed {
            node: "p1".parse().unwrap(),
            file_system: 0,
            folder: "/var/lib/landfall".to_owned(),
            available_bytes: 40 * GIB,
            lasting_bytes: 5 * GIB,
            passing_bytes: 0,
            log_bytes: 0,
        };
        let writes = Some(Writes { bytes: 100 * GIB, seconds: 2 * DAY_SECONDS, are_sent: false });
        let usage = VmUsage { disk_bytes: 4 << 40, data_bytes: 3 << 40, writes, indexes };
        let id = VmId(uuid::Uuid::nil());
        vec![CountedVm { id, name: "files".to_owned(), usage, is_replicated: false, recovery_points: 12 }; 2]
    }

    fn site_space(free_bytes: u64) -> SiteSpace {
        SiteSpace {
            keep_days: Since(Some(0)),
            copies: 2,
            hosts: ["r1", "r2"].map(|node| HostSpace { node: node.parse().unwrap(), free_bytes }).into(),
        }
    }

    #[test]
    fn initial_replication_estimate_for_6_tib_at_50_mbit_gives_15_days_and_space_needed_per_host() {
        let sums = estimate(&vms(), Some(50_000), Some(&site_space(9 << 40)));
        assert_eq!((sums.daily_bytes, sums.needed_kbit), (100 * GIB, 9943));
        assert_eq!(sums.first_copy_seconds.map(|seconds| seconds / DAY_SECONDS), Some(15));
        let in_gib = |host: &HostEstimate| {
            [host.needed_bytes, host.rewind_day_bytes, host.outage_week_bytes].map(|bytes| bytes / GIB)
        };
        assert_eq!(Vec::from_iter(sums.hosts.iter().map(in_gib)), [[12, 0, 350], [6247, 125, 1050], [6247, 125, 1050]]);
        assert!(
            matches!(&sums.notes[..], [seed, wait] if seed.contains("vm seed export") && wait.contains("28m")),
            "{:?}",
            sums.notes
        );
        let unpaired = estimate(&vms(), None, None);
        assert_eq!((unpaired.keep_days, unpaired.kept_bytes / GIB), (14, 1400), "the default retention");
        assert_eq!(unpaired.hosts[1].needed_bytes / GIB, 6247 + 1400, "a host that keeps all");
        assert_eq!(kept_bytes(17, 4, 10), 7 * 4 + 10 + 10, "a point is no larger than the disks");
    }

    #[test]
    fn capacity_advice_ignores_space_already_used_by_replicas() {
        let vms = Vec::from_iter(vms().into_iter().map(|vm| CountedVm { is_replicated: true, ..vm }));
        let codes = |line_kbit, free_gib| {
            let sums = estimate(&vms, line_kbit, Some(&site_space(free_gib * GIB)));
            Vec::from_iter(advice(&"away.example.com".parse().unwrap(), &sums).into_iter().map(|found| found.code))
        };
        assert_eq!(codes(Some(10_000), 1051), [""; 0]);
        assert_eq!(codes(Some(9000), 1000), ["no_room_for_outage", "no_room_for_outage", "line_too_slow"]);
    }
}
