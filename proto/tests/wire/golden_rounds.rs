//! Golden bytes of a failback in rounds, and of a restore in place.

use landfall_proto::id::{MemberId, Root, UnixMillis};
use landfall_proto::level::Form;
use landfall_proto::message::data::DataRequest;
use landfall_proto::message::rewind::{FetchUse, RestoreRequest};
use landfall_proto::message::rounds::{KnownLeaf, OfferedPoint, OldCopyBranch, RoundAnswer, RoundRequest};
use landfall_proto::model::{
    DiskSpec, FailbackStep, HomeContent, HomeStep, RecoveryStep, ReportedRestore, Round, RunChoices,
};

use crate::golden::{check_all, failover_id, point_name, refusal, spec};

fn round() -> Round {
    Round { point: point_name(), taken_at: UnixMillis(41) }
}

fn disks() -> Vec<(DiskSpec, Root)> {
    spec().disks.into_iter().map(|disk| (disk, Root([4; 32]))).collect()
}

#[test]
fn failback_commands_match_golden_bytes() {
    let contents = [HomeContent::Old, HomeContent::Logged(round()), HomeContent::Written(round()), HomeContent::Torn];
    check_all("home_content", &contents);
    let at_home = [
        HomeStep::Holds(HomeContent::Torn),
        HomeStep::Define,
        HomeStep::Arrive(Some(Box::new(spec()))),
        HomeStep::Refuse(Box::new(refusal())),
    ];
    check_all("home_step", &at_home);
    let steps = [
        FailbackStep::Offer { token: failover_id(), point: point_name(), is_last: true },
        FailbackStep::Overwrite(failover_id()),
        FailbackStep::Home(MemberId::from_number(3), HomeStep::Define),
    ];
    check_all("failback_step", &steps);
}

#[test]
fn failback_data_transfer_messages_match_golden_bytes() {
    let known = || vec![KnownLeaf { leaf: 7, entry: vec![1, 2, 3] }];
    let requests = [
        RoundRequest::Open(Some(point_name())),
        RoundRequest::OpenBranch { disks: disks(), are_recent: true },
        RoundRequest::Hashes { disk: "vda".parse().unwrap(), node_bytes: 65_536, first: 128 },
        RoundRequest::Blocks(1, known()),
        RoundRequest::Measure(1, known()),
        RoundRequest::Upload(DataRequest::End { extents: 2 }),
        RoundRequest::Verify,
        RoundRequest::Overwrite(failover_id()),
        RoundRequest::Reserve(4096),
        RoundRequest::OpenTarget(point_name(), vec![("vda".parse().unwrap(), "sda".parse().unwrap())]),
    ];
    check_all("round_request", &requests);
    let point = OfferedPoint {
        round: round(),
        disks: disks(),
        vm: spec(),
        was_off: true,
        has_all_copies: true,
        may_tear: false,
    };
    let answers = [
        RoundAnswer::Point(Box::new(point)),
        RoundAnswer::Branch(OldCopyBranch { id: failover_id(), was_sent: true, is_whole: false }),
        RoundAnswer::Hashes(vec![[5; 32]]),
        RoundAnswer::Extents(vec![DataRequest::End { extents: 2 }]),
        RoundAnswer::Bytes(4096),
        RoundAnswer::Working,
        RoundAnswer::Done,
        RoundAnswer::Refused(refusal()),
        RoundAnswer::Target(true),
    ];
    check_all("round_answer", &answers);
    check_all("fetch_use", &[FetchUse::Log, FetchUse::FirstPart, FetchUse::LaterPart]);
}

pub fn choices() -> RunChoices {
    RunChoices {
        overcommit: true,
        no_undo: true,
        image_dir: Some("/srv".into()),
        reads_live_disks: true,
        ..RunChoices::default()
    }
}

#[test]
fn vm_restore_requests_and_commands_match_golden_bytes() {
    use RestoreRequest::{Finished, KeepNewest, Pin, PinSource, Plan, Postpone, Release, Relist};
    let (point, until) = (point_name(), UnixMillis(5));
    check_all(
        "restore_request",
        &[
            Plan(Vec::new(), choices()),
            Pin(point),
            Relist(point),
            Release(point),
            Postpone(point),
            KeepNewest(point),
            Finished(point),
            PinSource(Form, point, true),
        ],
    );
    let relist = RecoveryStep::Relist { epoch: Default::default(), from: point, number: 9, previous: point, until };
    check_all(
        "recovery_step",
        &[
            RecoveryStep::Pin(point, until),
            relist,
            RecoveryStep::ServeDisks(failover_id(), 7),
            RecoveryStep::ForgetImages(failover_id()),
            RecoveryStep::KeepPrevious(point, until),
            RecoveryStep::Restore(Some(ReportedRestore { target: point, replaced: point, finished_at: Some(until) })),
            RecoveryStep::PinSource(Form, point, until),
        ],
    );
}

pub fn exclusions() -> landfall_proto::model::Exclusions {
    let image = |byte| vec![landfall_proto::model::ImageName([byte; 8])];
    let target = "vdc".parse().unwrap();
    let disk = landfall_proto::model::ExcludedDisk { target, bytes: 4096, images: image(1), backing: image(2) };
    landfall_proto::model::Exclusions { disks: vec![disk], reused: vec!["vdb".parse().unwrap()] }
}
