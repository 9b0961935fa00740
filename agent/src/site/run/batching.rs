//! Helpers that keep a run of thousands of VMs within the limits on message size, log entry size and time.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use landfall_proto::id::VmName;
use landfall_proto::internal::RunChoices;
use landfall_proto::level::Form;
use landfall_proto::model::{Progress, RunVm, SiteChange, SiteRun};
use landfall_proto::{Refusal, feature};
use landfall_store::internal::with_force;

use crate::node::Node;
use crate::node::answers::fits;
use crate::site::commit;

/// Maximum number of VMs processed concurrently. With more, requests would time out while queued.
pub(in crate::site) const AT_A_TIME: usize = 64;

/// Runs `futures` with bounded concurrency, and returns their results in order.
pub(in crate::site) async fn in_turns<F: Future>(work: Vec<F>) -> Vec<F::Output> {
    stream::iter(work).buffered(AT_A_TIME).collect().await
}

/// Returns `base` plus `per_vm` for each row beyond `SiteRun::VMS_MAX`.
pub(in crate::site) fn scaled(base: Duration, each: Duration, rows: usize) -> Duration {
    base + each * rows.saturating_sub(SiteRun::VMS_MAX) as u32
}

/// Copies `run` for a request. A large run loses its VM names and most progress fields, which the other site ignores.
pub(in crate::site) fn for_request(run: &SiteRun) -> Box<SiteRun> {
    let mut run = Box::new(run.clone());
    if let Some(name) = "-".parse::<VmName>().ok().filter(|_| run.vms.len() > SiteRun::VMS_MAX) {
        for RunVm { name: full, progress, .. } in &mut run.vms {
            *full = name.clone();
            *progress = Progress { step: progress.step, point: progress.point, ..Progress::default() };
        }
    }
    run
}

/// Commits a new run, splitting a large run across several log entries.
pub(in crate::site) async fn begin(node: &Node, run: SiteRun, choices: &RunChoices) -> Result<(), Refusal> {
    let choices = (node.state().level_with(&run.peer) >= feature::RECOVERY).then(|| with_force(&run, choices.clone()));
    let all = run.vms.len();
    let change = |part: SiteRun, before: usize| match choices.clone() {
        Some(choices) => SiteChange::BeginWith(Form, Box::new(part), before as u32, all as u32, choices),
        None if all <= SiteRun::VMS_MAX => SiteChange::Begin(Box::new(part)),
        None => SiteChange::BeginPart(Form, Box::new(part), before as u32, all as u32),
    };
    if all <= SiteRun::VMS_MAX {
        return commit(node, change(run, 0)).await;
    }
    let mut run = run.bounded();
    let rows = std::mem::take(&mut run.vms);
    let mut before = 0;
    while before < all {
        let part = SiteRun { vms: rows[before..][..fits(&rows[before..]).max(1)].to_vec(), ..run.clone() };
        let count = part.vms.len();
        commit(node, change(part, before)).await?;
        before += count;
    }
    Ok(())
}
