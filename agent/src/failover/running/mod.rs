//! Running a replica as a VM, for a test or for good, and ending that.
//!
//! - `runs` makes the `images`, registers the VM on this site's `terms` and starts it;
//! - `network`, `seed_image` and `drill_network` connect it;
//! - `obstacles` watches what keeps it from running, or would;
//! - `cancelling` ends a failover, `unwanted` a test, and `ending` removes their files on evidence;
//! - `restarting` moves it to another host, `giving_back` returns one that does not start, and `losing` one without images;
//! - `staying_off` records that it is off on purpose;
//! - `guarding` keeps a VM from writing into the points below it;
//! - `kept` has the other copies list what a completed failover has left.

pub(super) mod blockcommit_guard;
pub(super) mod cancelling;
pub(super) mod drill_network;
pub(super) mod ending;
pub(super) mod forking;
pub(super) mod giving_back;
pub(super) mod images;
pub(super) mod kept;
mod last_images;
mod lost_storage;
pub(super) mod network;
pub(super) mod obstacles;
mod restarting;
pub(super) mod runs;
pub(super) mod seed_image;
pub(super) mod staying_off;
pub(super) mod terms;
pub(super) mod test_cleanup;
