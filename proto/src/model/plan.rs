//! The recovery plan that both sites share before a disaster: each VM's boot order, resources and last drill.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::id::{Fqdn, Root, UnixMillis};
use crate::model::{Frequency, VmSpec};
use crate::refusal::Refusal;

/// A VM's boot order and readiness check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Boot {
    /// 1 starts first, 9 last.
    pub order: u8,
    /// The TCP port that the guest opens once it is ready.
    pub port: Option<u16>,
}

impl Default for Boot {
    fn default() -> Self {
        Self { order: 5, port: None }
    }
}

impl Boot {
    /// Fails if the order or the port is out of range.
    pub fn check(self) -> Result<(), Refusal> {
        if !(1..=9).contains(&self.order) {
            return Err(Refusal::invalid("order", &self.order.to_string(), "use 1 (starts first) to 9 (starts last)"));
        }
        if self.port == Some(0) {
            return Err(Refusal::invalid("port", "0", "use 1 to 65535"));
        }
        Ok(())
    }
}

/// A VM's resources and state, as observed by its sender.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// The memory size in bytes, or 0 if unknown.
    pub memory: u64,
    /// The number of virtual CPUs.
    pub processors: u32,
    /// The network adapters.
    pub adapters: Vec<Attachment>,
    /// Since when the VM has been off, or `None` while it runs.
    pub off_since: Option<UnixMillis>,
}

/// The network that an adapter is attached to at the VM's site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The MAC address, in lower case.
    pub mac: String,
    /// The bridge or network, preceded by any VLAN or port group as in `20@br0`.
    pub network: String,
    /// The guest's addresses on this network.
    pub addresses: Vec<Ipv4Addr>,
}

impl Attachment {
    /// Returns the bridge or network without its VLAN. Empty if the adapter has none.
    pub fn network_name(&self) -> &str {
        self.network.split_once('@').map_or(&self.network, |(_, name)| name)
    }
}

impl Profile {
    /// Truncates the profile, which may come from another site, to the limits of the committed state.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        self.adapters.truncate(16);
        for adapter in &mut self.adapters {
            truncate_text(&mut adapter.mac, 17);
            truncate_text(&mut adapter.network, 32);
            adapter.addresses.truncate(4);
        }
        self
    }
}

/// Truncates `text` to at most `bytes`, at a character boundary.
pub(super) fn truncate_text(text: &mut String, bytes: usize) {
    text.truncate(text.floor_char_boundary(bytes));
}

/// A VM's entry in its site's recovery plan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmPlan {
    /// The operator's boot settings.
    pub boot: Boot,
    /// The VM's observed properties.
    pub profile: Profile,
}

/// The last drill in which a VM booted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proven {
    /// When the guest became ready.
    pub at: UnixMillis,
    /// The time from start to readiness, in milliseconds.
    pub after_ms: u64,
}

/// A policy that replicates every VM of a cluster, including new VMs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protection {
    /// The destination site.
    pub to: Fqdn,
    /// The change set interval.
    pub frequency: Frequency,
    /// The number of older recovery points to retain.
    pub recovery_points: u8,
}

/// A recovery point that only the replica's site can remove.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptPoint {
    /// The point's root hash.
    pub root: Root,
    /// The arrival time, by the replica site's clock.
    pub at: UnixMillis,
    /// The VM's specification at that time, saved because the primary can change the current specification.
    pub vm: VmSpec,
}
