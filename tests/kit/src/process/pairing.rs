//! Pairs clusters.

use std::time::{Duration, Instant};

use super::cluster::Cluster;
use super::node::Node;

/// How long a new site of an older version may take to reach the level that `--trusted` needs.
const LEVEL_WAIT: Duration = Duration::from_secs(10);
/// The exit code of a version that does not know an option.
const USAGE_ERROR: i32 = 2;

/// Pairs the cluster of primaries `p` with the cluster of replicas `r`, as the quick start does by hand: an invitation
/// at `r`, accepted at `p`, and at `r` an authorization of `p`'s broker for the storage location `default`.
///
/// # Panics
///
/// If one of the calls fails.
#[track_caller]
pub fn pair(p: &Cluster, r: &Cluster) {
    let code = r.first().invite();
    p.first().cli(["peer", "accept", code.as_str()]);
    r.first().authorize(p.cap());
}

/// As [`pair`], and then enables replication at `r`.
#[track_caller]
pub fn pair_and_enable(p: &Cluster, r: &Cluster) {
    pair(p, r);
    r.first().cli(["settings", "set", "replication_enabled=true"]);
}

/// As [`pair_and_enable`], but `r` keeps only one copy of each replica.
#[track_caller]
pub fn pair_with_one_copy(p: &Cluster, r: &Cluster) {
    pair(p, r);
    r.first().cli(["settings", "set", "replication_enabled=true", "copies=1"]);
}

/// As [`pair_and_enable`], and `p` also accepts replicas from `r`, which reverse replication and failback need.
#[track_caller]
pub fn pair_both_ways(p: &Cluster, r: &Cluster) {
    pair_and_enable(p, r);
    p.first().accept_replicas_from(r.cap());
}

/// Prepares `far` as the third site of `home`, whose replica site is `near`. `home` and `far` authorize each other.
/// `near` and `far` are only paired, which is all that forwarding needs.
#[track_caller]
pub fn pair_as_third_site(home: &Cluster, near: &Cluster, far: &Cluster) {
    pair_both_ways(home, far);
    near.first().cli(["peer", "accept", far.first().invite().as_str()]);
}

impl Node {
    /// Runs `peer invite`, and returns the pairing code.
    #[track_caller]
    pub fn invite(&self) -> String {
        let invited = self.cli(["peer", "invite"]);
        invited["code"].as_str().unwrap_or_else(|| panic!("no code in {invited}")).to_owned()
    }

    /// Enables replication at this node's site, and authorizes the paired site `cap` for the storage location
    /// `default`.
    #[track_caller]
    pub fn accept_replicas_from(&self, cap: &str) {
        self.cli(["settings", "set", "replication_enabled=true"]);
        self.authorize(cap);
    }

    /// Authorizes the site `cap` for the storage location `default`. Unless this is a libvirt host, also trusts it to
    /// supply start commands, if the site's version can.
    #[track_caller]
    pub fn authorize(&self, cap: &str) {
        let add = ["authorization", "add", cap, "--storage", "default"];
        let kind = self.spec.config.get("vm_service").and_then(|service| service.get("kind")?.as_str());
        let deadline = Instant::now() + LEVEL_WAIT;
        while kind != Some("libvirt") && Instant::now() < deadline {
            match self.try_cli(add.into_iter().chain(["--trusted"])) {
                Ok(_) => return,
                Err(failure) if failure.exit == USAGE_ERROR => break,
                Err(_) => {}
            }
        }
        self.cli(add);
    }
}
