use std::ops::Range;
use std::time::Duration;

use super::*;

const VM: VmId = VmId(uuid::Uuid::from_u128(1));
const GAP_MILLIS: u64 = 150_000;

fn at(second: u64) -> UnixMillis {
    UnixMillis(1_000_000 + second * 1000)
}

/// The first boot began at second 0, and the second one at second 4990.
fn host_time(second: u64, boot_id: &str) -> HostTime {
    let uptime = Duration::from_secs(if boot_id == "first" { second } else { second - 4990 });
    HostTime { boot_id: boot_id.to_owned(), uptime, wall: at(second) }
}

fn event(vm: VmId, is_start: bool, second: u64, boot_id: &str) -> RunEvent {
    let kind = if is_start { RunEventKind::Started } else { RunEventKind::Stopped };
    RunEvent { vm, kind, at: host_time(second, boot_id) }
}

/// Observes the VM once a second. It was last replicated at second 50.
fn watch(log: &mut RunLog, seconds: Range<u64>, boot_id: &str, run: Option<u64>) {
    for second in seconds {
        let vms = [ObservedVm { vm: VM, run, replicated_at: Some(at(second.min(50))) }];
        log.observe(&host_time(second, boot_id), &vms, None, GAP_MILLIS);
    }
}

/// Returns the log of a VM that has run for the first 100 seconds, as a restarted agent reads it.
fn stored_log() -> RunLog {
    let mut log = RunLog::default();
    watch(&mut log, 0..101, "first", Some(1));
    serde_json::from_str(&serde_json::to_string(&log).unwrap()).unwrap()
}

#[test]
fn vm_running_during_failover_is_recorded_even_after_shutdown() {
    let mut log = stored_log();
    watch(&mut log, 5000..5010, "second", None);
    let activity = log.activity(VM, FailoverTime::At(at(80)));
    assert_eq!((activity.ran_through, activity.ran_millis, activity.is_running), (true, 20_000, false));
    assert!(!log.activity(VM, FailoverTime::At(at(98))).ran_through, "it was stopping");
}

#[test]
fn original_vm_started_at_host_boot_does_not_count_as_running_during_failover() {
    let mut log = stored_log();
    // The numbers of a VM service may repeat after a reboot.
    watch(&mut log, 5000..5061, "second", Some(1));
    log.record_sample(at(5060), VM, Some(Sample { uptime_millis: 70_000, written_bytes: 9 }), true);
    let expected = VersionActivity {
        ran_through: false,
        ran_millis: 70_000,
        written_bytes: Some(9),
        is_running: true,
        // Nobody saw the first run end.
        has_gaps: true,
        ..Default::default()
    };
    assert_eq!(log.activity(VM, FailoverTime::At(at(2000))), expected);
    assert_eq!(log.activity(VM, FailoverTime::Before(at(5020))), expected);
}

#[test]
fn last_image_write_shows_how_long_an_unobserved_vm_ran() {
    for (last_write, ran_through, has_gaps) in [(120, false, false), (3000, true, false), (4999, false, true)] {
        let mut log = stored_log();
        watch(&mut log, 5000..5002, "second", None);
        assert!(log.activity(VM, FailoverTime::At(at(2000))).has_gaps);
        assert_eq!(log.take_found_stopped(), [VM]);
        log.record_last_write(VM, at(last_write));
        let activity = log.activity(VM, FailoverTime::At(at(2000)));
        assert_eq!((activity.ran_through, activity.has_gaps), (ran_through, has_gaps), "written at {last_write}");
    }
}

#[test]
fn vm_that_kept_running_across_agent_restart_is_recognized_by_instance_id_or_uptime() {
    let mut log = stored_log();
    watch(&mut log, 5000..5001, "first", Some(1));
    assert!(log.activity(VM, FailoverTime::At(at(2000))).ran_through);

    let mut log = stored_log();
    watch(&mut log, 5000..5001, "first", Some(2));
    assert_eq!(log.vms_to_sample(|_| false), [VM]);
    log.record_sample(at(5000), VM, Some(Sample { uptime_millis: 5_000_000, written_bytes: 9 }), false);
    let activity = log.activity(VM, FailoverTime::At(at(80)));
    assert_eq!((activity.ran_through, activity.ran_millis), (true, 4_920_000));
    assert_eq!(log.vms_to_sample(|_| false), []);
}

#[test]
fn vm_that_stopped_unobserved_leaves_a_gap_in_its_uptime_history() {
    let mut log = stored_log();
    watch(&mut log, 5000..5001, "first", None);
    let activity = log.activity(VM, FailoverTime::At(at(2000)));
    assert_eq!((activity.ran_through, activity.has_gaps), (false, true));
    assert!(!log.activity(VM, FailoverTime::At(at(5000))).has_gaps);
}

#[test]
fn vm_counts_as_running_during_failover_of_unknown_time_only_if_it_ran_without_interruption() {
    let mut log = stored_log();
    assert!(log.activity(VM, FailoverTime::Before(at(90))).ran_through);
    watch(&mut log, 101..103, "first", None);
    watch(&mut log, 103..200, "first", Some(2));
    assert!(!log.activity(VM, FailoverTime::Before(at(150))).ran_through);
}

#[test]
fn bytes_written_since_failover_exclude_writes_that_were_replicated() {
    let mut log = stored_log();
    for (second, written_bytes) in [(101, 700), (160, 1000)] {
        watch(&mut log, second..second + 1, "first", Some(1));
        log.record_sample(at(second), VM, Some(Sample { uptime_millis: second * 1000, written_bytes }), true);
    }
    assert_eq!(log.activity(VM, FailoverTime::At(at(120))).written_bytes, Some(300));
    let vms = [ObservedVm { vm: VM, run: Some(1), replicated_at: Some(at(161)) }];
    log.observe(&host_time(161, "first"), &vms, None, GAP_MILLIS);
    assert_eq!(log.activity(VM, FailoverTime::At(at(120))).written_bytes, None);
}

#[test]
fn vm_uptime_history_is_bounded_in_size() {
    let mut log = RunLog::default();
    for second in 0..1000 {
        watch(&mut log, second..second + 1, "first", (second % 4 == 0).then_some(second));
    }
    assert_eq!(log.vms[&VM].periods.len(), PERIODS_MAX);
    log.prune(at(2000), |_| true);
    assert_eq!(log.vms.len(), 1);
    log.prune(at(2000), |_| false);
    assert!(log.vms.is_empty());
}

/// Returns what the VM of [`stored_log`] has done since second 2000, if Landfall returns at `now` to these `events`.
fn activity_after(events: Vec<RunEvent>, now: &HostTime, run: Option<u64>) -> VersionActivity {
    let mut log = stored_log();
    log.observe(now, &[ObservedVm { vm: VM, run, replicated_at: None }], Some(events), GAP_MILLIS);
    log.activity(VM, FailoverTime::At(at(2000)))
}

#[test]
fn events_show_that_a_vm_ran_through_a_failover_and_was_restarted_while_landfall_was_down() {
    let events = vec![event(VM, true, 3100, "first"), event(VM, false, 3000, "first")];
    let activity = activity_after(events, &host_time(4000, "first"), Some(7));
    assert_eq!((activity.ran_through, activity.ran_millis, activity.was_started.0), (true, 1_900_000, true));

    let activity = activity_after(vec![event(VM, false, 1000, "first")], &host_time(4000, "first"), None);
    assert_eq!((activity.ran_millis, activity.has_gaps), (0, false));
}

#[test]
fn period_without_a_stop_ends_at_the_last_event_of_its_boot() {
    let other = VmId(uuid::Uuid::from_u128(2));
    let events = vec![event(other, true, 5000, "second"), event(other, false, 2500, "first")];
    let activity = activity_after(events, &host_time(9000, "second"), None);
    assert_eq!((activity.ran_through, activity.ran_millis), (true, 500_000));
}

#[test]
fn image_times_from_before_an_autostart_show_that_the_vm_ran_until_a_power_cut() {
    let written = |second| {
        let at = HostTime { wall: at(second), ..host_time(5000, "second") };
        RunEvent { vm: VM, kind: RunEventKind::Written, at }
    };
    let events = vec![written(1000), written(3000), event(VM, true, 5000, "second")];
    assert!(activity_after(events, &host_time(5010, "second"), Some(1)).ran_through);
    let events = vec![written(1000), event(VM, true, 5000, "second")];
    let activity = activity_after(events, &host_time(5010, "second"), Some(1));
    assert_eq!((activity.ran_through, activity.has_gaps), (false, false));
}

#[test]
fn only_a_start_soon_after_the_boot_counts_as_the_boots_own() {
    for (second, was_started) in [(5000, false), (5700, true)] {
        let events = vec![event(VM, true, second, "second"), event(VM, false, second + 60, "second")];
        let activity = activity_after(events, &host_time(9000, "second"), None);
        assert_eq!((activity.ran_millis, activity.was_started.0), (60_000, was_started));
    }
}

#[test]
fn report_that_is_older_than_a_stop_does_not_count_as_another_start() {
    let mut log = stored_log();
    watch(&mut log, 5000..6001, "second", Some(1));
    let vms = [ObservedVm { vm: VM, run: Some(1), replicated_at: None }];
    log.observe(&host_time(6002, "second"), &vms, Some(vec![event(VM, false, 6001, "second")]), GAP_MILLIS);
    watch(&mut log, 6003..6005, "second", None);
    assert!(!log.activity(VM, FailoverTime::At(at(2000))).was_started.0);
}

#[test]
fn clock_step_does_not_invent_a_run() {
    // The host boots with a clock from before the failover, or jumps far ahead for a while.
    for (wrong_seconds, offset) in [(5000..5030, -4000), (5020..5040, 30_000_000)] {
        let mut log = stored_log();
        for second in 5000..5061 {
            let mut now = host_time(second, "second");
            now.wall.0 =
                now.wall.0.saturating_add_signed(if wrong_seconds.contains(&second) { offset * 1000 } else { 0 });
            log.observe(&now, &[ObservedVm { vm: VM, run: Some(1), replicated_at: None }], None, GAP_MILLIS);
        }
        let activity = log.activity(VM, FailoverTime::At(at(2000)));
        assert_eq!((activity.ran_through, activity.ran_millis, activity.was_started.0), (false, 60_000, false));
    }
}

#[test]
fn log_of_version_0_7_opens() {
    let period = r#"{"from":1000000,"to":1100000,"ended_by":null,"is_dated":true,"counters":null}"#;
    let text = format!(
        r#"{{"boot_id":"first","observed_at":1100000,"unobserved_until":1000000,
            "vms":{{"{VM}":{{"periods":[{period}],"open_run":1,"replicated_at":null}}}}}}"#
    );
    let mut log: RunLog = serde_json::from_str(&text).unwrap();
    watch(&mut log, 200..201, "first", Some(1));
    assert_eq!(log.activity(VM, FailoverTime::At(at(80))).ran_millis, 120_000);
}
