//! Disk and recovery point storage: reading a primary's images, finding their changes, and managing replica folders.
//!
//! This crate is independent of the network, the cluster and the async runtime. Its functions are either pure or
//! perform blocking I/O.
//!
//! This crate is internal to Landfall. Programs that embed the agent use `landfall-agent`.

pub mod codes;
pub mod evidence;
pub mod folder;
pub mod home;
pub mod image;
pub mod pack;
pub mod packing;
