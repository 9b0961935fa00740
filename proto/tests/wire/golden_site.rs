//! Golden bytes of site-wide changes and messages.

use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::level::{Form, Since};
use landfall_proto::message::admission::{Admission, Demand, Freshness, Supply, Verdict};
use landfall_proto::message::control::{ControlAnswer, ControlRequest};
use landfall_proto::message::rewind::{
    Gap, JournalFigures, JournalListing, NewVmReport, NewVmRequest, RestoreRequest, RewindAnswer, RewindRequest,
    RewindRow, Which, Window,
};
use landfall_proto::message::site::{
    CancelledFailover, ConnectionNews, ConnectionVerb, EventLog, EventPage, ExportFigures, FilesRequest, FoundFiles,
    FreeSpace, GuestSigns, KeptBranch, MemberAnswer, MemberRequest, RunPlan, Sample, SharedFile, Signs, SiteAnswer,
    SiteRequest,
};
use landfall_proto::message::space::{
    DiskLoad, HostSpace, Leftover, LeftoverKind, SiteSpace, SpaceNeed, VmLoad, VmUsage, Writes,
};
use landfall_proto::model::{
    Addresses, Attachment, Boot, Command, Consent, Dating, DiskSpec, Divergence, FailoverStep, FailoverTime, Frequency,
    Goal, GuestAdapter, GuestNetwork, HeldPoint, HistoryStep, HoldReason, ImageName, Label, Loss, Moment, NetworkRule,
    Overlap, Profile, Progress, Protection, Proven, Readdressing, RecoveryStep, Rewind, RuleServers, RunOptions,
    RunStep, RunVm, SameDisk, SecondVersion, SeenDisk, SiteChange, SiteRun, StayChange, StayStep, StepFile,
    StepOutcome, TakenIn, VersionActivity, VmPlan,
};

use crate::golden::{cap, check_all, epoch, failover_id, node, point_name, refusal, spec, vm, vm_files};
use crate::{golden_extension, golden_import};

const BOOT: Boot = Boot { order: 2, port: Some(5432) };
const PROVEN: Proven = Proven { at: UnixMillis(30), after_ms: 48_000 };

fn plan() -> VmPlan {
    let addresses = vec![[10, 1, 0, 5].into()];
    let adapters = vec![Attachment { mac: "52:54:00:aa:bb:01".into(), network: "br0".into(), addresses }];
    VmPlan {
        boot: BOOT,
        profile: Profile { memory: 2 << 30, processors: 4, adapters, off_since: Some(UnixMillis(31)) },
    }
}

fn progress() -> Progress {
    Progress {
        step: RunStep::Booted,
        since: UnixMillis(32),
        percent: Some(40),
        stays_off: true,
        node: Some(node("r1")),
        point: Some(point_name()),
        taken_at: Some(UnixMillis(33)),
        failover: Some(failover_id()),
        started_at: Some(UnixMillis(34)),
        proof: Some((UnixMillis(35), "port 5432".into())),
        verified: Some((UnixMillis(36), 900)),
        note: Some("a note".into()),
        branch: Some(failover_id()),
        obstacle: Some((refusal(), UnixMillis(37))),
        fault: Some(refusal()),
        copied_bytes: Default::default(),
    }
}

fn run() -> SiteRun {
    let (before, start_at) = (Some(UnixMillis(38)), Some(UnixMillis(39)));
    SiteRun {
        token: failover_id(),
        goal: Goal::Failback,
        peer: cap(),
        arrives: true,
        by: "root at r1".into(),
        options: RunOptions { before, start_at, force: true, skip_verify: false, keep: true },
        begun_at: UnixMillis(40),
        ended_at: Some(UnixMillis(41)),
        cancelled: false,
        fault: Some(refusal()),
        vms: vec![RunVm { vm: vm(), name: "db".parse().unwrap(), boot: BOOT, progress: progress() }],
        findings: Some(vec![("drill_failed".into(), "db".into())]),
    }
}

fn disks() -> Vec<DiskSpec> {
    vec![DiskSpec { target: "vda".parse().unwrap(), bytes: 1 << 30 }]
}

fn leftover() -> Leftover {
    let (location, name) = ("r1:default".to_owned(), "web".to_owned());
    Leftover { location, kind: LeftoverKind::Ended, name, bytes: 4096, has_writes: true }
}

fn changes() -> Vec<SiteChange> {
    let imports = golden_import::steps().map(|step| SiteChange::Import(vm(), step));
    let later = golden_extension::changes().into_iter().chain([
        SiteChange::RetentionExpired(Form, vm()),
        SiteChange::PausedAtPeer(Form, vm(), true),
        SiteChange::Silence(Form, None, 3600),
        SiteChange::KeepOff(Form, vm()),
    ]);
    other_changes().into_iter().chain(imports).chain(unusual_changes()).chain(later).collect()
}

#[test]
fn replacement_of_a_recovery_point_matches_golden_bytes() {
    use landfall_proto::message::data::Descent;
    use landfall_proto::unusual_change::{ChangeStep, ComparisonStep, Replacement};
    let emptied = vec!["vdb".parse().unwrap()];
    check_all("descent", &[Descent::Tracked, Descent::Unknown, Descent::Emptied(emptied.clone())]);
    let replacement = Replacement { point: point_name(), arrived_at: UnixMillis(32), next: Some(13), emptied };
    let earlier = unusual_changes().into_iter().filter_map(|change| match change {
        SiteChange::Changes(_, step) => Some(step),
        _ => None,
    });
    let end = ComparisonStep::End { point: 15, holds_previous: true };
    check_all("comparison_step", &[ComparisonStep::Begin(12), ComparisonStep::Fail(14), end]);
    let later = [ChangeStep::Replace(Form, replacement), ChangeStep::Compare(Form, end)];
    check_all("change_step", &Vec::from_iter(earlier.chain(later)));
}

#[test]
fn write_map_messages_match_golden_bytes() {
    use std::time::Duration;

    use landfall_proto::message::index::{IndexAnswer, IndexRequest};
    use landfall_proto::message::write_map::{
        ComparisonProgress, MapAnswer, MapPosition, MapRequest, Moment, RANGES_MAX, Segment, SegmentId, Volume,
    };
    let volume = Volume { target: "vda".parse().unwrap(), path: "/dev/vg/db".to_owned(), bytes: 1 << 40 };
    let written = MapRequest::Written { since: MapPosition { segment: SegmentId(7), sectors: 8 }, from: 9 };
    let ask = |request| IndexRequest::WriteMap(Form, volume.clone(), request);
    crate::golden::check(
        "write_map_request",
        &[ask(MapRequest::Segments), ask(written), IndexRequest::Comparison(Form)],
    );

    let opened = Moment { wall: UnixMillis(36), age: Some(Duration::from_millis(37)) };
    let segment = Segment {
        id: SegmentId(7),
        is_recorded: true,
        is_incoming: false,
        follows: Some(SegmentId(6)),
        opened,
        closed: None,
    };
    let progress = ComparisonProgress { offsets: [(volume.target, 1 << 30)].into(), has_failed: true };
    let answers = [
        IndexAnswer::WriteMap(Form, MapAnswer::Segments(vec![segment])),
        IndexAnswer::WriteMap(Form, MapAnswer::Written(vec![0..4096, 1 << 40..1 << 41])),
        IndexAnswer::Comparison(Form, progress),
    ];
    crate::golden::check("write_map_answer", &answers);
    let largest = IndexAnswer::WriteMap(Form, MapAnswer::Written(vec![1 << 45..1 << 46; RANGES_MAX]));
    assert!(landfall_proto::codec::encode(&largest).unwrap().len() < landfall_proto::limits::CONTROL_FRAME_MAX - 64);
}

#[test]
fn retention_time_matches_golden_bytes() {
    let mark = Command::Mark(Default::default(), Since(Some(UnixMillis(35))));
    crate::golden::check("retention_time", &[mark]);
}

fn unusual_changes() -> [SiteChange; 4] {
    use landfall_proto::unusual_change::{ChangeStep, UnusualChange};
    let (since, point) = (UnixMillis(33), Some((point_name(), UnixMillis(32))));
    let change = UnusualChange { since, bytes: 9, previous_maximum: 2, point, until: UnixMillis(34) };
    let measure = ChangeStep::Measure { since, day: 3, bytes: 2 };
    [measure, ChangeStep::Warn(change), ChangeStep::Acknowledge, ChangeStep::Release(vec![point_name()])]
        .map(|step| SiteChange::Changes(vm(), step))
}

#[expect(clippy::too_many_lines, reason = "one sample for each variant")]
fn other_changes() -> Vec<SiteChange> {
    let step = Some(Box::new(FailoverStep::Reverse { id: failover_id() }));
    let dating = Dating { vm: vm(), epoch: epoch(3), add: vec![(point_name(), UnixMillis(32))], drop: vec![4] };
    let rule = NetworkRule { peer: cap(), from: "10.1.0.0/16".parse().unwrap(), to: "10.9.0.0/16".parse().unwrap() };
    let outcome = StepOutcome { name: "10-dns".into(), code: Some(2), millis: 40, output: "refused".into() };
    vec![
        SiteChange::Protect(Some(Protection { to: cap(), frequency: Frequency::FiveSeconds, recovery_points: 12 })),
        SiteChange::Exempt(vm()),
        SiteChange::Boot(vm(), BOOT),
        SiteChange::Profile(vm(), plan().profile),
        SiteChange::Plans(cap(), vec![(vm(), plan())]),
        SiteChange::Unprotected(cap(), vec!["scan".parse().unwrap()]),
        SiteChange::Proofs(cap(), vec![(vm(), PROVEN)]),
        SiteChange::Begin(Box::new(run())),
        SiteChange::Advance { run: 1, vm: vm(), from: RunStep::Booting, progress: Box::new(progress()), step },
        SiteChange::Release(1),
        SiteChange::Cancel(1, Some(refusal())),
        SiteChange::End(1),
        SiteChange::Findings(1, run().findings.unwrap()),
        SiteChange::Arrived { vm: vm(), epoch: epoch(3), point: point_name(), keep: true, drop: vec![4] },
        SiteChange::ExcludedAgain { vm: vm(), failover: failover_id(), disks: vec!["vdb".parse().unwrap()] },
        SiteChange::Dated(MemberId::from_number(3), vec![dating]),
        SiteChange::History(vm(), HistoryStep::Reopen(failover_id())),
        SiteChange::GoBack { run: 1, vm: vm(), progress: Box::default(), rewind: rewind() },
        SiteChange::BeginPart { run: Box::new(run()), offset: 200, total: 500 },
        SiteChange::Gone(run().peer, vec![vm()]),
        SiteChange::Transient(vm(), true),
        SiteChange::Unexempt(run().peer, 9),
        SiteChange::Provenances(run().peer, vec![provenance()]),
        SiteChange::Stuck(vm(), true),
        SiteChange::Bar { host: MemberId::from_number(3), vm: vm(), failover: failover_id(), volumes: volumes() },
        SiteChange::Barred { host: MemberId::from_number(3), vm: vm(), volumes: volumes(), failure: Some(refusal()) },
        SiteChange::GuestNetworks(cap(), guest_networks()),
        SiteChange::AddRule(rule, RuleServers { gateways: vec![[10, 9, 0, 1].into()], dns: vec![[9; 4].into()] }),
        SiteChange::Steps { run: 1, moment: Moment::VmReady(vm()), outcomes: vec![outcome] },
        SiteChange::Label(vm(), label()),
        SiteChange::Unlabel(vm(), vec![point_name()]),
        SiteChange::Restored {
            host: MemberId::from_number(3),
            run: 1,
            from: RunStep::Stopped,
            progress: Box::default(),
        },
        SiteChange::Disks { vm: vm(), since: 5, disks: seen_disks() },
        SiteChange::Owe { host: MemberId::from_number(3), vm: vm(), operation: failover_id() },
        SiteChange::Settle(vm(), failover_id()),
        SiteChange::Unbar(vm()),
        SiteChange::HasRules(run().peer, true),
        SiteChange::InPlace(1),
        SiteChange::PauseFor(vm(), 60_000),
        SiteChange::EndPause(vm()),
        SiteChange::TakenOver { vm: vm(), failover: failover_id(), at: Some(UnixMillis(5)) },
        SiteChange::Allow(vm(), Consent::Overwrite),
        SiteChange::BeginWith { run: Box::new(run()), offset: 0, total: 1, choices: crate::golden_rounds::choices() },
        SiteChange::Recovery(vm(), RecoveryStep::ForgetImages(failover_id())),
        SiteChange::Exclude(vm(), vec!["vdb".parse().unwrap()]),
        SiteChange::Diverged(
            vm(),
            Divergence {
                id: failover_id(),
                failed_over_at: Some(UnixMillis(5)),
                second: Some(SecondVersion::RanThrough),
            },
        ),
        SiteChange::ImageReplaced { host: MemberId::from_number(3), vm: vm(), image: volumes().remove(0) },
        SiteChange::ImageFollowed { host: MemberId::from_number(3), vm: vm(), image: volumes().remove(0) },
        SiteChange::FollowExclusions {
            vm: vm(),
            expected: vec!["vdb".parse().unwrap()],
            exclusions: crate::golden_rounds::exclusions(),
        },
        SiteChange::Behind(vm(), Some(landfall_proto::model::BehindReport { point: 7, newest: 8 })),
        SiteChange::Storage(vm(), landfall_proto::model::StorageStep::Request("large".parse().unwrap())),
        SiteChange::Rebuild(vm(), landfall_proto::id::Epoch::from_number(5)),
    ]
}

pub fn seen_disks() -> Vec<SeenDisk> {
    vec![SeenDisk {
        target: "vda".parse().unwrap(),
        image: Some(ImageName::of("/db.qcow2".as_ref(), 9)),
        keeps_data: true,
    }]
}

fn guest_networks() -> Vec<(VmId, GuestNetwork)> {
    let fixed = Addresses { addresses: vec!["10.1.0.5/24".parse().unwrap()], ..Addresses::default() };
    let adapters = vec![GuestAdapter { mac: "52:54:00:aa:bb:01".into(), fixed, leased: Addresses::default() }];
    vec![(vm(), GuestNetwork { readdressing: Readdressing::NoExec, adapters })]
}

fn volumes() -> Vec<landfall_proto::model::LaunchImage> {
    let target = "vda".parse().unwrap();
    vec![landfall_proto::model::LaunchImage { target, path: "rbd:vms/db".to_owned(), raw: true }]
}

fn provenance() -> landfall_proto::model::Provenance {
    let back = landfall_proto::model::Return { id: failover_id(), point: point_name(), branch: true };
    let old = landfall_proto::model::OldCopy { site: run().peer, back, parent: None };
    landfall_proto::model::Provenance { vm: vm(), home: Some(run().peer), old_copies: vec![old] }
}

fn rewind() -> Box<Rewind> {
    Box::new(Rewind {
        id: failover_id(),
        point: point_name(),
        loss: Loss { millis: 7, bytes: 4096 },
        node: MemberId::from_number(3),
        storage: "default".parse().unwrap(),
        trust_group: "T".parse().unwrap(),
    })
}

fn history_steps() -> [HistoryStep; 24] {
    let changed = |change| HistoryStep::Stay(StayStep::Change(failover_id(), change));
    let (id, point, node) = (failover_id(), point_name(), MemberId::from_number(3));
    [
        HistoryStep::Recover(Box::new(FailoverStep::Start { id })),
        HistoryStep::Obey(Box::new(FailoverStep::Abandon { id, decided_there: true })),
        HistoryStep::Reopen(id),
        HistoryStep::Test { id, point, node },
        HistoryStep::Rewind(rewind()),
        HistoryStep::Redirect(run().peer),
        HistoryStep::Rehome(run().peer),
        HistoryStep::Adopt,
        HistoryStep::ReturnEmpty {
            back: landfall_proto::model::Return { id, point, branch: true },
            parent: Some(id),
            from: run().peer,
            host: node,
        },
        HistoryStep::MoveIn(point),
        HistoryStep::TakenIn(id, TakenIn { point: 5, is_abandoned: true, disks: seen_disks() }),
        HistoryStep::Stay(StayStep::Fork { epoch: epoch(4), run: Some(id), from: point, number: 9 }),
        HistoryStep::Stay(StayStep::Disks { point: 10, seen: seen_disks() }),
        HistoryStep::Stay(StayStep::PlanRestart { id, to: node }),
        HistoryStep::Stay(StayStep::RecallRestart(id)),
        HistoryStep::Stay(StayStep::Restart { epoch: epoch(4), id, to: node }),
        HistoryStep::Stay(StayStep::RestartFrom(id, point)),
        changed(StayChange::Describe(Box::new(spec()))),
        changed(StayChange::StayOff(true)),
        changed(StayChange::HandOver(id)),
        changed(StayChange::GiveBack(Box::new(refusal()))),
        HistoryStep::Stay(StayStep::Vacated(id, "r1".parse().unwrap())),
        HistoryStep::DepartOvercommitted(id),
        HistoryStep::Failback(landfall_proto::model::FailbackStep::Overwrite(id)),
    ]
}

fn admission() -> Admission {
    let mut admission = Admission::default();
    admission.obstacles.push(refusal());
    admission.warnings.push("slow".to_owned());
    admission
}

fn verdict() -> Verdict {
    let mut verdict = Verdict::pending("busy");
    verdict.demand = Demand { bytes: 3, page_kib: Some(4) };
    verdict.supply = Supply { bytes: Some(5), huge_pages: [(6, 7)].into() };
    verdict
}

fn load() -> VmLoad {
    VmLoad {
        vm: vm(),
        disks: disks().into_iter().map(|disk| DiskLoad { disk, data_bytes: 9, written_bytes: 5 }).collect(),
        in_rounds: true,
        unsent_bytes: Default::default(),
    }
}

fn needs() -> Vec<SpaceNeed> {
    let folder = "/srv".into();
    vec![SpaceNeed {
        node: "r1".parse().unwrap(),
        file_system: 8,
        folder,
        available_bytes: 9,
        lasting_bytes: 5,
        passing_bytes: 3,
        log_bytes: 2,
    }]
}

fn site_requests() -> Vec<SiteRequest> {
    let requests = vec![
        SiteRequest::Plans(vec![(vm(), plan())]),
        SiteRequest::Unprotected(vec!["scan".parse().unwrap()]),
        SiteRequest::Proofs(vec![(vm(), PROVEN)]),
        SiteRequest::Boot(vm(), BOOT),
        SiteRequest::Arrive { run: Box::new(run()), check: true },
        SiteRequest::Half(failover_id()),
        SiteRequest::Failback { run: Box::new(run()), check: false },
        SiteRequest::Cancel(failover_id()),
        SiteRequest::Rehearse(Box::new(run()), vec![(vm(), disks())]),
        SiteRequest::Obeys(vm()),
        SiteRequest::Gone(vec![vm()]),
        SiteRequest::Unexempt(9),
        SiteRequest::Provenances(vec![provenance()]),
        SiteRequest::Stuck(vec![vm()]),
        SiteRequest::GuestNetworks(guest_networks()),
        SiteRequest::Rewind(vm(), RewindRequest::Make(Which::Number(5))),
        SiteRequest::HasRules(true),
        SiteRequest::Needs(vec![load()]),
        SiteRequest::Admit { vm: vm(), overcommit: true },
        SiteRequest::Space,
        SiteRequest::Takeover { vm: vm(), is_believed: true },
        SiteRequest::FailbackWith { run: Box::new(run()), dry_run: true, choices: crate::golden_rounds::choices() },
        SiteRequest::CheckStorage(vm()),
        SiteRequest::Readiness,
        SiteRequest::FailedOver { vm: vm(), failover: failover_id(), age_ms: 60_000 },
        SiteRequest::Activity(vm()),
        SiteRequest::AdmitAfter(vm(), vec![vm()]),
    ];
    [requests, golden_extension::site_requests()].concat()
}

fn activity() -> VersionActivity {
    VersionActivity {
        ran_through: true,
        ran_millis: 7,
        written_bytes: Some(9),
        is_running: false,
        has_gaps: true,
        ..Default::default()
    }
}

fn site_answers() -> Vec<SiteAnswer> {
    let (notes, warnings) = (vec![(vm(), "a note".into())], vec!["a warning".into()]);
    let answers = vec![
        SiteAnswer::Plan(RunPlan { run: run(), notes, warnings, blockers: vec![refusal()] }),
        SiteAnswer::Half(Some(run())),
        SiteAnswer::Rewind(RewindAnswer::Making),
        SiteAnswer::Needs(needs()),
        SiteAnswer::Admission(admission()),
        SiteAnswer::Space(SiteSpace {
            copies: 2,
            hosts: vec![HostSpace { node: node("r1"), free_bytes: 9 }],
            keep_days: Since(None),
        }),
        SiteAnswer::Takeover(Some(UnixMillis(5))),
        SiteAnswer::Readiness(vec![refusal()]),
        SiteAnswer::SecondVersion(Some(SecondVersion::RanLong)),
        SiteAnswer::Activity(activity(), None),
        SiteAnswer::SecondVersion(Some(SecondVersion::Chosen)),
    ];
    [answers, golden_extension::site_answers()].concat()
}

fn job_requests() -> Vec<MemberRequest> {
    let (file_system, folder) = (Some("/dev/sda1".into()), Some("/srv/back".into()));
    vec![
        MemberRequest::Signs(vec![vm()]),
        MemberRequest::Screenshot { run: failover_id(), vm: vm(), offset: 4096 },
        MemberRequest::Frames(failover_id(), vec![("br0".into(), vec![0xff; 14])]),
        MemberRequest::History(vm()),
        MemberRequest::Guest(vm()),
        MemberRequest::Files(FilesRequest { vm: vm(), point: 5, path: "/etc".into(), file_system, folder }),
        MemberRequest::Choose(vm()),
        MemberRequest::OldImages(vm(), disks()),
        MemberRequest::Former(vm()),
        MemberRequest::Branches(vm()),
        MemberRequest::SeenBy(vm(), UnixMillis(34)),
        MemberRequest::ExportBranch { vm: vm(), branch: failover_id(), folder: "/srv/back".into() },
        MemberRequest::BeginFrom { vm: vm(), branch: failover_id(), failover: landfall_proto::model::FailoverId(5) },
        MemberRequest::RemovePoints(vm(), vec![point_name()]),
        MemberRequest::Space,
        MemberRequest::Steps,
        MemberRequest::Connection(vm(), ConnectionVerb::Open(80)),
        MemberRequest::Rewind(vm(), RewindRequest::Label(label())),
        MemberRequest::Departure(vm(), run().peer),
        MemberRequest::Arrival(load(), run().peer),
        MemberRequest::Verdict(vm(), Freshness::Now),
        MemberRequest::Exports(vm()),
        MemberRequest::StopExports(vm()),
        MemberRequest::GiveUpInstance(vm(), Some(MemberId::from_number(2))),
        MemberRequest::TakesRounds(vm(), disks()),
        MemberRequest::IsFree(vm()),
        MemberRequest::DropBitmaps(vm()),
        MemberRequest::Usage(vm()),
        MemberRequest::HasTestFiles(vm(), failover_id()),
        MemberRequest::LastRun(vm()),
        MemberRequest::ImageUsers(vm(), vec![SharedFile { inode: 7, name: "a".into(), modified: (5, 6) }]),
        MemberRequest::CheckStorage(vm()),
        MemberRequest::EstimateImages(vm()),
        MemberRequest::Activity(vm(), FailoverTime::Before(UnixMillis(5))),
        MemberRequest::Folders { first: vm(), last: vm() },
        MemberRequest::Import(Box::new(golden_import::request())),
        MemberRequest::Listen(cap()),
        golden_extension::job_request(),
    ]
}

fn job_answers() -> Vec<MemberAnswer> {
    let signs = Signs {
        step: "running".into(),
        fault: Some(refusal()),
        running: Some(true),
        is_sent: false,
        written_percent: Some(40),
        note: Some("a note".into()),
        branch: Some(failover_id()),
        guest: GuestSigns::Silent("port 80".into()),
        copied_bytes: Default::default(),
    };
    let files = vec!["/srv/vda.qcow2".into()];
    let branch = KeptBranch {
        id: failover_id(),
        point: Some(5),
        files,
        expires_at: Some(UnixMillis(33)),
        written_at: Since(None),
        bytes: Since(None),
    };
    vec![
        MemberAnswer::Signs(vec![signs]),
        MemberAnswer::Bytes(vec![0x89, b'P']),
        MemberAnswer::History(vec![Sample { at: UnixMillis(42), lag_seconds: 31, bytes: 4096 }]),
        MemberAnswer::Guest(GuestSigns::Unaskable),
        MemberAnswer::Files(FoundFiles {
            lines: vec!["fstab".into()],
            left_out: 2,
            written: Some(("/srv/a".into(), 9)),
        }),
        MemberAnswer::Chosen(5),
        MemberAnswer::Notes(vec!["its disks return".into()]),
        MemberAnswer::Former("default".parse().unwrap(), Vec::new()),
        MemberAnswer::Branches(vec![branch]),
        MemberAnswer::Freed(4096),
        MemberAnswer::Space(vec![FreeSpace { storage: "default".parse().unwrap(), free: 9, reserve: 5 }]),
        MemberAnswer::Steps(vec![StepFile { name: "10-dns".into(), hash: [7; 32], fault: Some(refusal()) }]),
        MemberAnswer::Connection(ConnectionNews { connection: 3, sent: 9, received: vec![1], has_ended: true }),
        MemberAnswer::Rewind(listing()),
        MemberAnswer::Departure(load(), needs()),
        MemberAnswer::Arrival(needs()),
        MemberAnswer::Verdict(Box::new(verdict())),
        MemberAnswer::Exports(vec![ExportFigures {
            command: "point export".into(),
            folder: "/srv/back".into(),
            started_at: UnixMillis(35),
            done_bytes: 4096,
            total_bytes: 8192,
        }]),
        MemberAnswer::Usage(usage()),
        MemberAnswer::HasTestFiles(true),
        MemberAnswer::LastRun { is_running: false, written_at: Some(UnixMillis(5)) },
        MemberAnswer::ImageUsers(vec![None, Some((vm(), "web".into()))]),
        MemberAnswer::Images(vm_files().images),
        MemberAnswer::Activity(activity()),
        MemberAnswer::Folders(golden_import::folders()),
        MemberAnswer::Imported(golden_import::report()),
        MemberAnswer::Listened { heard: true, covered: Some(Vec::new()) },
        golden_extension::job_answer(),
    ]
}

fn usage() -> VmUsage {
    let writes = Some(Writes { bytes: 4, seconds: 3, are_sent: true });
    VmUsage { disk_bytes: 9, data_bytes: 5, writes, indexes: needs().remove(0) }
}

pub fn commands() -> impl Iterator<Item = Command> {
    changes().into_iter().map(|change| Command::Site(Box::new(change)))
}

pub fn requests() -> Vec<ControlRequest> {
    let site = site_requests().into_iter().map(|request| ControlRequest::Site(Box::new(request)));
    site.chain(job_requests().into_iter().map(|request| ControlRequest::Job(Box::new(request)))).collect()
}

pub fn answers() -> Vec<ControlAnswer> {
    let site = site_answers().into_iter().map(|answer| ControlAnswer::Site(Box::new(answer)));
    site.chain(job_answers().into_iter().map(|answer| ControlAnswer::Job(Box::new(answer)))).collect()
}

#[test]
fn site_wide_failover_commands_and_messages_match_golden_bytes() {
    use RunStep::{
        Booted, Booting, Cancelled, Done, Failed, Finishing, LeftOut, Prepared, Protecting, Released, Starting,
        Stopped, Stopping, Waiting, Writing,
    };
    check_all("site_change", &changes());
    check_all("history_step", &history_steps());
    // The samples of level 10 are not among the control messages, whose files continue with those of jobs.
    let cancelled = vec![CancelledFailover { vm: vm(), began_ms_ago: 9, ended_ms_ago: 5 }];
    let later = vec![SiteRequest::LeftOff(Form, cancelled.clone()), SiteRequest::Paused(Form, vec![vm()])];
    check_all("site_request", &[site_requests(), later].concat());
    check_all("site_answer", &[site_answers(), vec![SiteAnswer::LeftOff(Form, vec![vm()], cancelled)]].concat());
    let (since, until) = (Some(UnixMillis(5)), Some(UnixMillis(6)));
    let page = EventPage { log: EventLog::Requests, before: Some((3, 4)), since, until, peer: None };
    let later = vec![
        MemberRequest::QuotaUse(Form),
        MemberRequest::RemoveFiles(Form, vm(), cap()),
        MemberRequest::Events(Form, page),
        MemberRequest::Leftovers(Form),
    ];
    check_all("job_request", &[job_requests(), later].concat());
    let later = vec![
        MemberAnswer::QuotaUse(Form, vec![(cap(), 4096)]),
        MemberAnswer::Events(Form, b"{}".to_vec(), Some((3, 2))),
        MemberAnswer::Leftovers(Form, vec![leftover()]),
    ];
    check_all("job_answer", &[job_answers(), later].concat());
    check_all("moment", &[Moment::Begin, Moment::VmReady(vm()), Moment::End]);
    check_all(
        "readdressing",
        &[Readdressing::ByAgent, Readdressing::BySeed, Readdressing::NoExec, Readdressing::NoAgent],
    );
    use ConnectionVerb::{Close, Open, Receive, Send, Try};
    check_all(
        "connection_verb",
        &[Try(80), Open(80), Send { connection: 3, offset: 9, data: vec![1] }, Receive(3, 9), Close(3)],
    );
    check_all("goal", &[Goal::Failover, Goal::Move, Goal::Failback, Goal::Drill, Goal::Restore, Goal::Rewind]);
    let before = [Waiting, Protecting, Writing, Prepared, Stopping, Stopped, Released];
    let after = [Starting, Booting, Booted, Finishing, Done, Failed, Cancelled, LeftOut];
    check_all("run_step", &[&before[..], &after].concat());
    let (silent, answers) = (GuestSigns::Silent("port 80".into()), GuestSigns::Answers("guest agent".into()));
    check_all("guest_signs", &[GuestSigns::Unknown, GuestSigns::Unaskable, silent, answers]);
}

fn label() -> Label {
    Label { point: point_name(), text: "before the update".into(), until: UnixMillis(70), undoes: true }
}

fn new_vm_request() -> NewVmRequest {
    NewVmRequest {
        name: "db-old".parse().unwrap(),
        point: point_name(),
        disks: vec![(DiskSpec { target: "vda".parse().unwrap(), bytes: 1 << 20 }, point_name().root)],
        is_local: true,
        image_dir: Some("/srv".into()),
        dry_run: false,
    }
}

fn listing() -> RewindAnswer {
    let (from, to) = (UnixMillis(31), UnixMillis(32));
    let (gaps, rows) =
        (vec![Gap { from, to, is_damage: true }], vec![RewindRow { sequence: 5, at: to, rewind_points: 2, bytes: 9 }]);
    let journal = JournalFigures { span: Some((from, to)), rewind_points: 3, stored_bytes: 4096, gaps, rows };
    let (node, points, labels) = ("r1".parse().unwrap(), vec![crate::golden::point()], vec![label()]);
    RewindAnswer::Listing(Box::new(JournalListing { node, rewind_seconds: Some(60), journal, points, labels }))
}

#[test]
fn point_in_time_recovery_messages_match_golden_bytes() {
    use RewindRequest::{Create, Find, List, Make, Plan};
    let (at, roots) = (UnixMillis(31), Vec::from_iter(disks().into_iter().map(|disk| (disk, point_name().root))));
    let (list, labelled) = (List(Window { from: at, to: UnixMillis(32), rows: 120 }), RewindRequest::Label(label()));
    check_all("which", &[Which::Number(5), Which::Before(at)]);
    let requests = [
        list,
        Make(Which::Before(at)),
        labelled,
        Find(at),
        Create("a".into(), 60),
        Plan(roots.clone()),
        RewindRequest::Disks(5, seen_disks()),
        RewindRequest::SameDisks(point_name().root),
        RewindRequest::Holds,
        RewindRequest::Restore(RestoreRequest::Pin(point_name())),
        RewindRequest::Behind(Some(landfall_proto::model::BehindReport { point: 7, newest: 8 })),
        RewindRequest::ForwardOlder(Form),
        RewindRequest::NewVm(Form, Box::new(new_vm_request())),
    ];
    check_all("rewind_request", &requests);
    let overlap = Some(Overlap { kept_bytes: 3, differing_bytes: 2, new_bytes: 1 });
    let same = SameDisk { then: "vda".parse().unwrap(), now: "sda".parse().unwrap(), image: None, overlap };
    let held = HeldPoint { point: 5, is_abandoned: true, holds: vec![HoldReason::Label.until(at)] };
    let answers = [
        listing(),
        RewindAnswer::Point(crate::golden::point(), roots),
        RewindAnswer::Making,
        RewindAnswer::Done,
        RewindAnswer::Notes(vec!["a note".into()]),
        RewindAnswer::SameDisks(point_name().root, vec![same]),
        RewindAnswer::Holds(vec![held]),
        RewindAnswer::NewVm(
            Form,
            NewVmReport { id: Some(vm()), folder: "/srv/db-old".into(), needed_bytes: 9, notes: vec!["a note".into()] },
        ),
    ];
    check_all("rewind_answer", &answers);
    use HoldReason::{
        Asked, Branch, Chosen, Failover, Former, Journal, Kept, Newest, Read, RecoveryPoint, Replaced, Run, Test, Undo,
    };
    let uses = [Newest, RecoveryPoint, Read, Chosen, Test, Failover, Run];
    let others = [Asked, Kept, HoldReason::Label, Undo, Replaced, Branch, Journal, Former];
    let apart = [HoldReason::BeforeFailover, HoldReason::Start, HoldReason::Cancelled];
    check_all("hold_reason", &[&uses[..], &others, &apart, &[HoldReason::UnusualChange]].concat());
}
