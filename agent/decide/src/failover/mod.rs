//! Decisions about failovers: the handover between sites, estimates of data loss, and how a failed-over VM starts.

pub mod admission;
pub mod guest_answers;
pub mod hosts;
pub mod last_images;
pub mod log_space;
pub mod network;
pub mod next_task;
pub mod own_disks;
pub mod own_points;
pub mod peer_vm;
pub mod pending_start;
pub mod seed;
pub mod switch;

use std::collections::BTreeMap;
use std::path::PathBuf;

use landfall_proto::id::{DiskTarget, UnixMillis, VmId};
use landfall_proto::message::control::{Consistency, HandOffRequest, InstanceFigures, Point, PointState};
use landfall_proto::message::reading::Note;
use landfall_proto::message::rewind::JournalFigures;
use landfall_proto::model::{
    Departure, DepartureState, Failover, FailoverId, FailoverStep, HandOff, Launch, Loss, PointName, Primary, Replica,
    RunStep, SiteRun, VmSpec,
};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::VmRecord;

use crate::codes;
use crate::vms::health_rules::known_age_ms;
use crate::vms::reason::CHECK_LOG_REMEDY;
use landfall_api::shapes::values::Step;

/// Returns the handover request that the primary site sends to the replica site in the given departure state.
pub fn request_for_state(state: DepartureState) -> Option<HandOffRequest> {
    match state {
        DepartureState::Preparing => None,
        DepartureState::Released(_) => Some(HandOffRequest::Take),
        DepartureState::Recalling(_) => Some(HandOffRequest::Decline),
        DepartureState::Departed(_) => Some(HandOffRequest::Look),
    }
}

/// Returns the handover request for `vm`.
///
/// A site that already runs a diverged copy (branch) of the VM can never accept the handover. It is asked to decline
/// instead, because an open handover blocks failback.
pub fn handover_request(vm: &VmRecord<'_>, departure: &Departure) -> Option<HandOffRequest> {
    let request = request_for_state(departure.state)?;
    Some(if request == HandOffRequest::Take && vm.rival().is_some() { HandOffRequest::Decline } else { request })
}

/// Returns true if the node that shut `vm` down must not release it to the other site yet. If the VM has failed in a
/// site-wide move, it waits for that move to be canceled. It would otherwise move without the other VMs.
pub fn is_release_blocked(state: &State, vm: VmId) -> bool {
    let has_failed = |run: &SiteRun| run.row(vm).is_some_and(|row| row.progress.step == RunStep::Failed);
    let mut outbound_runs = state.runs.active().map(|(_, run)| run).filter(|run| !run.arrives);
    state.runs.holds_release(vm)
        || outbound_runs.any(|run| has_failed(run) && state.vm_records().refuse_released(run).is_ok())
}

/// Returns the step that the primary site commits after a handover response. The response may be stale: `Taken` can
/// become `Declined`, but never the reverse.
pub fn step_after_response(id: FailoverId, state: DepartureState, answer: HandOff) -> Option<FailoverStep> {
    match answer {
        HandOff::Taken if matches!(state, DepartureState::Departed(_)) => None,
        HandOff::Taken => Some(FailoverStep::Departed { id }),
        HandOff::Declined => Some(FailoverStep::Reinstate { id }),
        HandOff::Open => None,
    }
}

/// Returns the `acknowledged` point if it is certain to hold the final content of a stopped VM.
///
/// `sequence_at_stop` is the newest acknowledged sequence number when the VM was off and locked. The next change set
/// may have been captured before that, but the one after it cannot. All points from sequence number `off_since` on were
/// captured with the VM off. They qualify even if the guest crashed or was saved, so that they are only
/// crash-consistent.
pub fn final_point(sequence_at_stop: u64, off_since: Option<u64>, acknowledged: Option<&Point>) -> Option<PointName> {
    let point = acknowledged?;
    let is_captured_after_stop = point.sequence >= sequence_at_stop.saturating_add(2);
    let was_off = point.consistency == Consistency::Off || off_since.is_some_and(|first| point.sequence >= first);
    let is_usable = was_off && point.state == PointState::Listed;
    (is_captured_after_stop && is_usable).then_some(PointName { sequence: point.sequence, root: point.root })
}

/// Returns an error for each of the VM service's `notes` that prevents shutting the VM down for a planned failover.
pub fn shutdown_blockers<'a>(
    vm: &'a VmSpec,
    notes: impl IntoIterator<Item = Note> + 'a,
) -> impl Iterator<Item = Refusal> + 'a {
    let is_obstacle = |note: &Note| {
        matches!(
            note.code.as_str(),
            codes::VM_TRANSIENT | codes::VM_SAVED | codes::VM_CANNOT_WRITE | codes::DISK_NOT_DEFINED
        )
    };
    notes.into_iter().filter(is_obstacle).map(move |Note { code, message, remedy, .. }| {
        Refusal::new(Class::Refused, &code, format!("{}: {message}", vm.name)).field("vm").remedy(remedy)
    })
}

/// Returns an error if replication is paused. A move or restore would then be unable to send the VM's last changes.
pub fn paused_error(primary: &Primary) -> Option<Refusal> {
    let VmSpec { id, name, .. } = &primary.vm;
    let refusal =
        || Refusal::new(Class::Refused, codes::PAUSED, format!("the replication of {name} is paused")).field("vm");
    primary.paused.map(|_| refusal().remedy(format!("run `landfall vm resume {id}` first")))
}

/// Estimates the data lost by failing over to `chosen`. `now` is the Unix time in milliseconds.
pub fn estimate_loss(points: &[Point], chosen: &Point, now: u64) -> Loss {
    let newer_points = points.iter().filter(|point| point.sequence > chosen.sequence);
    Loss {
        millis: known_age_ms(chosen.taken_at, UnixMillis(now)).unwrap_or(Loss::UNKNOWN_MILLIS),
        bytes: newer_points.fold(0, |sum, point| sum.saturating_add(point.bytes)),
    }
}

/// Returns the bytes changed after `chosen`, or `None` if the rewind journal does not cover that whole period.
///
/// A recovery point counts all changes since the previous one, so points alone overstate the loss for a rewind point
/// between them.
pub fn bytes_after(journal: &JournalFigures, chosen: &Point) -> Option<u64> {
    let reaches_back =
        journal.rows.first()?.sequence <= chosen.sequence.saturating_add(journal.rows.first()?.rewind_points);
    let has_gap = journal.gaps.iter().any(|gap| gap.to > chosen.taken_at);
    let later_rows = journal.rows.iter().filter(|row| row.sequence > chosen.sequence);
    (reaches_back && !has_gap).then(|| later_rows.fold(0, |sum: u64, row| sum.saturating_add(row.bytes)))
}

/// Returns an error if a failed-over VM could not start or has stopped. Returns `None` while the VM is being prepared,
/// or if it has no launch command because another program starts it.
pub fn not_running_error(replica: &Replica, failover: &Failover, run: &InstanceFigures) -> Option<Refusal> {
    let should_be_running = !replica.vm.launch.command.is_empty() && !failover.state.is_over();
    if !should_be_running || Step::of(&run.step) == Some(Step::Running) {
        return None;
    }
    let why = match &run.fault {
        Some(fault) => fault.clone(),
        None if Step::of(&run.step) == Some(Step::Stopped) => {
            Refusal::new(Class::Failed, codes::VM_STOPPED, "it has stopped").remedy(CHECK_LOG_REMEDY)
        }
        None => return None,
    };
    Some(Refusal { message: format!("the VM is failed over but is not running: {}", why.message), ..why })
}

/// Returns the launch command with each of the primary's image paths replaced by its counterpart in `images`.
pub fn launch_command(launch: &Launch, images: &BTreeMap<DiskTarget, PathBuf>) -> Vec<String> {
    let mut pairs: Vec<(&str, String)> = launch
        .images
        .iter()
        .filter_map(|image| Some((image.path.as_str(), images.get(&image.target)?.to_string_lossy().into_owned())))
        .collect();
    // Match longer paths first, because one path may be a prefix of another.
    pairs.sort_by_key(|(path, _)| std::cmp::Reverse(path.len()));
    launch.command.iter().map(|part| replace_paths(part, &pairs)).collect()
}

/// Replaces each path of `pairs` that occurs in `text` as a whole path.
fn replace_paths(text: &str, pairs: &[(&str, String)]) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    let mut previous_char: Option<char> = None;
    'text: while let Some(first) = rest.chars().next() {
        if previous_char.is_none_or(|previous_char| !is_part_of_path(previous_char)) {
            for (path, image) in pairs {
                if let Some(after) = rest.strip_prefix(path)
                    && after.chars().next().is_none_or(|next| !is_part_of_path(next))
                {
                    out.push_str(image);
                    previous_char = path.chars().last();
                    rest = after;
                    continue 'text;
                }
            }
        }
        out.push(first);
        previous_char = Some(first);
        rest = &rest[first.len_utf8()..];
    }
    out
}

/// Returns true if the character would extend an adjacent path rather than delimit it.
fn is_part_of_path(letter: char) -> bool {
    letter.is_alphanumeric() || matches!(letter, '/' | '.' | '-' | '_' | '~')
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::{Root, UnixMillis};
    use landfall_proto::model::LaunchImage;
    use proptest::prelude::*;

    use super::*;

    fn point(sequence: u64, consistency: Consistency) -> Point {
        Point {
            sequence,
            taken_at: UnixMillis(sequence * 1000),
            consistency,
            bytes: 100,
            root: Root([1; 32]),
            copies: Vec::new(),
            state: PointState::Listed,
            stays: true,
            verified_at: None,
            is_uncompared: Default::default(),
        }
    }

    #[test]
    fn planned_failover_uses_only_a_recovery_point_captured_after_vm_stopped() {
        assert_eq!(final_point(5, None, None), None);
        assert_eq!(final_point(5, None, Some(&point(6, Consistency::Off))), None);
        assert_eq!(final_point(5, None, Some(&point(7, Consistency::Crash))), None);
        for (off_since, last) in [(7, Some(7)), (8, None)] {
            let crashed = final_point(5, Some(off_since), Some(&point(7, Consistency::Crash)));
            assert_eq!(crashed.map(|point| point.sequence), last);
        }
        let unsure = Point { state: PointState::Unconfirmed, ..point(7, Consistency::Off) };
        assert_eq!(final_point(5, None, Some(&unsure)), None);
        assert_eq!(final_point(5, None, Some(&point(7, Consistency::Off))).unwrap().sequence, 7);
    }

    #[test]
    fn data_loss_estimate_is_age_of_chosen_recovery_point_and_size_of_later_ones() {
        let points: Vec<Point> = (1..=4).map(|sequence| point(sequence, Consistency::Crash)).collect();
        assert_eq!(estimate_loss(&points, &points[1], 9_500), Loss { millis: 7_500, bytes: 200 });
        assert_eq!(estimate_loss(&points, &points[3], 0), Loss { millis: 0, bytes: 0 });
        let from_the_future = Point { taken_at: UnixMillis(60_000), ..points[3].clone() };
        assert_eq!(estimate_loss(&points, &from_the_future, 0).known_millis(), None);
    }

    #[test]
    fn image_paths_are_replaced_everywhere_in_launch_command() {
        let image = |target: &str, path: &str| LaunchImage {
            target: target.parse().unwrap(),
            path: path.to_owned(),
            raw: true,
        };
        let launch = Launch {
            command: [
                "./guest",
                "disk.raw",
                "-drive",
                "file=disk.raw,format=raw",
                "/shared/disk.raw",
                "mydisk.raw",
                "disk.raw.bak",
                "sh -c 'x disk.raw;y \"/shared/disk.raw\"'",
                "ünï disk.raw",
            ]
            .map(str::to_owned)
            .to_vec(),
            images: vec![image("vda", "disk.raw"), image("vdb", "/shared/disk.raw")],
        };
        let images = BTreeMap::from([("vda".parse().unwrap(), "/r/a".into()), ("vdb".parse().unwrap(), "/r/b".into())]);
        assert_eq!(
            launch_command(&launch, &images),
            [
                "./guest",
                "/r/a",
                "-drive",
                "file=/r/a,format=raw",
                "/r/b",
                "mydisk.raw",
                "disk.raw.bak",
                "sh -c 'x /r/a;y \"/r/b\"'",
                "ünï /r/a",
            ]
        );
    }

    #[test]
    fn planned_failover_does_not_repeat_a_completed_transition_on_reply_from_replica_site() {
        let (id, point) = (FailoverId(1), PointName { sequence: 1, root: Root([0; 32]) });
        assert_eq!(request_for_state(DepartureState::Preparing), None);
        assert_eq!(step_after_response(id, DepartureState::Released(point), HandOff::Open), None);
        assert_eq!(
            step_after_response(id, DepartureState::Recalling(point), HandOff::Taken),
            Some(FailoverStep::Departed { id })
        );
        assert_eq!(step_after_response(id, DepartureState::Departed(point), HandOff::Taken), None);
        assert_eq!(
            step_after_response(id, DepartureState::Departed(point), HandOff::Declined),
            Some(FailoverStep::Reinstate { id })
        );
    }

    proptest! {
        #[test]
        fn only_whole_image_paths_are_replaced_in_launch_command(
            parts in prop::collection::vec((0usize..4, prop::sample::select(vec![" ", "=", ",", "'", ":"])), 1..12),
        ) {
            let text = |disk: &str| -> String {
                let words = [disk, "x", "disk.raw.bak", "mydisk.raw"];
                parts.iter().map(|(word, between)| format!("{}{between}", words[*word])).collect()
            };
            let image = LaunchImage { target: "vda".parse().unwrap(), path: "disk.raw".to_owned(), raw: true };
            let launch = Launch { command: vec![text("disk.raw")], images: vec![image] };
            let images = BTreeMap::from([("vda".parse().unwrap(), "/r/a".into())]);
            prop_assert_eq!(launch_command(&launch, &images), [text("/r/a")]);
        }
    }
}
