//! Plans the import of one replica folder: adapts its record to what the folder contains, and decides from what a
//! failover continues.

use landfall_api::shapes::Utc;
use landfall_proto::codec;
use landfall_proto::id::{MemberId, UnixMillis};
use landfall_proto::model::{
    Failover, FailoverId, FailoverKind, FailoverState, Frequency, Launch, LaunchImage, Loss, PointName, VmSpec,
};
use landfall_proto::replica_record::{
    FailoverRecord, FolderImport, ImportRequest, LineageRecord, PointsRecord, ReplicaRecord, Resumption, Standing,
    StartRecord,
};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::foreign::StoredInstance;
use landfall_replica::folder::{Manifest, PointEntry};
use landfall_store::limits::PROPOSAL_BYTES;
use landfall_store::state::UNKNOWN_HOME;
use landfall_vm::launching::{MACHINE_DISK, Starter, is_disk_of_guest, launch};

use super::unusual_change::HOLD_DAYS;
use crate::codes;

/// For how many days the points of a folder are retained if it does not say, or is stale.
pub const DEFAULT_RETENTION_DAYS: u64 = 35;
/// The part of a log entry that is left for the rest of the command.
const ENVELOPE_BYTES: usize = 1024;

/// What a host has found in a folder, and about the folder's VM.
#[derive(Clone, Debug)]
pub struct FolderFacts {
    /// The folder's manifest.
    pub manifest: Manifest,
    /// The folder's record, or why it cannot be read.
    pub record: Result<Option<ReplicaRecord>, Refusal>,
    /// Whether the folder is up to date.
    pub standing: Standing,
    /// The VM's name, as earlier versions stored it.
    pub former_name: Option<String>,
    /// The time that the rewind journal covers, if there is one.
    pub journal_seconds: Option<u64>,
    /// The failovers that have images in the folder, the last one started last.
    pub runs: Vec<StoredInstance>,
    /// Set if the VM is still defined here on the images of a run: that run, and whether the VM is running.
    pub defined: Option<(FailoverId, bool)>,
}

/// The inputs of an import that do not come from the folder.
#[derive(Clone, Copy, Debug)]
pub struct Surroundings {
    /// The importing host.
    pub host: MemberId,
    /// The current time.
    pub now: UnixMillis,
    /// The length of a day.
    pub day_ms: u64,
    /// A fresh ID, in case the VM needs a new run.
    pub next_instance: FailoverId,
}

/// Returns the import to commit, and notes for the operator.
pub fn plan_import(
    request: &ImportRequest,
    facts: &FolderFacts,
    Surroundings { host, now, day_ms, next_instance }: Surroundings,
) -> Result<(FolderImport, Vec<String>), Refusal> {
    let newest = facts.manifest.newest().ok_or_else(|| Refusal::not_found("point", "newest"))?;
    let mut notes = Vec::from_iter(facts.record.as_ref().err().map(|why| why.message.clone()));
    let mut record = match facts.record.clone().ok().flatten() {
        Some(record) => record,
        None => default_record(request, facts, newest, &mut notes)?,
    };
    choose_failover(&mut record, request, facts, host, now);
    let resumption = record.failover.as_ref().map(|failover| resumption(failover, facts, newest));
    notes.extend(record.failover.iter().zip(resumption).flat_map(|(failover, from)| failover_notes(failover, from)));
    check_commands(&mut record, request)?;
    if record.installation.is_none() || facts.standing != Standing::Current {
        let until = UnixMillis(now.0.saturating_add(DEFAULT_RETENTION_DAYS * day_ms));
        for point in &facts.manifest.points {
            let expiry = record.points.expiry.entry(point.sequence).or_default();
            *expiry = until.max(*expiry);
        }
        notes.push(format!("its recovery points are kept for {DEFAULT_RETENTION_DAYS} days"));
    }
    match_points(&mut record.points, &facts.manifest, now, day_ms);
    let (storage, is_trusted) = (request.storage.clone(), request.is_trusted);
    let mut import =
        FolderImport { host, storage, record, newest: newest.sequence, is_trusted, resumption, next_instance };
    shrink_to_fit(&mut import, &mut notes);
    Ok((import, notes))
}

/// Builds the record of a folder that has none, from its manifest.
fn default_record(
    request: &ImportRequest,
    facts: &FolderFacts,
    newest: &PointEntry,
    notes: &mut Vec<String>,
) -> Result<ReplicaRecord, Refusal> {
    let mut disks: Vec<_> = newest.specs().into_iter().map(|(disk, _)| disk).collect();
    disks.sort_by(|left, right| left.target.cmp(&right.target));
    let paths = disks.iter().map(|disk| (disk.target.clone(), format!("/{}", disk.target)));
    let mut launch = launch(paths);
    if disks.iter().all(|disk| disk.target.as_str() != MACHINE_DISK) {
        let is_raw = |image: &LaunchImage| {
            facts.runs.last().is_some_and(|run| run.images.contains(&format!("{}.raw", image.target)))
        };
        let images = launch.images.iter().map(|image| LaunchImage { raw: is_raw(image), ..image.clone() }).collect();
        launch = Launch { command: Vec::new(), images };
    }
    let name = facts.former_name.as_deref().and_then(|name| name.parse().ok());
    let name = name.map_or_else(|| request.vm.to_string().parse(), Ok)?;
    let lacks = if launch.command.is_empty() { "start command, boot order" } else { "boot order" };
    notes.push(format!("its directory has no record, so its {lacks} and failover addresses are unknown"));
    if request.home.is_none() {
        notes.push(format!("its home site is called {UNKNOWN_HOME} until you pair it, or name it with --home CAP"));
    }
    Ok(ReplicaRecord {
        installation: None,
        settings: Vec::new(),
        standing: Standing::Current,
        epoch: facts.manifest.epoch,
        vm: VmSpec { id: request.vm, name, disks, adapters: Vec::new(), launch },
        home: request.home.clone().map_or_else(|| UNKNOWN_HOME.parse(), Ok)?,
        home_name: request.home.is_none().then(|| "Home".parse()).transpose()?,
        frequency: Frequency::FiveMinutes,
        recovery_points: facts.manifest.recovery_points,
        start: StartRecord::default(),
        points: PointsRecord { rewind_seconds: facts.journal_seconds, ..PointsRecord::default() },
        lineage: LineageRecord::default(),
        failover: None,
        extension: None,
    })
}

/// Sets the failover of `record` to the one that the import continues, if any.
fn choose_failover(
    record: &mut ReplicaRecord,
    request: &ImportRequest,
    facts: &FolderFacts,
    host: MemberId,
    now: UnixMillis,
) {
    let has_images = |failover: &FailoverRecord| facts.runs.iter().any(|run| run.id == failover.run);
    let is_defined = |failover: &FailoverRecord| facts.defined.is_some_and(|(run, _)| run == failover.run);
    // The other site has the VM back if its version descends from this failover, or from a later one of its own.
    let has_returned = |Failover { id, parent, .. }: &Failover| {
        let lineage = request.placed.as_ref().and_then(|(_, lineage)| *lineage);
        lineage == Some(*id) || (facts.standing == Standing::Local && lineage.is_some() && lineage != *parent)
    };
    let is_over = |failover: &mut FailoverRecord| match facts.standing {
        _ if is_defined(failover) => false,
        _ if has_returned(&failover.row) => true,
        Standing::Current => facts.defined.is_some(),
        Standing::Local => !has_images(failover),
        Standing::Moved | Standing::Ended | Standing::Unfinished => true,
    };
    if record.failover.take_if(is_over).is_some() {
        // With its fork, the replica would take that failover for a cancelled one, and return to an older point.
        record.points.fork = None;
        record.lineage.is_known = false;
        record.points.stays.retain(|stay| stay.next.is_some());
    }
    if let Some(failover) = &mut record.failover {
        // The site that the reversal was for is no longer paired, and the operator may choose another.
        if failover.row.state == FailoverState::Reversing {
            failover.row.state = FailoverState::Running;
        }
        return;
    }
    // Without a record of it, images from which a VM was started are the evidence of a failover.
    let is_evidence = |run: &&StoredInstance| match facts.defined {
        Some((defined, _)) => defined == run.id,
        None => record.installation.is_none() && facts.standing == Standing::Current && run.started_at.is_some(),
    };
    let Some(run) = facts.runs.iter().rfind(is_evidence) else { return };
    let base = run.base.and_then(|base| facts.manifest.point(base)).or(facts.manifest.newest());
    let Some(point) = base.map(|base| PointName { sequence: base.sequence, root: base.root }) else { return };
    let failover = Failover {
        id: run.id,
        parent: record.lineage.descends_from,
        kind: FailoverKind::Unplanned,
        point,
        host,
        order: None,
        state: FailoverState::Running,
        started_at: run.started_at.unwrap_or(now),
        loss: Loss::default(),
    };
    record.failover = Some(FailoverRecord {
        row: failover,
        run: run.id,
        run_point: Some(point),
        vm: None,
        excluded: Vec::new(),
        stays_off: false,
        // Nothing says why the VM was failed over. A suspect site can still get it back, at an operator's command here.
        is_home_suspect: true,
        is_leaving: false,
        divergence: None,
        taken_over: None,
        overwritten: None,
    });
}

/// Decides whether the VM can continue from the images of its run.
fn resumption(failover: &FailoverRecord, facts: &FolderFacts, newest: &PointEntry) -> Resumption {
    let is_in_run = |run: &StoredInstance, image: &LaunchImage| {
        let is_named = |name: &String| {
            ["qcow2", "raw"].iter().any(|format| *name == format!("{}.{format}", image.target))
                && image.path.ends_with(&format!("run-{}/images/{name}", run.id))
        };
        !is_disk_of_guest(image.target.as_str()) || run.images.iter().any(is_named)
    };
    // A snapshot, an added disk or a block copy puts the VM's later writes into other files.
    let is_complete = |run: &StoredInstance| {
        let has_base = run.base.is_none_or(|base| facts.manifest.point(base).is_some());
        let mut images = failover.vm.iter().flat_map(|vm| &vm.launch.images);
        has_base && !run.is_superseded && images.all(|image| is_in_run(run, image))
    };
    match facts.defined {
        Some((_, true)) => Resumption::Running,
        Some((_, false)) => Resumption::Images,
        None if facts.runs.iter().any(|run| run.id == failover.run && is_complete(run)) => Resumption::Images,
        None => {
            let forked = facts.record.iter().flatten().filter_map(|record| record.points.fork);
            let has_own_points = forked.into_iter().any(|fork| fork.run == Some(failover.run));
            let start = failover.run_point.and_then(|point| facts.manifest.point(point.sequence));
            let point = start.filter(|_| !has_own_points).unwrap_or(newest);
            Resumption::Point(point.sequence, point.taken_at)
        }
    }
}

/// Describes from what an imported failover continues.
pub fn describe_resumption(from: Resumption) -> String {
    match from {
        Resumption::Running => "it is failed over and still running, and is not restarted".to_owned(),
        Resumption::Images => "it is failed over, and continues from its disk images with its newest writes".to_owned(),
        Resumption::Point(number, taken_at) => format!(
            "it is failed over, but its disk images are not in this directory, or a snapshot or other disks have \
             superseded them; it continues from recovery point {number}, WITHOUT its writes after {}",
            Utc(taken_at)
        ),
    }
}

fn failover_notes(failover: &FailoverRecord, from: Resumption) -> Vec<String> {
    if failover.row.state.is_over() {
        return vec!["its failover was being cancelled, which is now finished; its writes become a branch".to_owned()];
    }
    let notes = [
        (failover.stays_off, "it had been stopped on purpose, and stays off until `landfall vm start`"),
        (failover.is_leaving, "a failback was about to hand it back, so check that its home site does not run it"),
    ];
    let notes = notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned());
    [describe_resumption(from)].into_iter().chain(notes).collect()
}

/// Makes sure that no start command from the folder runs, unless the operator trusts it (R14).
fn check_commands(record: &mut ReplicaRecord, request: &ImportRequest) -> Result<(), Refusal> {
    let name = record.vm.name.clone();
    let is_unknown = record.installation.is_none();
    let later = record.points.kept.iter_mut().map(|kept| &mut kept.vm);
    let later = later.chain(record.failover.as_mut().map(|failover| &mut failover.vm)).flatten();
    for spec in later.chain([&mut record.vm]) {
        let is_program = matches!(Starter::of(&spec.launch.command), Starter::Program(_));
        match &request.placed {
            Some((placed, _)) if is_unknown => spec.clone_from(placed),
            Some((placed, _)) if is_program => spec.launch.clone_from(&placed.launch),
            None if is_program && !request.is_trusted => {
                let message = format!("{name} is started by a command that is stored in its directory");
                return Err(Refusal::new(Class::Refused, codes::NOT_TRUSTED, message).field("trusted").remedy(
                    format!(
                        "that command would run as root; if nobody else could write to the storage, run `landfall \
                     storage import --trusted {}`",
                        request.vm
                    ),
                ));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Drops the marks of points that the folder lacks, and dates the points that the record does not.
fn match_points(points: &mut PointsRecord, manifest: &Manifest, now: UnixMillis, day_ms: u64) {
    let is_listed = |name: &PointName| manifest.point(name.sequence).is_some_and(|point| point.root == name.root);
    points.kept.retain(|kept| is_listed(&kept.point));
    points.labels.retain(|label| is_listed(&label.point));
    points.held.retain(|hold| is_listed(&hold.point));
    points.expiry.retain(|sequence, _| manifest.point(*sequence).is_some());
    // The lost site kept expired points until new ones came, and the new host's clock may be wrong.
    let tomorrow = UnixMillis(now.0.saturating_add(day_ms));
    points.expiry.values_mut().for_each(|until| *until = tomorrow.max(*until));
    points.labels.iter_mut().for_each(|label| label.until = tomorrow.max(label.until));
    // A hold blocks `vm disable`, so a folder cannot ask for a longer one than a warning places.
    let latest = UnixMillis(now.0.saturating_add(HOLD_DAYS * day_ms));
    for hold in &mut points.held {
        hold.until = hold.until.max(tomorrow).min(latest);
        hold.arrived_at = hold.arrived_at.min(now);
    }
    let mut previous = UnixMillis(0);
    let date = |point: &PointEntry| {
        let name = PointName { sequence: point.sequence, root: point.root };
        let recorded = points.dates.iter().find(|(dated, _)| *dated == name).map(|(_, at)| *at);
        // A sender can lie about its time, but a point did not arrive before its predecessor.
        previous = recorded.unwrap_or(point.taken_at.min(now).max(previous));
        (name, previous)
    };
    points.dates = manifest.points.iter().map(date).collect();
}

/// Drops the least useful history until `import` fits into a log entry.
fn shrink_to_fit(import: &mut FolderImport, notes: &mut Vec<String>) {
    let fits = |import: &FolderImport| {
        codec::encode(import).is_ok_and(|encoded| encoded.len() + ENVELOPE_BYTES <= PROPOSAL_BYTES)
    };
    if fits(import) {
        return;
    }
    notes.push("its record is too large to import in full, so old points start with the present settings".to_owned());
    while !fits(import) {
        let points = &mut import.record.points;
        if points.kept.iter_mut().find_map(|kept| kept.vm.take()).is_some() {
            continue;
        }
        // An empty row says that the disks of its points can no longer be identified.
        let Some(oldest) = points.disks.values_mut().find(|disks| !disks.is_empty()) else { return };
        oldest.clear();
    }
}

#[cfg(test)]
#[path = "folder_import_tests.rs"]
mod tests;
