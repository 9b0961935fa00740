//! Items for Landfall's other crates. They are not part of the public API, and can change in any release.

/// Returns the targets of the disks in a libvirt `definition` that QEMU encrypts.
pub fn encrypted_disks(definition: &str) -> Vec<String> {
    crate::retired::definition_disks(definition)
        .into_iter()
        .filter(|disk| disk.encrypted)
        .map(|disk| disk.target)
        .collect()
}
