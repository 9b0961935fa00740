//! Tests the estimates for `--extend-to` and `--move`, on the site of the worked example in docs/planning/sizing.md.

use landfall_api::shapes::samples;
use landfall_api::shapes::site::{HostEstimate, SiteEstimate, SiteProtected, SiteRule, UnprotectedVm, VmEstimate};
use landfall_api::shapes::third_site::{HopRole, ReplicaSiteStatus, VmHops};
use landfall_api::shapes::vm::{VmProtection, VmSummary};
use landfall_proto::id::{Fqdn, VmId};

use super::DryRun;
use super::other_sites::{Inventory, MoveGap, SecondHop};
use crate::style::Style;
use crate::table::ToText;

const GIB: u64 = 1 << 30;
const DAY_SECONDS: u64 = 24 * 3600;

fn site(name: &str) -> Fqdn {
    format!("{name}.example.com").parse().unwrap()
}

/// 6 TiB in two VMs, which change 100 GiB a day and replicate to Near.
fn inventory() -> Inventory {
    let figures = [(1, "db"), (2, "files")].map(|(number, name)| VmEstimate {
        uuid: VmId(uuid::Uuid::from_u128(number)),
        name: name.to_owned(),
        data_bytes: 3 << 40,
        daily_bytes: Some(50 * GIB),
        observed_seconds: Some(DAY_SECONDS),
        is_measured: true,
    });
    let summary = |vm: &VmEstimate| {
        let mut summary = VmSummary::new(samples::vm_status(), VmProtection::Protected);
        (summary.status.uuid, summary.status.connection_point, summary.bytes) = (vm.uuid, Some(site("near")), 4 << 40);
        summary
    };
    Inventory { summaries: figures.iter().map(summary).collect(), figures: figures.into() }
}

/// Gives `vm` the third site Far, whose newest point has `age_seconds`.
fn extend(vm: &mut VmSummary, age_seconds: Option<u64>) {
    let [near, mut far] = ["near", "far"].map(|name| ReplicaSiteStatus::new(site(name)));
    far.age_seconds = age_seconds;
    vm.hops = Some(VmHops::new(vm.status.uuid, HopRole::Home, site("home"), near, far));
}

fn plan(to: &str, moved: &[VmEstimate]) -> SiteProtected {
    let entry = |vm: &VmEstimate| UnprotectedVm {
        uuid: vm.uuid,
        name: vm.name.clone(),
        bytes: 0,
        is_exempt: false,
        fault: None,
    };
    SiteProtected {
        protection: SiteRule { to: site(to), recovery_points: 12, ..samples::site_rule() },
        enabled: moved.iter().map(entry).collect(),
        replicated: 0,
        unprotected: Vec::new(),
        warnings: Vec::new(),
        third_site: None,
        extended: Vec::new(),
        not_extended: Vec::new(),
        not_moved: Vec::new(),
    }
}

/// The agent's estimate for Far, to which no VM replicates directly.
fn at_far(hosts: usize, free_bytes: Option<u64>) -> SiteEstimate {
    let host = |number: usize| HostEstimate {
        is_here: false,
        node: free_bytes.map(|_| format!("f{number}").parse().unwrap()),
        needed_bytes: 0,
        rewind_day_bytes: 0,
        outage_week_bytes: 0,
        free_bytes,
    };
    SiteEstimate { hosts: (1..=hosts).map(host).collect(), line_kbit: Some(50_000), ..SiteEstimate::default() }
}

fn second_hop(inventory: &Inventory, extended: &[&str], far: &SiteEstimate, kbit: Option<u32>) -> Option<SecondHop> {
    let mut plan = plan("near", &[]);
    (plan.third_site, plan.extended) = (Some(site("far")), extended.iter().map(|name| (*name).to_owned()).collect());
    let first_hop = SiteEstimate { vms: inventory.figures.clone(), ..SiteEstimate::default() };
    inventory.second_hop(&plan, &first_hop, far, kbit)
}

#[test]
fn second_hop_for_6_tib_at_50_mbit_gives_15_days_and_the_space_at_both_sites() {
    let hop = second_hop(&inventory(), &["db", "files"], &at_far(2, Some(9 << 40)), Some(50_000)).unwrap();
    assert_eq!(hop.estimate.needed_kbit, 9943);
    assert_eq!(hop.estimate.first_copy_seconds.map(|seconds| seconds / DAY_SECONDS), Some(15));
    let in_gib = |host: &HostEstimate| {
        [host.needed_bytes, host.rewind_day_bytes, host.outage_week_bytes].map(|bytes| bytes / GIB)
    };
    // The agent computes the same figures for a first hop.
    assert_eq!(Vec::from_iter(hop.estimate.hosts.iter().map(in_gib)), [[6247, 125, 1050]; 2]);
    let text = hop.text(&Style::default());
    for part in ["10.5 GiB of indexes", "2.0 GiB of spools", "cannot be seeded", "the replicas fit at far.example.com"]
    {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn second_hop_reports_shortages_and_unknown_free_space() {
    let text = |free_bytes, kbit| {
        second_hop(&inventory(), &["db", "files"], &at_far(1, free_bytes), kbit).unwrap().text(&Style::default())
    };
    let short = text(Some(4 << 40), Some(9000));
    assert!(short.contains("f1 needs 2.1 TiB more disk space; the VMs write more than the link can carry"), "{short}");
    let unknown = text(None, None);
    assert!(unknown.contains("the free space at far.example.com is not known"), "{unknown}");
    assert!(unknown.contains("add --bandwidth"), "the first link's limit must not count: {unknown}");
}

#[test]
fn second_hop_counts_only_forwarded_vms_and_copies_only_those_without_a_point_there() {
    let (mut inventory, far) = (inventory(), at_far(1, Some(0)));
    assert!(second_hop(&inventory, &[], &far, None).is_none());
    let mut amounts = |age_seconds, extended: &[&str]| {
        extend(&mut inventory.summaries[0], age_seconds);
        let SiteEstimate { daily_bytes, first_copy_bytes, .. } =
            second_hop(&inventory, extended, &far, None).unwrap().estimate;
        (daily_bytes, first_copy_bytes)
    };
    assert_eq!(amounts(None, &[]), (50 * GIB, 3 << 40));
    assert_eq!(amounts(Some(60), &[]), (50 * GIB, 0));
    assert_eq!(amounts(Some(60), &["files"]), (100 * GIB, 3 << 40));
}

#[test]
fn move_to_a_site_without_replicas_gives_the_time_without_new_points() {
    let (inventory, mut first_hop) = (inventory(), at_far(1, Some(9 << 40)));
    let gap = inventory.add_moved_vms(&plan("far", &inventory.figures), &mut first_hop).unwrap();
    assert_eq!((first_hop.vms.len(), first_hop.hosts[0].needed_bytes / GIB), (2, 6247));
    let expected = "After the move, db, files would get no new recovery points for about 15d06h.\n";
    assert_eq!(gap.text(&Style::default()), expected);
}

#[test]
fn move_to_the_third_site_needs_bandwidth_but_no_initial_replication() {
    let (mut inventory, mut first_hop) = (inventory(), at_far(1, Some(0)));
    inventory.summaries.iter_mut().for_each(|vm| extend(vm, Some(60)));
    assert_eq!(inventory.add_moved_vms(&plan("far", &inventory.figures), &mut first_hop), None::<MoveGap>);
    assert_eq!((first_hop.needed_kbit, first_hop.first_copy_bytes, first_hop.hosts[0].needed_bytes), (9943, 0, 0));
}

#[test]
fn new_vms_that_the_agent_has_counted_are_not_counted_again() {
    let inventory = inventory();
    let counted = SiteEstimate { vms: inventory.figures.clone(), ..at_far(2, Some(0)) };
    let mut first_hop = counted.clone();
    assert!(inventory.add_moved_vms(&plan("far", &inventory.figures), &mut first_hop).is_none());
    assert_eq!(first_hop, counted);
}

#[test]
fn dry_run_without_a_third_site_or_a_move_has_no_further_json_fields() {
    let output = DryRun { plan: None, estimate: None, move_gap: None, second_hop: None };
    assert_eq!(serde_json::to_string(&output).unwrap(), r#"{"estimate":null}"#);
}
