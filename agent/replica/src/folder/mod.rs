//! The storage of a replica on its host: applies change sets as recovery points, and reads points back.
//!
//! Each replica has one folder:
//!
//! ```text
//!   manifest                        the listed recovery points; replaced atomically
//!   record                          what the site knows about the replica, for `storage import`
//!   lock                            held by the process that has the replica open
//!   vda-00000000000000000007.qcow2  disk vda at point 7: a base image with preallocated tables for the oldest point,
//!                                   and a write-once overlay for each later point
//!   vda-00000000000000000007.leaves the hash of each leaf (64 KiB) of that disk
//!   vda-…7.leaves.hashlog           the changes to that file and to the index, for later points that share the file
//!   vda.spare.leaves                the leaf hash file of a removed point, recycled for the next point
//!   vda.index                       the block hashes of the newest content
//!   vda.filling.qcow2               the image during initial replication, before there is a point
//!   parts                           the parts (batches of a large transfer) applied on top of the newest point
//!   tails                           where a change set of an initial replication writes straight into the bases
//!   proofs                          verification results and file stamps
//!   sweep                           the progress of the background scrub
//!   run-<id>/                       the writable images of a failed-over VM (`instance`); `test-<id>/` for a test
//!   branch-<id>/                    a saved version of the VM's disks (`branch`)
//!   old-images                      the record of the images that the VM left on this host (`old_images`)
//!   <point>.ticks, <point>.logs/    the rewind journal: the change sets that followed a point (`journal`)
//!   staged.log                      a change set that is being staged or is fully staged
//!   applying.log                    a change set that is being applied
//!   moving                          marks the copy of a move to another storage location, until it is committed
//!   rewriting                       marks that the change set is being applied to the base images in place
//! ```
//!
//! [`ReplicaStore::begin`], [`append`](ReplicaStore::append) and [`finish`](ReplicaStore::finish) stage a change set
//! durably. The caller then waits for the other nodes and calls [`commit`](ReplicaStore::commit), which applies the
//! change set and lists its point. [`ReplicaStore::open`] completes a commit that a crash interrupted. A change set
//! that was only staged is left for the caller to commit or drop, because the store cannot know whether it was
//! acknowledged.
//!
//! Each module imports and calls only those below it in these tables, which `tests/tidy` checks. The upper modules
//! contain the methods of [`ReplicaStore`] that involve several of its components:
//!
//! | module | purpose |
//! |---|---|
//! | `foreign` | checks and claims a folder for `storage import` |
//! | `forwarded` | records which points of a third site the folder may replace |
//! | `copying` | copies the folder to another host or storage location |
//! | `opening` | opens a store, and recovers from a crash |
//! | `replacement` | puts a copy in the place of the folder |
//! | `failovers` | begins runs, forks, prunes, and records a VM's own images |
//! | `rewind` | lists replayed rewind points |
//! | `verifying` | acts on the results of verification, and repairs |
//! | `reclaim` | removes and merges points on request |
//! | `receiving` | turns change sets, initial replications and seeds into points |
//! | `retention` | unlists expired points, and deletes unused files |
//! | `store` | [`ReplicaStore`], which holds one of each component |
//!
//! A component owns its state and never sees the store. Its methods take the lower components that they need:
//!
//! | module | component | state or purpose |
//! |---|---|---|
//! | `merging` | `MergeQueue` | the merges and folds in progress |
//! | `branches` | `Branches` | runs and branches, how they end, and the pins on their points |
//! | `intake` | `Intake` | the session, the change set in flight, and the indexes |
//! | `damage` | `Verifier` | verification results, file stamps and the scrub |
//! | `journal` | `Recorder` | the rewind journal |
//! | `core` | `Core` | the folder, its lock, the manifest and the parts |
//! | `reading` | | exports and compares points |
//! | `chains` | | the qcow2 files of the points |
//!
//! Below those are `record`, `leftover`, `open_check`, `identity`, `pins`, `manifest` and `layout`.
//!
//! All functions perform blocking I/O, and none needs an async runtime. A [`ReplicaStore`] serves one caller at a time.
//! [`PinnedPoint`] and [`CopySource`] can read concurrently from any thread.

mod branches;
mod chains;
mod copying;
mod core;
mod damage;
mod failovers;
pub mod foreign;
mod forwarded;
pub mod identity;
mod intake;
pub mod journal;
pub mod layout;
pub mod leftover;
pub mod manifest;
mod merging;
mod open_check;
pub mod opening;
pub mod pins;
mod reading;
mod receiving;
pub mod reclaim;
pub mod record;
mod replacement;
pub mod retention;
mod rewind;
pub mod store;
mod verifying;

#[cfg(test)]
mod fault_tests;
#[cfg(test)]
mod figures_tests;
#[cfg(test)]
mod foreign_tests;
#[cfg(test)]
mod kill_tests;
#[cfg(test)]
mod matrix_tests;
#[cfg(test)]
mod nas_tests;
#[cfg(test)]
mod open_check_tests;
#[cfg(test)]
mod record_tests;
#[cfg(test)]
pub(crate) mod test_primary;

pub use branches::instance::{InstanceDir, NetworkPlaces};
pub use branches::removal;
pub use branches::{branch, closing, instance};
pub use chains::fold_counter;
pub use chains::{base, chain};
pub use copying::alike::Similar;
pub use copying::copy::CopySource;
pub use copying::import::{CopyStep, Import};
pub use copying::relocation;
pub use copying::{alike, copy, import};
pub use damage::{overwritten, proofs, sweep};
pub use failovers::old_copy::Upload;
pub use failovers::old_images;
pub use failovers::prune::{OwnPoints, Surplus};
pub use forwarded::ForwardedPoint;
pub use manifest::{DiskEntry, Manifest, PointEntry};
pub use merging::scheduler::Merges;
pub use reading::export::{ExportReport, PinnedPoint};
pub use reading::offer::Offer;
pub use reading::overlap::PointsDisk;
pub use reading::{changes, diff, export};
pub use receiving::agreed::StagedLog;
pub use receiving::stage::Begun;
pub use receiving::{agreed, fill, landing, local, stage};
pub use replacement::settle_replacements;
pub use store::{Epochs, ReplicaState, ReplicaStore, check_acknowledged, make_folder};
pub use verifying::repair;
