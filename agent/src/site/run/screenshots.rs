//! Pictures of the VMs' screens in a run. Each stays on the node that took it, in `screens/<run>/<uuid>.png`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::{PromotionId, RunVm, SiteRun};
use landfall_vm::site::GuestQuestion;

use crate::node::Node;
use crate::node::blocking::blocking;
use crate::site::ask_node;
use crate::vms::context::AgentContext;

/// The bytes of all pictures of a node. Those of the oldest runs go first.
const ALL_MAX: u64 = 256 << 20;
/// The bytes of one picture in a report: a guest chooses what its screen shows.
const ONE_MAX: usize = 2 << 20;
/// The bytes of a picture in one answer.
const PART: usize = 48 << 10;
/// How long its node may take for them.
const DEADLINE: Duration = Duration::from_secs(2);

fn file(node: &Node, run: PromotionId, vm: VmId) -> PathBuf {
    node.config.data_dir.join("screens").join(run.to_string()).join(format!("{vm}.png"))
}

/// Takes the picture of `vm`, which runs as `running`. A VM without a screen has none.
pub(in crate::site) async fn take(node: &Node, run: PromotionId, vm: VmId, running: VmId) {
    let file = file(node, run, vm);
    let folder = file.parent().map(Path::to_owned).unwrap_or_default();
    let made =
        blocking(move || Ok(folder.exists() || make_room(&folder).and_then(|()| fs::create_dir_all(&folder)).is_ok()))
            .await;
    if let (Ok(true), Ok(service)) = (made, node.vms.service()) {
        drop(service.guest(running, &GuestQuestion { screenshot: Some(file), ..GuestQuestion::default() }).await);
    }
}

/// Removes the oldest runs beside the folder `new` if they take too much.
fn make_room(new: &Path) -> std::io::Result<()> {
    let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
    let mut runs: Vec<_> = entries(new.parent().unwrap_or(new))
        .filter_map(|run| Some((run.metadata().ok()?.modified().ok()?, run.path())))
        .collect();
    runs.sort();
    let mut bytes = 0;
    for (_, folder) in runs.iter().rev() {
        bytes +=
            entries(folder).filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum::<u64>() + (64 << 10);
        if bytes > ALL_MAX {
            fs::remove_dir_all(folder)?;
        }
    }
    Ok(())
}

/// A part of a picture of this node; empty after its end, and if there is none.
pub(in crate::site) async fn part(node: &Node, run: PromotionId, vm: VmId, offset: u64) -> Result<Vec<u8>, Refusal> {
    let file = file(node, run, vm);
    blocking(move || Ok(fs::read(file).unwrap_or_default().into_iter().skip(offset as usize).take(PART).collect()))
        .await
}

/// The picture of a VM in a run, if its node answers and has one.
pub async fn fetch(context: &AgentContext, run: &SiteRun, row: &RunVm) -> Option<Vec<u8>> {
    let member = context.node.state().member_named(row.progress.node.as_ref().filter(|_| run.arrives)?)?.id;
    let mut png = Vec::new();
    while png.len() < ONE_MAX {
        let asked = MemberRequest::Screenshot { run: run.token, vm: row.vm, offset: png.len() as u64 };
        let MemberAnswer::Bytes(part) = ask_node(context, member, asked, DEADLINE).await.ok()? else { return None };
        png.extend(&part);
        if part.len() < PART {
            return Some(png).filter(|png| !png.is_empty());
        }
    }
    None
}
