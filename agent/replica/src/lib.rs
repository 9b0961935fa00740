//! Disks and recovery points: a primary's images, what changed in them, and the folder that a replica lives in.
//!
//! Nothing here knows a network, a cluster or a runtime: everything blocks on disk IO or is a plain function.

#[doc(hidden)]
pub mod codes;
pub mod evidence;
pub mod folder;
pub mod home;
pub mod image;
#[doc(hidden)]
pub mod internal;
pub mod pack;
pub mod packing;
