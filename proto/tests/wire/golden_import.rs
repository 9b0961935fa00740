//! The golden bytes of `storage import`, and the JSON of a replica's `record` file.

use landfall_proto::extension::CascadeState;
use landfall_proto::id::{MemberId, Position, UnixMillis};
use landfall_proto::model::{
    Adapter, AdapterKind, Addresses, Attachment, BehindReport, Boot, DiskId, DiskSpec, Divergence, Failover,
    FailoverKind, FailoverState, Frequency, GuestAdapter, GuestNetwork, ImageName, KnownDisk, Label, Launch,
    LaunchImage, Loss, OldCopy, Profile, Provenance, Readdressing, ReportedRestore, Return, RuleServers, SecondVersion,
    VmPlan, VmSpec,
};
use landfall_proto::replica_record::{
    FailoverRecord, FolderImport, Fork, FoundFolder, FoundFolders, ImportReport, ImportRequest, ImportStep, KeptRecord,
    LastImagesRecord, LineageRecord, MappingRule, PointsRecord, ReplicaRecord, Resumption, Standing, StartRecord, Stay,
};
use landfall_proto::unusual_change::{ChangeHold, Comparisons};

use crate::golden::{cap, check, check_all, epoch, failover_id, point_name, vm};
use crate::golden_extension;

/// A record with every field set. Released versions have written such files, so never edit this one: give a new field a
/// default, and add another file that has it.
const RECORD_JSON: &str = include_str!("replica_record.json");
/// The value of the field `extension`, with every field set. The same rule applies.
const EXTENSION_JSON: &str = include_str!("replica_record_extension.json");
const MAC: &str = "52:54:00:aa:bb:01";

fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

fn addresses() -> Addresses {
    Addresses { addresses: vec![parse("10.9.0.5/24")], gateways: vec![parse("10.9.0.1")], dns: vec![parse("fd00::53")] }
}

fn spec(name: &str) -> VmSpec {
    VmSpec {
        id: vm(),
        name: parse(name),
        disks: vec![DiskSpec { target: parse("vda"), bytes: 1 << 30 }],
        adapters: vec![Adapter {
            name: "eth0".into(),
            kind: AdapterKind::Synthetic,
            mac: MAC.into(),
            network: addresses(),
        }],
        launch: Launch {
            command: vec!["./guest".into()],
            images: vec![LaunchImage { target: parse("vda"), path: "disk.raw".into(), raw: true }],
        },
    }
}

fn start() -> StartRecord {
    let adapters = vec![Attachment { mac: MAC.into(), network: "br0".into(), addresses: vec![parse("10.1.0.5")] }];
    let profile = Profile { memory: 2 << 30, processors: 4, adapters, off_since: Some(UnixMillis(20)) };
    let adapters = vec![GuestAdapter { mac: MAC.into(), fixed: addresses(), leased: Addresses::default() }];
    let servers = RuleServers { gateways: vec![parse("10.9.0.1")], dns: vec![parse("10.9.0.2")] };
    StartRecord {
        plan: Some(VmPlan { boot: Boot { order: 2, port: Some(5432) }, profile }),
        addresses: [("eth0".to_owned(), addresses())].into(),
        guest_network: Some(GuestNetwork { readdressing: Readdressing::ByAgent, adapters }),
        rules: vec![MappingRule { from: parse("10.1.0.0/16"), to: parse("10.9.0.0/16"), servers }],
        gone_since: Some(UnixMillis(21)),
    }
}

fn points() -> PointsRecord {
    let point = point_name();
    let id = DiskId { first_seen: Position::from_number(6), place: 1 };
    PointsRecord {
        expiry: [(12, UnixMillis(30))].into(),
        kept: vec![KeptRecord { point, at: UnixMillis(31), vm: Some(spec("before")) }],
        labels: vec![Label { point, text: "upgrade".into(), until: UnixMillis(32), undoes: true }],
        dates: vec![(point, UnixMillis(33))],
        stays: vec![Stay { from: 12, since: UnixMillis(34), next: Some(14) }],
        fork: Some(Fork { from: point, number: 16, run: Some(failover_id()), first: 14, at: UnixMillis(35) }),
        cancelled: vec![(8, 10, UnixMillis(36))],
        disks: [(1, vec![KnownDisk { id, target: parse("vda"), image: Some(ImageName([5; 8])) }])].into(),
        rewind_seconds: Some(3600),
        last_images: Some(LastImagesRecord {
            branch: failover_id(),
            base: point,
            newer_than: 13,
            at: UnixMillis(37),
            resumed_by: Some(failover_id()),
        }),
        restore: Some(ReportedRestore { target: point, replaced: point, finished_at: Some(UnixMillis(38)) }),
        behind: Some(BehindReport { point: 7, newest: 8 }),
        held: vec![ChangeHold { point, arrived_at: UnixMillis(33), until: UnixMillis(39) }],
        comparisons: Default::default(),
    }
}

fn failover() -> FailoverRecord {
    let id = failover_id();
    FailoverRecord {
        row: Failover {
            id,
            parent: Some(id),
            kind: FailoverKind::Unplanned,
            point: point_name(),
            host: MemberId::from_number(3),
            order: Some(Position::from_number(40)),
            state: FailoverState::Running,
            started_at: UnixMillis(41),
            loss: Loss { millis: 42, bytes: 4096 },
        },
        run: id,
        run_point: Some(point_name()),
        vm: Some(spec("after")),
        excluded: vec![parse("vdb")],
        stays_off: true,
        is_home_suspect: true,
        is_leaving: true,
        divergence: Some(Divergence {
            id,
            failed_over_at: Some(UnixMillis(43)),
            second: Some(SecondVersion::RanThrough),
        }),
        taken_over: Some((id, UnixMillis(44))),
        overwritten: Some(id),
    }
}

fn record() -> ReplicaRecord {
    let back = Return { id: failover_id(), point: point_name(), branch: true };
    let old_copies = vec![OldCopy { site: cap(), back, parent: Some(failover_id()) }];
    ReplicaRecord {
        installation: Some(u128::MAX),
        settings: vec!["keep_days=7".into()],
        standing: Standing::Current,
        epoch: epoch(9),
        vm: spec("web"),
        home: parse("home.contoso.com"),
        home_name: Some(parse("Home")),
        frequency: Frequency::FiveMinutes,
        recovery_points: 4,
        start: start(),
        points: points(),
        lineage: LineageRecord {
            is_known: true,
            descends_from: Some(failover_id()),
            provenance: Some(Provenance { vm: vm(), home: Some(cap()), old_copies }),
            last_handover: Some(Position::from_number(50)),
        },
        failover: Some(failover()),
        extension: None,
    }
}

fn extended_record() -> ReplicaRecord {
    ReplicaRecord { extension: Some(golden_extension::record()), ..record() }
}

fn extended_json() -> String {
    format!(r#"{},"extension":{EXTENSION_JSON}}}"#, RECORD_JSON.trim_end().strip_suffix('}').unwrap())
}

pub fn steps() -> [ImportStep; 4] {
    let import = FolderImport {
        host: MemberId::from_number(3),
        storage: parse("default"),
        record: extended_record(),
        newest: 17,
        is_trusted: true,
        resumption: Some(Resumption::Images),
        next_instance: failover_id(),
    };
    [
        ImportStep::Import(Box::new(import)),
        ImportStep::Trust,
        ImportStep::Home(cap()),
        ImportStep::Confirm(cap(), Some(failover_id())),
    ]
}

pub fn request() -> ImportRequest {
    let placed = Some((spec("web"), Some(failover_id())));
    ImportRequest { vm: vm(), storage: parse("default"), home: Some(cap()), placed, is_trusted: false, dry_run: true }
}

pub fn folders() -> FoundFolders {
    let whole = FoundFolder {
        vm: vm(),
        name: Some(parse("web")),
        storage: parse("default"),
        path: "/srv/replicas".into(),
        installation: Some(9),
        home: Some(cap()),
        standing: Standing::Moved,
        epoch: epoch(9),
        newest: Ok((17, UnixMillis(60))),
        has_images: true,
    };
    let damaged = FoundFolder { newest: Err("no manifest".into()), ..whole.clone() };
    FoundFolders { folders: vec![whole, damaged], has_more: true, unlisted: vec!["not mounted".into()] }
}

pub fn report() -> ImportReport {
    ImportReport { is_failed_over: true, notes: vec!["a note".into()], settings: vec!["keep_days=7".into()] }
}

const STANDINGS: [Standing; 5] =
    [Standing::Current, Standing::Moved, Standing::Ended, Standing::Local, Standing::Unfinished];

#[test]
fn replica_import_commands_match_golden_bytes() {
    check_all("import_step", &steps());
    check_all("standing", &STANDINGS);
    check_all("resumption", &[Resumption::Running, Resumption::Images, Resumption::Point(17, UnixMillis(60))]);
}

#[test]
fn replica_metadata_json_of_released_version_parses_to_same_value() {
    assert_eq!(serde_json::from_str::<ReplicaRecord>(RECORD_JSON).unwrap(), record());
    assert_eq!(serde_json::from_str::<ReplicaRecord>(&extended_json()).unwrap(), extended_record());
}

#[test]
fn replica_metadata_serializes_to_golden_json() {
    let mut record = extended_record();
    record.points.comparisons.0 =
        Comparisons { confirmed: 9, is_pending: true, damaged: vec![(2, 3)], uncompared: vec![(6, 8)] };
    check("points_record", &[record.points.clone()]);
    let level_10 = r#","comparisons":{"confirmed":9,"is_pending":true,"damaged":[[2,3]],"uncompared":[[6,8]]}"#;
    let mut golden = String::from_iter(extended_json().split_whitespace());
    golden.insert_str(golden.find(r#"},"lineage":"#).unwrap(), level_10);
    assert_eq!(serde_json::to_string(&record).unwrap(), golden);
    let states = [CascadeState::Active, CascadeState::Inactive, CascadeState::Off];
    assert_eq!(serde_json::to_string(&states).unwrap(), r#"["active","inactive","off"]"#);
    assert_eq!(serde_json::to_string(&STANDINGS).unwrap(), r#"["current","moved","ended","local","unfinished"]"#);
}

#[test]
fn replica_metadata_with_unknown_field_is_accepted() {
    let extended = RECORD_JSON.replacen('{', r#"{"later": [1],"#, 1);
    assert_eq!(serde_json::from_str::<ReplicaRecord>(&extended).unwrap(), record());
}
