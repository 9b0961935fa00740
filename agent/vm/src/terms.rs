//! The terms on which a site starts the VM of another.

use std::collections::BTreeMap;

use landfall_proto::id::{DiskTarget, Fqdn};
use serde::{Deserialize, Serialize};

use crate::site::Cable;

/// How much of another site's description of a VM counts here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Terms {
    /// The site that sends the VM.
    pub primary: Option<Fqdn>,
    /// Whether that site may name paths, programs and devices of this host.
    pub trusted: bool,
    /// The networks of this host that its VMs may join.
    pub networks: landfall_proto::model::Networks,
    /// The definition that the VM had when it left, if this site is its home.
    pub retired: Option<String>,
    /// Whether it left from this very node, so that the devices in that definition are here.
    pub left_from_here: bool,
    /// The failover by which it left this site, its home, in 32 hex digits.
    pub left_by: Option<String>,
    /// The disks whose own images here hold the point, and are to be used. The run has no images for them.
    pub own_disks: Vec<DiskTarget>,
    /// How the adapters of a test reach the test network of an agent of version 0.2.
    pub cables: Vec<Cable>,
    /// Whether each adapter of a test gets a [cable](crate::cable). Without one it is on no network.
    pub in_drill: bool,
    /// The port of loopback at which the service has the cable of each adapter.
    #[serde(skip)]
    pub(crate) cable_ports: BTreeMap<String, u16>,
    /// Whether another node writes the images that are reserved, and this one only bars them.
    pub for_other_node: bool,
    /// Whether the images that are reserved are those that the VM has here now, for a restore.
    pub in_place: bool,
    /// Whether Pacemaker ran the VM here. The service knows that itself.
    #[serde(skip)]
    pub(crate) was_pacemakers: bool,
    /// The USB devices of this host as `vendor:product`, once the service has looked.
    #[serde(skip)]
    pub(crate) usb_products: Option<Vec<String>>,
}
