//! Which of several primary sites gets a network.

use std::collections::BTreeSet;

use landfall_proto::level::Level;
use landfall_proto::model::{
    Amendment, Attachment, Command, FailoverId, FailoverStep, Loss, Networks, Profile, SiteChange, VmPlan,
};
use proptest::prelude::*;

use crate::state::fixture::{Bench, R1, cap, entry, name, peer, vm};
use crate::state::vms::operation::reversal_tests::POINT;

const SITES: [char; 3] = ['p', 'q', 's'];

/// Returns a hub at level 9 that stores two VMs of each site. VM `n` belongs to `SITES[n % 3]`.
fn old_hub() -> Bench {
    let (mut hub, _) = Bench::ready();
    hub.ok(Command::Raise(Level(9)));
    for site in ['q', 's'] {
        hub.ok(Command::Pair { peer: Box::new(peer(site, 5)), ticket: None });
        hub.ok(Command::Authorize(entry(cap(site).as_str(), "T1")));
    }
    (0..6).for_each(|number| _ = hub.ok(hub.place_command(number, site_of(number), R1)));
    hub
}

fn hub() -> Bench {
    let mut hub = old_hub();
    hub.ok(Command::Raise(Level::OWN));
    hub
}

fn site_of(number: u128) -> char {
    SITES[number as usize % SITES.len()]
}

impl Bench {
    fn attach(&mut self, number: u128, networks: &[&str]) {
        let adapter = |network: &&str| Attachment { mac: String::new(), network: (*network).into(), addresses: vec![] };
        let profile = Profile { adapters: networks.iter().map(adapter).collect(), ..Profile::default() };
        let plans = vec![(vm(number).id, VmPlan { profile, ..VmPlan::default() })];
        self.ok(Command::Site(Box::new(SiteChange::Plans(cap(site_of(number)), plans))));
    }

    fn allow_networks(&mut self, site: char, networks: Networks) {
        let amendment = Amendment { networks: Some(networks), ..Amendment::default() };
        self.ok(Command::Amend(name(cap(site).as_str()), Box::new(amendment)));
    }

    fn may_join(&self, number: u128, network: &str) -> bool {
        !self.state.vm(vm(number).id).taken_networks().contains(network)
    }
}

#[test]
fn network_belongs_to_the_site_that_used_it_first_whatever_the_vlan_or_the_age_of_the_replica() {
    let mut hub = hub();
    hub.attach(1, &["20@br0"]);
    assert!(!hub.may_join(0, "br0"), "a VM is kept off it even before its site has reported its adapters");
    hub.attach(0, &["br0", "lan"]);
    hub.attach(4, &["br0"]);
    assert_eq!([0, 1, 4].map(|number| hub.may_join(number, "br0")), [false, true, true]);
    assert_eq!([0, 1].map(|number| hub.may_join(number, "lan")), [true, false]);
    hub.allow_networks('p', Networks::all());
    assert!(hub.may_join(0, "br0") && hub.may_join(1, "br0"));
}

#[test]
fn vms_keep_a_shared_network_at_an_upgrade_but_a_new_site_does_not_get_it() {
    let mut hub = old_hub();
    [0, 1].into_iter().for_each(|number| hub.attach(number, &["br0"]));
    hub.ok(Command::Raise(Level::OWN));
    [1, 2, 3].into_iter().for_each(|number| hub.attach(number, &["br0"]));
    assert_eq!([0, 1, 2, 3].map(|number| hub.may_join(number, "br0")), [true, true, false, true]);
}

#[test]
fn mapping_frees_the_original_network_and_reserves_the_new_one_until_it_is_removed() {
    let mut hub = hub();
    hub.attach(0, &["br0"]);
    hub.allow_networks('p', name("br0=br10"));
    hub.attach(1, &["br0", "br10"]);
    assert_eq!(["br0", "br10"].map(|network| hub.may_join(1, network)), [true, false]);
    hub.ok(Command::Deauthorize(name(cap('p').as_str())));
    assert_eq!([0, 1].map(|number| hub.may_join(number, "br0")), [false, true]);
}

#[test]
fn failed_over_vm_keeps_other_sites_off_the_networks_that_its_site_had_when_it_started() {
    let mut hub = hub();
    hub.attach(0, &["br0"]);
    let (vm, epoch, id) = (vm(0).id, hub.replica(0).epoch, FailoverId(1));
    hub.ok(Command::Acknowledged { vm, epoch });
    let step = FailoverStep::Unplanned { epoch, id, point: POINT, loss: Loss::default(), if_died: Default::default() };
    hub.ok(Command::Failover { vm, step: Box::new(step) });
    hub.allow_networks('p', name("br0=br10"));
    hub.allow_networks('p', name("br0=br11"));
    hub.attach(1, &["br0", "br10", "br11", "br12"]);
    assert_eq!(["br0", "br10", "br11", "br12"].map(|network| hub.may_join(1, network)), [false, false, false, true]);
}

proptest! {
    #[test]
    fn sites_without_their_own_networks_never_share_one(
        steps in prop::collection::vec((0..6_u128, prop::sample::subsequence(vec!["a", "b", "7@b"], 0..3)), 1..20),
    ) {
        let (mut hub, mut wanted) = (hub(), vec![Vec::new(); 6]);
        for (number, networks) in steps {
            hub.attach(number, &networks);
            wanted[number as usize] = networks;
            for network in ["a", "b"] {
                let wants = |number: &u128| wanted[*number as usize].iter().any(|name| name.ends_with(network));
                let joining = (0..6).filter(wants).filter(|number| hub.may_join(*number, network));
                prop_assert!(BTreeSet::from_iter(joining.map(site_of)).len() <= 1, "{network}: {wanted:?}");
            }
        }
    }
}
