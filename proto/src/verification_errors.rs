//! Certificate verification errors, and their remedies for the operator.

use thiserror::Error;

use crate::codes;
use crate::id::{Fqdn, MemberId};
use crate::refusal::{Class, Refusal};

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
