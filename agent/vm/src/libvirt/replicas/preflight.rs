//! The preflight check, which predicts whether a replica could fail over to this host. It derives the domain from the
//! newest recovery point and tries a paused start. Nothing is defined persistently.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::Manifest;
use landfall_replica::folder::layout::{Layout, MANIFEST};
use landfall_replica::image::ImageFormat;
use landfall_replica::image::durable::folder_of;
use tokio::time::Instant;
use uuid::Uuid;

use super::definition::tree::Element;
use super::definition::{self, Layer, Wanted};
use super::host::{Host, HostExtras};
use super::machine_disk::{self, Machine};
use super::preflight_domain::{self, Outcome, Preflight};
use super::role::Role;
use super::{Replicas, boot_disk, qemu_access, run_files, snapshots, uefi_variables};
use crate::admission::{self, Candidate, FetchedDefinition, Freshness, Verdict};
use crate::aside::blocking;
use crate::codes;
use crate::instant::Note;
use crate::launching::{self, Starter, is_disk_of_guest};
use crate::libvirt::daemon::virsh::sanitize_text;
use crate::service::{TRIAL_FAILED, VmRole};

/// How long a clean result is cached for an unchanged definition. The host can lose a bridge or secret meanwhile.
const CLEAN_RESULT_TTL: Duration = Duration::from_secs(120);

/// The length, in characters, above which libvirt's error messages are shortened.
const MAX_MESSAGE_CHARS: usize = 400;

/// How long a result with problems is cached. It is short, because the operator may be fixing them.
const PROBLEM_RESULT_TTL: Duration = Duration::from_secs(10);

/// The cached result of a VM's last preflight check.
#[derive(Clone, Debug)]
pub(super) struct CachedPreflight {
    /// The recovery point that was checked. Only its content affects the result, and not its path.
    newest: FetchedDefinition,
    candidate: Candidate,
    verdict: Verdict,
    expires_at: Instant,
}

impl Replicas {
    /// Implements [`VmService::admit`](crate::VmService::admit).
    pub(in crate::libvirt) async fn admit(&self, vm: VmId, candidate: &Candidate) -> Result<Verdict, Refusal> {
        if let Starter::Program(command) = Starter::of(&candidate.command) {
            return Verdict::of_check(Err(launching::needs_directory_error(command)));
        }
        let mut candidate = candidate.clone();
        // Before a failback, the VM's old domain is not retired yet, so use its current definition.
        if candidate.fetched.is_some()
            && let Some(old) = self.domains.find(vm).await?.filter(|old| old.role.is_none())
        {
            candidate.terms.retired = Some(old.xml);
        }
        let mut verdict = self.cached_preflight(vm, &candidate).await?;
        // A failover plan must mention the snapshots that a start from the replica would leave behind.
        if candidate.fetched.is_none() && candidate.freshness == Freshness::Now {
            let folder = self.folder.clone();
            let notes = blocking(move || Ok(snapshots::notes(&folder))).await?.into_iter();
            verdict.notes.extend(notes.filter(|note| note.vm == vm && note.code == codes::SNAPSHOTS_SET_ASIDE));
        }
        Ok(verdict)
    }

    pub(super) async fn cached_preflight(&self, vm: VmId, candidate: &Candidate) -> Result<Verdict, Refusal> {
        let folder = candidate.folder.clone();
        let newest_point = match candidate.fetched.clone() {
            Some(fetched) => Some(fetched),
            None => blocking(move || load_newest_point(&folder)).await?,
        };
        let Some(newest) = newest_point else {
            return Ok(Verdict::pending("the host has no recovery point that contains the VM's definition"));
        };
        self.preflights.lock().retain(|_, cached| Instant::now() < cached.expires_at);
        let is_same = |cached: &&CachedPreflight| {
            cached.newest.root == newest.root
                && cached.newest.targets == newest.targets
                && cached.candidate == *candidate
        };
        if let Some(cached) = self.preflights.lock().get(&vm).filter(is_same) {
            return Ok(cached.verdict.clone());
        }
        let verdict = self.run_preflight(vm, candidate, &newest).await?;
        let is_clean = admission::refusal(&verdict).is_none() && !verdict.notes.iter().any(depends_on_host_state);
        let expires_at = Instant::now() + if is_clean { CLEAN_RESULT_TTL } else { PROBLEM_RESULT_TTL };
        self.preflights.lock().remove(&vm);
        if verdict.pending.is_none() && candidate.freshness == Freshness::Recent {
            let cached = CachedPreflight { newest, candidate: candidate.clone(), verdict: verdict.clone(), expires_at };
            self.preflights.lock().insert(vm, cached);
        }
        Ok(verdict)
    }

    async fn run_preflight(
        &self,
        vm: VmId,
        candidate: &Candidate,
        newest: &FetchedDefinition,
    ) -> Result<Verdict, Refusal> {
        let image = newest.machine.clone();
        let targets = newest.targets.clone();
        let (wanted, machine) = blocking(move || {
            let machine = machine_disk::read(&image)?;
            Ok((
                Wanted { direct_io: run_files::has_direct_io(&image), ..placeholder_wanted(vm, &machine, &targets) },
                machine,
            ))
        })
        .await?;
        let (host, extras) = self.query_host(&machine, &candidate.terms, candidate.command_age).await?;
        let (derived, machine) =
            self.derive_on((host.clone(), extras.clone()), machine, &candidate.terms, wanted.clone()).await?;
        let domain = Element::domain(&derived.xml)?;
        let mut verdict = Verdict::default();
        verdict.demand = definition::memory_demand(&domain, self.default_page_kib);
        verdict.supply.huge_pages.clone_from(&host.offers.free_huge_pages);
        verdict.missing = derived.missing;
        verdict.notes = derived.notes.into_iter().chain(derived.untried).collect();
        verdict.obstacle = derived.obstacles.into_iter().next();
        if verdict.obstacle.is_some() {
            return Ok(verdict);
        }
        let preflight = self.prepare_preflight(&domain, (&host, extras), machine, candidate, wanted).await?;
        let blocked_dir = preflight.inaccessible_dir.clone();
        let remedy = if preflight.tpm.is_empty() { general_remedy(vm) } else { tpm_remedy(vm) };
        // The preflight start uses normal pages, so a shortage says nothing about a VM that uses huge pages.
        let counts_shortage = candidate.freshness == Freshness::Now && verdict.demand.page_kib.is_none();
        match self.preflight_starts.outcome(preflight, &host, candidate.freshness).await {
            Some(Outcome::Starts) => {}
            Some(Outcome::Fails(message)) => {
                let error = start_failed_error(&message, &remedy);
                verdict.obstacle = Some(qemu_access::with_access_remedy(error, blocked_dir.as_deref(), host.user));
            }
            Some(Outcome::Short(message)) if counts_shortage => {
                let remedy = "free up memory or disk space on this host, depending on the error";
                verdict.obstacle = Some(start_failed_error(&message, remedy));
            }
            Some(Outcome::Unanswered(why)) if candidate.freshness == Freshness::Now => {
                verdict.pending = Some(shorten_message(&why))
            }
            Some(Outcome::Short(why) | Outcome::Untried(why) | Outcome::Unanswered(why)) => {
                verdict.notes.push(admission::untried(vm, &shorten_message(&why)))
            }
            None => verdict.pending = Some("the check is still running".to_owned()),
        }
        Ok(verdict)
    }

    /// Prepares the preflight start for `domain`, which was derived for `wanted`.
    async fn prepare_preflight(
        &self,
        domain: &Element,
        (host, extras): (&Host, HostExtras),
        machine: Machine,
        candidate: &Candidate,
        wanted: Wanted,
    ) -> Result<Preflight, Refusal> {
        let vm = wanted.id;
        let folder = candidate.folder.with_file_name(preflight_domain::NAME);
        let disks: BTreeMap<_, _> =
            wanted.disks.into_keys().zip((0..).map(|number| preflight_domain::disk_layers(&folder, number))).collect();
        let wanted = Wanted {
            name: preflight_domain::NAME.to_owned(),
            id: preflight_domain::domain_id(),
            role: Role { part: VmRole::Test, ..wanted.role },
            disks: disks.clone(),
            variables: run_files::variables_path(&folder),
            files: Default::default(),
            ..wanted
        };
        let (test, machine) = self.derive_on((host.clone(), extras), machine, &candidate.terms, wanted).await?;
        // The preflight start does not pass through the replica's directory, to which QEMU is admitted when the VM
        // starts.
        let storage = folder_of(&folder).to_owned();
        let root = self.root.clone();
        let user = host.user;
        let (variables, tpm) = blocking(move || {
            Ok((if test.keeps_variables { uefi_variables::point_flash(&machine)? } else { None }, machine.tpm))
        })
        .await?;
        Ok(Preflight {
            xml: definition::preflight_domain::derive_domain(Element::domain(&test.xml)?, domain, host).to_string(),
            inaccessible_dir: blocking(move || Ok(qemu_access::inaccessible_dir(&root, &storage, user))).await?,
            variables,
            folder,
            disks,
            vm,
            tpm,
            root: self.root.clone(),
        })
    }
}

/// Returns true if `note` depends on host state that can change at any time, such as a network, firmware or a mount.
fn depends_on_host_state(note: &Note) -> bool {
    let is_curable_loss = admission::is_loss(note) && note.code != codes::CPU_FEATURES;
    is_curable_loss || [codes::DISK_STAYED, codes::NOT_TRIED].contains(&&*note.code)
}

/// Shortens a long libvirt message by removing its middle, because the cause comes last.
fn shorten_message(message: &str) -> String {
    match message.char_indices().nth_back(MAX_MESSAGE_CHARS / 2).filter(|_| message.chars().count() > MAX_MESSAGE_CHARS)
    {
        Some((end, _)) => format!(
            "{} ... {}",
            sanitize_text(message, MAX_MESSAGE_CHARS / 2),
            sanitize_text(&message[end..], MAX_MESSAGE_CHARS)
        ),
        None => sanitize_text(message, MAX_MESSAGE_CHARS),
    }
}

fn start_failed_error(message: &str, remedy: &str) -> Refusal {
    let message = shorten_message(message);
    Refusal::new(
        Class::Refused,
        TRIAL_FAILED,
        format!("the preflight check found that the VM does not start on this host: {message}"),
    )
    .field("vm")
    .remedy(remedy)
}

fn general_remedy(vm: VmId) -> String {
    format!("install the missing component on this host, or change the VM's definition with `virsh edit {vm}`")
}

/// Returns the remedy for a VM with TPM state. QEMU reports only a number if swtpm cannot open that state.
fn tpm_remedy(vm: VmId) -> String {
    format!(
        "if the error names the TPM, check that its secret, if any, has the same value at both sites, and that libtpms \
         on this host is not older than at the other site; otherwise {}",
        general_remedy(vm)
    )
}

/// Loads the newest point of the replica in `folder`, if it has a `machine` disk. Performs blocking I/O.
fn load_newest_point(folder: &Path) -> Result<Option<FetchedDefinition>, Refusal> {
    let layout = Layout::new(folder);
    let Some(manifest) = Manifest::load(&layout.path(MANIFEST))? else { return Ok(None) };
    let target = machine_disk::TARGET.parse()?;
    Ok(manifest.newest().and_then(|point| {
        let machine = point.disk(&target)?;
        let disks = point.disks.iter().map(|disk| disk.target.to_string()).collect();
        Some(FetchedDefinition { machine: layout.path(&machine.file), root: machine.root, targets: disks })
    }))
}

/// Describes the domain of a hypothetical failover. No files are created, so the paths are placeholders.
fn placeholder_wanted(vm: VmId, machine: &Machine, targets: &[String]) -> Wanted {
    let path = |name: &str| Path::new("/").join(name);
    let disks = targets.iter().filter(|target| is_disk_of_guest(target));
    let large_files =
        boot_disk::FILE_NAMES.into_iter().filter(|_| targets.iter().any(|target| target == boot_disk::TARGET));
    Wanted {
        name: vm.to_string(),
        id: vm,
        role: Role { part: VmRole::FailedOver, folder: String::new(), autostart: false },
        disks: disks.map(|name| (name.clone(), vec![Layer { path: path(name), format: ImageFormat::Qcow2 }])).collect(),
        direct_io: true,
        variables: path("variables"),
        files: machine
            .files
            .keys()
            .map(String::as_str)
            .chain(large_files)
            .map(|name| (name.to_owned(), path(name)))
            .collect(),
        seed: None,
        addresses: Default::default(),
        generation: Uuid::nil(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_cpu_features_warning_does_not_make_failover_readiness_check_rerun_sooner() {
        let note =
            |code: &str| Note { vm: Note::HOST, code: code.to_owned(), message: String::new(), remedy: String::new() };
        assert!(depends_on_host_state(&note(codes::ADAPTER_UNCONNECTED)));
        assert!(!depends_on_host_state(&note(codes::CPU_FEATURES)));
    }
}
