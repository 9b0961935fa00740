//! What a failover of a replica would find on this node, known on quiet days: the description in its newest recovery
//! point is rewritten as a failover would do it, and nothing is defined.

use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::{Root, VmId};
use landfall_replica::folder::Manifest;
use landfall_replica::folder::layout::{Layout, MANIFEST};
use landfall_replica::image::ImageFormat;
use uuid::Uuid;

use super::failover_xml::{Layer, Rewritten, Wanted, rewrite_with};
use super::firmware::Firmware;
use super::host::Host;
use super::machine_disk;
use super::role::Role;
use crate::service::VmRole;

/// The newest point of a replica, as far as it matters here.
#[derive(Clone, Debug)]
pub(super) struct Newest {
    /// The image of its `machine` disk.
    machine: PathBuf,
    /// The content of that.
    pub(super) root: Root,
    disks: Vec<String>,
}

/// The newest point of the replica in `folder`; `None` where there is none, or none with a `machine` disk. Blocks.
pub(super) fn newest(folder: &Path) -> Result<Option<Newest>, Refusal> {
    let layout = Layout::new(folder);
    let Some(manifest) = Manifest::load(&layout.path(MANIFEST))? else { return Ok(None) };
    let target = machine_disk::TARGET.parse()?;
    Ok(manifest.newest().and_then(|point| {
        let machine = point.disk(&target)?;
        let disks = point.disks.iter().map(|disk| disk.target.to_string()).collect();
        Some(Newest { machine: layout.path(&machine.file), root: machine.root, disks })
    }))
}

/// What a failover of that point would define on `host`, whose root is `root`. Blocks.
pub(super) fn rehearse(vm: VmId, newest: &Newest, host: &Host, root: &Path) -> Result<Rewritten, Refusal> {
    let machine = machine_disk::read(&newest.machine)?;
    let layer = |target: &String| Layer { path: Path::new("/").join(target), format: ImageFormat::Qcow2 };
    let wanted = Wanted {
        name: vm.to_string(),
        id: vm,
        role: Role { part: VmRole::FailedOver, folder: String::new(), autostart: false },
        disks: newest.disks.iter().map(|target| (target.clone(), vec![layer(target)])).collect(),
        variables: machine.variables.is_some().then(PathBuf::new),
        seed: None,
        generation: Uuid::nil(),
    };
    rewrite_with(&machine.xml, &wanted, host, Firmware::of(root, &machine)?)
}
