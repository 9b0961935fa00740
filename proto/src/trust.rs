//! Authenticates certificates against the CAs and member lists that this node has applied from the consensus log (see
//! ARCHITECTURE.md).
//!
//! [`TrustView::prove`] verifies a certificate against the pinned CAs, and [`TrustView::identify`] looks up its subject
//! in the member lists. The checks are separate because the second result can change while a connection is open. A
//! valid certificate alone is never sufficient.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use webpki::EndEntityCert;

use crate::alpn::Alpn;
use crate::authority::ca_fingerprint;
use crate::certificate::{self, Leaf};
pub use crate::chain::{expires_at, prove_invited};
use crate::chain::{read_pinned_leaf, verify_leaf};
use crate::id::{Fingerprint, Fqdn, MemberId, UnixMillis};
use crate::model::{Member, MemberList};
use crate::planted::{self, Bug};
use crate::seam::{Clock, Time};
use crate::succession;
pub use crate::verification_errors::Distrust;

/// A trusted cluster: its CA, pinned to the name of its client access point (CAP), and its members. During a rotation
/// there are two CAs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterTrust {
    /// The cluster's DNS name.
    pub cap: Fqdn,
    /// The certificates (DER) of the trusted CAs, oldest first.
    pub cas: Vec<Vec<u8>>,
    /// The members. An empty list at position 0 accepts every certificate of the CA as [`Caller::Unlisted`].
    pub list: MemberList,
}

/// A snapshot of the clusters that this node trusts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustView {
    /// This node's cluster, once it has one.
    pub own: Option<ClusterTrust>,
    /// The paired clusters.
    pub peers: Vec<ClusterTrust>,
}

/// The trust state that a node's endpoints share. Each update rechecks all open connections.
#[derive(Clone, Debug)]
pub struct Trust(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    view: ArcSwap<TrustView>,
    changes: watch::Sender<u64>,
    /// A lower bound on the current time, in Unix milliseconds.
    earliest_time: AtomicU64,
}

impl ClusterTrust {
    /// Returns the newest trusted CA.
    fn newest_ca(&self) -> &[u8] {
        self.cas.last().map_or(&[], Vec::as_slice)
    }
}

impl Default for Trust {
    fn default() -> Self {
        Self::new(TrustView::default())
    }
}

impl Trust {
    /// Creates the trust state with an initial `view`.
    pub fn new(view: TrustView) -> Self {
        let (view, changes) = (ArcSwap::from_pointee(view), watch::Sender::new(0));
        Self(Arc::new(Shared { view, changes, earliest_time: AtomicU64::new(0) }))
    }

    /// Sets a lower bound on the current time, replacing the previous bound. Machines without a clock battery boot in
    /// 1970.
    pub fn not_before(&self, at: UnixMillis) {
        self.0.earliest_time.store(at.0, Ordering::Relaxed);
    }

    /// Returns the time for certificate validation: `wall`, raised to the lower bound.
    pub fn time(&self, wall: UnixMillis) -> UnixMillis {
        wall.max(UnixMillis(self.0.earliest_time.load(Ordering::Relaxed)))
    }

    /// Wraps `clock` so that its wall time respects the lower bound.
    pub fn clock(&self, clock: Arc<dyn Clock>) -> TrustedClock {
        TrustedClock { clock, trust: self.clone() }
    }

    /// Returns the current view.
    pub fn view(&self) -> Arc<TrustView> {
        self.0.view.load_full()
    }

    /// Replaces the view. Endpoints immediately close the connections that are no longer allowed.
    pub fn set(&self, view: TrustView) {
        self.0.view.store(Arc::new(view));
        if !planted::is(Bug::RemovedStaysConnected) {
            self.0.changes.send_modify(|count| *count += 1);
        }
    }

    /// Returns a channel that is notified on every [`Trust::set`].
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }
}

/// A clock for issuing and validating certificates, which is never earlier than [`Trust::not_before`].
#[derive(Clone, Debug)]
pub struct TrustedClock {
    clock: Arc<dyn Clock>,
    trust: Trust,
}

impl Clock for TrustedClock {
    fn now(&self) -> Time {
        self.clock.now()
    }

    fn wall(&self) -> UnixMillis {
        self.trust.time(self.clock.wall())
    }
}

/// The identity of a connection's remote end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A member of this node's cluster.
    Member {
        /// The member.
        member: Member,
    },
    /// A member of a paired cluster.
    PeerNode {
        /// The CAP name of the member's cluster.
        cap: Fqdn,
        /// The member.
        member: Member,
    },
    /// A member with a valid certificate that is newer than this node's member list: its ID is above the list's
    /// position. An unlisted member with a lower ID was removed, and gets [`Distrust::Removed`].
    Unlisted {
        /// The member's cluster, which is this node's own or a paired cluster.
        cap: Fqdn,
        /// The name in the certificate.
        fqdn: Fqdn,
        /// The member's key.
        key: Fingerprint,
        /// The member ID in the certificate.
        member_id: MemberId,
    },
    /// A node with a self-signed certificate, which may only use `landfall-join/1`.
    Stranger {
        /// The key.
        key: Fingerprint,
    },
}

impl Caller {
    /// Returns the CAP name of a peer node or an unlisted member. `None` for listed local members and strangers.
    pub fn cap(&self) -> Option<&Fqdn> {
        match self {
            Self::Member { .. } | Self::Stranger { .. } => None,
            Self::PeerNode { cap, .. } | Self::Unlisted { cap, .. } => Some(cap),
        }
    }

    /// Returns the caller's member ID in its own cluster.
    pub fn member_id(&self) -> Option<MemberId> {
        match self {
            Self::Member { member } | Self::PeerNode { member, .. } => Some(member.id),
            Self::Unlisted { member_id, .. } => Some(*member_id),
            Self::Stranger { .. } => None,
        }
    }

    /// Returns the fingerprint of the caller's key.
    pub fn key(&self) -> Fingerprint {
        match self {
            Self::Member { member } | Self::PeerNode { member, .. } => member.key,
            Self::Unlisted { key, .. } | Self::Stranger { key } => *key,
        }
    }

    /// Returns the caller's entry in the member list, if any.
    pub fn member(&self) -> Option<&Member> {
        match self {
            Self::Member { member } | Self::PeerNode { member, .. } => Some(member),
            Self::Unlisted { .. } | Self::Stranger { .. } => None,
        }
    }
}

/// The identity that a verified certificate establishes, before the member lists are consulted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proven {
    /// A certificate signed by a trusted CA, for the CAP name that the CA is pinned to.
    Node {
        /// The certificate's contents.
        leaf: Leaf,
        /// The signing CA.
        ca: Fingerprint,
        /// The locally pinned CA: either `ca`, or the predecessor that endorsed it in the handshake.
        under: Fingerprint,
    },
    /// Like `Node`, but the CA is only known from an invitation, so there is no member list yet.
    Invited {
        /// The certificate's contents.
        leaf: Leaf,
    },
    /// A self-signed certificate.
    Stranger {
        /// The key.
        key: Fingerprint,
    },
}

impl Proven {
    /// Returns the fingerprint of the certificate's key.
    pub fn key(&self) -> Fingerprint {
        match self {
            Self::Node { leaf, .. } | Self::Invited { leaf } => leaf.key,
            Self::Stranger { key } => *key,
        }
    }

    /// Returns the node name in the certificate.
    pub fn fqdn(&self) -> Option<&Fqdn> {
        match self {
            Self::Node { leaf, .. } | Self::Invited { leaf } => Some(&leaf.fqdn),
            Self::Stranger { .. } => None,
        }
    }

    /// Returns the CAP name in the certificate.
    pub fn cap(&self) -> Option<&Fqdn> {
        match self {
            Self::Node { leaf, .. } | Self::Invited { leaf } => Some(&leaf.cap),
            Self::Stranger { .. } => None,
        }
    }
}

/// The TLS role of the node that presents a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The node that accepted the connection.
    Server,
    /// The node that opened the connection.
    Client,
}

impl TrustView {
    /// Returns the trusted cluster with this CAP name.
    pub fn cluster(&self, cap: &Fqdn) -> Option<&ClusterTrust> {
        self.clusters().find(|cluster| cluster.cap == *cap)
    }

    /// Returns true if `cap` is this node's own cluster.
    pub fn is_own(&self, cap: &Fqdn) -> bool {
        self.own.as_ref().is_some_and(|own| own.cap == *cap)
    }

    fn clusters(&self) -> impl Iterator<Item = &ClusterTrust> {
        self.own.iter().chain(&self.peers)
    }

    /// Verifies a leaf certificate (DER) at the wall clock time `now`.
    ///
    /// The issuer must be a trusted CA, or a successor in `chain` of the newest trusted CA. A self-signed certificate
    /// yields `Proven::Stranger`.
    pub fn prove(
        &self,
        der: &[u8],
        chain: &[CertificateDer<'_>],
        side: Side,
        now: UnixMillis,
    ) -> Result<Proven, Distrust> {
        let der = CertificateDer::from(der);
        let parsed = EndEntityCert::try_from(&der).map_err(|error| Distrust::Malformed(error.to_string()))?;
        for (cluster, ca) in self.clusters().flat_map(|cluster| cluster.cas.iter().map(move |ca| (cluster, ca))) {
            match verify_leaf(&parsed, ca, side, now) {
                Err(Distrust::UnknownIssuer) => {}
                Err(distrust) => return Err(distrust),
                Ok(()) => {
                    let (leaf, ca) = (read_pinned_leaf(&der, &cluster.cap)?, ca_fingerprint(ca));
                    return Ok(Proven::Node { leaf, ca, under: ca });
                }
            }
        }
        if let Some(proven) = self.verify_by_successor(&der, &parsed, chain, side, now)? {
            return Ok(proven);
        }
        // With the certificate as its own trust anchor, only a self-signed certificate verifies.
        verify_leaf(&parsed, &der, side, now)?;
        Ok(Proven::Stranger { key: certificate::key_fingerprint(&parsed) })
    }

    /// Like [`TrustView::prove`], but only against the successors of the newest trusted CA.
    fn verify_by_successor(
        &self,
        der: &CertificateDer<'_>,
        leaf: &EndEntityCert<'_>,
        chain: &[CertificateDer<'_>],
        side: Side,
        now: UnixMillis,
    ) -> Result<Option<Proven>, Distrust> {
        let unverified_leaf = (!chain.is_empty()).then(|| Leaf::read(der).ok()).flatten();
        let Some(cluster) = unverified_leaf.as_ref().and_then(|leaf| self.cluster(&leaf.cap)) else { return Ok(None) };
        let successions = succession::parse_successions(chain, &cluster.cap);
        for ca in succession::verified_successors(cluster.newest_ca(), &successions, &cluster.cap, now) {
            match verify_leaf(leaf, ca, side, now) {
                Err(Distrust::UnknownIssuer) => {}
                Err(distrust) => return Err(distrust),
                Ok(()) => {
                    let (leaf, pinned_ca) = (read_pinned_leaf(der, &cluster.cap)?, ca_fingerprint(cluster.newest_ca()));
                    return Ok(Some(Proven::Node { leaf, ca: ca_fingerprint(ca), under: pinned_ca }));
                }
            }
        }
        Ok(None)
    }

    /// Returns the expiry time of a certificate from a trusted cluster, even if it has already expired.
    pub fn expires_at(&self, der: &[u8]) -> Option<UnixMillis> {
        self.clusters().flat_map(|cluster| &cluster.cas).find_map(|ca| expires_at(der, ca))
    }

    /// Looks up the subject of a verified certificate in the member lists.
    pub fn identify(&self, proven: &Proven) -> Result<Caller, Distrust> {
        let (leaf, ca, pinned_ca) = match proven {
            Proven::Stranger { key } => return Ok(Caller::Stranger { key: *key }),
            Proven::Invited { leaf } => return Ok(unlisted_caller(leaf)),
            Proven::Node { leaf, ca, under: pinned_ca } => (leaf, ca, pinned_ca),
        };
        let cluster = self.cluster(&leaf.cap).ok_or_else(|| Distrust::Unpaired { cap: leaf.cap.clone() })?;
        let is_trusted = cluster.cas.iter().any(|cert| ca_fingerprint(cert) == *ca);
        if !is_trusted && ca_fingerprint(cluster.newest_ca()) != *pinned_ca {
            return Err(Distrust::Retired { cap: leaf.cap.clone() });
        }
        let mismatch = |what| {
            let Leaf { fqdn, cap, member, .. } = leaf.clone();
            Err(Distrust::Mismatch { cap, fqdn, member, what })
        };
        match cluster.list.by_id(leaf.member) {
            Some(member) if member.key != leaf.key => mismatch("the key"),
            Some(member) if member.fqdn != leaf.fqdn => mismatch("the name"),
            Some(member) if self.is_own(&leaf.cap) => Ok(Caller::Member { member: member.clone() }),
            Some(member) => Ok(Caller::PeerNode { cap: leaf.cap.clone(), member: member.clone() }),
            None if cluster.list.by_key(&leaf.key).is_some() => mismatch("the member id"),
            None if leaf.member.0 > cluster.list.position || planted::is(Bug::RemovedComesBack) => {
                Ok(unlisted_caller(leaf))
            }
            None => {
                let Leaf { fqdn, cap, member, .. } = leaf.clone();
                Err(Distrust::Removed { cap, fqdn, member })
            }
        }
    }

    /// Runs [`TrustView::prove`] and [`TrustView::identify`] on a certificate without a chain.
    pub fn classify(&self, der: &[u8], side: Side, now: UnixMillis) -> Result<Caller, Distrust> {
        self.identify(&self.prove(der, &[], side, now)?)
    }

    /// Returns true if `caller` may connect with protocol `alpn`. An unlisted node of this cluster may use Raft, so
    /// that a lagging follower can catch up from a leader that joined later.
    pub fn admits(&self, alpn: Alpn, caller: &Caller) -> bool {
        let is_local = match caller {
            Caller::Stranger { .. } => return alpn == Alpn::Join,
            Caller::Member { .. } => true,
            Caller::PeerNode { .. } => false,
            Caller::Unlisted { cap, .. } => self.is_own(cap),
        };
        match alpn {
            Alpn::Gossip | Alpn::Raft => is_local,
            Alpn::Broker => !is_local,
            Alpn::Control | Alpn::Data | Alpn::Join => true,
        }
    }
}

fn unlisted_caller(leaf: &Leaf) -> Caller {
    let Leaf { fqdn, cap, member, key } = leaf.clone();
    Caller::Unlisted { cap, fqdn, key, member_id: member }
}
