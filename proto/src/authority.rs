//! A cluster's certificate authority (CA). `cluster init` creates it and the voting data nodes store it. Its key is
//! never written to the consensus log.

use std::fmt;
use std::time::Duration;

use rcgen::{BasicConstraints, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType};
use rustls::pki_types::CertificateDer;

use crate::certificate::{self, Leaf, NodeKey, PublicKey};
use crate::codes;
use crate::id::{Fingerprint, Fqdn, MemberId};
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
            webpki::EndEntityCert::try_from(&der).map_err(|_| unusable_error("its certificate is malformed"))?;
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
