//! Extends the agent's estimate to the VMs that `--move` redirects, and to the second hop of `--extend-to`.
//!
//! The agent's estimate for a site omits the VMs that replicate to another one. They are added here, by the same rules.

use landfall_api::shapes::site::{HostEstimate, SiteEstimate, SiteProtected, VmEstimate, kept_bytes};
use landfall_api::shapes::third_site::HopState;
use landfall_api::shapes::vm::VmSummary;
use landfall_proto::id::Fqdn;
use landfall_replica::image::IndexForm;
use serde::Serialize;

const DAY_SECONDS: u64 = 24 * 3600;
/// Maximum spool space of a host: the batch being sent plus the next one.
const SPOOL_BYTES_MAX: u64 = 2 << 30;
/// The default and the maximum of the setting `copies`. The API does not tell another site's value.
const ASSUMED_COPIES: u64 = 2;

/// What is known about all VMs of this site, wherever they replicate to.
pub(super) struct Inventory {
    pub(super) figures: Vec<VmEstimate>,
    pub(super) summaries: Vec<VmSummary>,
}

/// The VMs that have no replica at the site to which they are moved.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct MoveGap {
    /// Their names.
    pub(super) vms: Vec<String>,
    /// The longest time without new recovery points. `None` if the bandwidth is unknown or too low.
    pub(super) seconds: Option<u64>,
}

/// The estimate for the link from the replica site to the third site.
#[derive(Debug, Serialize)]
pub(super) struct SecondHop {
    pub(super) from: Fqdn,
    pub(super) to: Fqdn,
    /// Its hosts are those of the third site.
    #[serde(flatten)]
    pub(super) estimate: SiteEstimate,
    /// The space for the forwarders' indexes, on all hosts of the replica site together.
    pub(super) index_bytes: u64,
    /// The space for the forwarders' spools, on each host of the replica site.
    pub(super) spool_bytes: u64,
}

/// A VM that would be sent to a site.
struct SentVm<'a> {
    figures: &'a VmEstimate,
    disk_bytes: u64,
    has_replica: bool,
}

impl SentVm<'_> {
    fn daily_bytes(&self) -> u64 {
        self.figures.daily_bytes.unwrap_or(0)
    }

    fn bytes_changed_in(&self, hours: u64) -> u64 {
        scale(self.daily_bytes(), hours, 24).min(self.disk_bytes)
    }

    fn kept_bytes(&self, keep_days: u64) -> u64 {
        kept_bytes(keep_days, self.daily_bytes(), self.disk_bytes)
    }

    fn uncopied_bytes(&self) -> u64 {
        if self.has_replica { 0 } else { self.figures.data_bytes }
    }

    /// Returns the space that a new replica needs: the data, 9 MiB of hashes per GiB, hourly `points` and kept points.
    fn replica_bytes(&self, points: u8, keep_days: u64) -> u64 {
        let hourly = self.bytes_changed_in(1).saturating_mul(points.into());
        let points = if self.has_replica { 0 } else { hourly.saturating_add(self.kept_bytes(keep_days)) };
        scale(self.uncopied_bytes(), 1024 + 9, 1024).saturating_add(points)
    }
}

fn scale(bytes: u64, part: u64, whole: u64) -> u64 {
    u64::try_from(u128::from(bytes) * u128::from(part) / u128::from(whole.max(1))).unwrap_or(u64::MAX)
}

fn sum(vms: &[SentVm<'_>], bytes: impl Fn(&SentVm<'_>) -> u64) -> u64 {
    vms.iter().map(bytes).fold(0, u64::saturating_add)
}

impl Inventory {
    fn summary(&self, figures: &VmEstimate) -> Option<&VmSummary> {
        self.summaries.iter().find(|summary| summary.status.uuid == figures.uuid)
    }

    fn sent_to<'a>(&self, site: &Fqdn, figures: &'a VmEstimate) -> SentVm<'a> {
        let summary = self.summary(figures);
        let is_destination = summary.is_some_and(|vm| vm.status.connection_point.as_ref() == Some(site));
        let has_point = summary.and_then(|vm| vm.hops.as_ref()).is_some_and(|hops| {
            [&hops.near, &hops.far].iter().any(|replica| replica.site == *site && replica.age_seconds.is_some())
        });
        let disk_bytes = summary.map_or(0, |vm| vm.bytes).max(figures.data_bytes);
        SentVm { figures, disk_bytes, has_replica: is_destination || has_point }
    }

    /// Adds the VMs that `plan` moves to the `first_hop`. Returns their time without new recovery points, if any.
    pub(super) fn add_moved_vms(&self, plan: &SiteProtected, first_hop: &mut SiteEstimate) -> Option<MoveGap> {
        let rule = &plan.protection;
        let is_moved = |vm: &&VmEstimate| {
            plan.enabled.iter().any(|enabled| enabled.uuid == vm.uuid)
                && first_hop.vms.iter().all(|counted| counted.uuid != vm.uuid)
        };
        let moved: Vec<SentVm<'_>> =
            self.figures.iter().filter(is_moved).map(|vm| self.sent_to(&rule.to, vm)).collect();
        add_vms(first_hop, &moved, rule.recovery_points);
        let vms: Vec<String> = moved.iter().filter(|vm| !vm.has_replica).map(|vm| vm.figures.name.clone()).collect();
        (!vms.is_empty()).then_some(MoveGap { vms, seconds: first_hop.first_copy_seconds })
    }

    /// Estimates the forwarding of the VMs of `first_hop`, if `plan` has a third site and any VM for it.
    /// `at_third_site` is the agent's estimate for that site, of which only the free space matters.
    pub(super) fn second_hop(
        &self,
        plan: &SiteProtected,
        first_hop: &SiteEstimate,
        at_third_site: &SiteEstimate,
        line_kbit: Option<u32>,
    ) -> Option<SecondHop> {
        let (rule, far) = (&plan.protection, plan.third_site.as_ref()?);
        let is_forwarded = |vm: &&VmEstimate| {
            let hops = self.summary(vm).and_then(|summary| summary.hops.as_ref());
            plan.extended.contains(&vm.name)
                || hops.is_some_and(|hops| hops.far.site == *far && hops.state != HopState::Off)
        };
        let vms: Vec<SentVm<'_>> = first_hop.vms.iter().filter(is_forwarded).map(|vm| self.sent_to(far, vm)).collect();
        let unused = |host: &HostEstimate| HostEstimate {
            needed_bytes: 0,
            rewind_day_bytes: 0,
            outage_week_bytes: 0,
            ..host.clone()
        };
        let mut estimate = SiteEstimate {
            // This site's bandwidth limit does not apply to the second link.
            line_kbit: line_kbit.map(u64::from),
            keep_days: at_third_site.keep_days,
            hosts: at_third_site.hosts.iter().filter(|host| !host.is_here).map(unused).collect(),
            ..SiteEstimate::default()
        };
        add_vms(&mut estimate, &vms, rule.recovery_points);
        (!vms.is_empty()).then(|| SecondHop {
            from: rule.to.clone(),
            to: far.clone(),
            index_bytes: sum(&vms, |vm| IndexForm::Leaves.bytes(vm.disk_bytes, vm.figures.data_bytes)),
            spool_bytes: estimate.data_bytes.min(SPOOL_BYTES_MAX),
            estimate,
        })
    }
}

/// Adds `vms`, which retain hourly `points`, to the link and to the other site's hosts. Each host gets an equal share.
fn add_vms(estimate: &mut SiteEstimate, vms: &[SentVm<'_>], points: u8) {
    if vms.is_empty() {
        return;
    }
    let add = |total: &mut u64, bytes: u64| *total = total.saturating_add(bytes);
    let daily_bytes = sum(vms, |vm| vm.daily_bytes());
    estimate.vms.extend(vms.iter().map(|vm| vm.figures.clone()));
    estimate.vms.sort_by(|a, b| a.name.cmp(&b.name));
    add(&mut estimate.data_bytes, sum(vms, |vm| vm.figures.data_bytes));
    add(&mut estimate.daily_bytes, daily_bytes);
    let keep_days = estimate.keep_days;
    add(&mut estimate.kept_bytes, sum(vms, |vm| vm.kept_bytes(keep_days)));
    add(&mut estimate.first_copy_bytes, sum(vms, |vm| vm.uncopied_bytes()));
    estimate.needed_kbit = estimate.daily_bytes.div_ceil(125 * DAY_SECONDS);
    let spare_kbit = estimate.line_kbit.map(|line| line.saturating_sub(estimate.needed_kbit));
    estimate.first_copy_seconds =
        spare_kbit.and_then(|spare| estimate.first_copy_bytes.checked_div(spare.saturating_mul(125)));
    let hosts = estimate.hosts.iter().filter(|host| !host.is_here).count() as u64;
    let copies = ASSUMED_COPIES.min(hosts);
    for host in estimate.hosts.iter_mut().filter(|host| !host.is_here) {
        add(&mut host.needed_bytes, scale(sum(vms, |vm| vm.replica_bytes(points, keep_days)), copies, hosts));
        add(&mut host.rewind_day_bytes, scale(daily_bytes, 5 * copies, 4 * hosts));
        add(&mut host.outage_week_bytes, scale(sum(vms, |vm| vm.bytes_changed_in(7 * 24)), 1 + copies, hosts));
    }
    let note =
        format!("the space for the replicas assumes that {ASSUMED_COPIES} hosts store each, which is the default");
    estimate.notes.extend((hosts > 1).then_some(note));
}
