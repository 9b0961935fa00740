//! Inbound handshakes. Each gets its own TLS configuration, which records the reason for a rejection.

use std::sync::Arc;

use quinn::ConnectionError;
use tokio::time::timeout;

use crate::endpoint::errors::{AcceptError, busy_error};
use crate::endpoint::tls::{HandshakeDetails, Listener};
use crate::endpoint::{Role, transport};
use crate::limits::HANDSHAKE_TIME;
use crate::refusal::Refusal;
use crate::seam::Outside;

/// The TLS and QUIC configuration for an endpoint's inbound handshakes.
#[derive(Debug)]
pub(crate) struct Acceptor {
    tls: Listener,
    quinn: quinn::ServerConfig,
}

impl Acceptor {
    pub(crate) fn new(role: Role, tls: Listener, outside: &Outside) -> Result<Self, Refusal> {
        let quinn = transport::server_config(role, tls.config(&Arc::default())?, &*outside.random, &outside.clock);
        Ok(Self { tls, quinn })
    }

    /// Returns the default server configuration, which applies until a handshake is accepted.
    pub(crate) fn server_config(&self) -> quinn::ServerConfig {
        self.quinn.clone()
    }

    /// Performs the QUIC handshake. The caller must still authorize the peer.
    #[expect(clippy::result_large_err, reason = "it is returned once for each connection")]
    pub(crate) async fn handshake(&self, incoming: quinn::Incoming) -> Result<quinn::Connection, AcceptError> {
        let details = Arc::new(HandshakeDetails::default());
        let mut config = self.server_config();
        config.crypto = self.tls.config(&details).map_err(|refusal| AcceptError::Refused(None, refusal))?;
        let accept_error = |error: ConnectionError| AcceptError::of(&error, &details);
        let connecting = incoming.accept_with(Arc::new(config)).map_err(accept_error)?;
        match timeout(HANDSHAKE_TIME, connecting).await {
            Ok(connection) => connection.map_err(accept_error),
            Err(_) => Err(AcceptError::Refused(None, busy_error("the handshake took too long"))),
        }
    }
}
