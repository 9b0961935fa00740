//! Opens and accepts TCP streams, as a fallback for links that block UDP.
//!
//! The streams use TLS only because firewalls expect it on port 443. That outer layer authenticates nothing: the
//! tunnelled QUIC connections authenticate and encrypt as they do over UDP.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::certificate::NodeKey;
use crate::endpoint::framing::{self, GREETING_LEN};
use crate::endpoint::handshake_limits::Gate;
use crate::endpoint::tls::config_error;
use crate::endpoint::{DialError, Direction, Endpoint, Inner, Role, errors};
use crate::limits::{GREETINGS_MAX, GREETINGS_PER_ADDRESS, HANDSHAKE_TIME, STREAMS_MAX, STREAMS_PER_ADDRESS};
use crate::refusal::Refusal;
use crate::seam::{ByteStream, Outside};

/// The delay after a failed accept, which avoids a busy loop when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

impl Endpoint {
    /// Accepts TCP streams at `address` for both `self`, which must be the control endpoint, and `data`, until `self`
    /// is shut down. The node does not need a certificate yet.
    pub fn listen_on_tcp(&self, data: &Endpoint, address: SocketAddr) -> Result<(), Refusal> {
        let outside = self.outside();
        let listener = Arc::new(Listener {
            tls: tls_acceptor(outside)?,
            control: Arc::downgrade(&self.0),
            data: Arc::downgrade(&data.0),
            greetings: Arc::default(),
            streams: Arc::default(),
        });
        let incoming = outside.net.listen_tcp(address);
        let mut incoming = incoming.map_err(|error| errors::tcp_listen_error(address, &error))?;
        let (runtime, mut shutdown) = (outside.net.runtime(), self.0.shutdown.subscribe());
        outside.net.runtime().spawn(Box::pin(async move {
            loop {
                let next = tokio::select! {
                    biased;
                    _ = shutdown.wait_for(|shutdown| *shutdown) => None,
                    next = incoming.next() => next,
                };
                match next {
                    None => return,
                    Some(Ok((bytes, remote))) => match listener.admit_stream(bytes, remote) {
                        Some(task) => runtime.spawn(Box::pin(task)),
                        None => tracing::debug!(%remote, "refused a TCP stream: too many are open or being opened"),
                    },
                    Some(Err(error)) => {
                        tracing::debug!(%error, "a TCP stream could not be accepted");
                        sleep(ACCEPT_PAUSE).await;
                    }
                }
            }
        }));
        Ok(())
    }

    /// Opens or reuses a TCP stream to `address`. Returns the stream's virtual address, for use with [`Endpoint::dial`]
    /// and [`Endpoint::dial_join`]. An unused stream closes automatically.
    pub async fn stream_to(&self, address: SocketAddr) -> Result<SocketAddr, DialError> {
        let streams = Arc::clone(&self.0.socket.streams);
        let open_or_reuse = async {
            let lock = streams.dial_lock(address);
            let _guard = lock.lock().await;
            if let Some(virtual_address) = streams.reuse_stream(address) {
                return Ok(virtual_address);
            }
            let bytes = Box::pin(open_stream(self.outside(), self.0.role, address)).await?;
            let registration = streams.add(bytes, address, Direction::Outbound, Arc::downgrade(&self.0.table));
            let (virtual_address, task) =
                registration.ok_or_else(|| errors::busy_error("too many TCP streams are open"))?;
            self.outside().net.runtime().spawn(Box::pin(task));
            Ok(virtual_address)
        };
        timeout(HANDSHAKE_TIME, open_or_reuse).await.unwrap_or(Err(DialError::Silent(address)))
    }
}

async fn open_stream(outside: &Outside, role: Role, address: SocketAddr) -> Result<Box<dyn ByteStream>, DialError> {
    let connector = tls_connector(outside)?;
    let handshake = async {
        let bytes = outside.net.connect_tcp(address).await?;
        let mut tls = connector.connect(ServerName::from(address.ip()), bytes).await?;
        tls.write_all(&framing::greeting(role)).await?;
        tls.flush().await?;
        let mut answer = [0; GREETING_LEN];
        tls.read_exact(&mut answer).await?;
        if framing::role_of(&answer) == Some(role) { Ok(tls) } else { Err(io::Error::from(io::ErrorKind::InvalidData)) }
    };
    match handshake.await {
        Ok(tls) => Ok(Box::new(tls)),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(errors::not_an_agent_error(address).into()),
        Err(error) => {
            tracing::debug!(%address, %error, "no TCP stream could be opened");
            Err(DialError::Silent(address))
        }
    }
}

/// The state of the TCP listener. It does not keep the endpoints alive.
struct Listener {
    tls: TlsAcceptor,
    control: Weak<Inner>,
    data: Weak<Inner>,
    greetings: Arc<Gate>,
    streams: Arc<Gate>,
}

impl Listener {
    /// Returns the task that serves a new stream, or `None` if a limit is reached.
    fn admit_stream(
        self: &Arc<Self>,
        bytes: Box<dyn ByteStream>,
        remote: SocketAddr,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let greeting_permit = self.greetings.try_enter(remote.ip(), GREETINGS_MAX, GREETINGS_PER_ADDRESS)?;
        let stream_permit = self.streams.try_enter(remote.ip(), STREAMS_MAX, STREAMS_PER_ADDRESS)?;
        let listener = Arc::clone(self);
        Some(async move {
            let greeting_result = timeout(HANDSHAKE_TIME, Box::pin(listener.exchange_greetings(bytes, remote))).await;
            drop(greeting_permit);
            match greeting_result.unwrap_or_else(|late| Err(late.into())) {
                Ok(task) => task.await,
                Err(why) => tracing::debug!(%remote, %why, "a TCP stream was aborted"),
            }
            drop(stream_permit);
        })
    }

    async fn exchange_greetings(
        &self,
        bytes: Box<dyn ByteStream>,
        remote: SocketAddr,
    ) -> io::Result<impl Future<Output = ()> + use<>> {
        let mut tls = self.tls.accept(bytes).await?;
        let mut greeting = [0; GREETING_LEN];
        tls.read_exact(&mut greeting).await?;
        let endpoint = match framing::role_of(&greeting) {
            Some(Role::Control) => &self.control,
            Some(Role::Data) => &self.data,
            None => return Err(io::Error::other("the client did not send a Landfall greeting")),
        };
        tls.write_all(&greeting).await?;
        tls.flush().await?;
        let endpoint = endpoint.upgrade().ok_or_else(|| io::Error::other("the endpoint is closed"))?;
        let table = Arc::downgrade(&endpoint.table);
        let registration = endpoint.socket.streams.add(Box::new(tls), remote, Direction::Inbound, table);
        registration.map(|(_, task)| task).ok_or_else(|| io::Error::other("too many TCP streams are open"))
    }
}

/// Builds the outer TLS acceptor with a throwaway key, so that a port scan learns nothing about the node.
fn tls_acceptor(outside: &Outside) -> Result<TlsAcceptor, Refusal> {
    let key = NodeKey::generate(&*outside.random)?;
    let chain = vec![CertificateDer::from(key.self_signed(&*outside.clock, &*outside.random)?)];
    let mut config = rustls::ServerConfig::builder_with_provider(Arc::clone(&outside.crypto))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| config_error(&error))?
        .with_no_client_auth()
        .with_single_cert(chain, PrivatePkcs8KeyDer::from(key.pkcs8().to_vec()).into())
        .map_err(|error| config_error(&error))?;
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    Ok(Arc::new(config).into())
}

/// Builds the outer TLS connector. It accepts any certificate, so the stream must carry nothing but QUIC.
fn tls_connector(outside: &Outside) -> Result<TlsConnector, Refusal> {
    let mut config = rustls::ClientConfig::builder_with_provider(Arc::clone(&outside.crypto))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| config_error(&error))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyServer(outside.crypto.signature_verification_algorithms)))
        .with_no_client_auth();
    config.resumption = rustls::client::Resumption::disabled();
    Ok(Arc::new(config).into())
}

#[derive(Debug)]
struct AcceptAnyServer(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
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
        rustls::crypto::verify_tls13_signature(message, certificate, signed, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
