//! Errors from binding, dialling and accepting connections.

use std::net::{IpAddr, SocketAddr};

use quinn::ConnectionError;
use thiserror::Error;

use crate::alpn::Alpn;
use crate::codes;
use crate::endpoint::Role;
use crate::endpoint::alert::Alert;
use crate::endpoint::close::Close;
use crate::endpoint::tls::HandshakeDetails;
use crate::refusal::{Class, Refusal};
use crate::trust::{Caller, Distrust};

/// An error from dialling a node.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DialError {
    /// The local endpoint task has exited. Call [`crate::endpoint::Endpoint::restart`].
    #[error("this agent's network endpoint is being restarted")]
    Lost,
    /// The address did not respond.
    #[error("{0} does not answer")]
    Silent(SocketAddr),
    /// The remote node's certificate was rejected.
    #[error("{address} is not trusted: {distrust}")]
    Untrusted {
        /// The dialled address.
        address: SocketAddr,
        /// The reason for the rejection.
        distrust: Distrust,
    },
    /// The peer closed the connection with a reason.
    #[error("{address} refused the connection: {close}; {reason}")]
    Refused {
        /// The dialled address.
        address: SocketAddr,
        /// The close code.
        close: Close,
        /// The peer's explanation.
        reason: String,
    },
    /// The peer rejected this node during the TLS handshake.
    #[error("{address} rejected this host: {alert}")]
    Unwanted {
        /// The dialled address.
        address: SocketAddr,
        /// The peer's TLS alert.
        alert: Alert,
    },
    /// The remote node's level is below [`crate::level::Level::OLDEST_LIVE`].
    #[error("{0} runs a version of Landfall that is older than 0.7.0")]
    Outdated(SocketAddr),
    /// The handshake failed.
    #[error("the connection to {address} failed: {error}")]
    Failed {
        /// The dialled address.
        address: SocketAddr,
        /// The error message from QUIC or TLS.
        error: String,
    },
    /// The connection could not be set up, for example because this node may not use the protocol.
    #[error(transparent)]
    Unable(#[from] Refusal),
}

impl DialError {
    /// Returns the remedy if one end has rejected the other's certificate or version. A retry or a firewall rule cannot
    /// help then.
    pub fn rejection_remedy(&self) -> Option<&'static str> {
        match self {
            Self::Untrusted { distrust: Distrust::NotValidYet | Distrust::Expired, .. }
            | Self::Unwanted { alert: Alert::EXPIRED, .. } => {
                Some("fix the clock that is wrong; `timedatectl status` shows it on each of the two hosts")
            }
            Self::Untrusted { distrust: Distrust::UnknownIssuer, .. }
            | Self::Unwanted { alert: Alert::UNKNOWN_CA, .. } => Some(
                "compare `landfall peer list` at both sites; if one was reinstalled, remove it as a peer at the other, \
                 and pair the sites again",
            ),
            Self::Outdated(_) => Some(Refusal::INSTALL),
            _ => None,
        }
    }

    /// Classifies the `error` of a connection to `address`, using the peer's alert or close code if there is one.
    pub fn of(address: SocketAddr, error: &ConnectionError) -> Self {
        let address = super::socket::real_address(address);
        match (Alert::of(error), Close::of(error)) {
            (Some(alert), _) => Self::Unwanted { address, alert },
            (None, Some((close, reason))) => Self::Refused { address, close, reason },
            (None, None) => Self::Failed { address, error: error.to_string() },
        }
    }
}

/// The remedy for other handshake failures. An upgrade cannot help: versions differ only in their application
/// protocols, and that mismatch has its own error.
const CHECK_LINK_REMEDY: &str =
    "if this happens again, run `landfall doctor` on both hosts to check the link between them";

impl From<DialError> for Refusal {
    fn from(error: DialError) -> Self {
        let text = error.to_string();
        let unreachable = |text| Self::new(Class::Unreachable, codes::UNREACHABLE, text);
        match error {
            DialError::Lost => unreachable(text).remedy("try again in a moment"),
            DialError::Silent(_) => unreachable(text)
                .remedy("check that the agent is running on that host and that UDP is allowed between the two hosts"),
            // This may be transient: a node that has just started or was partitioned has outdated trust lists.
            DialError::Unwanted { alert, .. } => unreachable(text).field(alert.field()).remedy(alert.remedy()),
            DialError::Failed { .. } => unreachable(text).remedy(CHECK_LINK_REMEDY),
            DialError::Untrusted { distrust, .. } => Self { message: text, ..Self::from(&distrust) },
            DialError::Refused { close, .. } if close.is_passing() => unreachable(text).remedy(close.remedy()),
            DialError::Refused { close, .. } => {
                let refusal = Self::new(Class::Refused, codes::NOT_ADMITTED, text).remedy(close.remedy());
                Self { field: close.field().map(str::to_owned), ..refusal }
            }
            DialError::Outdated(_) => Self::outdated(text),
            DialError::Unable(refusal) => refusal,
        }
    }
}

/// Returns the error for a failure to bind `address`. `local_ips` are this machine's addresses.
pub(crate) fn bind_error(role: Role, address: SocketAddr, error: &std::io::Error, local_ips: &[IpAddr]) -> Refusal {
    let field = if role == Role::Control { "listen" } else { "data_listen" };
    let is_not_local = error.kind() == std::io::ErrorKind::AddrNotAvailable && !local_ips.is_empty();
    let message = match is_not_local {
        true => format!("{field}: this machine does not have the address {}", address.ip()),
        false => format!("{field}: {address} cannot be bound: {error}"),
    };
    let refusal = Refusal::new(Class::Failed, codes::BIND_FAILED, message).field(field);
    match is_not_local {
        true => refusal.remedy(format!(
            "in the configuration file, use one of this machine's addresses ({}), or 0.0.0.0 for all",
            format_addresses(local_ips)
        )),
        false => refusal.remedy("use an address of this machine and a free UDP port"),
    }
}

/// Returns the error for a failure to listen on the TCP `address`.
pub(crate) fn tcp_listen_error(address: SocketAddr, error: &std::io::Error) -> Refusal {
    let port = address.port();
    let remedy = match error.kind() {
        std::io::ErrorKind::PermissionDenied => {
            "give the agent CAP_NET_BIND_SERVICE, as landfall.service does, or use a port from 1024 up".to_owned()
        }
        std::io::ErrorKind::AddrInUse => {
            format!("use a free TCP port, or run `ss -ltnp sport = :{port}` to see which program uses this one")
        }
        _ => "use an address of this machine, or 0.0.0.0 for all, and a free TCP port".to_owned(),
    };
    let message = format!("tcp_listen: {address} cannot be bound: {error}");
    Refusal::new(Class::Failed, codes::BIND_FAILED, message).field("tcp_listen").remedy(remedy)
}

/// Returns the error for a TCP port that is served by a program other than an agent.
pub(crate) fn not_an_agent_error(address: SocketAddr) -> Refusal {
    Refusal::new(
        Class::Unreachable,
        codes::UNREACHABLE,
        format!("{address} answers over TCP, but is not a Landfall agent"),
    )
    .remedy("forward that port to the host's `tcp_listen`, and exempt it from web proxies and TLS inspection")
}

/// Formats addresses as a comma-separated list.
fn format_addresses(addresses: &[IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// The reason that an endpoint no longer accepts connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Gone {
    /// The endpoint's task has ended: call [`crate::endpoint::Endpoint::restart`].
    #[error("the network endpoint stopped unexpectedly")]
    Lost,
    /// [`crate::endpoint::Endpoint::shut_down`] was called.
    #[error("the network endpoint is shut down")]
    ShutDown,
}

/// A report of a node that was rejected during the handshake, or disconnected after the trust lists changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TurnedAway {
    /// The node's address.
    pub remote: SocketAddr,
    /// The name in the node's certificate, if a trusted CA signed it.
    pub who: Option<String>,
    /// The reason, with a remedy for this node's operator.
    pub why: Refusal,
}

/// An error from accepting an inbound connection.
#[derive(Debug)]
pub(crate) enum AcceptError {
    /// The attempt was abandoned, usually by the peer.
    Gone(String),
    /// This node rejected the peer. Holds the name in the peer's certificate and the reason.
    Refused(Option<String>, Refusal),
}

impl AcceptError {
    /// Classifies a handshake `error`. `details` preserves the cause, which TLS reduces to an alert.
    pub(crate) fn of(error: &ConnectionError, details: &HandshakeDetails) -> Self {
        let refusal = match error {
            ConnectionError::TransportError(_) | ConnectionError::VersionMismatch => {
                match (details.distrust.get(), details.requested.get()) {
                    (Some(distrust), _) => distrust.into(),
                    (None, Some(requested)) => unknown_protocol_error(requested),
                    (None, None) if is_certificate_missing(error) => no_certificate_error(),
                    (None, None) => {
                        Refusal::new(Class::Refused, codes::HANDSHAKE_FAILED, format!("the handshake failed: {error}"))
                            .remedy(CHECK_LINK_REMEDY)
                    }
                }
            }
            other => return Self::Gone(other.to_string()),
        };
        Self::Refused(None, refusal)
    }
}

/// Returns true for the TLS alert `certificate_required`.
fn is_certificate_missing(error: &ConnectionError) -> bool {
    let required = quinn::TransportErrorCode::crypto(116);
    matches!(error, ConnectionError::TransportError(error) if error.code == required)
}

/// Returns the error for a peer that requests only unsupported protocols.
pub(crate) fn unknown_protocol_error(requested: &str) -> Refusal {
    let message = format!("the other host requested the protocol {requested}, which this host does not support");
    Refusal::new(Class::Refused, codes::UNKNOWN_PROTOCOL, message).field("protocol").remedy(Refusal::UPGRADE)
}

/// Returns the error for a peer that sent no certificate.
pub(crate) fn no_certificate_error() -> Refusal {
    Refusal::new(Class::Refused, codes::UNTRUSTED, "it sent no certificate")
        .field("certificate")
        .remedy("only Landfall agents may connect here: check which program runs at that address")
}

/// Returns the error for a `caller` that may not use `alpn`.
pub(crate) fn not_allowed_error(alpn: Alpn, caller: &Caller) -> Refusal {
    let (who, remedy) = match caller {
        Caller::Stranger { .. } => (
            "a host that belongs to no site".to_owned(),
            "to add the host to this site, run `landfall token create` here and `landfall cluster join TOKEN` on \
             that host",
        ),
        Caller::Member { member } => (format!("{} of this site", member.node), STALE_ADDRESS_REMEDY),
        Caller::PeerNode { cap, .. } | Caller::Unlisted { cap, .. } => {
            (format!("a host of {cap}"), STALE_ADDRESS_REMEDY)
        }
    };
    Refusal::new(Class::Refused, codes::NOT_ALLOWED, format!("{who} may not use {alpn} here"))
        .field("protocol")
        .remedy(remedy)
}

const STALE_ADDRESS_REMEDY: &str =
    "check with `landfall peer list` that both sites know each other's current addresses";

/// Returns the error for a connection limit that has been reached.
pub(crate) fn busy_error(message: &str) -> Refusal {
    Refusal::new(Class::Failed, codes::BUSY, message)
        .remedy("run `landfall event tail --no-follow` to see which hosts are opening the connections")
}
