//! Explains what it takes to move VMs from a replica site that is still in service to the site that replaces it.
//!
//! `site protect --to` moves such VMs only with `--move`, because they may have no new recovery points for days.

use std::collections::BTreeMap;

use super::summarize_names;
use landfall_proto::display::{format_duration, format_size};
use landfall_proto::id::Fqdn;
use landfall_proto::model::Primary;
use landfall_store::State;

/// The bandwidth that illustrates a duration if the site has no limit, in kbit/s.
const EXAMPLE_KBIT: u64 = 100_000;

/// A VM that replicates to another site than the one that `site protect` names.
#[derive(Clone, Debug)]
pub struct ElsewhereVm {
    name: String,
    site: Fqdn,
    /// The size of its replicated disks.
    bytes: u64,
    /// Whether the new site is in the VM's chain, and so has a replica.
    has_replica: bool,
    /// Whether the present site is in the VM's chain, and so keeps its replica.
    is_extended: bool,
}

impl ElsewhereVm {
    /// Describes the VM of `primary`, whose disks have `bytes`, for a move to the site `to`.
    pub fn new(state: &State, primary: &Primary, bytes: u64, to: &Fqdn) -> Self {
        let cascade = state.vm(primary.vm.id).live_cascade();
        Self {
            name: primary.vm.name.to_string(),
            site: primary.to.clone(),
            bytes,
            has_replica: cascade.is_some_and(|cascade| cascade.has_replica_site(to)),
            is_extended: cascade.is_some(),
        }
    }
}

/// Returns the warnings about `vms`, which stay with their sites unless the command `moves` them to `to`. `limit_kbit` is
/// the site's bandwidth limit.
pub fn warnings(vms: &[ElsewhereVm], to: &Fqdn, limit_kbit: Option<u64>, moves: bool) -> Vec<String> {
    let kbit = limit_kbit.filter(|kbit| *kbit > 0).unwrap_or(EXAMPLE_KBIT);
    let mut groups = BTreeMap::<(&Fqdn, bool, bool), Vec<&ElsewhereVm>>::new();
    vms.iter().for_each(|vm| groups.entry((&vm.site, vm.has_replica, vm.is_extended)).or_default().push(vm));
    let mut warnings = Vec::new();
    for ((old, has_replica, is_extended), vms) in groups {
        let mut names: Vec<String> = vms.iter().map(|vm| vm.name.clone()).collect();
        names.sort();
        let names = summarize_names(&names);
        warnings.push(match moves {
            true if is_extended => format!("{old} keeps its recovery points of {names}, but this site stops sending to it directly"),
            true => format!(
                "{old} keeps its replicas of {names} until {to} has a new recovery point, and then only the points that \
                 it retains"
            ),
            false => format!("{names} will keep replicating to {old}, not to {to}; to change that, add --move"),
        });
        let bytes = vms.iter().map(|vm| vm.bytes).fold(0, u64::saturating_add);
        let time = format_duration(bytes.div_ceil(kbit.saturating_mul(125)));
        let advice = format!(
            ". To avoid that gap, first run `landfall site protect --to {old} --extend-to {to}`, and move once `landfall \
             status` shows that {to} is current"
        );
        warnings.push(match has_replica {
            true => format!("{to} already has a replica, so a move reads the disks once and sends only the differences"),
            false => format!(
                "after a move, the VMs get no new recovery points until their initial replication to {to} is complete: up \
                 to {}, or {time} at {} Mbit/s{}",
                format_size(bytes),
                kbit as f64 / 1000.0,
                if is_extended { "" } else { &advice }
            ),
        });
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vms::claims::tests::extended_home;
    use crate::vms::two_sites_tests::{Sites, VM, name};

    /// Returns the warnings about the VM of `home`, which has 1 GiB, for `site protect --to` at 2.5 Mbit/s.
    fn warnings_at(home: &State, to: &str, moves: bool) -> Vec<String> {
        let to = name(to);
        warnings(&[ElsewhereVm::new(home, home.vm(VM).primary().unwrap(), 1 << 30, &to)], &to, Some(2_500), moves)
    }

    #[test]
    fn advice_for_replacing_the_replica_site_estimates_the_gap_and_names_the_command_that_avoids_it() {
        let [home, _] = Sites::new().states;
        let lines = warnings_at(&home, "far.test", false);
        assert_eq!(lines[0], "web will keep replicating to away.test, not to far.test; to change that, add --move");
        assert!(lines[1].contains("up to 1.0 GiB, or 57m16s at 2.5 Mbit/s"), "{lines:?}");
        assert!(lines[1].contains("`landfall site protect --to away.test --extend-to far.test`"), "{lines:?}");

        let moved = warnings_at(&home, "far.test", true);
        assert!(moved[0].starts_with("away.test keeps its replicas of web until far.test has a new"), "{moved:?}");
        assert_eq!(moved[1], lines[1]);
    }

    #[test]
    fn move_to_the_third_site_announces_no_initial_replication() {
        let lines = warnings_at(&extended_home(), "far.test", true);
        assert!(lines[0].starts_with("away.test keeps its recovery points of web"), "{lines:?}");
        assert!(lines[1].starts_with("far.test already has a replica"), "{lines:?}");
    }

    #[test]
    fn move_of_an_extended_vm_to_a_fourth_site_does_not_advise_another_extension() {
        let lines = warnings_at(&extended_home(), "fourth.test", true);
        assert!(lines[1].ends_with("up to 1.0 GiB, or 57m16s at 2.5 Mbit/s"), "{lines:?}");
    }

    #[test]
    fn vms_of_one_site_share_their_warnings_and_an_unlimited_link_counts_as_100_mbit() {
        let vm = |called: &str, site| ElsewhereVm {
            name: called.into(),
            site: name(site),
            bytes: 1 << 30,
            has_replica: false,
            is_extended: false,
        };
        let vms = [vm("web", "a.test"), vm("mail", "b.test"), vm("db", "a.test")];
        for limit in [None, Some(0)] {
            let lines = warnings(&vms, &name("far.test"), limit, false);
            assert_eq!(lines.len(), 4, "{lines:?}");
            assert!(lines[0].starts_with("db, web will keep replicating to a.test"), "{lines:?}");
            assert!(lines[1].contains("up to 2.0 GiB, or 2m52s at 100 Mbit/s"), "{lines:?}");
            assert!(lines[2].starts_with("mail will keep replicating to b.test"), "{lines:?}");
        }
    }
}
