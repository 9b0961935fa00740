//! Chooses the Unix socket paths for the NBD servers of point-in-time views.

use std::path::{Path, PathBuf};

use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::libvirt::daemon::guard::SOCKET_PREFIX;
use crate::libvirt::domain::Domain;
use crate::libvirt::host::Host;

/// Returns the name and path of the socket `number` in the runtime directory of `domain`.
pub(in crate::libvirt) fn domain_socket(
    host: &Host,
    domain: &Domain,
    number: u64,
) -> Result<(String, PathBuf), Refusal> {
    let name = socket_name(number);
    let path = find_runtime_dir(&host.runtime_dir, &domain.name, domain.run.unwrap_or_default())?.join(&name);
    Ok((name, path))
}

/// Finds libvirt's runtime directory, which is named after the domain ID `run` and a prefix of `name`. The ID alone is
/// ambiguous, because a power cut leaves old directories behind and IDs are reused.
fn find_runtime_dir(domains: &Path, name: &str, run: u32) -> Result<PathBuf, Refusal> {
    let prefix = format!("domain-{run}-");
    let entries = std::fs::read_dir(domains).into_iter().flatten().flatten().map(|entry| entry.file_name());
    let is_name_prefix = |short: &[u8]| name.as_bytes().starts_with(short);
    let candidates = entries
        .filter(|dir_name| dir_name.as_encoded_bytes().strip_prefix(prefix.as_bytes()).is_some_and(is_name_prefix));
    // Take the longest match, because `web` is also a prefix of `web2`.
    candidates.max_by_key(|dir_name| dir_name.len()).map(|dir_name| domains.join(dir_name)).ok_or_else(|| {
        let message = format!("cannot find libvirt's runtime directory for VM {name} in {}", domains.display());
        Refusal::new(Class::Failed, codes::NO_DOMAIN_FOLDER, message)
            .remedy("run the VM service as root, directly on the host and not in a container")
    })
}

/// Returns a short name for the socket `number`. Paths are limited to 107 bytes; libvirt allows for `monitor.sock`.
pub(super) fn socket_name(number: u64) -> String {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    let (mut rest, mut text) = (number, Vec::new());
    while rest > 0 || text.is_empty() {
        text.push(DIGITS[(rest % 36) as usize]);
        rest /= 36;
    }
    text.reverse();
    format!("{SOCKET_PREFIX}{}", String::from_utf8_lossy(&text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vm_runtime_directory_is_found_among_stale_ones() {
        let domains = tempfile::tempdir().unwrap();
        for left in ["1-mail", "1-web", "1-web2", "1-web23", "12-web2", "1-a-name-of-more-than-"] {
            std::fs::create_dir(domains.path().join(format!("domain-{left}"))).unwrap();
        }
        for (name, own) in [("web", "web"), ("web2", "web2"), ("a-name-of-more-than-twenty", "a-name-of-more-than-")] {
            assert_eq!(find_runtime_dir(domains.path(), name, 1), Ok(domains.path().join(format!("domain-1-{own}"))));
        }
        assert_eq!(find_runtime_dir(domains.path(), "erp", 1).unwrap_err().code, "no_domain_folder");
    }

    #[test]
    fn nbd_socket_name_is_no_longer_than_that_of_the_qemu_monitor_socket() {
        assert_eq!([0, 35, 36].map(socket_name), ["lf-0", "lf-z", "lf-10"]);
        let name = socket_name(2_800_000_000_000);
        assert!(name.len() <= "monitor.sock".len(), "{name}");
    }
}
