//! Primary VMs and the hosts that send them.

use landfall_proto::id::{DiskTarget, SenderEpoch};
use landfall_proto::model::{Command, DiskSpec, Outcome, Stop};

use crate::state::fixture::{Bench, cap, peer, vm};

#[test]
fn host_that_sends_a_vms_changes_is_replaced_only_after_it_releases_the_vm_or_goes_down() {
    let (mut bench, [r1, r2, r3]) = Bench::ready();
    bench.enable(1);
    let Outcome::SenderEpoch(first) = bench.ok(bench.claims(1, r1, SenderEpoch::default(), false)) else { panic!() };
    assert_eq!(bench.ok(bench.claims(1, r1, SenderEpoch::default(), false)), Outcome::SenderEpoch(first));
    assert_eq!(bench.refused(bench.claims(1, r2, SenderEpoch::default(), true)), "stale_epoch");
    let primary = |bench: &Bench| bench.state.vm(vm(1).id).primary().unwrap().clone();

    bench.ok(bench.claims(1, r2, first, false));
    assert_eq!((primary(&bench).sender, primary(&bench).rivals.len()), (Some(r1), 1), "running on two hosts");
    bench.ok(Command::ReleaseSender { vm: vm(1).id, member: r1 });
    assert_eq!(primary(&bench).sender, None);
    let Outcome::SenderEpoch(second) = bench.ok(bench.claims(1, r2, first, false)) else { panic!() };
    assert!(second > first);
    assert_eq!((primary(&bench).sender, primary(&bench).rivals.len()), (Some(r2), 0));

    let Outcome::SenderEpoch(third) = bench.ok(bench.claims(1, r3, second, true)) else { panic!() };
    assert!(third > second);
    bench.ok(bench.claims(1, r2, third, false));
    bench.ok(Command::ReleaseSender { vm: vm(1).id, member: r2 });
    assert_eq!((primary(&bench).sender, primary(&bench).rivals.len()), (Some(r3), 0));
    bench.ok(Command::Remove(r3));
    assert_eq!(primary(&bench).sender, None, "a removed host sends nothing");
}

#[test]
fn disk_format_is_recorded_once_and_removed_with_its_disk() {
    let (mut bench, _) = Bench::ready();
    bench.enable(1);
    let target = |name: &str| -> DiskTarget { name.parse().unwrap() };
    let record = |formats: &[(&str, &str)]| {
        let formats = formats.iter().map(|(disk, format)| (target(disk), format.parse().unwrap())).collect();
        Command::RecordFormats { vm: vm(1).id, formats }
    };
    let formats = |bench: &Bench| -> Vec<(String, String)> {
        let formats = &bench.state.vm(vm(1).id).primary().unwrap().formats.0;
        formats.iter().map(|(disk, format)| (disk.to_string(), format.to_string())).collect()
    };
    let disk_format = |disk: &str, format: &str| (disk.to_owned(), format.to_owned());
    let mut two = vm(1);
    two.disks = ["vda", "vdb"].map(|disk| DiskSpec { target: target(disk), bytes: 1 << 20 }).to_vec();
    bench.ok(Command::Reshape(Box::new(two.clone())));
    bench.ok(record(&[("vda", "raw"), ("vdx", "raw")]));
    assert_eq!(formats(&bench), [disk_format("vda", "raw")], "of its disks alone");
    // The guest wrote a qcow2 header to its raw disk, and a host new to the VM misdetected the format.
    bench.ok(record(&[("vda", "qcow2"), ("vdb", "qcow2")]));
    assert_eq!(formats(&bench), [disk_format("vda", "raw"), disk_format("vdb", "qcow2")]);
    two.disks.remove(0);
    bench.ok(Command::Reshape(Box::new(two)));
    assert_eq!(formats(&bench), [disk_format("vdb", "qcow2")]);
}

#[test]
fn vm_replicates_to_exactly_one_paired_site_with_valid_options() {
    let (mut bench, [r1, ..]) = Bench::ready();
    let enable = |number, to, recovery_points| Command::Enable {
        vm: Box::new(vm(number)),
        to: cap(to),
        frequency: landfall_proto::model::Frequency::HalfMinute,
        recovery_points,
        starts_at: None,
        limit: None,
        excluded: Vec::new(),
        formats: Default::default(),
    };
    assert_eq!(bench.refused(enable(1, 'q', 4)), "unknown_peer");
    assert_eq!(bench.refused(enable(1, 'r', 4)), "same_cluster");
    assert_eq!(bench.refused(enable(1, 'p', 25)), "invalid_value");
    bench.ok(enable(1, 'p', 4));
    bench.ok(enable(1, 'p', 24));
    assert_eq!(bench.state.vm(vm(1).id).primary().unwrap().recovery_points, 24);
    let adjust = |recovery_points, limit: Option<&str>| Command::Adjust {
        vm: vm(1).id,
        frequency: None,
        recovery_points,
        limit: limit.map(|limit| limit.parse().unwrap()),
    };
    assert_eq!(bench.refused(adjust(Some(25), Some("5"))), "invalid_value");
    for (command, points, limit) in [
        (adjust(Some(3), Some("5")), 3, Some("5")),
        (adjust(None, Some("08:00-18:00=5")), 3, Some("08:00-18:00=5, else=unlimited")),
        (adjust(Some(4), None), 4, Some("08:00-18:00=5, else=unlimited")),
        (adjust(None, Some("unlimited")), 4, None),
    ] {
        bench.ok(command);
        let primary = bench.state.vm(vm(1).id).primary().unwrap();
        assert_eq!(
            (primary.recovery_points, primary.limit.as_ref().map(ToString::to_string).as_deref()),
            (points, limit)
        );
    }
    bench.ok(Command::Pair { peer: Box::new(peer('q', 1)), ticket: None });
    assert_eq!(bench.refused(enable(1, 'q', 4)), "already_enabled");
    assert_eq!(bench.refused(bench.place_command(1, 'p', r1)), "is_primary_here");
    bench.place(2, r1);
    assert_eq!(bench.refused(enable(2, 'p', 4)), "is_replica_here");
    assert_eq!(bench.ok(Command::Unpair(cap('p'))), Outcome::Stopped(vec![vm(2).id, vm(1).id]));
    assert_eq!(bench.state.vm(vm(1).id).primary().unwrap().stopped, Some(Stop::PeerRemoved));
    bench.ok(Command::Pair { peer: Box::new(peer('p', 5)), ticket: None });
    assert_eq!(bench.state.vm(vm(1).id).primary().unwrap().stopped, None);
    bench.ok(Command::Reshape(Box::new(vm(1))));
    bench.ok(Command::Disable(vm(1).id));
    assert_eq!(bench.refused(Command::Disable(vm(1).id)), "not_found");
    assert_eq!(bench.refused(Command::Reshape(Box::new(vm(1)))), "not_found");
}
