//! This host's VM service, and what the other hosts report about their VMs.

pub mod disk_formats;
pub mod notes;
pub mod vm_list;
pub mod vm_locations;
pub mod vm_service_handle;
