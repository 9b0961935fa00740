//! This host's share of `storage import`: lists its replica folders, and checks and imports one.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{MemberId, StorageName, VmId};
use landfall_proto::model::{Command, FailoverId, Proposal, SiteChange};
use landfall_proto::replica_record::{FoundFolder, FoundFolders, ImportReport, ImportRequest, ImportStep};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::Manifest;
use landfall_replica::folder::foreign::{StoredInstance, check_foreign_folder, stored_instances};
use landfall_replica::folder::instance::{has_failovers, images_of};
use landfall_replica::folder::journal::Journal;
use landfall_replica::folder::layout::MANIFEST;
use landfall_replica::folder::record::{read_former_name, read_record};
use landfall_store::State;
use landfall_vm::service::{VmReport, VmRole, VmState};

use super::Inventory;
use crate::codes;
use crate::decide::replica_host::folder_import::{FolderFacts, Surroundings, plan_import};
use crate::decide::replica_host::folder_origin::standing;
use crate::node::network::answers::count_fitting;
use crate::node::workers::blocking::blocking;
use crate::node::{quorum::confirm, vm_service::vm_locations};
use crate::replica_host::replicas::stored::list_folders;

/// The maximum age of the other hosts' VM lists. The VMs of a site are imported within seconds.
const MAX_REPORT_AGE: Duration = Duration::from_secs(2);

/// Returns the manifest of `vm` in `folder`. Fails unless it lists a point.
fn read_manifest(folder: &Path, vm: VmId) -> Result<Manifest, Refusal> {
    let manifest = Manifest::load(&folder.join(MANIFEST))?;
    manifest.filter(|manifest| manifest.vm == vm && manifest.newest().is_some()).ok_or_else(|| {
        Refusal::new(Class::Failed, codes::NO_POINT, format!("{} lists no recovery point of the VM", folder.display()))
    })
}

/// Returns the time that a rewind journal covers, rounded up to whole hours.
fn journal_seconds(journal: &Journal) -> Option<u64> {
    let span_ms = journal.segments.last()?.last.at.0.saturating_sub(journal.segments.first()?.first.at.0);
    Some((span_ms / 3_600_000 + 1) * 3_600)
}

fn summarize(state: &State, me: MemberId, storage: &StorageName, vm: VmId, folder: &Path) -> FoundFolder {
    let (record, manifest) = (read_record(folder, vm).ok().flatten(), read_manifest(folder, vm));
    let former_name = || read_former_name(folder)?.parse().ok();
    let newest = |manifest: &Manifest| manifest.newest().map(|point| (point.sequence, point.taken_at));
    FoundFolder {
        vm,
        name: record.as_ref().map(|record| record.vm.name.clone()).or_else(former_name),
        storage: storage.clone(),
        path: folder.to_string_lossy().into_owned(),
        installation: record.as_ref().and_then(|record| record.installation),
        home: record.as_ref().map(|record| record.home.clone()),
        standing: standing(state, me, vm, record.as_ref()),
        epoch: record.map(|record| record.epoch).or(manifest.as_ref().ok().map(|own| own.epoch)).unwrap_or_default(),
        newest: manifest.map(|manifest| newest(&manifest).unwrap_or_default()).map_err(|why| why.message),
        has_images: has_failovers(folder),
    }
}

/// Returns the run on whose images `vm` is defined on this host, and whether it is running. Fails if the VM uses other
/// disks, because the replica would block or stop it. Performs blocking I/O.
fn defined_instance(
    vm: &VmReport,
    folder: &Path,
    runs: &[StoredInstance],
) -> Result<Option<(FailoverId, bool)>, Refusal> {
    let canonical = |path: PathBuf| path.canonicalize().unwrap_or(path);
    let uses = |run: &&StoredInstance| {
        let images = canonical(images_of(folder, run.id));
        vm.images.iter().any(|image| canonical(image.path.clone()).starts_with(&images))
    };
    let (name, is_running) = (&vm.vm.name, vm.state == VmState::Running);
    let refuse = |message: String, remedy: String| {
        Err(Refusal::new(Class::Refused, codes::VM_EXISTS, message).field("vm").remedy(remedy))
    };
    match (vm.role, runs.iter().rfind(uses)) {
        (VmRole::Primary, _) => refuse(
            format!("{name} is an ordinary VM of this host, and needs no import"),
            format!("to protect it, pair a site and run `landfall vm enable {} --to SITE`", vm.vm.id),
        ),
        (VmRole::FailedOver, Some(run)) => Ok(Some((run.id, is_running))),
        (VmRole::FailedOver, None) if is_running => refuse(
            format!("{name} is running on this host from disks that are not in {}", folder.display()),
            format!("shut it down with `landfall vm stop {}`, copy those disks, and repeat the command", vm.vm.id),
        ),
        _ => Ok(None),
    }
}

impl Inventory {
    /// Lists this host's folders of the VMs in `range`, as many as fit into one message.
    pub(crate) async fn find_folders(&self, range: RangeInclusive<VmId>) -> Result<FoundFolders, Refusal> {
        let node = self.node.clone();
        blocking(move || {
            let (state, mut found) = (node.state(), FoundFolders::default());
            for location in &node.config.storage {
                let listed = list_folders(location).inspect_err(|why| found.unlisted.push(why.message.clone()));
                let folders = listed.into_iter().flatten().filter(|(vm, _)| range.contains(vm));
                found
                    .folders
                    .extend(folders.map(|(vm, folder)| summarize(&state, node.me, &location.name, vm, &folder)));
            }
            found.folders.sort_by_key(|folder| folder.vm);
            if let Some(next) = found.folders.get(count_fitting(&found.folders)).map(|folder| folder.vm) {
                // The folders of one VM stay on one page.
                found.folders.retain(|folder| folder.vm < next);
                found.has_more = true;
            }
            Ok(found)
        })
        .await
    }

    /// Checks a folder of this host and, unless this is a dry run, commits it as a replica. Writes nothing to the folder.
    pub(crate) async fn import_folder(&self, request: ImportRequest) -> Result<ImportReport, Refusal> {
        let (node, vm) = (&self.node, request.vm);
        confirm::catch_up(node).await?;
        let facts = self.inspect_folder(vm, &request.storage).await?;
        if facts.defined.is_none_or(|(_, is_running)| !is_running) {
            vm_locations::refuse_running_elsewhere(node, vm, MAX_REPORT_AGE).await?;
        }
        let (now, next_instance) = (node.retention_clock.after(0), FailoverId(node.outside.random.u128()));
        let surroundings = Surroundings { host: node.me, now, day_ms: node.config.testing.day_ms(), next_instance };
        let (import, notes) = plan_import(&request, &facts, surroundings)?;
        let (name, home) = (import.record.vm.name.clone(), import.record.home.clone());
        let is_failed_over = import.record.failover.as_ref().is_some_and(|open| !open.row.state.is_over());
        let report = ImportReport { is_failed_over, notes, settings: import.record.settings.clone() };
        let command = Command::Site(Box::new(SiteChange::Import(vm, ImportStep::Import(Box::new(import)))));
        if request.dry_run {
            let mut state = State::clone(&node.state());
            let proposal = Proposal { request: None, at: now, term: state.term(), command };
            return state.apply(state.applied, &proposal).map(|_| report);
        }
        node.proposer.commit(command).await?;
        // A store that was opened meanwhile has not claimed the folder.
        if self.stores.locations.is_former(vm) {
            self.stores.close(vm).await;
        }
        let notes: String = report.notes.iter().map(|note| format!("; {note}")).collect();
        let message = format!("the replica of {name} from {home} was imported from this host's storage{notes}");
        node.events.record(Happening::info("replica_imported", message).vm(vm).node(&node.name));
        Ok(report)
    }

    async fn inspect_folder(&self, vm: VmId, storage: &StorageName) -> Result<FolderFacts, Refusal> {
        let (state, me, folder) = (self.node.state(), self.node.me, self.stores.locations.folder_in(storage, vm)?);
        if state.vm(vm).is_live() {
            let refusal =
                Refusal::new(Class::Refused, codes::ALREADY_HERE, "this site already has a replica of the VM");
            return Err(refusal.remedy(format!("run `landfall vm show {vm}` to see it; an import never replaces it")));
        }
        let reports = self.node.vms.service()?.list_vm(vm).await?;
        // This agent has the folder locked while `point list` or the like has it open.
        let inspection = self.stores.while_closed(vm, move || {
            check_foreign_folder(&folder)?;
            let (manifest, record, runs) =
                (read_manifest(&folder, vm)?, read_record(&folder, vm), stored_instances(&folder)?);
            let defined = reports.first().map(|report| defined_instance(report, &folder, &runs)).transpose()?.flatten();
            let standing = standing(&state, me, vm, record.as_ref().ok().and_then(Option::as_ref));
            let (former_name, journal_seconds) = (read_former_name(&folder), journal_seconds(&Journal::of(&folder)?));
            Ok(FolderFacts { manifest, record, standing, former_name, journal_seconds, runs, defined })
        });
        inspection.await
    }
}
