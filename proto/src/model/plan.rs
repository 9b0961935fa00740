//! What both sites know of a VM before the night: when it starts, what it needs, and when it was last seen to boot.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::id::{Fqdn, Root, UnixMillis};
use crate::model::{Frequency, VmSpec};
use crate::refusal::Refusal;

/// When a VM starts, and what shows that it is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Boot {
    /// 1 starts first, 9 last.
    pub order: u8,
    /// The TCP port that it opens once it is ready.
    pub port: Option<u16>,
}

impl Default for Boot {
    fn default() -> Self {
        Self { order: 5, port: None }
    }
}

impl Boot {
    /// Refuses an order or a port that does not exist.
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

/// What the node that sends a VM has seen of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// Its memory in bytes; 0 if that is not known.
    pub memory: u64,
    /// Its virtual processors.
    pub processors: u32,
    /// Its adapters.
    pub adapters: Vec<Attachment>,
    /// Since when it is off; `None` while it runs.
    pub off_since: Option<UnixMillis>,
}

/// The place of an adapter in the networks of its site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// Its hardware address, in lower case.
    pub mac: String,
    /// The bridge or network, with its VLAN. It is only compared with others.
    pub network: String,
    /// The guest's addresses there.
    pub addresses: Vec<Ipv4Addr>,
}

impl Profile {
    /// The profile within the bounds of the committed state: another site may have sent it.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        self.adapters.truncate(16);
        for adapter in &mut self.adapters {
            shorten(&mut adapter.mac, 17);
            shorten(&mut adapter.network, 32);
            adapter.addresses.truncate(4);
        }
        self
    }
}

/// Cuts `text` to at most `bytes`.
pub(super) fn shorten(text: &mut String, bytes: usize) {
    let end = (0..=bytes.min(text.len())).rfind(|end| text.is_char_boundary(*end));
    text.truncate(end.unwrap_or_default());
}

/// A VM in the plan of its site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmPlan {
    /// What an operator has said.
    pub boot: Boot,
    /// What was seen.
    pub profile: Profile,
}

/// The last drill in which a VM booted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proven {
    /// When it was ready.
    pub at: UnixMillis,
    /// How long after its start that was, in milliseconds.
    pub after_ms: u64,
}

/// The rule that every VM of a cluster is replicated, also new ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protection {
    /// The other site.
    pub to: Fqdn,
    /// The change set interval.
    pub frequency: Frequency,
    /// Older points to keep.
    pub recovery_points: u8,
}

/// A recovery point that only the replica's site can remove.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptPoint {
    /// Its content.
    pub root: Root,
    /// When the replica's site had it, by that site's clock.
    pub at: UnixMillis,
    /// The VM as it was described then: a primary can change the replica's description.
    pub vm: VmSpec,
}
