//! Resolves host names with the system's resolver.
//!
//! A static program cannot load the modules that nsswitch.conf names, so `getent` does it. Only without that program
//! does this process ask its own C library.

use std::net::IpAddr;
use std::process::Stdio;

use tokio::process::Command;

/// The addresses of `name`, in the system's order of preference; none if it does not resolve.
pub(crate) async fn resolve(name: String) -> Vec<IpAddr> {
    let mut getent = Command::new("getent");
    getent.args(["ahosts", &name]).stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let mut found: Vec<IpAddr> = match getent.output().await {
        Ok(output) => {
            let text = String::from_utf8_lossy(&output.stdout);
            text.lines().filter_map(|line| line.split_whitespace().next()?.parse().ok()).collect()
        }
        Err(_) => tokio::net::lookup_host((name, 0)).await.into_iter().flatten().map(|found| found.ip()).collect(),
    };
    // One line for each type of socket.
    found.dedup();
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_name_of_the_hosts_file_resolves_to_each_of_its_addresses_once() {
        let found = resolve("localhost".to_owned()).await;
        assert!((1..=2).contains(&found.len()) && found.iter().all(IpAddr::is_loopback), "{found:?}");
    }
}
