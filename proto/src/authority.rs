//! A cluster's certificate authority (CA). `cluster init` creates it and the voting data nodes store it. Its key is
//! never written to the consensus log.
//!
//! In a CA rotation, each CA endorses its successor, so a node that has pinned the old CA also trusts the new CA.
//!
//! The endorsement is a certificate called a *warrant*. Signed by the old CA, it names the cluster's client access
//! point (CAP), the log position at which it was issued, and the new CA's fingerprint. It has a dedicated key usage and
//! names no node, so it is valid for nothing else. A node sends its cluster's CAs and warrants after its own
//! certificate, so a peer can accept a new CA during the handshake.

use std::fmt;
use std::time::Duration;

use rcgen::{
    BasicConstraints, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType,
};
use rustls::pki_types::{CertificateDer, UnixTime};
use thiserror::Error;
use webpki::{EndEntityCert, KeyUsage};

use crate::certificate::{self, Leaf, NodeKey, PublicKey};
use crate::codes;
use crate::id::{Fingerprint, Fqdn, MemberId, Position, UnixMillis};
use crate::model::{CaLine, Succession};
use crate::planted::{self, Bug};
use crate::refusal::{Class, Refusal, quoted};
use crate::seam::{Clock, Random};

/// The validity period of a CA, chosen to outlast the hardware. `cluster rotate-ca` replaces a CA earlier.
pub const CA_LIFE: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The maximum length of a common name (RFC 5280). The subject alternative name is not truncated, and has the full name
/// of the cluster's client access point (CAP).
const COMMON_NAME_MAX: usize = 64;

/// Returns the BLAKE3 hash of a DER-encoded CA certificate. Invitations identify the CA by this hash.
pub fn ca_fingerprint(ca: &[u8]) -> Fingerprint {
    Fingerprint(*blake3::hash(ca).as_bytes())
}

/// The CA of one cluster, with its key.
pub struct Authority {
    cap: Fqdn,
    key: NodeKey,
    certificate: Vec<u8>,
}

impl Authority {
    /// Creates the CA of a new cluster.
    pub fn found(cap: &Fqdn, random: &dyn Random, clock: &dyn Clock) -> Result<Self, Refusal> {
        let key = NodeKey::generate(random)?;
        let mut params = certificate::base_params(clock, random, CA_LIFE);
        params.distinguished_name = subject(cap);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.subject_alt_names = vec![dns_name(cap)?];
        let certificate = params.self_signed(key.pair()).map_err(|error| certificate::creation_error(&error))?;
        Self::from_parts(key.pkcs8(), certificate.der())
    }

    /// Restores a CA from the output of [`Authority::pkcs8`] and [`Authority::certificate`].
    pub fn from_parts(pkcs8: &[u8], certificate: &[u8]) -> Result<Self, Refusal> {
        let unusable_error = |why: &str| {
            Refusal::new(Class::Failed, codes::BAD_AUTHORITY, format!("the site's CA cannot be used: {why}"))
                .remedy("copy ca.key and the CA's certificate from another host that can run VMs")
        };
        let key = NodeKey::from_pkcs8(pkcs8).map_err(|_| unusable_error("its key is malformed"))?;
        let der = CertificateDer::from(certificate);
        let parsed_certificate =
            EndEntityCert::try_from(&der).map_err(|_| unusable_error("its certificate is malformed"))?;
        if certificate::key_fingerprint(&parsed_certificate) != key.fingerprint() {
            return Err(unusable_error("its key belongs to another certificate"));
        }
        let mut names = parsed_certificate.valid_dns_names();
        let cap = match (names.next().map(str::parse), names.next()) {
            (Some(Ok(cap)), None) => cap,
            _ => return Err(unusable_error("its certificate does not name exactly one CAP")),
        };
        Ok(Self { cap, key, certificate: certificate.to_vec() })
    }

    /// Returns the name of the client access point (CAP) that this CA issues certificates for.
    pub fn cap(&self) -> &Fqdn {
        &self.cap
    }

    /// Returns the DER-encoded CA certificate.
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// Returns the CA's private key in PKCS #8 format. This is the cluster's most sensitive secret.
    pub fn pkcs8(&self) -> &[u8] {
        self.key.pkcs8()
    }

    pub(crate) fn pair(&self) -> &KeyPair {
        self.key.pair()
    }

    /// Returns the fingerprint that identifies this CA in invitations.
    pub fn fingerprint(&self) -> Fingerprint {
        ca_fingerprint(&self.certificate)
    }

    /// Issues a node certificate for `public_key` (SubjectPublicKeyInfo, DER). The member's admission must already be
    /// committed to the consensus log.
    pub fn issue(
        &self,
        fqdn: &Fqdn,
        member: MemberId,
        public_key: &[u8],
        random: &dyn Random,
        clock: &dyn Clock,
    ) -> Result<Vec<u8>, Refusal> {
        let subject_key = PublicKey::from_der(public_key)?;
        let mut params = certificate::node_params(clock, random, certificate::LEAF_LIFE);
        params.distinguished_name.push(DnType::CommonName, common_name(fqdn));
        let uri = certificate::member_uri(member).try_into().map_err(|error| certificate::creation_error(&error))?;
        params.subject_alt_names = vec![dns_name(fqdn)?, dns_name(&self.cap)?, SanType::URI(uri)];
        let mut issuer = rcgen::CertificateParams::default();
        issuer.distinguished_name = subject(&self.cap);
        let issuer: Issuer<'_, &KeyPair> = Issuer::new(issuer, self.key.pair());
        let der = params
            .signed_by(&subject_key, &issuer)
            .map_err(|error| certificate::creation_error(&error))?
            .der()
            .to_vec();
        // Some valid host names are not valid in X.509. Detect that now instead of at the first handshake.
        let expected =
            Leaf { fqdn: fqdn.clone(), cap: self.cap.clone(), member, key: certificate::fingerprint(public_key) };
        match Leaf::read(&der) {
            Ok(leaf) if leaf == expected => Ok(der),
            _ => Err(Refusal::invalid(
                "fqdn",
                fqdn.as_str(),
                "use a name whose last label is not a number: a certificate cannot carry such a name",
            )),
        }
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Authority({})", self.cap)
    }
}

pub(crate) fn dns_name(name: &Fqdn) -> Result<SanType, Refusal> {
    let text = name.as_str().try_into().map_err(|_| {
        Refusal::new(
            Class::Usage,
            codes::INVALID_VALUE,
            format!("name: {} does not fit a certificate", quoted(name.as_str())),
        )
    })?;
    Ok(SanType::DnsName(text))
}

fn common_name(name: &Fqdn) -> String {
    name.as_str().chars().take(COMMON_NAME_MAX).collect()
}

/// Returns the CA's subject name. It depends only on the cluster's DNS name `cap`, so the issuer can be rebuilt without
/// parsing the certificate.
pub(crate) fn subject(cap: &Fqdn) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::OrganizationName, "Landfall");
    subject.push(DnType::OrganizationalUnitName, "Cluster CA");
    subject.push(DnType::CommonName, common_name(cap));
    subject
}

/// The maximum number of rotations retained. Each adds about a kilobyte to every handshake. A peer that has missed more
/// rotations must be paired again.
pub const SUCCESSIONS_MAX: usize = 4;

/// The maximum size of a stored CA certificate or warrant. Enough for the longest CAP name, while a full chain still
/// fits a control frame along with the longest member list.
pub const SUCCESSION_CERTIFICATE: usize = 1 << 10;

/// The prefix of a warrant's URI name, which continues with the log position and the fingerprint.
const WARRANT_URI_PREFIX: &str = "landfall:ca:";

/// The extended key usage of a warrant (OID 2.25.7443), which keeps TLS from accepting it as a node certificate.
const WARRANT_USAGE: [u64; 3] = [2, 25, 7443];
/// The DER encoding of `WARRANT_USAGE`.
const WARRANT_USAGE_DER: &[u8] = &[0x69, 0xba, 0x13];

/// The reason why a successor CA is rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Unfit {
    /// A certificate does not have the form that Landfall issues.
    #[error("the CA certificate is malformed: {0}")]
    Malformed(String),
    /// The previous CA has not signed the warrant.
    #[error("the new CA is not signed by the previous CA")]
    Unsigned,
    /// The warrant is for another cluster.
    #[error("the new CA was signed for {claimed}, not for {cap}")]
    OtherCap {
        /// The expected CAP name.
        cap: Fqdn,
        /// The CAP name in the warrant.
        claimed: Fqdn,
    },
    /// The warrant names a different successor.
    #[error("the previous CA names a different successor")]
    OtherCa,
    /// The received chain is not newer than the known chain.
    #[error("the CA chain is outdated (log position {told}, but {known} is already known)")]
    Stale {
        /// The log position of the received chain.
        told: Position,
        /// The log position of the known chain.
        known: Position,
    },
    /// A different successor was already announced.
    #[error("that site has already announced a different successor CA")]
    Rival,
    /// The successor does not chain to a trusted CA.
    #[error("the new CA does not chain to a known CA")]
    Unconnected,
    /// The chain has too many successors.
    #[error("the CA chain names {0} successors; at most {SUCCESSIONS_MAX} are kept")]
    TooMany(usize),
}

/// The unverified contents of a warrant.
struct Warrant {
    cap: Fqdn,
    at: Position,
    next: Fingerprint,
}

fn parse_warrant(der: &CertificateDer<'_>) -> Result<Warrant, Unfit> {
    let malformed = |why: &str| Unfit::Malformed(why.to_owned());
    let parsed = EndEntityCert::try_from(der).map_err(|error| malformed(&error.to_string()))?;
    let names: Vec<&str> = parsed.valid_dns_names().collect();
    let uris: Vec<&str> = parsed.valid_uri_names().collect();
    let ([cap], [uri]) = (names.as_slice(), uris.as_slice()) else {
        return Err(malformed("it does not have one DNS name and one URI name"));
    };
    let fields = uri.strip_prefix(WARRANT_URI_PREFIX).and_then(|fields| fields.split_once(':'));
    let (at, next) = fields.ok_or_else(|| malformed("its URI name names no CA"))?;
    let next = data_encoding::HEXLOWER.decode(next.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok());
    Ok(Warrant {
        cap: cap.parse().map_err(|_| malformed("its DNS name is malformed"))?,
        at: at.parse().map(Position::from_number).map_err(|_| malformed("its log position is not a number"))?,
        next: Fingerprint(next.ok_or_else(|| malformed("its fingerprint is malformed"))?),
    })
}

/// Verifies that `previous_ca` (DER), a CA of the cluster `cap`, endorsed `step` as its successor. Returns the
/// warrant's log position.
pub fn verify(previous_ca: &[u8], step: &Succession, cap: &Fqdn, now: UnixMillis) -> Result<Position, Unfit> {
    let warrant = CertificateDer::from(step.warrant.as_slice());
    let claims = parse_warrant(&warrant)?;
    if claims.cap != *cap {
        return Err(Unfit::OtherCap { cap: cap.clone(), claimed: claims.cap });
    }
    if claims.next != ca_fingerprint(&step.ca) {
        return Err(Unfit::OtherCa);
    }
    let ca = CertificateDer::from(step.ca.as_slice());
    let successor = EndEntityCert::try_from(&ca).map_err(|error| Unfit::Malformed(error.to_string()))?;
    if successor.valid_dns_names().collect::<Vec<_>>() != [cap.as_str()] {
        return Err(Unfit::Malformed("the certificate of the CA does not name exactly that CAP".to_owned()));
    }
    let previous_ca = CertificateDer::from(previous_ca);
    let anchor = webpki::anchor_from_trusted_cert(&previous_ca).map_err(|error| Unfit::Malformed(error.to_string()))?;
    let parsed_warrant = EndEntityCert::try_from(&warrant).map_err(|error| Unfit::Malformed(error.to_string()))?;
    let now = UnixTime::since_unix_epoch(Duration::from_millis(now.0));
    let usage = KeyUsage::required(WARRANT_USAGE_DER);
    match parsed_warrant.verify_for_usage(&[webpki::ring::ED25519], &[anchor], &[], now, usage, None, None) {
        Ok(_) => Ok(claims.at),
        Err(_) if planted::is(Bug::SuccessorUnsigned) => Ok(claims.at),
        Err(webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey) => Err(Unfit::Unsigned),
        Err(error) => Err(Unfit::Malformed(error.to_string())),
    }
}

/// Returns the verified successors of the CA `from`, in order. Skips steps that do not extend the chain.
pub(crate) fn verified_successors<'a>(
    from: &[u8],
    steps: &'a [Succession],
    cap: &Fqdn,
    now: UnixMillis,
) -> Vec<&'a [u8]> {
    let mut successors: Vec<&[u8]> = Vec::new();
    for step in steps.iter().take(SUCCESSIONS_MAX) {
        let previous_ca = successors.last().copied().unwrap_or(from);
        if verify(previous_ca, step, cap, now).is_ok() {
            successors.push(&step.ca);
        }
    }
    successors
}

/// Extracts the pairs of CA and warrant for `cap` from a presented chain, ignoring other certificates.
pub(crate) fn parse_successions(chain: &[CertificateDer<'_>], cap: &Fqdn) -> Vec<Succession> {
    let pairs = chain.windows(2).take(2 * SUCCESSIONS_MAX + 1);
    let matching_pairs = pairs.filter(|pair| match pair {
        [ca, warrant] => {
            parse_warrant(warrant).is_ok_and(|claims| claims.cap == *cap && claims.next == ca_fingerprint(ca))
        }
        _ => false,
    });
    matching_pairs.map(|pair| Succession { ca: pair[0].to_vec(), warrant: pair[1].to_vec() }).collect()
}

/// Checks that the CA chain `received` from a cluster may replace the `known` chain.
///
/// Every CA to be trusted must already be trusted, or descend from a trusted CA. Of two conflicting successors, the
/// first wins unless the cluster has since started a new incarnation.
pub fn check(known: &CaLine, received: &CaLine, cap: &Fqdn, now: UnixMillis) -> Result<(), Unfit> {
    if received.changed <= known.changed {
        return Err(Unfit::Stale { told: received.changed, known: known.changed });
    }
    if received.after.len() > SUCCESSIONS_MAX {
        return Err(Unfit::TooMany(received.after.len()));
    }
    let trusted = known.trusted();
    let mut previous_ca: Option<&[u8]> = None;
    let mut acceptances = Vec::new();
    let mut last_rejection = Ok(());
    for (index, ca) in received.all().enumerate() {
        let verification = match (previous_ca, index.checked_sub(1).and_then(|step| received.after.get(step))) {
            (Some(previous_ca), Some(step)) => verify(previous_ca, step, cap, now).map(drop),
            _ => Err(Unfit::Unconnected),
        };
        let is_accepted = verification.is_ok() || trusted.iter().any(|known_ca| known_ca == ca);
        if let (Err(unfit), false) = (verification, is_accepted) {
            last_rejection = Err(unfit);
        }
        acceptances.push(is_accepted);
        previous_ca = is_accepted.then_some(ca);
    }
    let trusted_count = 1 + usize::from(received.rotating);
    if acceptances.len() < trusted_count
        || !acceptances.iter().rev().take(trusted_count).all(|is_accepted| *is_accepted)
    {
        return Err(last_rejection.err().unwrap_or(Unfit::Unconnected));
    }
    let dropped_successor = known.next().filter(|next| received.all().all(|ca| ca != next.ca));
    match dropped_successor {
        Some(_) if received.changed.incarnation() <= known.changed.incarnation() => Err(Unfit::Rival),
        _ => Ok(()),
    }
}

impl Authority {
    /// Issues a warrant that endorses `next`, a CA of the same CAP, as this CA's successor from log position `at`.
    pub fn warrant(
        &self,
        next: &Self,
        at: Position,
        random: &dyn Random,
        clock: &dyn Clock,
    ) -> Result<Succession, Refusal> {
        let mut params = certificate::base_params(clock, random, CA_LIFE);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Other(WARRANT_USAGE.to_vec())];
        let uri = format!("{WARRANT_URI_PREFIX}{}:{}", at.number(), next.fingerprint());
        let uri = uri.try_into().map_err(|error| certificate::creation_error(&error))?;
        params.subject_alt_names = vec![dns_name(self.cap())?, SanType::URI(uri)];
        let mut issuer = rcgen::CertificateParams::default();
        issuer.distinguished_name = subject(self.cap());
        let issuer: Issuer<'_, &KeyPair> = Issuer::new(issuer, self.pair());
        let warrant = params.signed_by(next.pair(), &issuer).map_err(|error| certificate::creation_error(&error))?;
        Ok(Succession { ca: next.certificate().to_vec(), warrant: warrant.der().to_vec() })
    }
}
