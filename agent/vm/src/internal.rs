//! Items for Landfall's other crates. They are not part of the public API, and can change in any release.

/// The targets of the disks that QEMU encrypts, by a libvirt `definition`.
pub fn encrypted_disks(definition: &str) -> Vec<String> {
    crate::retired::disks_of(definition).into_iter().filter(|disk| disk.encrypted).map(|disk| disk.target).collect()
}
