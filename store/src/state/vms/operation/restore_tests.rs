use landfall_proto::id::{Root, SenderEpoch, UnixMillis};
use landfall_proto::level::Level;
use landfall_proto::model::{
    Boot, Command, FailoverId, FailoverStep, Goal, Label, PointName, Progress, RunStep, RunVm, SiteChange,
};

use crate::state::fixture::{Bench, site_run, vm};

fn site(change: SiteChange) -> Command {
    Command::Site(Box::new(change))
}

fn begin(goal: Goal, token: u128, number: u128, progress: &Progress) -> Command {
    let row = RunVm { vm: vm(number).id, name: vm(number).name, boot: Boot::default(), progress: progress.clone() };
    site(SiteChange::Begin(Box::new(site_run(goal, FailoverId(token), row))))
}

#[test]
fn restore_is_cancellable_until_the_first_disk_write_and_a_half_restored_vm_cannot_start() {
    use RunStep::{Released, Starting, Stopped, Stopping, Waiting};
    let ((mut bench, [sender, other, _]), id) = (Bench::ready(), vm(1).id);
    bench.state.cluster.level = Level(5);
    bench.enable(1);
    bench.ok(bench.claims(1, sender, SenderEpoch::default(), false));
    bench.acknowledged(2, other, &[]);
    let first =
        Progress { node: bench.state.cluster.members.get(&sender).map(|one| one.node.clone()), ..Progress::default() };
    let step = |by, run, from, step| {
        site(SiteChange::Restored { host: by, run, from, progress: Progress { step, ..first.clone() }.into() })
    };
    assert!(bench.run(begin(Goal::Restore, 9, 2, &first)).is_err(), "the site of a replica restores it");

    bench.ok(begin(Goal::Restore, 1, 1, &first));
    assert_eq!(bench.refused(step(other, 1, Waiting, Stopping)), "run_moved_on");
    bench.ok(step(sender, 1, Waiting, Stopped));
    bench.ok(site(SiteChange::Cancel(1, None)));
    assert_eq!(bench.refused(step(sender, 1, Stopped, Released)), "run_moved_on");
    assert!(!bench.state.vm(id).is_locked());

    bench.ok(begin(Goal::Restore, 2, 1, &first));
    bench.ok(step(sender, 2, Waiting, Stopping));
    assert!(bench.state.vm(id).is_locked() && !bench.state.vm(id).is_being_restored());
    bench.ok(step(sender, 2, Stopping, Released));
    assert_eq!(bench.refused(site(SiteChange::Cancel(2, None))), "released");
    let leave = Command::Failover { vm: id, step: Box::new(FailoverStep::Depart { id: FailoverId(7) }) };
    for command in [leave, Command::Disable(id), begin(Goal::Move, 3, 1, &first), begin(Goal::Restore, 4, 1, &first)] {
        assert_eq!(bench.refused(command), "site_run");
    }
    // The other site dies, and its own VM starts here.
    bench.ok(begin(Goal::Failover, 5, 2, &first));
    assert!(bench.state.vm(id).is_locked() && bench.state.vm(id).is_being_restored(), "half written disks are sent");
    bench.ok(step(sender, 2, Released, Starting));
    assert!(!bench.state.vm(id).is_locked() && !bench.state.vm(id).is_being_restored());
}

#[test]
fn user_labelled_and_undo_recovery_points_have_separate_limits_and_are_never_evicted() {
    let ((mut bench, [host, ..]), id) = (Bench::ready(), vm(1).id);
    bench.state.cluster.level = Level(5);
    bench.acknowledged(1, host, &[]);
    let (now, point) =
        (bench.replica(1).created_at, |sequence| PointName { sequence, root: Root([sequence as u8; 32]) });
    let label = |sequence, days: u64, undoes| {
        let until = UnixMillis(now.0 + days * 86_400_000);
        site(SiteChange::Label(id, Label { point: point(sequence), text: "a".to_owned(), until, undoes }))
    };
    assert_eq!(bench.refused(label(1, 92, false)), "invalid_value");
    (1..=5).for_each(|sequence| _ = bench.ok(label(sequence, 7, false)));
    assert_eq!(bench.refused(label(6, 7, false)), "too_many_labels");
    (6..=8).for_each(|sequence| _ = bench.ok(label(sequence, 1, true)));
    assert_eq!(bench.refused(label(9, 7, true)), "too_many_labels");
    // A primary cannot shorten one by repeating it.
    bench.ok(label(5, 0, false));
    assert_eq!(bench.state.vm(id).labels(UnixMillis(now.0 + 2 * 86_400_000)).count(), 5);
    bench.ok(site(SiteChange::Unlabel(id, vec![point(2)])));
    bench.ok(label(9, 7, false));
}

#[test]
fn half_restored_vm_stays_blocked_from_starting_after_host_loss_and_disabling_replication() {
    let ((mut bench, [survivor, sender, _]), id) = (Bench::ready(), vm(1).id);
    bench.state.cluster.level = Level(6);
    bench.enable(1);
    bench.ok(bench.claims(1, sender, SenderEpoch::default(), false));
    let first =
        Progress { node: bench.state.cluster.members.get(&sender).map(|one| one.node.clone()), ..Progress::default() };
    bench.ok(begin(Goal::Restore, 1, 1, &first));
    // The survivor lacks the commit that allowed the first write.
    let fetching = Progress { step: RunStep::Stopped, ..first };
    bench.ok(site(SiteChange::Restored { host: sender, run: 1, from: RunStep::Waiting, progress: fetching.into() }));
    bench.recover(bench.state.clone(), survivor, &[]);
    _ = bench.run(site(SiteChange::Cancel(1, None)));
    _ = bench.run(Command::Disable(id));
    assert!(bench.state.vm(id).is_locked() && bench.state.vm(id).is_being_restored());
    bench.ok(site(SiteChange::Unbar(id)));
    assert!(!bench.state.vm(id).is_being_restored());
}
