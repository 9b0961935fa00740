//! A VM service's part in the admission of a VM (R19): what it is asked, and what its answer means.

use std::path::PathBuf;

use landfall_proto::id::VmId;
pub use landfall_proto::message::admission::{Demand, Freshness, Supply, Verdict};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use crate::instant::Note;
use crate::service::Terms;
use crate::{VmService, codes};

/// A VM that this host may have to start. It need not be registered: a second copy is not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Candidate {
    /// The program that starts it, and its arguments.
    pub command: Vec<String>,
    /// The terms of this site.
    pub terms: Terms,
    /// The folder of its replica on this host.
    pub folder: PathBuf,
    /// How new the verdict must be.
    pub freshness: Freshness,
    /// What is tried in place of the replica's newest point, for a VM that comes home without a replica.
    #[serde(default)]
    pub fetched: Option<FetchedDefinition>,
}

/// The definition that a VM has at the other site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchedDefinition {
    /// The image of its `machine` disk.
    pub machine: PathBuf,
    /// The root of that.
    pub root: landfall_proto::id::Root,
    /// All its disks.
    pub targets: Vec<String>,
}

impl Candidate {
    /// See the fields.
    pub fn new(command: Vec<String>, terms: Terms, folder: PathBuf, freshness: Freshness) -> Self {
        Self { command, terms, folder, freshness, fetched: None }
    }
}

/// The verdict of a service that knows only [`VmService::can_run`], whose yes may mean that it cannot tell.
pub(crate) async fn without_trial(
    service: &(impl VmService + ?Sized),
    vm: VmId,
    candidate: &Candidate,
) -> Result<Verdict, Refusal> {
    let mut verdict = Verdict::of_check(service.can_run_with(vm, &candidate.command, &candidate.terms).await)?;
    if verdict.obstacle.is_none() && candidate.freshness == Freshness::Now {
        verdict.notes.push(untried(vm, "the host's VM service does not support preflight checks on demand"));
    }
    Ok(verdict)
}

/// The note of a host that cannot try `vm`.
pub fn untried(vm: VmId, why: &str) -> Note {
    Note {
        vm,
        code: codes::NOT_TRIED.to_owned(),
        message: format!(
            "it is not known whether the VM would start, because this host could not run the preflight check ({why})"
        ),
        remedy: format!("fix that error, or run `landfall failover test {vm}` to test the VM yourself"),
    }
}

/// Why no running VM is stopped for the start that `verdict` is about.
pub fn refusal(verdict: &Verdict) -> Option<Refusal> {
    verdict.obstacle.clone().or_else(|| {
        let (first, others) = verdict.missing.split_first()?;
        let more = if others.is_empty() { String::new() } else { format!(" (and {} more missing)", others.len()) };
        let message =
            format!("{}{more}. Until this is fixed, only an unplanned failover can start the VM", first.message);
        Some(Refusal::new(Class::Refused, codes::MISSING_AT_REPLICA, message).field("vm").remedy(first.remedy.clone()))
    })
}

/// The notes of `verdict` as `vm show` and `doctor` have them on a quiet day.
pub fn forecast(verdict: &Verdict) -> Vec<Note> {
    let later =
        |note: &Note| Note { message: format!("after a failover to this host: {}", note.message), ..note.clone() };
    verdict.missing.iter().chain(&verdict.notes).map(later).collect()
}

/// Whether `note` says that a VM loses something that its guest may depend on.
pub fn is_loss(note: &Note) -> bool {
    const LOSSES: [&str; 8] = [
        codes::ADAPTER_UNCONNECTED,
        codes::CHANGE_LEFT_OUT,
        codes::CPU_FEATURES,
        codes::CPU_MODEL,
        codes::DEVICE_LEFT_OUT,
        codes::HUGE_PAGES,
        codes::TPM_LEFT_OUT,
        codes::UEFI_VARIABLES_LEFT_OUT,
    ];
    LOSSES.contains(&note.code.as_str())
}
