//! Inbound handshakes. Each gets its own TLS configuration, which records the reason for a rejection.

use std::sync::Arc;

use quinn::ConnectionError;
use tokio::time::timeout;

use crate::endpoint::Role;
use crate::endpoint::failure::{NotAccepted, busy};
use crate::limits::HANDSHAKE_TIME;
use crate::refusal::Refusal;
use crate::seam::Outside;
use crate::tls::{HandshakeDetails, Listener};
use crate::transport;

/// The TLS and QUIC configuration for an endpoint's inbound handshakes.
#[derive(Debug)]
pub(crate) struct Listening {
    tls: Listener,
    quinn: quinn::ServerConfig,
}

impl Listening {
    pub(crate) fn new(role: Role, tls: Listener, outside: &Outside) -> Result<Self, Refusal> {
        let quinn = transport::server(role, tls.config(&Arc::default())?, &*outside.random, &outside.clock);
        Ok(Self { tls, quinn })
    }

    /// Returns the default server configuration, which applies until a handshake is accepted.
    pub(crate) fn settings(&self) -> quinn::ServerConfig {
        self.quinn.clone()
    }

    /// Performs the QUIC handshake. The caller must still authorize the peer.
    pub(crate) async fn shake_hands(&self, incoming: quinn::Incoming) -> Result<quinn::Connection, NotAccepted> {
        let details = Arc::new(HandshakeDetails::default());
        let mut settings = self.settings();
        settings.crypto = self.tls.config(&details).map_err(|refusal| NotAccepted::Refused(None, refusal))?;
        let ended = |error: ConnectionError| NotAccepted::of(&error, &details);
        let connecting = incoming.accept_with(Arc::new(settings)).map_err(ended)?;
        match timeout(HANDSHAKE_TIME, connecting).await {
            Ok(connection) => connection.map_err(ended),
            Err(_) => Err(NotAccepted::Refused(None, busy("the handshake took too long"))),
        }
    }
}
