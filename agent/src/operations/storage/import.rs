//! Implements `storage import`: chooses the newest copy of each VM in the site's storage, and has its host import it.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_api::shapes::storage::{ImportOutcome, ImportedVm, StorageImport, StorageImported};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::replica_record::{FoundFolder, ImportRequest, ImportStep};
use landfall_proto::selftest::is_selftest;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::UNKNOWN_HOME;
use uuid::Uuid;

use crate::codes;
use crate::decide::replica_host::folder_origin::{newest_copy, stale_reason};
use crate::decide::vms::health_rules::known_age_ms;
use crate::decide::vms::selection::{Candidate, select};
use crate::node::{Node, quorum::confirm};
use crate::replica_host::imports::{FolderSurvey, amend, import_on, survey};
use crate::vms::census::member_name;

/// How long a host may take to list one page of folders, which reads two small files of each.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// Imports the requested VMs, or all that are not stale. A folder that fails does not stop the others.
pub(crate) async fn import(node: &Node, request: StorageImport) -> Result<StorageImported, Refusal> {
    confirm::catch_up(node).await?;
    let state = node.state();
    let hosts = state.cluster.members.values().filter(|member| !member.witness);
    let mut found = survey(node, hosts, VmId(Uuid::nil())..=VmId(Uuid::max()), LIST_TIMEOUT).await;
    found.copies.retain(|vm, _| !is_selftest(*vm));
    let named =
        request.vms.iter().map(|vm| resolve(&state, &vm.parse()?, &found)).collect::<Result<BTreeSet<_>, _>>()?;
    let (mut result, mut settings) = (StorageImported::default(), BTreeSet::new());
    for (vm, copies) in found.copies.iter().filter(|(vm, _)| named.is_empty() || named.contains(vm)) {
        let Some((host, folder)) = newest_copy(copies) else { continue };
        let mut row = describe(node, &state, *host, folder);
        row.notes.extend(copies.iter().filter_map(|(host, copy)| {
            let why = copy.newest.as_ref().err().filter(|_| folder.newest.is_ok())?;
            Some(format!("its copy on {} may be newer, but cannot be read: {why}", member_name(&state, *host)))
        }));
        match import_copy(node, &request, (*host, folder), named.contains(vm), &mut row).await {
            Ok(lost_settings) => settings.extend(lost_settings),
            Err(why) => (row.outcome, row.error) = (ImportOutcome::Failed, Some(why.into())),
        }
        result.vms.push(row);
    }
    confirm::catch_up(node).await?;
    result.dry_run = request.dry_run;
    result.vms.sort_by(|left, right| (&left.name, left.uuid).cmp(&(&right.name, right.uuid)));
    result.warnings = found.gaps.iter().map(|gap| format!("{gap}; it may have other VMs, or newer copies")).collect();
    add_site_advice(&node.state(), &request, settings, &mut result);
    Ok(result)
}

fn resolve(state: &State, vm: &VmSelector, found: &FolderSurvey) -> Result<VmId, Refusal> {
    let folders = found.copies.values().flatten().map(|(_, folder)| folder);
    let candidates = folders.map(|folder| Candidate {
        id: folder.vm,
        name: folder.name.as_ref().map_or("", |name| name.as_str()),
        site: folder.home.as_ref(),
    });
    select(state, vm, &Vec::from_iter(candidates), None, |id| id.to_string()).map_err(|why| match why.class {
        Class::NotFound => {
            let gaps: String = found.gaps.iter().map(|gap| format!("; {gap}")).collect();
            Refusal::new(Class::NotFound, codes::NOT_FOUND, format!("the site's storage has no replica of {vm}{gaps}"))
                .field("vm")
                .remedy("mount the storage, and run `landfall storage import --dry-run` to see what it contains")
        }
        _ => why,
    })
}

fn describe(node: &Node, state: &State, host: MemberId, folder: &FoundFolder) -> ImportedVm {
    let mut row = ImportedVm::new(folder.vm, member_name(state, host), (&folder.path).into(), ImportOutcome::Imported);
    row.name = folder.name.as_ref().map(ToString::to_string);
    row.home = folder.home.clone().filter(|home| home.as_str() != UNKNOWN_HOME);
    if let Ok((point, taken_at)) = folder.newest {
        row.point = Some(point);
        row.taken_at = Some(taken_at.into());
        row.age_seconds = known_age_ms(taken_at, node.outside.clock.wall()).map(|age| age / 1000);
    }
    row
}

/// Imports the `folder` on `host` if that is due, and completes its `row`. Returns the settings of the lost site.
async fn import_copy(
    node: &Node,
    request: &StorageImport,
    (host, folder): (MemberId, &FoundFolder),
    is_named: bool,
    row: &mut ImportedVm,
) -> Result<Vec<String>, Refusal> {
    let (state, vm) = (node.state(), folder.vm);
    let is_being_filled = state.vm(vm).replica().is_some() && folder.newest.is_err();
    if state.vm(vm).is_live() || is_being_filled || state.vm(vm).primary().is_some() || state.vm(vm).is_detached() {
        row.outcome = ImportOutcome::Present;
        return amend_earlier_import(node, &state, request, row).await.map(|()| Vec::new());
    }
    if let Some(why) = stale_reason(folder.standing) {
        row.notes.push(why.to_owned());
        if !is_named {
            row.outcome = ImportOutcome::Stale;
            return Ok(Vec::new());
        }
    }
    let StorageImport { trusted: is_trusted, dry_run, .. } = *request;
    let (storage, home) = (folder.storage.clone(), request.home.clone());
    let report = import_on(node, host, ImportRequest { vm, storage, home, placed: None, is_trusted, dry_run }).await?;
    row.home = row.home.take().or_else(|| request.home.clone());
    row.failed_over = report.is_failed_over;
    row.notes.extend(report.notes);
    Ok(report.settings)
}

/// Applies `--trusted` and `--home` to a VM that was imported without them.
async fn amend_earlier_import(
    node: &Node,
    state: &State,
    request: &StorageImport,
    row: &mut ImportedVm,
) -> Result<(), Refusal> {
    let Some((import, replica)) = state.vm(row.uuid).imported().zip(state.vm(row.uuid).replica()) else {
        return Ok(());
    };
    let trust = (request.trusted && !import.is_trusted)
        .then(|| (ImportStep::Trust, "its imported definition becomes trusted".to_owned()));
    let home = request.home.clone().filter(|_| replica.primary.as_str() == UNKNOWN_HOME);
    let home = home.map(|home| (ImportStep::Home(home.clone()), format!("{home} becomes its home site")));
    for (step, note) in trust.into_iter().chain(home) {
        if !request.dry_run {
            amend(node, row.uuid, step).await?;
        }
        row.notes.push(note);
    }
    Ok(())
}

/// Adds the `settings` of the lost site that this one lacks, and the home sites that are not paired.
fn add_site_advice(
    state: &State,
    request: &StorageImport,
    mut settings: BTreeSet<String>,
    result: &mut StorageImported,
) {
    if settings.remove("trusted=true") && !request.trusted {
        result.warnings.push(
            "the lost site trusted the VMs' definitions; if a failover refuses one, repeat this command with --trusted"
                .to_owned(),
        );
    }
    let is_set = |setting: &String| {
        setting
            .split_once('=')
            .is_some_and(|(key, value)| state.settings_values().get(key).is_some_and(|own| own == value))
    };
    result.settings = settings.into_iter().filter(|setting| !is_set(setting)).collect();
    let homes = result.vms.iter().filter(|vm| vm.outcome == ImportOutcome::Imported).map(|vm| vm.home.as_ref());
    let unpaired = homes.filter(|home| home.is_none_or(|home| !state.peers.contains(home)));
    let unpaired: BTreeSet<&str> = unpaired.map(|home| home.map_or(UNKNOWN_HOME, |home| home.as_str())).collect();
    result.unpaired = unpaired.into_iter().map(str::to_owned).collect();
}
