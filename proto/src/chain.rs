//! Verifies that a certificate is signed by a CA or by a successor of that CA. [`crate::trust`] then checks the
//! certificate's subject against the member lists.

use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use crate::authority::ca_fingerprint;
use crate::certificate::Leaf;
use crate::id::{Fingerprint, Fqdn, UnixMillis};
use crate::succession;
use crate::trust::{Distrust, Proven, Side};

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
    let invited_ca = chain.iter().take(1 + 2 * succession::CHAIN_MAX).find(|cert| ca_fingerprint(cert) == *ca);
    let authority = invited_ca.ok_or(Distrust::UnknownIssuer)?;
    let leaf = CertificateDer::from(leaf);
    let parsed_leaf = EndEntityCert::try_from(&leaf).map_err(|error| Distrust::Malformed(error.to_string()))?;
    let successions = succession::parse_successions(chain, cap);
    for ca in
        std::iter::once(authority.as_ref()).chain(succession::verified_successors(authority, &successions, cap, now))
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
