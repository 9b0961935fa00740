//! A replica's files on the node that holds it: landing change sets in recovery points, and getting them out again.
//!
//! One folder belongs to one replica:
//!
//! ```text
//!   manifest                        what is listed, exactly; replaced at once
//!   lock                            held by the process that has the replica open
//!   vda-00000000000000000007.qcow2  the content of vda at point 7: the oldest listed one is a base with all its tables
//!                                   preallocated, each later one an overlay, written once and never opened for writing
//!   vda-00000000000000000007.leaves its 64 KiB leaf hashes
//!   vda.spare.leaves                those of a point that has gone: the next point's are written over them
//!   vda.index                       the block hashes of the newest content
//!   vda.filling.qcow2               first content under construction: no point yet
//!   parts                           the files of the parts above the newest point, which are no point yet
//!   proofs                          when each point was last read back, what was damaged, how the files looked last
//!   sweep                           since when every byte was read back, and where that reading goes on
//!   run-<id>/                       what a failed-over or tested VM writes (`run`)
//!   branch-<id>/                    what was a run, and stays (`branch`)
//!   old-images                      what is known of the images that the VM had here before it left (`old_images`)
//!   <point>.ticks, <point>.logs/    the change sets that have followed a point (`trail`)
//!   staged.log                      a change set that is being staged or is staged
//!   applying.log                    one that is being applied
//!   rewriting                       says that it is applied to the bases themselves
//! ```
//!
//! A change set goes through [`ReplicaStore::begin`], [`append`](ReplicaStore::append) and
//! [`finish`](ReplicaStore::finish), after which it is staged and durable, and then [`commit`](ReplicaStore::commit),
//! which applies and lists it. Between the two the caller waits for the other nodes. A commit that a crash cut off is
//! completed by [`ReplicaStore::open`]; what was only staged stays staged, for the caller to commit or drop: whether
//! it was acknowledged is not known here.
//!
//! | folder | what it is for |
//! |---|---|
//! | `receiving` | change sets, first copies and seeds become points |
//! | `chains` | the qcow2 files of the points, and merging them |
//! | `reading` | points and their differences are read out |
//! | `trail` | the change sets that are kept for a rewind |
//! | `copying` | the folder goes to another node |
//! | `damage` | reading back, and repairing |
//! | `failovers` | runs, forks, branches, and the record of a VM's own images |
//!
//! Everything here blocks on disk IO and nothing needs a runtime. A [`ReplicaStore`] is used by one caller at a time;
//! [`PinnedPoint`] and [`CopySource`] read beside it, from any thread.

mod chains;
mod copying;
mod damage;
mod failovers;
pub mod layout;
pub mod leftover;
pub mod manifest;
mod opening;
pub mod pins;
mod reading;
mod receiving;
pub mod store;
pub mod trail;

#[cfg(test)]
mod fault_tests;
#[cfg(test)]
mod figures_tests;
#[cfg(test)]
mod kill_tests;
#[cfg(test)]
mod matrix_tests;
#[cfg(test)]
mod opening_tests;
#[cfg(test)]
pub(crate) mod test_primary;

pub use chains::merging::Merges;
pub(crate) use chains::reclaim;
pub use chains::{base, chain, retention};
pub use copying::alike::Similar;
pub use copying::copy::CopySource;
pub use copying::import::{CopyStep, Import};
pub use copying::{alike, copy, import};
pub use damage::{overwritten, proofs, repair, sweep};
pub use failovers::giving_way::{OwnPoints, Surplus};
pub use failovers::old_copy::Upload;
pub use failovers::run::{NetworkPlaces, RunFolder};
pub use failovers::{branch, closing, old_images, run};
pub use manifest::{DiskEntry, Manifest, PointEntry};
pub use reading::export::{ExportReport, PinnedPoint};
pub use reading::offer::Offer;
pub use reading::overlap::PointsDisk;
pub use reading::{changes, diff, export};
pub use receiving::agreed::StagedLog;
pub use receiving::stage::{Begun, SHRUNK_REMEDY};
pub use receiving::{agreed, fill, landing, local, stage};
pub use store::{Epochs, ReplicaState, ReplicaStore, check_acknowledged, make_folder};
