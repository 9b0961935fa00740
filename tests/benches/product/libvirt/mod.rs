//! VMs of libvirt, on the hosts of the tests: root only, and after `./test --all` has fetched the guest.

pub mod backup;
pub mod comparison;
pub mod cycles;
pub mod disks;
pub mod everyday;
pub mod footprint;
pub mod guest_writes;
pub mod interval;
pub mod night;
pub mod outage;
mod processor;
pub mod rewind;
mod sites;
pub mod sizes;
pub mod volumes;
pub mod write_map;
