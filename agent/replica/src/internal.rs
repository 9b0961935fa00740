//! Items for Landfall's other crates. They are not part of the public API, and can change in any release.

use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use landfall_proto::model::{PointName, PromotionId};

use crate::folder::export::Progress;
pub use crate::folder::fold_counter::FoldCounter;
pub use crate::folder::foreign::{StoredRun, check_foreign_folder, claim_folder, disown_start, stored_runs};
pub use crate::folder::identity::FolderIdentity;
use crate::folder::layout::MANIFEST;
use crate::folder::old_images::{OldImages, RECORD_FILE, Writing};
pub use crate::folder::opening::folder_identity;
pub use crate::folder::reclaim::{MergeSizes, count_folds, expire_points, mergeable_bytes};
pub use crate::folder::record::{decode_record, encode_record, read_former_name, read_record, write_record};
pub use crate::folder::relocation::{Relocation, RelocationStep, clean_up, has_arrived};
pub use crate::folder::removal::VmFolder;
use crate::folder::run::{partial_name, tests_in};
pub use crate::home::restore::Recovering;
pub use crate::home::sources::{RoundSource, differing_blocks, differing_leaves, index_hashes, offer_renamed};
use crate::image::ChangeSetWriter;
pub use crate::image::allocation::allocation_unit;
pub use crate::image::compressed::{uncompressed_file_bytes, uncompressed_layer_bytes};
pub use crate::image::damage::{check_header, is_damage, name_disk};
pub use crate::image::file_system::{may_be_shared, shared_bytes};
pub use crate::image::hung_mounts::{check_responds, hung_paths, inspect_concurrently, start_probes};

/// Returns true if a replica's `folder` has files of the test failover `id`, including files being created or deleted.
pub fn has_test_files(folder: &Path, id: PromotionId) -> bool {
    // The folder is renamed twice. Checking its names in the order of the renames cannot miss it.
    let is_partial = |test| folder.join(partial_name(id, test)).exists();
    is_partial(true) || tests_in(folder).contains(&id) || is_partial(false)
}

/// Returns true if the replica in `folder` is available and has no [`OldImages`] record, not even an unreadable one.
/// Performs blocking I/O.
pub fn has_no_old_images(folder: &Path) -> bool {
    folder.join(MANIFEST).exists() && folder.join(RECORD_FILE).try_exists().is_ok_and(|exists| !exists)
}

/// Runs the checks with which [`OldImages::update`] begins, and writes nothing. Performs blocking I/O.
pub fn check_old_images(old: &mut OldImages, writing: &mut Writing<'_>, progress: Progress<'_>) -> Result<(), Refusal> {
    old.check(writing, progress)
}

/// Returns the tip of the fully staged change set or batch, and how much data it changes, without trimmed ranges and
/// added disks. Returns `None` during initial replication, and if an earlier process staged it.
pub fn staged_change(store: &crate::folder::ReplicaStore) -> Option<(landfall_proto::message::data::Tip, u64)> {
    store.staged_change()
}

/// Lists the recovery point `from` again as the newest, with the given `number` and time. Idempotent. Performs blocking
/// I/O.
pub fn relist(
    store: &mut crate::folder::ReplicaStore,
    from: PointName,
    number: u64,
    at: UnixMillis,
) -> Result<(), Refusal> {
    store.fork_at(from, number, &[], Some(at))
}

/// Moves the images of `branch` into the failover folder `run`, and lets the empty branch expire. Idempotent. Performs
/// blocking I/O.
pub fn resume_branch(run: &crate::folder::run::RunFolder, branch: PromotionId) -> Result<(), Refusal> {
    run.resume(branch)
}

/// Undoes [`resume_branch`]: ends the failover `run`, whose images become `branch` again. Does nothing if the branch
/// still has its images, or if a VM uses them. Performs blocking I/O.
pub fn return_branch(
    store: &mut crate::folder::ReplicaStore,
    run: PromotionId,
    branch: PromotionId,
    uses: &crate::evidence::Uses,
) -> Result<(), Refusal> {
    store.return_images(run, branch, uses)
}

/// Creates a spool that is not synced when it is sealed. A power failure may lose any page of the file, which
/// [`inspect`](crate::image::inspect) then reports as incomplete. Performs blocking I/O.
pub fn create_unsynced(path: &Path) -> Result<ChangeSetWriter, Refusal> {
    ChangeSetWriter::create(path, None).map(ChangeSetWriter::unsynced)
}
