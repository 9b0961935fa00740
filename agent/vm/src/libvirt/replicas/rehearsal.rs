//! The preflight check, which predicts whether a replica could fail over to this host. It derives the domain from the
//! newest recovery point and tries a paused start. Nothing is defined persistently.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::id::{Root, VmId};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::Manifest;
use landfall_replica::folder::layout::{Layout, MANIFEST};
use landfall_replica::image::ImageFormat;
use tokio::time::Instant;
use uuid::Uuid;

use super::definition::tree::Element;
use super::definition::{self, Layer, Wanted};
use super::host::Host;
use super::machine_disk::{self, Machine, is_disk_of_guest};
use super::role::Role;
use super::trial::{self, Outcome, Trial};
use super::{Replicas, boot_disk, launching, run_files, snapshots};
use crate::admission::{self, Candidate, Freshness, Verdict};
use crate::aside::blocking;
use crate::codes;
use crate::instant::Note;
use crate::launching::Starter;
use crate::libvirt::daemon::virsh::printable;
use crate::service::{TRIAL_FAILED, Terms, VmRole};

/// How long a clean result is cached for an unchanged definition. The host can lose a bridge or secret meanwhile.
const GOOD_FOR: Duration = Duration::from_secs(120);

/// The length, in characters, above which libvirt's error messages are shortened.
const SAID_MAX: usize = 400;

/// How long a result with problems is cached. It is short, because the operator may be fixing them.
const BAD_FOR: Duration = Duration::from_secs(10);

/// The cached result of a VM's last preflight check.
#[derive(Clone, Debug)]
pub(super) struct Rehearsed {
    newest: Content,
    candidate: Candidate,
    verdict: Verdict,
    until: Instant,
}

/// The properties of a recovery point that affect the preflight result.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Content {
    machine: Root,
    targets: Vec<String>,
}

/// The parts of a replica's newest recovery point that the check needs.
struct Newest {
    /// The image of the point's `machine` disk.
    machine: PathBuf,
    content: Content,
}

impl Replicas {
    /// Fails if a registered replica cannot run here with everything it needs. Used by older agents. Afterwards,
    /// [`Replicas::notes`] reports what a failover would change.
    pub async fn can_run(&self, vm: VmId, command: &[String], terms: &Terms) -> Result<(), Refusal> {
        if let Starter::Program(command) = Starter::of(command) {
            return Err(launching::needs_folders(command));
        }
        let Some(folder) = self.folder_of_replica(vm).await? else { return Ok(()) };
        let verdict =
            self.rehearse(vm, &Candidate::new(command.to_vec(), terms.clone(), folder, Freshness::Recent)).await?;
        self.set_notes(vm, admission::forecast(&verdict)).await?;
        admission::refusal(&verdict).map_or(Ok(()), Err)
    }

    /// Implements [`VmService::admit`](crate::VmService::admit).
    pub(in crate::libvirt) async fn admit(&self, vm: VmId, candidate: &Candidate) -> Result<Verdict, Refusal> {
        if let Starter::Program(command) = Starter::of(&candidate.command) {
            return Verdict::of_check(Err(launching::needs_folders(command)));
        }
        // Current agents report the notes themselves, so notes saved for an older agent would go stale.
        if self.notes_file(vm).exists() && self.folder_of_replica(vm).await?.is_some() {
            self.set_notes(vm, Vec::new()).await?;
        }
        let mut candidate = candidate.clone();
        // Before a failback, the VM's old domain is not retired yet, so use its current definition.
        if candidate.fetched.is_some()
            && let Some(old) = self.domains.find(vm).await?.filter(|old| old.role.is_none())
        {
            candidate.terms.retired = Some(old.xml);
        }
        let mut verdict = self.rehearse(vm, &candidate).await?;
        // A failover plan must mention the snapshots that a start from the replica would leave behind.
        if candidate.fetched.is_none() && candidate.freshness == Freshness::Now {
            let folder = self.folder.clone();
            let notes = blocking(move || Ok(snapshots::notes(&folder))).await?.into_iter();
            verdict.notes.extend(notes.filter(|note| note.vm == vm && note.code == codes::SNAPSHOTS_SET_ASIDE));
        }
        Ok(verdict)
    }

    async fn folder_of_replica(&self, vm: VmId) -> Result<Option<PathBuf>, Refusal> {
        let role = self.domains.find(vm).await?.and_then(|found| found.role);
        Ok(role.filter(|role| role.part == VmRole::Replica).map(|role| role.folder.into()))
    }

    async fn rehearse(&self, vm: VmId, candidate: &Candidate) -> Result<Verdict, Refusal> {
        let folder = candidate.folder.clone();
        let found = match candidate.fetched.clone() {
            Some(admission::FetchedDefinition { machine, root, targets }) => {
                Some(Newest { machine, content: Content { machine: root, targets } })
            }
            None => blocking(move || newest(&folder)).await?,
        };
        let Some(newest) = found else {
            return Ok(Verdict::pending("the host has no recovery point that contains the VM's definition"));
        };
        self.rehearsed().retain(|_, known| Instant::now() < known.until);
        let is_same = |known: &&Rehearsed| known.newest == newest.content && known.candidate == *candidate;
        if let Some(known) = self.rehearsed().get(&vm).filter(is_same) {
            return Ok(known.verdict.clone());
        }
        let verdict = self.judge(vm, candidate, &newest).await?;
        // These notes change as soon as the host gains a network or firmware, or loses a mount.
        let awaits_remedy =
            |note: &Note| admission::is_loss(note) || [codes::DISK_STAYED, codes::NOT_TRIED].contains(&&*note.code);
        let is_good = admission::refusal(&verdict).is_none() && !verdict.notes.iter().any(awaits_remedy);
        let until = Instant::now() + if is_good { GOOD_FOR } else { BAD_FOR };
        self.rehearsed().remove(&vm);
        if verdict.pending.is_none() && candidate.freshness == Freshness::Recent {
            let known =
                Rehearsed { newest: newest.content, candidate: candidate.clone(), verdict: verdict.clone(), until };
            self.rehearsed().insert(vm, known);
        }
        Ok(verdict)
    }

    async fn judge(&self, vm: VmId, candidate: &Candidate, newest: &Newest) -> Result<Verdict, Refusal> {
        let image = newest.machine.clone();
        let targets = newest.content.targets.clone();
        let (wanted, machine) = blocking(move || {
            let machine = machine_disk::read(&image)?;
            Ok((Wanted { direct_io: run_files::has_direct_io(&image), ..wanted(vm, &machine, &targets) }, machine))
        })
        .await?;
        let host = self.host_for(&machine, &candidate.terms).await?;
        let (derived, machine) = self.derive_on(host.clone(), machine, &candidate.terms, wanted.clone()).await?;
        let domain = Element::domain(&derived.xml)?;
        let mut verdict = Verdict::default();
        verdict.demand = definition::demand(&domain);
        verdict.supply.huge_pages.clone_from(&host.offers.free_huge_pages);
        verdict.missing = derived.missing;
        verdict.notes = derived.notes;
        verdict.obstacle = derived.obstacles.into_iter().next();
        if verdict.obstacle.is_some() {
            return Ok(verdict);
        }
        let trial = self.trial_of(&domain, &host, machine, candidate, wanted).await?;
        let remedy = trial.closed.as_ref().map(|folder| run_files::how_to_open(folder, host.user));
        // The trial start uses normal pages, so a shortage says nothing about a VM that uses huge pages.
        let counts_shortage = candidate.freshness == Freshness::Now && verdict.demand.page_kib.is_none();
        match self.trials.outcome(trial, &host, candidate.freshness).await {
            Some(Outcome::Starts) => {}
            Some(Outcome::Fails(said)) => verdict.obstacle = Some(does_not_start(vm, &said, remedy)),
            Some(Outcome::Short(said)) if counts_shortage => {
                let remedy = "free up memory or disk space on this host, depending on the error".to_owned();
                verdict.obstacle = Some(does_not_start(vm, &said, Some(remedy)));
            }
            Some(Outcome::Unanswered(why)) if candidate.freshness == Freshness::Now => {
                verdict.pending = Some(shortened(&why))
            }
            Some(Outcome::Short(why) | Outcome::Untried(why) | Outcome::Unanswered(why)) => {
                verdict.notes.push(admission::untried(vm, &shortened(&why)))
            }
            None => verdict.pending = Some("the check is still running".to_owned()),
        }
        Ok(verdict)
    }

    /// Prepares the trial start for `domain`, which was derived for `wanted`.
    async fn trial_of(
        &self,
        domain: &Element,
        host: &Host,
        machine: Machine,
        candidate: &Candidate,
        wanted: Wanted,
    ) -> Result<Trial, Refusal> {
        let folder = candidate.folder.with_file_name(trial::NAME);
        let disks: BTreeMap<_, _> =
            wanted.disks.into_keys().zip((0..).map(|number| trial::disk(&folder, number))).collect();
        let wanted = Wanted {
            name: trial::NAME.to_owned(),
            id: trial::id(),
            role: Role { part: VmRole::Test, ..wanted.role },
            disks: disks.clone(),
            variables: run_files::variables(&folder),
            files: Default::default(),
            ..wanted
        };
        let (test, machine) = self.derive_on(host.clone(), machine, &candidate.terms, wanted).await?;
        let replica = candidate.folder.clone();
        let user = host.user;
        Ok(Trial {
            xml: definition::trial::trial(Element::domain(&test.xml)?, domain, host).to_string(),
            closed: blocking(move || Ok(run_files::closed_folder(&replica, user))).await?,
            variables: machine.variables.filter(|_| test.keeps_variables),
            folder,
            disks,
        })
    }
}

/// Shortens a long libvirt message by removing its middle, because the cause comes last.
fn shortened(said: &str) -> String {
    match said.char_indices().nth_back(SAID_MAX / 2).filter(|_| said.chars().count() > SAID_MAX) {
        Some((end, _)) => format!("{} ... {}", printable(said, SAID_MAX / 2), printable(&said[end..], SAID_MAX)),
        None => printable(said, SAID_MAX),
    }
}

fn does_not_start(vm: VmId, said: &str, remedy: Option<String>) -> Refusal {
    let said = shortened(said);
    Refusal::new(
        Class::Refused,
        TRIAL_FAILED,
        format!("the preflight check found that the VM does not start on this host: {said}"),
    )
    .field("vm")
    .remedy(remedy.unwrap_or_else(|| {
        format!("install the missing component on this host, or change the VM's definition with `virsh edit {vm}`")
    }))
}

/// Loads the newest point of the replica in `folder`, if it has a `machine` disk. Performs blocking I/O.
fn newest(folder: &Path) -> Result<Option<Newest>, Refusal> {
    let layout = Layout::new(folder);
    let Some(manifest) = Manifest::load(&layout.path(MANIFEST))? else { return Ok(None) };
    let target = machine_disk::TARGET.parse()?;
    Ok(manifest.newest().and_then(|point| {
        let machine = point.disk(&target)?;
        let disks = point.disks.iter().map(|disk| disk.target.to_string()).collect();
        Some(Newest { machine: layout.path(&machine.file), content: Content { machine: machine.root, targets: disks } })
    }))
}

/// Builds the `Wanted` of a hypothetical failover. No files are created, so the paths are placeholders.
fn wanted(vm: VmId, machine: &Machine, targets: &[String]) -> Wanted {
    let path = |name: &str| Path::new("/").join(name);
    let disks = targets.iter().filter(|target| is_disk_of_guest(target));
    let large = boot_disk::NAMES.into_iter().filter(|_| targets.iter().any(|target| target == boot_disk::TARGET));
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
            .chain(large)
            .map(|name| (name.to_owned(), path(name)))
            .collect(),
        seed: None,
        addresses: Default::default(),
        generation: Uuid::nil(),
    }
}
