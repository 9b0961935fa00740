//! Authenticates certificates against the CAs and member lists that this node has applied from the consensus log (see
//! ARCHITECTURE.md).
//!
//! [`TrustView::prove`] verifies a certificate against the pinned CAs, and [`TrustView::identify`] looks up its subject
//! in the member lists. The checks are separate because the second result can change while a connection is open. A
//! valid certificate alone is never sufficient.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use thiserror::Error;
use tokio::sync::watch;
use webpki::{EndEntityCert, KeyUsage};

use crate::alpn::Alpn;
use crate::authority::{self, ca_fingerprint};
use crate::certificate::{self, Leaf};
use crate::codes;
use crate::id::{Fingerprint, Fqdn, MemberId, UnixMillis};
use crate::model::{Member, MemberList};
use crate::planted::{self, Bug};
use crate::refusal::{Class, Refusal};
use crate::seam::{Clock, Time};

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
        let successions = authority::parse_successions(chain, &cluster.cap);
        for ca in authority::verified_successors(cluster.newest_ca(), &successions, &cluster.cap, now) {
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

/// Verifies a server's certificate on a node that only has an invitation (a join token or pairing code) to the cluster
/// `cap`.
///
/// `chain` holds the oldest CA that the server's cluster retains, followed by its successors. `ca` is the fingerprint
/// from the invitation and must match one of these CAs. That CA or a successor of it must have signed `leaf`.
pub fn prove_invited(
    leaf: &[u8],
    chain: &[CertificateDer<'_>],
    cap: &Fqdn,
    ca: &Fingerprint,
    now: UnixMillis,
) -> Result<Proven, Distrust> {
    let invited_ca = chain.iter().take(1 + 2 * authority::SUCCESSIONS_MAX).find(|cert| ca_fingerprint(cert) == *ca);
    let authority = invited_ca.ok_or(Distrust::UnknownIssuer)?;
    let leaf = CertificateDer::from(leaf);
    let parsed_leaf = EndEntityCert::try_from(&leaf).map_err(|error| Distrust::Malformed(error.to_string()))?;
    let successions = authority::parse_successions(chain, cap);
    for ca in
        std::iter::once(authority.as_ref()).chain(authority::verified_successors(authority, &successions, cap, now))
    {
        match verify_leaf(&parsed_leaf, ca, Side::Server, now) {
            Err(Distrust::UnknownIssuer) => {}
            Err(distrust) => return Err(distrust),
            Ok(()) => return Ok(Proven::Invited { leaf: read_pinned_leaf(&leaf, cap)? }),
        }
    }
    Err(Distrust::UnknownIssuer)
}

pub(crate) fn read_pinned_leaf(der: &[u8], pinned_cap: &Fqdn) -> Result<Leaf, Distrust> {
    let leaf = Leaf::read(der).map_err(Distrust::Malformed)?;
    match leaf.cap == *pinned_cap {
        true => Ok(leaf),
        false => Err(Distrust::WrongCap { pinned: pinned_cap.clone(), claimed: leaf.cap }),
    }
}

/// Returns the expiry time of the certificate `der`, or `None` if `ca` (DER) did not sign it.
///
/// The time is taken from the error of a verification in the far future. That error precedes the signature check, so a
/// second verification checks the signature.
pub fn expires_at(der: &[u8], ca: &[u8]) -> Option<UnixMillis> {
    let (der, ca) = (CertificateDer::from(der), CertificateDer::from(ca));
    let leaf = EndEntityCert::try_from(&der).ok()?;
    let anchor = [webpki::anchor_from_trusted_cert(&ca).ok()?];
    let verify_at = |now| {
        let usage = KeyUsage::server_auth();
        leaf.verify_for_usage(&[webpki::ring::ED25519], &anchor, &[], now, usage, None, None).map(drop)
    };
    let far_future = UnixTime::since_unix_epoch(std::time::Duration::from_secs(u64::from(u32::MAX) * 50));
    let Err(webpki::Error::CertExpired { not_after, .. }) = verify_at(far_future) else { return None };
    verify_at(not_after).is_ok().then(|| UnixMillis(not_after.as_secs().saturating_mul(1000)))
}

/// Verifies that `ca` signed `leaf` directly, and that `leaf` is valid for `side` at `now`.
pub(crate) fn verify_leaf(leaf: &EndEntityCert<'_>, ca: &[u8], side: Side, now: UnixMillis) -> Result<(), Distrust> {
    let ca = CertificateDer::from(ca);
    let anchor: TrustAnchor<'_> = webpki::anchor_from_trusted_cert(&ca).map_err(|_| Distrust::UnknownIssuer)?;
    let usage = match side {
        Side::Server => KeyUsage::server_auth(),
        Side::Client => KeyUsage::client_auth(),
    };
    let now = UnixTime::since_unix_epoch(std::time::Duration::from_millis(now.0));
    match leaf.verify_for_usage(&[webpki::ring::ED25519], &[anchor], &[], now, usage, None, None) {
        Ok(_) => Ok(()),
        Err(webpki::Error::CertExpired { .. }) => Err(Distrust::Expired),
        Err(webpki::Error::CertNotValidYet { .. }) => Err(Distrust::NotValidYet),
        Err(webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey) => Err(Distrust::UnknownIssuer),
        Err(error) => Err(Distrust::Malformed(error.to_string())),
    }
}

/// The reason that this node rejects a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Distrust {
    /// The certificate does not have the form that Landfall issues.
    #[error("the certificate is malformed: {0}")]
    Malformed(String),
    /// The certificate is not signed by any known CA.
    #[error("no site that this host knows has signed the certificate")]
    UnknownIssuer,
    /// The certificate has expired.
    #[error("the certificate has expired, or this host's clock is wrong")]
    Expired,
    /// The certificate is not valid yet.
    #[error("the certificate is not valid yet, or this host's clock is wrong")]
    NotValidYet,
    /// A CA has signed a certificate for the name of another cluster's client access point (CAP).
    #[error("the CA of {pinned} has signed a certificate for {claimed}, which is another site's name")]
    WrongCap {
        /// The CAP that the CA is pinned to.
        pinned: Fqdn,
        /// The CAP that the certificate names.
        claimed: Fqdn,
    },
    /// The certificate differs from the member list.
    #[error("the certificate of {fqdn} (member {member} of {cap}) does not match the member list: {what} differs")]
    Mismatch {
        /// The cluster.
        cap: Fqdn,
        /// The name in the certificate.
        fqdn: Fqdn,
        /// The id in the certificate.
        member: MemberId,
        /// The property that differs.
        what: &'static str,
    },
    /// The member was removed.
    #[error("{fqdn} (member {member} of {cap}) was removed from its site")]
    Removed {
        /// The cluster.
        cap: Fqdn,
        /// The name in the certificate.
        fqdn: Fqdn,
        /// The id in the certificate.
        member: MemberId,
    },
    /// The certificate's cluster is not paired with this cluster.
    #[error("{cap} is not, or no longer, paired with this site")]
    Unpaired {
        /// The cluster.
        cap: Fqdn,
    },
    /// The signing CA was replaced and retired.
    #[error("the certificate is signed by a CA of {cap} that has been retired")]
    Retired {
        /// The cluster.
        cap: Fqdn,
    },
    /// The node that sent the certificate does not have its key.
    #[error("the other host does not have the key of the certificate that it sent")]
    OtherKey,
    /// The certificate belongs to a different node than was dialled.
    #[error("the certificate belongs to a different host than the one that was called")]
    OtherNode,
}

impl Distrust {
    /// Returns advice for the operator of the node that rejected the certificate.
    pub fn remedy(&self) -> String {
        match self {
            Self::Malformed(_) => {
                "upgrade the older of the two agents; if both have the same version, log in to the other host \
                 and run `landfall cluster leave --force` there, then `landfall cluster join TOKEN`"
                    .into()
            }
            Self::UnknownIssuer => {
                "pair the two sites (`landfall peer invite` here, `landfall peer accept CODE` on the other \
                 host), or add that host to this site (`landfall token create` here, `landfall cluster join \
                 TOKEN` on that host)"
                    .into()
            }
            Self::Expired => {
                "compare the clocks of both hosts; a member that was off for a week gets a new certificate automatically"
                    .into()
            }
            Self::NotValidYet => "compare the clocks of both hosts".into(),
            Self::WrongCap { pinned, .. } => format!(
                "run `landfall peer remove {pinned}` to lock its hosts out, then find out who has the CA key of \
                 {pinned}"
            ),
            Self::Mismatch { .. } | Self::OtherKey => {
                "the other host's data directory may have been cloned from another host; run `landfall cluster \
                 leave --force` there, then `landfall cluster join TOKEN`"
                    .into()
            }
            Self::Removed { .. } => {
                "to add the removed host again, run `landfall cluster leave --force` there, then `landfall \
                 cluster join TOKEN` with a new token from its site"
                    .into()
            }
            Self::Unpaired { cap } => {
                format!("to pair again, run `landfall peer invite` here and `landfall peer accept CODE` at {cap}")
            }
            Self::Retired { cap } => {
                format!(
                    "the host gets a new certificate automatically; run `landfall cluster status` at {cap} to \
                     see which hosts are still waiting for one"
                )
            }
            Self::OtherNode => "run `landfall node list` at the called host's site to check which host has that address now".into(),
        }
    }
}

impl From<&Distrust> for Refusal {
    fn from(distrust: &Distrust) -> Self {
        Self::new(Class::Refused, codes::UNTRUSTED, distrust.to_string()).field("certificate").remedy(distrust.remedy())
    }
}
