//! Resolves host names with the system's resolver.
//!
//! A statically linked program cannot load the modules in nsswitch.conf, so this runs `getent`. If `getent` is missing,
//! it falls back to the linked C library.

use std::net::IpAddr;
use std::process::Stdio;

use tokio::process::Command;

/// Returns the addresses of `name` in the system's order of preference, or an empty list if it does not resolve.
pub(crate) async fn resolve(name: String) -> Vec<IpAddr> {
    let mut getent = Command::new("getent");
    getent.args(["ahosts", &name]).stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let mut addresses: Vec<IpAddr> = match getent.output().await {
        Ok(output) => {
            let text = String::from_utf8_lossy(&output.stdout);
            text.lines().filter_map(|line| line.split_whitespace().next()?.parse().ok()).collect()
        }
        Err(_) => tokio::net::lookup_host((name, 0)).await.into_iter().flatten().map(|address| address.ip()).collect(),
    };
    // `getent` repeats each address for every socket type.
    addresses.dedup();
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn localhost_resolves_to_loopback_addresses_without_duplicates() {
        let found = resolve("localhost".to_owned()).await;
        assert!((1..=2).contains(&found.len()) && found.iter().all(IpAddr::is_loopback), "{found:?}");
    }
}
