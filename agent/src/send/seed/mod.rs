//! Seeds: consistent copies of a VM's disks that are carried to the replica host instead of being sent over the
//! network.
//!
//! ```text
//!   DIR/vda.raw      a sparse raw image of the disk
//!   DIR/seed         the manifest; written last, so a folder without it is incomplete
//! ```
//!
//! An imported seed is not yet a recovery point. The first session resyncs it with the VM's disks.

mod export;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_api::events::Happening;
use landfall_api::shapes::values::RootHex;
use landfall_proto::id::{DiskTarget, Root, UnixMillis, VmId};
use landfall_proto::model::DiskSpec;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::local::Local;
use landfall_replica::image::durable::fault;
use landfall_replica::image::{Readable, Source};
use landfall_vm::service::{Image, ImageFormat};
use serde::{Deserialize, Serialize};

use crate::codes;
use crate::node::replication::exports::Export;
use crate::node::workers::blocking::blocking;
use crate::node::{Node, replication::exports};
use crate::replica_host::replicas::Replicas;

/// The file name of a seed's manifest.
const MANIFEST_FILE: &str = "seed";
const MANIFEST_HEADER: &str = "landfall-seed 1 ";
/// The maximum size of a manifest. One with 128 disks needs a tenth of this.
const MANIFEST_MAX_BYTES: u64 = 1 << 20;

/// The manifest of a seed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Seed {
    /// The VM from which the seed was exported.
    pub vm: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// When the disks were captured, by the exporting node's clock.
    pub taken_at: UnixMillis,
    /// The exported disks.
    pub disks: Vec<SeedDisk>,
}

/// One disk of a seed, in the file `<target>.raw`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SeedDisk {
    /// The disk's target name, such as `vda`.
    pub target: DiskTarget,
    /// The size of the disk in bytes.
    pub bytes: u64,
    /// The BLAKE3 hash of the file.
    pub root: RootHex,
}

impl Seed {
    /// Returns the name, size and root hash of each disk, in the form that agents exchange.
    pub fn files(&self) -> Vec<(String, u64, Root)> {
        self.disks.iter().map(|disk| (disk.target.to_string(), disk.bytes, disk.root.0)).collect()
    }

    fn encode(&self) -> Result<Vec<u8>, Refusal> {
        let failed = |error: serde_json::Error| Refusal::new(Class::Failed, codes::BAD_SEED, error.to_string());
        let body = serde_json::to_string_pretty(self).map_err(failed)?;
        Ok(format!("{MANIFEST_HEADER}{}\n{body}\n", blake3::hash(body.as_bytes()).to_hex()).into_bytes())
    }

    fn load(folder: &Path) -> Result<Self, Refusal> {
        let path = folder.join(MANIFEST_FILE);
        let length = match fs::metadata(&path) {
            Ok(meta) => meta.len(),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(bad_seed_error(folder, "contains no seed"));
            }
            Err(error) => return Err(fault("check", &path, &error)),
        };
        if length > MANIFEST_MAX_BYTES {
            return Err(bad_seed_error(folder, "contains a seed whose metadata file is too large"));
        }
        let text = fs::read_to_string(&path).map_err(|error| fault("read", &path, &error))?;
        let (header, body) =
            text.split_once('\n').ok_or_else(|| bad_seed_error(folder, "contains damaged seed metadata"))?;
        let checksum = header
            .strip_prefix(MANIFEST_HEADER)
            .ok_or_else(|| bad_seed_error(folder, "contains a seed from an incompatible version of Landfall"))?;
        let body = body.trim_end_matches('\n');
        if checksum != blake3::hash(body.as_bytes()).to_hex().as_str() {
            return Err(bad_seed_error(folder, "contains damaged seed metadata (checksum does not match)"));
        }
        serde_json::from_str(body)
            .map_err(|error| bad_seed_error(folder, &format!("contains damaged seed metadata: {error}")))
    }
}

fn bad_seed_error(folder: &Path, why: &str) -> Refusal {
    let message = format!("{} {why}", quoted(&folder.to_string_lossy()));
    Refusal::new(Class::Refused, codes::BAD_SEED, message)
        .field("dir")
        .remedy("specify a complete copy of the directory that `landfall vm seed export` wrote at the primary site")
}

fn image_path(folder: &Path, target: &DiskTarget) -> PathBuf {
    folder.join(format!("{target}.raw"))
}

/// Exports a seed of a local VM or, if `import` is set, imports a seed into a local replica.
pub async fn export_or_import(
    node: &Node,
    replicas: &Replicas,
    vm: VmId,
    folder: PathBuf,
    import: bool,
) -> Result<Seed, Refusal> {
    let seed_folder = folder.clone();
    let seed = if import {
        let work = |export| import_seed(node, replicas, vm, seed_folder, export);
        exports::run(node, vm, "vm seed import", &folder, work).await?
    } else {
        let work = |export| export::export_seed(node, vm, seed_folder, export);
        exports::run(node, vm, "vm seed export", &folder, work).await?
    };
    let action = if import { "was imported and will be resynced with the VM's disks" } else { "was exported" };
    let message = format!("a seed of {} {action}", seed.name);
    let kind = if import { "seed_imported" } else { "seed_exported" };
    node.events.record(Happening::info(kind, message).vm(vm).node(&node.name));
    Ok(seed)
}

async fn import_seed(
    node: &Node,
    replicas: &Replicas,
    vm: VmId,
    folder: PathBuf,
    export: Arc<Export>,
) -> Result<Seed, Refusal> {
    let state = node.state();
    let replica = state.vm(vm).replica().filter(|replica| replica.receiver() == node.me).ok_or_else(|| {
        Refusal::new(Class::NotFound, codes::NO_REPLICA, format!("{} is not the replica host of VM {vm}", node.name))
            .remedy(format!("run `landfall vm locate {vm}`, and import the seed on the host that it shows"))
            .field("vm")
    })?;
    let store = replicas.store(replica).await?;
    let expected = replica.vm.disks.clone();
    let clock = Arc::clone(&node.outside.clock);
    let mut store = store.lock_owned().await;
    blocking(move || {
        store.check_unseeded()?;
        let seed = Seed::load(&folder)?;
        let images = validate_images(&seed, vm, &expected, &folder)?;
        let sources = images.iter().map(Source::open).collect::<Result<Vec<_>, _>>()?;
        let disks: Vec<(Local<'_>, Root)> = expected
            .iter()
            .zip(&sources)
            .zip(&seed.disks)
            .map(|((spec, source), disk)| ((spec.clone(), source as &dyn Readable), disk.root.0))
            .collect();
        export.begin(expected.iter().map(|disk| disk.bytes).sum(), store.folder())?;
        store.take_seed(&disks, clock.as_ref(), &mut |bytes| export.report_progress(bytes))?;
        Ok(seed)
    })
    .await
}

/// Returns the images of `seed`. Fails if the seed belongs to another VM or does not match the `expected` disks.
fn validate_images(seed: &Seed, vm: VmId, expected: &[DiskSpec], folder: &Path) -> Result<Vec<Image>, Refusal> {
    if seed.vm != vm {
        let message = format!("the seed is a copy of {} ({}), not of VM {vm}", quoted(&seed.name), seed.vm);
        return Err(Refusal::new(Class::Refused, codes::OTHER_VM, message)
            .field("dir")
            .remedy("specify the directory that contains this VM's seed"));
    }
    let describe = |disks: &mut dyn Iterator<Item = (&DiskTarget, u64)>| -> String {
        disks.map(|(target, bytes)| format!("{target} with {bytes} bytes")).collect::<Vec<_>>().join(", ")
    };
    let seed_disks = seed.disks.iter().map(|disk| (&disk.target, disk.bytes));
    let vm_disks = expected.iter().map(|disk| (&disk.target, disk.bytes));
    if !seed_disks.clone().eq(vm_disks.clone()) {
        let message = format!(
            "the seed's disks ({}) do not match the VM's disks ({})",
            describe(&mut seed_disks.into_iter()),
            describe(&mut vm_disks.into_iter())
        );
        return Err(Refusal::new(Class::Refused, codes::OTHER_DISKS, message)
            .field("dir")
            .remedy("write a new seed with `landfall vm seed export`"));
    }
    let image = |disk: &SeedDisk| {
        let path = image_path(folder, &disk.target);
        let file_bytes = match fs::metadata(&path) {
            Ok(meta) => meta.len(),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(bad_seed_error(folder, &format!("has no file {}.raw", disk.target)));
            }
            Err(error) => return Err(fault("check", &path, &error)),
        };
        if file_bytes != disk.bytes {
            let why = format!("has {}.raw with {file_bytes} bytes instead of {}", disk.target, disk.bytes);
            return Err(bad_seed_error(folder, &why));
        }
        Ok(Image { target: disk.target.clone(), path, format: ImageFormat::Raw, bytes: disk.bytes })
    };
    seed.disks.iter().map(image).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seed() -> Seed {
        let root = Root([7; 32]).into();
        let disks = vec![SeedDisk { target: "vda".parse().unwrap(), bytes: 4096, root }];
        Seed { vm: VmId(uuid::Uuid::from_u128(7)), name: "web".to_owned(), taken_at: UnixMillis(5), disks }
    }

    #[test]
    fn offline_seed_manifest_round_trips_and_any_corruption_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(Seed::load(folder.path()).unwrap_err().code, "bad_seed");
        let good = seed().encode().unwrap();
        let path = folder.path().join(MANIFEST_FILE);
        fs::write(&path, &good).unwrap();
        assert_eq!(Seed::load(folder.path()).unwrap(), seed());
        for at in 0..good.len() - 1 {
            let mut damaged = good.clone();
            damaged[at] ^= 1;
            fs::write(&path, &damaged).unwrap();
            assert!(Seed::load(folder.path()).is_err(), "byte {at}");
        }
    }

    #[test]
    fn offline_seed_with_wrong_vm_or_disks_is_refused_with_the_reason() {
        let folder = tempfile::tempdir().unwrap();
        let (seed, file) = (seed(), folder.path().join("vda.raw"));
        let wanted = [DiskSpec { target: "vda".parse().unwrap(), bytes: 4096 }];
        let code = |vm: u128, wanted: &[DiskSpec]| {
            let refusal = validate_images(&seed, VmId(uuid::Uuid::from_u128(vm)), wanted, folder.path()).unwrap_err();
            assert!(refusal.field.as_deref() == Some("dir") && refusal.remedy.is_some(), "{refusal}");
            refusal.message
        };
        assert!(code(8, &wanted).contains("not of VM"));
        assert!(code(7, &[DiskSpec { bytes: 8192, ..wanted[0].clone() }]).contains("8192"));
        assert!(code(7, &wanted).contains("no file vda.raw"));
        fs::write(&file, [0; 4095]).unwrap();
        assert!(code(7, &wanted).contains("4095"));
        fs::write(&file, [0; 4096]).unwrap();
        validate_images(&seed, seed.vm, &wanted, folder.path()).unwrap();
    }
}
