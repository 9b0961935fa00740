//! Rebuilding a replica whose files are lost.

use landfall_proto::id::{Root, UnixMillis};
use landfall_proto::level::Level;
use landfall_proto::model::{Command, PointName, SiteChange};

use crate::state::fixture::{Bench, vm};

fn site(change: SiteChange) -> Command {
    Command::Site(Box::new(change))
}

#[test]
fn replica_rebuild_lists_long_term_recovery_points_as_lost_until_they_expire() {
    let (mut bench, [r1, r2, _]) = Bench::ready();
    bench.ok(Command::Raise(Level::OWN));
    let epoch = bench.acknowledged(1, r1, &[r2]);
    let vm = vm(1).id;
    let point = |sequence, content| PointName { sequence, root: Root([content; 32]) };
    let keep = |epoch, point, drop| site(SiteChange::Arrived { vm, epoch, point, keep: true, drop });
    bench.ok(keep(epoch, point(3, 1), Vec::new()));

    bench.ok(site(SiteChange::Rebuild(vm, epoch)));
    let replica = bench.replica(1).clone();
    assert!(bench.state.vm_records().is_rebuilding(&replica) && replica.in_sync.is_empty() && replica.epoch > epoch);
    assert_eq!(bench.refused(site(SiteChange::Rebuild(vm, epoch))), "stale_epoch");

    bench.ok(Command::Acknowledged { vm, epoch: replica.epoch });
    assert!(!bench.state.vm_records().is_rebuilding(bench.replica(1)));
    // The new replica may reuse the number of a lost point.
    bench.ok(keep(replica.epoch, point(3, 2), Vec::new()));
    bench.ok(keep(replica.epoch, point(4, 2), Vec::new()));
    assert_eq!(bench.state.vm(vm).lost_points(UnixMillis(0)), [point(3, 1)]);
    bench.ok(keep(replica.epoch, point(5, 2), vec![3]));
    assert!(bench.state.vm(vm).lost_points(UnixMillis(0)).is_empty());
}
