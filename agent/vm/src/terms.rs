//! The conditions under which a site starts another site's VM.

use std::collections::BTreeMap;

use landfall_proto::id::{DiskTarget, Fqdn};
use serde::{Deserialize, Serialize};

/// Controls which parts of another site's VM definition are honored on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Terms {
    /// The site that sends the VM.
    pub primary: Option<Fqdn>,
    /// Whether the sending site may refer to paths, programs and devices of this host.
    pub trusted: bool,
    /// The networks of this host that the sending site's VMs may join.
    pub networks: landfall_proto::model::Networks,
    /// The VM's definition from before its failover, if this is the VM's original site.
    pub retired: Option<String>,
    /// Whether the VM failed over from this host, so that the devices in `retired` exist here.
    pub left_from_here: bool,
    /// If this is the VM's original site, the ID of the failover that moved the VM away, as 32 hex digits.
    pub left_by: Option<String>,
    /// The disks whose original images on this host already contain the recovery point. The VM uses these images, so
    /// the failover supplies none for these disks.
    pub own_disks: Vec<DiskTarget>,
    /// Whether each adapter of a test VM gets a [cable](crate::cable). An adapter without a cable is disconnected.
    pub in_drill: bool,
    /// The loopback port on which the service listens for each adapter's cable.
    #[serde(skip)]
    pub(crate) cable_ports: BTreeMap<String, u16>,
    /// In a reservation of images: whether another host overwrites them, and this host only blocks their use.
    pub for_other_node: bool,
    /// In a reservation of images: whether they are the VM's current images on this host, which a restore overwrites.
    pub in_place: bool,
    /// Whether Pacemaker managed the VM here. Set by the service, not by the agent.
    #[serde(skip)]
    pub(crate) was_pacemakers: bool,
    /// This host's USB devices as `vendor:product`, once the service has enumerated them.
    #[serde(skip)]
    pub(crate) usb_products: Option<Vec<String>>,
}
