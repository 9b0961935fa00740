//! The destination of a sender, and the behavior that depends on it.

use landfall_proto::extension::OutageMark;
use landfall_proto::id::{Fqdn, MemberId};
use landfall_proto::level::Level;
use landfall_proto::model::{Compression, Member, Primary};
use landfall_store::State;

/// The site that stores a sender's replica.
///
/// It is fixed for the life of a sender: a site never changes its name, and a sender is restarted when its VM gets
/// another destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    /// A paired site. This is ordinary replication.
    Peer(Fqdn),
    /// The third site of a VM whose replica is on this host, with the outage mark that its points need.
    ThirdSite(Fqdn, Option<OutageMark>),
    /// The replica on this host from which a failed-over VM was started.
    LocalReplica,
}

impl Destination {
    /// Returns the destination that `primary` names.
    pub(super) fn from_primary(state: &State, primary: &Primary) -> Self {
        if state.cap() == Some(&primary.to) { Self::LocalReplica } else { Self::Peer(primary.to.clone()) }
    }

    /// Returns true if the destination is another site.
    pub(super) fn is_peer(&self) -> bool {
        !matches!(self, Self::LocalReplica)
    }

    /// Returns the protocol level that all hosts of the destination site support.
    pub(super) fn level(&self, state: &State) -> Level {
        match self {
            Self::Peer(site) | Self::ThirdSite(site, _) => {
                state.peers.get(site).map(|peer| peer.list.level.0).unwrap_or_default()
            }
            Self::LocalReplica => state.cluster.level,
        }
    }

    /// Looks up a host of the destination site.
    pub(super) fn member<'a>(&self, state: &'a State, id: MemberId) -> Option<&'a Member> {
        match self {
            Self::Peer(site) | Self::ThirdSite(site, _) => state.peers.get(site).and_then(|peer| peer.list.by_id(id)),
            Self::LocalReplica => state.cluster.members.get(&id),
        }
    }

    /// Returns the compression for change sets. Data that stays on this host is not compressed.
    pub(super) fn compression(&self, state: &State) -> Compression {
        match self {
            Self::Peer(_) | Self::ThirdSite(..) => state.resolved_settings().compression,
            Self::LocalReplica => Compression::Off,
        }
    }

    /// Returns true if a resync may have to wait for the `auto_resync` window, which protects the link between sites.
    pub(super) fn has_resync_window(&self) -> bool {
        self.is_peer()
    }

    /// Returns true if other hosts of this site may run the VM. A failed-over VM is blocked from starting on them.
    pub(super) fn allows_other_hosts(&self) -> bool {
        self.is_peer()
    }
}
