//! Real agents on this machine: their files, ports, processes and faults.
//!
//! A [`Cluster`] starts agents from the binary that a test names, each a [`Node`] with a folder, a configuration file,
//! two UDP ports and a log of its own. Everything that an agent starts (VM service, guests) carries the run's mark in
//! its environment and is killed when the cluster is dropped, or by a guardian process when the test itself is killed.
//!
//! Calls block, so an async test makes them on a blocking thread. An error fails the test with the command, its output
//! and the end of every node's log.

mod cluster;
mod command;
mod entry;
mod eventually;
mod family;
mod folder;
mod guardian;
mod limp;
mod line;
mod node;
mod pairing;
mod port;
mod reinstall;
mod relay;
mod spec;
mod stored;
mod waiting;
mod wish;

pub use cluster::{Cluster, ClusterBuilder};
pub use command::{Answer, Failure};
pub use entry::entry;
pub use eventually::{Outcome, as_soon_as, eventually};
pub use family::Family;
pub use folder::VmFolder;
pub use limp::Limp;
pub use line::Line;
pub use node::Node;
pub use pairing::{pair, pair_and_enable, pair_as_third_site, pair_both_ways, pair_with_one_copy};
pub use port::PortPair;
pub use reinstall::{pair_again, reinstall, wait_for_vm_services};
pub use relay::{Port, Relay};
pub use spec::{NodeSpec, QUICK_INTERVAL_MS, quick};
pub use stored::{MOUNTS, Stored, stored_folder};
pub use wish::fresh_wish;

#[cfg(test)]
mod tests;
