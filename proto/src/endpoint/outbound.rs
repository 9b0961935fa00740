//! Outbound connections: dials a node and verifies its certificate.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use quinn::ConnectionError;
use tokio::time::timeout;

use crate::alpn::Alpn;
use crate::endpoint::close::Close;
use crate::endpoint::tls::{self, ExpectedServer};
use crate::endpoint::{Alert, DialError, Direction, Inner, Link, peer_certificates, socket, transport};
use crate::limits::HANDSHAKE_TIME;
use crate::trust::{Caller, Distrust, Proven};

impl Inner {
    pub(super) async fn dial(
        &self,
        to: SocketAddr,
        alpn: Alpn,
        expected_server: ExpectedServer,
    ) -> Result<Link, DialError> {
        let driver = self.driver.load_full();
        if driver.has_exited() {
            return Err(DialError::Lost);
        }
        let identity = self.identity.load_full();
        let distrust = Arc::new(OnceLock::new());
        let verdict = Arc::clone(&distrust);
        let crypto = tls::client_config(&self.outside, &self.trust, &identity, alpn, expected_server.clone(), verdict)?;
        let config = transport::client_config(alpn, crypto, &self.outside.random);
        let address = socket::real_address(to);
        let failed_error = |error: String| DialError::Failed { address, error };
        self.socket.ensure_socket_for(&*self.outside.net, to).map_err(failed_error)?;
        self.choose_source_address(to);
        let connection = match timeout(HANDSHAKE_TIME, driver.connect(&config, to)).await {
            Err(_) | Ok(Ok(Err(ConnectionError::TimedOut))) => return Err(DialError::Silent(address)),
            Ok(Err(error)) => return Err(failed_error(error.to_string())),
            Ok(Ok(Err(error))) => {
                return Err(match distrust.get() {
                    Some(distrust) => DialError::Untrusted { address, distrust: distrust.clone() },
                    None => DialError::of(address, &error),
                });
            }
            Ok(Ok(Ok(connection))) => connection,
        };
        let Some((_, level)) = Alpn::negotiated(&connection).filter(|(negotiated_alpn, _)| *negotiated_alpn == alpn)
        else {
            return Err(DialError::Unwanted { address, alert: Alert::NO_PROTOCOL });
        };
        let proven = self.verify_server(&connection, &expected_server).map_err(|distrust| {
            Close::NotAllowed.apply(&connection, "not the host that was called");
            DialError::Untrusted { address, distrust }
        })?;
        let view = self.trust.view();
        let caller = view.identify(&proven).map_err(|distrust| DialError::Untrusted { address, distrust })?;
        let refused_error = |close: Close| DialError::Refused { address, close, reason: String::new() };
        let link =
            self.table.insert(connection, (alpn, level), Direction::Outbound, proven, caller).map_err(refused_error)?;
        match link.recheck_trust(&self.trust.view()) {
            None if link.close_if_outdated() => Err(DialError::Outdated(address)),
            None => Ok(link),
            Some(_) => Err(refused_error(Close::Removed)),
        }
    }

    /// Sets the source address for `to` to the local address that the remote node last connected to. The NAT of another
    /// site only admits packets from that address.
    fn choose_source_address(&self, to: SocketAddr) {
        if socket::is_virtual(to) || !self.socket.bound.ip().is_unspecified() {
            return;
        }
        let to = socket::real_address(to);
        let links = self.table.links_to(to);
        // Changing the source address would break existing outbound connections.
        if links.iter().any(|link| link.direction() == Direction::Outbound) {
            return;
        }
        // Ignore broker connections: they arrive at the cluster's floating address, which moves between nodes.
        let is_relevant =
            |link: &&Link| link.alpn() != Alpn::Broker && matches!(*link.caller(), Caller::PeerNode { .. });
        let local_ip = links.iter().rfind(is_relevant).and_then(|link| link.connection().local_ip());
        self.socket.set_source_ip(to, local_ip, |other| !self.table.links_to(other).is_empty());
    }

    fn verify_server(
        &self,
        connection: &quinn::Connection,
        expected_server: &ExpectedServer,
    ) -> Result<Proven, Distrust> {
        let chain = peer_certificates(connection);
        let (leaf, rest) = chain.split_first().ok_or(Distrust::UnknownIssuer)?;
        tls::verify_server(&self.trust, expected_server, leaf, rest, self.trust.time(self.outside.clock.wall()))
    }
}
