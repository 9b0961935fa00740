//! Classifies a failed `virsh` call by querying the VM's state afterwards.
//!
//! The libvirt daemon translates its error messages, so they cannot be matched reliably. Text that `virsh` prints
//! itself, such as state names, is always English, and so are the errors of the QEMU guest agent.

use std::collections::BTreeSet;

use landfall_proto::id::VmId;
use roxmltree::Document;

use super::phrases::Phrase;
use super::virsh::{ASK, Failure, Trouble, Virsh};
use crate::libvirt::domain::AGENT_CHANNEL;
use crate::libvirt::host::output_field;
use crate::xml::child;

/// Fills in the cause of an unclassified `failure`, if `commands` name exactly one VM.
pub(in crate::libvirt) async fn diagnose(virsh: &Virsh, commands: &[&[&str]], failure: Failure) -> Failure {
    let words = commands.concat();
    let vms: BTreeSet<VmId> = words.iter().filter_map(|word| word.parse().ok()).collect();
    let (Some(vm), 1, Trouble::Other) = (vms.first(), vms.len(), failure.trouble) else { return failure };
    let trouble = classify(virsh, &vm.to_string(), &words, &failure.said)
        .await
        .unwrap_or_else(|query_failure| query_failure.trouble);
    Failure { trouble, ..failure }
}

/// Runs `queries` and returns their outputs. Fails if any query fails.
async fn query_all<const N: usize>(virsh: &Virsh, queries: [&[&str]; N]) -> Result<[String; N], Failure> {
    match virsh.each_undiagnosed(ASK, &queries).await? {
        (_, Some(failure)) => Err(failure),
        (mut answers, None) => Ok(std::array::from_fn(|_| answers.remove(0))),
    }
}

/// Returns `NoDomain` or `NotRunning` if the VM is missing or off, and `None` if it is running.
async fn classify_inactive(virsh: &Virsh, id: &str) -> Result<Option<Trouble>, Failure> {
    let [running, all] = query_all(virsh, [&["list", "--uuid"], &["list", "--all", "--uuid"]]).await?;
    Ok(match (all.contains(id), running.contains(id)) {
        (false, _) => Some(Trouble::NoDomain),
        (true, false) => Some(Trouble::NotRunning),
        (true, true) => None,
    })
}

async fn classify(virsh: &Virsh, id: &str, words: &[&str], message: &str) -> Result<Trouble, Failure> {
    if let Some(trouble) = classify_inactive(virsh, id).await? {
        return Ok(trouble);
    }
    match classify_running(virsh, id, words, message).await {
        // The VM may have stopped since the first check.
        Err(failure) if failure.trouble == Trouble::Other => classify_inactive(virsh, id).await?.ok_or(failure),
        result => result,
    }
}

async fn classify_running(virsh: &Virsh, id: &str, words: &[&str], message: &str) -> Result<Trouble, Failure> {
    let has = |word: &str| words.contains(&word);
    if has("domfsfreeze") || has("domfsthaw") {
        let [xml] = query_all(virsh, [&["dumpxml", id]]).await?;
        return Ok(match is_agent_connected(&xml) {
            false => Trouble::GuestAgentAbsent,
            true if Phrase::GuestCommandDisabled.is_in(message) => Trouble::GuestAgentRefuses,
            true => Trouble::NoGuestAgent,
        });
    }
    if has("backup-dumpxml") {
        let [job] = query_all(virsh, [&["domjobinfo", id]]).await?;
        return Ok(if output_field(&job, "Operation:") == Some("Backup") { Trouble::Other } else { Trouble::NoJob });
    }
    // Check for a busy domain first, because `domjobinfo` would wait for the same lock.
    let [control, xml] = query_all(virsh, [&["domcontrol", id], &["dumpxml", id]]).await?;
    if control.trim() != "ok" {
        return Ok(Trouble::Busy);
    }
    let [job] = query_all(virsh, [&["domjobinfo", id]]).await?;
    Ok(match output_field(&job, "Job type:") == Some("None") {
        false => Trouble::Busy,
        true if has("domjobabort") => Trouble::NoJob,
        true if (has("backup-begin") || has("--redefine-validate")) && has_block_job(virsh, id, &xml).await? => {
            Trouble::Busy
        }
        true if has("--redefine-validate") => Trouble::TrackingLost,
        true => Trouble::Other,
    })
}

pub(in crate::libvirt) fn is_agent_connected(xml: &str) -> bool {
    Document::parse(xml).is_ok_and(|document| {
        let mut targets = document.descendants().filter(|node| node.attribute("name") == Some(AGENT_CHANNEL));
        targets.any(|target| target.attribute("state") == Some("connected"))
    })
}

/// Returns true if a disk has an active block copy, commit or pull.
async fn has_block_job(virsh: &Virsh, id: &str, xml: &str) -> Result<bool, Failure> {
    let disks: Vec<String> = Document::parse(xml).map_or(Vec::new(), |document| {
        let disks = document.descendants().filter(|node| node.has_tag_name("disk"));
        disks.filter_map(|disk| child(disk, "target")?.attribute("dev").map(str::to_owned)).collect()
    });
    for disk in disks {
        let [job] = query_all(virsh, [&["blockjob", id, &disk, "--raw"]]).await?;
        if !job.trim().is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}
