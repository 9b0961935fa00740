//! Helpers that keep a run of thousands of VMs within the limits on message size, log entry size and time.

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmName;
use landfall_proto::model::{Progress, RunChoices, RunVm, SiteChange, SiteRun};
use landfall_store::state::with_force;

use crate::node::Node;
use crate::node::network::answers::count_fitting;

/// Returns `base` plus `per_vm` for each row beyond `SiteRun::VMS_PER_MESSAGE`.
pub(in crate::site) fn scale_duration(base: Duration, per_vm: Duration, rows: usize) -> Duration {
    base + per_vm * rows.saturating_sub(SiteRun::VMS_PER_MESSAGE) as u32
}

/// Copies `run` for a request. A large run loses its VM names and most progress fields, which the other site ignores.
pub(in crate::site) fn compact_run(run: &SiteRun) -> Box<SiteRun> {
    let mut run = Box::new(run.clone());
    if let Some(name) = "-".parse::<VmName>().ok().filter(|_| run.vms.len() > SiteRun::VMS_PER_MESSAGE) {
        for RunVm { name: vm_name, progress, .. } in &mut run.vms {
            *vm_name = name.clone();
            *progress = Progress { step: progress.step, point: progress.point, ..Progress::default() };
        }
    }
    run
}

/// Commits a new run, splitting a large run across several log entries.
pub(in crate::site) async fn commit_run(node: &Node, run: SiteRun, choices: &RunChoices) -> Result<(), Refusal> {
    let (choices, total) = (with_force(&run, choices.clone()), run.vms.len());
    let change = |part: SiteRun, offset: usize| SiteChange::BeginWith {
        run: Box::new(part),
        offset: offset as u32,
        total: total as u32,
        choices: choices.clone(),
    };
    if total <= SiteRun::VMS_PER_MESSAGE {
        return node.proposer.commit_change(change(run, 0)).await;
    }
    let mut run = run.bounded();
    let rows = std::mem::take(&mut run.vms);
    let mut offset = 0;
    while offset < total {
        let part = SiteRun { vms: rows[offset..][..count_fitting(&rows[offset..]).max(1)].to_vec(), ..run.clone() };
        let count = part.vms.len();
        node.proposer.commit_change(change(part, offset)).await?;
        offset += count;
    }
    Ok(())
}
