//! What each site still knows of a VM that is away, after `vm disable`.

use landfall_proto::level::Level;
use landfall_proto::model::{Command, FailoverStep, SiteChange};

use crate::state::State;
use crate::state::fixture::{Bench, R1};
use crate::state::vms::operation::reversal_tests::{POINT, VM, id, primary, returns, step, vm_id};

/// Returns a home site whose VM has moved away in failover 1.
fn home() -> Bench {
    let mut home = primary();
    home.state.cluster.level = Level(6);
    home.ok(step(FailoverStep::Depart { id: id(1) }));
    home.ok(step(FailoverStep::Release { id: id(1), point: POINT }));
    home.ok(step(FailoverStep::Departed { id: id(1) }));
    home.ok(returns(1, None, false));
    home.ok(step(FailoverStep::Returned { id: id(1) }));
    home
}

fn end_replica(home: &mut Bench) {
    home.ok(Command::RemoveReplica { vm: vm_id(), primary: None });
}

#[test]
fn original_site_remembers_a_failed_over_vm_after_its_replica_is_removed() {
    let mut home = home();
    end_replica(&mut home);
    assert!(home.state.vm(vm_id()).awaits_unreplicated() && home.state.vm(vm_id()).is_home());
    assert_eq!(State::from_archive(&home.state.archive().unwrap()).unwrap(), home.state);
    home.place(VM, R1);
    assert_eq!(home.state.vm(vm_id()).left_by(), Some(id(1)));
}

#[test]
fn original_images_of_a_failed_over_vm_can_be_unlocked_only_after_its_replica_is_removed() {
    let unbar = || Command::Site(Box::new(SiteChange::Unbar(vm_id())));
    let mut home = home();
    assert_eq!(home.refused(unbar()), "vm_is_replica");
    end_replica(&mut home);
    home.ok(unbar());
    assert!(home.state.vm(vm_id()).left_by().is_none() && !home.state.vm(vm_id()).is_home());
}
