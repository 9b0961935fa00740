//! The limits and the clock requirement in the manual are those of the code.

use landfall_decide::vms::health_rules::CLOCK_SKEW_MAX;
use landfall_proto::certificate::BACKDATED;
use landfall_store::limits;

use crate::tree::Tree;

/// Fails unless `page` contains each of `texts`. Commas are ignored, because they separate thousands.
#[track_caller]
fn assert_states(tree: &Tree, page: &str, texts: &[String]) {
    let content = tree.text(page).unwrap_or_default().replace(',', "");
    for text in texts {
        assert!(content.contains(text.as_str()), "{page} must state: {text}");
    }
}

#[test]
fn manual_states_the_same_limits_as_the_storage_code() {
    let rows = [
        ("Hosts per site (including witnesses)", limits::MEMBERS),
        ("Paired sites per site", limits::PEERS),
        ("VMs that a site replicates to other sites", limits::PRIMARIES),
        ("VMs whose replicas a site stores", limits::REPLICAS),
        ("Disks per VM", limits::DISKS),
        ("Network adapters per VM", limits::ADAPTERS),
    ];
    assert_states(&Tree::here(), "docs/limitations.md", &rows.map(|(item, limit)| format!("| {item} | {limit} |")));
}

#[test]
fn manual_states_the_same_clock_tolerances_as_the_code() {
    let tree = Tree::here();
    let texts = [
        format!("| More than {} s |", CLOCK_SKEW_MAX.as_secs()),
        format!("| More than {} minutes |", BACKDATED.as_secs() / 60),
        "within 0.1% of the true rate".to_owned(),
    ];
    assert_states(&tree, "docs/planning/platforms.md", &texts);
    // This constant is private to its crate.
    assert_states(&tree, "agent/decide/src/cluster/lease.rs", &["DRIFT_PER_MILLE: u32 = 1;".to_owned()]);
}
