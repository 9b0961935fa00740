//! Screenshots of the VMs that a run starts. Each is stored on the host that took it, in `screens/<run>/<uuid>.png`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::{FailoverId, RunVm, SiteRun};
use landfall_vm::site::GuestQuestion;

use crate::node::Node;
use crate::node::workers::blocking::blocking;
use crate::site::ask_node;
use crate::vms::context::AgentContext;

/// Size limit for all screenshots on a host. The oldest runs are pruned first.
const TOTAL_BYTES_MAX: u64 = 256 << 20;
/// Size limit for one screenshot in a report, since the guest controls what its screen shows.
const SCREENSHOT_BYTES_MAX: usize = 2 << 20;
/// Maximum number of screenshot bytes in one reply.
const CHUNK_BYTES: usize = 48 << 10;
/// Timeout for fetching one chunk of a screenshot.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(2);

fn screenshot_path(node: &Node, run: FailoverId, vm: VmId) -> PathBuf {
    node.config.data_dir.join("screens").join(run.to_string()).join(format!("{vm}.png"))
}

/// Takes a screenshot of `vm`, which runs under the ID `running_id`. Saves nothing if the VM has no video device.
pub(in crate::site) async fn capture(node: &Node, run: FailoverId, vm: VmId, running_id: VmId) {
    let file = screenshot_path(node, run, vm);
    let folder = file.parent().map(Path::to_owned).unwrap_or_default();
    let has_dir = blocking(move || Ok(prepare_run_dir(&folder).is_ok())).await;
    if let (Ok(true), Ok(service)) = (has_dir, node.vms.service()) {
        drop(service.guest(running_id, &GuestQuestion { screenshot: Some(file), ..GuestQuestion::default() }).await);
    }
}

/// Creates the directory of a run. Its parent is private, because `virsh` writes screenshots with the umask's mode.
fn prepare_run_dir(folder: &Path) -> std::io::Result<()> {
    if !folder.exists() {
        prune_old_runs(folder)?;
        fs::create_dir_all(folder)?;
    }
    fs::set_permissions(folder.parent().unwrap_or(folder), PermissionsExt::from_mode(0o700))
}

/// Deletes the oldest run directories next to `new_dir` until the rest fit into the size limit.
fn prune_old_runs(new_dir: &Path) -> std::io::Result<()> {
    let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
    let mut runs: Vec<_> = entries(new_dir.parent().unwrap_or(new_dir))
        .filter_map(|run| Some((run.metadata().ok()?.modified().ok()?, run.path())))
        .collect();
    runs.sort();
    let mut bytes = 0;
    for (_, folder) in runs.iter().rev() {
        bytes +=
            entries(folder).filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum::<u64>() + (64 << 10);
        if bytes > TOTAL_BYTES_MAX {
            fs::remove_dir_all(folder)?;
        }
    }
    Ok(())
}

/// Reads a chunk of a local screenshot. Returns no bytes past the end, or if there is no screenshot.
pub(in crate::site) async fn read_chunk(
    node: &Node,
    run: FailoverId,
    vm: VmId,
    offset: u64,
) -> Result<Vec<u8>, Refusal> {
    let file = screenshot_path(node, run, vm);
    blocking(move || {
        Ok(fs::read(file).unwrap_or_default().into_iter().skip(offset as usize).take(CHUNK_BYTES).collect())
    })
    .await
}

/// Fetches a VM's screenshot from its host. Returns `None` if it is missing or too large, or the host is unreachable.
pub async fn fetch(context: &AgentContext, run: &SiteRun, row: &RunVm) -> Option<Vec<u8>> {
    let member = context.node.state().cluster.member_named(row.progress.node.as_ref().filter(|_| run.arrives)?)?.id;
    let mut png = Vec::new();
    while png.len() < SCREENSHOT_BYTES_MAX {
        let request = MemberRequest::Screenshot { run: run.token, vm: row.vm, offset: png.len() as u64 };
        let MemberAnswer::Bytes(chunk) = ask_node(context, member, request, CHUNK_TIMEOUT).await.ok()? else {
            return None;
        };
        png.extend(&chunk);
        if chunk.len() < CHUNK_BYTES {
            return Some(png).filter(|png| !png.is_empty());
        }
    }
    None
}
