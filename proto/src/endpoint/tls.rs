//! The TLS 1.3 configuration of all QUIC connections: mutual authentication, without session resumption.
//!
//! A resumed session would skip the verifier and let a removed node reconnect, so tickets, session storage and early
//! data are disabled. Signatures are always verified. The verifiers delegate all trust decisions to [`crate::trust`].

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::time_provider::TimeProvider;
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, OtherError, SignatureScheme};

use crate::alpn::Alpn;
use crate::certificate::{Leaf, NodeKey};
use crate::codes;
use crate::id::{Fingerprint, Fqdn, UnixMillis};
use crate::model::{CaLine, Succession};
use crate::refusal::{Class, Refusal, quoted};
use crate::seam::{Clock, Outside};
use crate::trust::{Distrust, Proven, Side, Trust, TrustedClock, prove_invited};

/// The placeholder server name for all connections. Servers are identified by their certificates instead.
pub const SERVER_NAME: &str = "landfall";

/// This node's TLS identity: its key and, once it belongs to a cluster, its certificate.
#[derive(Clone, Debug)]
pub struct Identity {
    key: Arc<NodeKey>,
    membership: Option<Membership>,
}

#[derive(Clone, Debug)]
struct Membership {
    leaf: Leaf,
    certificate: Vec<u8>,
    /// The cluster's CA or, after [`Identity::following`], its oldest retained CA.
    ca: Vec<u8>,
    /// The successors of `ca`.
    successors: Vec<Succession>,
}

impl Membership {
    /// Returns the chain to present: the node's certificate, then the successor CAs with their warrants.
    /// `with_oldest_ca` adds the oldest CA, for a joining node that only knows the CA's fingerprint.
    fn chain(&self, with_oldest_ca: bool) -> Vec<&[u8]> {
        let oldest_ca = with_oldest_ca.then_some(self.ca.as_slice());
        let successors = self.successors.iter().flat_map(|step| [step.ca.as_slice(), step.warrant.as_slice()]);
        std::iter::once(self.certificate.as_slice()).chain(oldest_ca).chain(successors).collect()
    }
}

impl Identity {
    /// Creates the identity of a node without a cluster, which can only dial `landfall-join/1` and does not listen.
    pub fn stranger(key: Arc<NodeKey>) -> Self {
        Self { key, membership: None }
    }

    /// Creates a member's identity from its certificate and its cluster's CA, both DER-encoded.
    pub fn member(key: Arc<NodeKey>, certificate: &[u8], ca: &[u8]) -> Result<Self, Refusal> {
        let unusable_error = |why: String| {
            Refusal::new(Class::Failed, codes::BAD_CERTIFICATE, format!("the host's certificate cannot be used: {why}"))
                .remedy("check that the files in data_dir are intact and belong to this host")
        };
        let leaf = Leaf::read(certificate).map_err(unusable_error)?;
        if leaf.key != key.fingerprint() {
            return Err(unusable_error("it was issued for a different key than this host's".to_owned()));
        }
        let (certificate, ca) = (certificate.to_vec(), ca.to_vec());
        Ok(Self { key, membership: Some(Membership { leaf, certificate, ca, successors: Vec::new() }) })
    }

    /// Adds the cluster's CA rotation history to the chain that this identity presents.
    pub fn following(mut self, line: &CaLine) -> Self {
        if let Some(membership) = &mut self.membership {
            (membership.ca, membership.successors) = (line.first.clone(), line.after.clone());
        }
        self
    }

    /// Returns the node's private key.
    pub fn key(&self) -> &Arc<NodeKey> {
        &self.key
    }

    /// Returns the node's DER-encoded certificate, if any.
    pub fn certificate(&self) -> Option<&[u8]> {
        self.membership.as_ref().map(|membership| membership.certificate.as_slice())
    }

    /// Returns the parsed contents of the node's certificate, if any.
    pub fn leaf(&self) -> Option<&Leaf> {
        self.membership.as_ref().map(|membership| &membership.leaf)
    }
}

/// The identity that a client expects from the server.
#[derive(Clone, Debug)]
pub(crate) enum ExpectedServer {
    /// A node of a known cluster, optionally with a specific key.
    Node { cap: Fqdn, key: Option<Fingerprint> },
    /// A node of the cluster that an invitation names.
    Invited { cap: Fqdn, ca: Fingerprint },
}

/// Returns the error for a TLS configuration that could not be built.
pub(crate) fn config_error(error: &dyn fmt::Display) -> Refusal {
    Refusal::new(Class::Failed, codes::TLS_FAILED, format!("TLS could not be configured: {error}"))
}

/// Details of an inbound handshake that TLS reduces to an alert.
#[derive(Debug, Default)]
pub(crate) struct HandshakeDetails {
    /// Why the certificate was not trusted.
    pub(crate) distrust: Arc<OnceLock<Distrust>>,
    /// The protocols that the client requested, if none of them is supported.
    pub(crate) requested: OnceLock<String>,
}

/// The TLS state that all inbound handshakes share.
#[derive(Debug)]
pub(crate) struct Listener {
    outside: Outside,
    trust: Trust,
    certificates: Arc<ServerCertificates>,
    alpns: &'static [Alpn],
}

/// Creates the server-side TLS state for `alpns`, or returns `None` if the node has no cluster.
pub(crate) fn listener(
    outside: &Outside,
    trust: &Trust,
    identity: &Identity,
    alpns: &'static [Alpn],
) -> Result<Option<Listener>, Refusal> {
    let Some(membership) = &identity.membership else { return Ok(None) };
    let certificates = ServerCertificates {
        plain: certified_key(outside, &identity.key, &membership.chain(false))?,
        with_ca: certified_key(outside, &identity.key, &membership.chain(true))?,
    };
    let (outside, trust, certificates) = (outside.clone(), trust.clone(), Arc::new(certificates));
    Ok(Some(Listener { outside, trust, certificates, alpns }))
}

impl Listener {
    /// Builds the configuration for one handshake, which records the reason for a rejection in `details`.
    pub(crate) fn config(&self, details: &Arc<HandshakeDetails>) -> Result<Arc<QuicServerConfig>, Refusal> {
        let crypto = &self.outside.crypto;
        let verifier = Verifier {
            trust: self.trust.clone(),
            crypto: Arc::clone(crypto),
            expect: None,
            verdict: Arc::clone(&details.distrust),
        };
        let resolver =
            Resolver { certificates: Arc::clone(&self.certificates), alpns: self.alpns, details: Arc::clone(details) };
        let mut config =
            rustls::ServerConfig::builder_with_details(Arc::clone(crypto), time_provider(&self.outside, &self.trust))
                .with_protocol_versions(&[&rustls::version::TLS13])
                .map_err(|error| config_error(&error))?
                .with_client_cert_verifier(Arc::new(verifier))
                .with_cert_resolver(Arc::new(resolver));
        config.alpn_protocols = self.alpns.iter().flat_map(|alpn| alpn.names()).collect();
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        config.max_early_data_size = 0;
        Ok(Arc::new(QuicServerConfig::try_from(config).map_err(|error| config_error(&error))?))
    }
}

/// Builds the client configuration for one protocol. `verdict` receives the reason if the server is rejected.
///
/// A join always presents a self-signed certificate, because the server cannot know this node's CA yet.
pub(crate) fn client_config(
    outside: &Outside,
    trust: &Trust,
    identity: &Identity,
    alpn: Alpn,
    expect: ExpectedServer,
    verdict: Arc<OnceLock<Distrust>>,
) -> Result<Arc<QuicClientConfig>, Refusal> {
    let client_key = match (&identity.membership, alpn) {
        (Some(membership), Alpn::Gossip | Alpn::Raft | Alpn::Control | Alpn::Broker | Alpn::Data) => {
            certified_key(outside, &identity.key, &membership.chain(false))?
        }
        (_, Alpn::Join) => {
            let self_signed = identity.key.self_signed(&trust.clock(Arc::clone(&outside.clock)), &*outside.random)?;
            certified_key(outside, &identity.key, &[&self_signed])?
        }
        (None, _) => {
            return Err(Refusal::new(Class::Failed, codes::NO_CLUSTER, "this host belongs to no site yet")
                .remedy("run `landfall cluster init` or `landfall cluster join TOKEN`"));
        }
    };
    let verifier =
        Verifier { trust: trust.clone(), crypto: Arc::clone(&outside.crypto), expect: Some(expect), verdict };
    let mut config =
        rustls::ClientConfig::builder_with_details(Arc::clone(&outside.crypto), time_provider(outside, trust))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| config_error(&error))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(ClientCertificate(client_key)));
    config.alpn_protocols = alpn.names().collect();
    config.resumption = rustls::client::Resumption::disabled();
    config.enable_early_data = false;
    config.enable_sni = false;
    Ok(Arc::new(QuicClientConfig::try_from(config).map_err(|error| config_error(&error))?))
}

fn certified_key(outside: &Outside, key: &NodeKey, chain: &[&[u8]]) -> Result<Arc<CertifiedKey>, Refusal> {
    let signing_key = outside
        .crypto
        .key_provider
        .load_private_key(PrivatePkcs8KeyDer::from(key.pkcs8().to_vec()).into())
        .map_err(|error| config_error(&error))?;
    let chain = chain.iter().map(|der| CertificateDer::from(der.to_vec())).collect();
    Ok(Arc::new(CertifiedKey::new(chain, signing_key)))
}

fn time_provider(outside: &Outside, trust: &Trust) -> Arc<dyn TimeProvider> {
    Arc::new(WallClock(trust.clock(Arc::clone(&outside.clock))))
}

#[derive(Debug)]
struct WallClock(TrustedClock);

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis(self.0.wall().0)))
    }
}

#[derive(Debug)]
struct ClientCertificate(Arc<CertifiedKey>);

impl ResolvesClientCert for ClientCertificate {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// The server's certificate chains. `with_ca` is for joining nodes, which only know the CA's fingerprint.
#[derive(Debug)]
struct ServerCertificates {
    plain: Arc<CertifiedKey>,
    with_ca: Arc<CertifiedKey>,
}

/// Selects the server's chain by the requested protocol, and records requests for unsupported protocols.
#[derive(Debug)]
struct Resolver {
    certificates: Arc<ServerCertificates>,
    alpns: &'static [Alpn],
    details: Arc<HandshakeDetails>,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let requested: Vec<&[u8]> = hello.alpn()?.collect();
        let is_requested = |alpn: &Alpn| requested.iter().any(|name| Alpn::from_name(name) == Some(*alpn));
        if !self.alpns.iter().any(is_requested) {
            let _ = self.details.requested.set(quoted(&String::from_utf8_lossy(&requested.join(&b", "[..]))));
        }
        let is_join = is_requested(&Alpn::Join);
        Some(Arc::clone(if is_join { &self.certificates.with_ca } else { &self.certificates.plain }))
    }
}

/// Verifies the peer's certificate: a server's if `expect` is set, or else a client's.
#[derive(Debug)]
struct Verifier {
    trust: Trust,
    crypto: Arc<CryptoProvider>,
    expect: Option<ExpectedServer>,
    verdict: Arc<OnceLock<Distrust>>,
}

/// Verifies a server's `leaf` and `chain` against `expect`, and returns the verified identity.
pub(crate) fn verify_server(
    trust: &Trust,
    expect: &ExpectedServer,
    leaf: &[u8],
    chain: &[CertificateDer<'_>],
    now: UnixMillis,
) -> Result<Proven, Distrust> {
    match expect {
        ExpectedServer::Invited { cap, ca } => prove_invited(leaf, chain, cap, ca, now),
        ExpectedServer::Node { cap, key } => {
            let view = trust.view();
            let proven = view.prove(leaf, chain, Side::Server, now)?;
            match proven.cap() {
                None => return Err(Distrust::UnknownIssuer),
                Some(proven_cap) if proven_cap != cap => return Err(Distrust::OtherNode),
                Some(_) => {}
            }
            if key.is_some_and(|key| key != proven.key()) {
                return Err(Distrust::OtherNode);
            }
            view.identify(&proven)?;
            Ok(proven)
        }
    }
}

impl Verifier {
    /// Records the reason for a rejection, which TLS would reduce to an alert, and returns the rustls error.
    fn reject(&self, distrust: Distrust) -> rustls::Error {
        let _ = self.verdict.set(distrust.clone());
        to_rustls_error(distrust)
    }

    fn verify_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if signed.scheme != SignatureScheme::ED25519 {
            return Err(rustls::PeerIncompatible::NoSignatureSchemesInCommon.into());
        }
        let algorithms = &self.crypto.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signed, algorithms).inspect_err(|_| {
            let _ = self.verdict.set(Distrust::OtherKey);
        })
    }
}

fn to_unix_millis(now: UnixTime) -> UnixMillis {
    UnixMillis(now.as_secs().saturating_mul(1000))
}

fn to_rustls_error(distrust: Distrust) -> rustls::Error {
    rustls::Error::InvalidCertificate(match distrust {
        Distrust::Malformed(_) => CertificateError::BadEncoding,
        Distrust::UnknownIssuer => CertificateError::UnknownIssuer,
        Distrust::Expired => CertificateError::Expired,
        Distrust::NotValidYet => CertificateError::NotValidYet,
        Distrust::OtherKey => CertificateError::BadSignature,
        Distrust::WrongCap { .. }
        | Distrust::Mismatch { .. }
        | Distrust::Removed { .. }
        | Distrust::Unpaired { .. }
        | Distrust::Retired { .. }
        | Distrust::OtherNode => CertificateError::Other(OtherError(Arc::new(distrust))),
    })
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let expect = self.expect.as_ref().ok_or_else(|| to_rustls_error(Distrust::OtherNode))?;
        verify_server(&self.trust, expect, leaf, chain, to_unix_millis(now))
            .map_err(|distrust| self.reject(distrust))?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::ServerDoesNotSupportTls12Or13.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    /// Accepts a chain to a known CA, or a self-signed certificate. Authorization follows after the handshake, when the
    /// protocol is known and a removed node can be told the reason.
    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let proven = self.trust.view().prove(leaf, chain, Side::Client, to_unix_millis(now));
        proven.map_err(|distrust| self.reject(distrust))?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}
