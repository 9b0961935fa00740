//! Pauses, delayed starts and resyncs.

use landfall_proto::Class;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Answer, Command, Frequency, Primary, SiteChange};

use crate::state::fixture::{Bench, HOUR, cap, vm};

fn enable(bench: &mut Bench, starts_at: Option<u64>) -> Answer {
    bench.run(Command::Enable {
        vm: Box::new(vm(2)),
        to: cap('p'),
        frequency: Frequency::HalfMinute,
        recovery_points: 0,
        starts_at: starts_at.map(UnixMillis),
        limit: None,
        excluded: Vec::new(),
        formats: Default::default(),
    })
}

fn primary(bench: &Bench, vm: VmId) -> Primary {
    bench.state.vm(vm).primary().unwrap().clone()
}

#[test]
fn pausing_replication_is_idempotent_at_the_primary_and_replica_sites() {
    let (mut bench, [r1, ..]) = Bench::ready();
    bench.place(1, r1);
    enable(&mut bench, None).unwrap();
    for number in [1, 2] {
        let id = vm(number).id;
        bench.ok(Command::Pause(id));
        let first = bench.at;
        bench.at += HOUR;
        bench.ok(Command::Pause(id));
        let paused = match number {
            1 => bench.state.vm(id).replica().unwrap().paused,
            _ => primary(&bench, id).paused,
        };
        assert_eq!(paused, Some(UnixMillis(first)));
        bench.ok(Command::Resume(id));
    }
    assert_eq!(primary(&bench, vm(2).id).paused, None);
    assert_eq!(bench.state.vm(vm(1).id).replica().unwrap().paused, None);
    for command in [Command::Pause(vm(3).id), Command::Resume(vm(3).id), Command::Resync(vm(1).id)] {
        assert_eq!(bench.run(command).unwrap_err().class, Class::NotFound);
    }
}

#[test]
fn overlapping_replication_pauses_expire_at_the_latest_end_time() {
    let (mut bench, _) = Bench::ready();
    enable(&mut bench, None).unwrap();
    let id = vm(2).id;
    let pause_for = |hours| Command::Site(Box::new(SiteChange::PauseFor(id, hours * HOUR)));
    let is_paused_after = |bench: &mut Bench, hours: u64| {
        bench.at += hours * HOUR;
        bench.ok(Command::Site(Box::new(SiteChange::EndPause(id))));
        bench.state.vm(id).paused_since().is_some()
    };
    bench.ok(pause_for(3));
    bench.ok(pause_for(1));
    assert!(is_paused_after(&mut bench, 2) && !is_paused_after(&mut bench, 1));

    for commands in [[Command::Pause(id), pause_for(1)], [pause_for(1), Command::Pause(id)]] {
        commands.into_iter().for_each(|command| _ = bench.ok(command));
        assert!(is_paused_after(&mut bench, 9), "a person has paused it without an end");
        bench.ok(Command::Resume(id));
    }
    assert_eq!(bench.state.vms.pauses_over(UnixMillis(u64::MAX)).count(), 0);
}

#[test]
fn replica_stays_paused_when_the_primary_repeats_its_replica_creation_request() {
    let (mut bench, [r1, ..]) = Bench::ready();
    bench.place(1, r1);
    bench.ok(Command::Pause(vm(1).id));
    bench.ok(bench.place_command(1, 'p', r1));
    assert!(bench.state.vm(vm(1).id).replica().unwrap().paused.is_some());
}

#[test]
fn initial_replication_can_be_delayed_up_to_7_days_and_resume_starts_it() {
    let (mut bench, _) = Bench::ready();
    bench.at += HOUR;
    for (start, word) in [(bench.at - HOUR / 2, "past"), (bench.at + 7 * 24 * HOUR + 1, "seven days")] {
        let refusal = enable(&mut bench, Some(start)).unwrap_err();
        assert_eq!((refusal.field.as_deref(), refusal.class), (Some("start_at"), Class::Usage));
        assert!(refusal.message.contains(word), "{refusal}");
    }
    let start = bench.at + 7 * 24 * HOUR;
    enable(&mut bench, Some(start)).unwrap();
    let id = vm(2).id;
    bench.ok(Command::Pause(id));
    bench.ok(Command::Resume(id));
    assert_eq!(primary(&bench, id).starts_at, Some(UnixMillis(start)), "what was paused is no longer; it waits on");
    bench.ok(Command::Resume(id));
    assert_eq!(primary(&bench, id).starts_at, None);
}

#[test]
fn resync_request_records_its_raft_log_position() {
    let (mut bench, _) = Bench::ready();
    enable(&mut bench, None).unwrap();
    bench.ok(Command::Resync(vm(2).id));
    assert_eq!(primary(&bench, vm(2).id).resync, Some(bench.state.applied));
}
