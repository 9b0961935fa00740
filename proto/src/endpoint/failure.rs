//! Why there is no connection, in the forms that callers distinguish.

use std::net::{IpAddr, SocketAddr};

use quinn::ConnectionError;
use thiserror::Error;

use crate::alpn::Alpn;
use crate::close::Close;
use crate::codes;
use crate::endpoint::Role;
use crate::endpoint::alert::Alert;
use crate::refusal::{Class, Refusal};
use crate::tls::HandshakeDetails;
use crate::trust::{Caller, Distrust};

/// Why a node could not be dialled.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DialError {
    /// This agent's own endpoint is not working; [`crate::endpoint::Endpoint::restart`] is due.
    #[error("this agent's network endpoint is being restarted")]
    Lost,
    /// Nothing answered.
    #[error("{0} does not answer")]
    Silent(SocketAddr),
    /// What answered is not what was called.
    #[error("{address} is not trusted: {distrust}")]
    Untrusted {
        /// The address.
        address: SocketAddr,
        /// Why.
        distrust: Distrust,
    },
    /// The other side closed it, and says why.
    #[error("{address} refused the connection: {close} ({reason})")]
    Refused {
        /// The address.
        address: SocketAddr,
        /// The code.
        close: Close,
        /// The sentence.
        reason: String,
    },
    /// The other side's TLS refused this node.
    #[error("{address} rejected this host: {alert}")]
    Unwanted {
        /// The address.
        address: SocketAddr,
        /// Why.
        alert: Alert,
    },
    /// The handshake failed.
    #[error("the connection to {address} failed: {error}")]
    Failed {
        /// The address.
        address: SocketAddr,
        /// What QUIC or TLS says.
        error: String,
    },
    /// This node may not dial that protocol at all.
    #[error(transparent)]
    Unable(#[from] Refusal),
}

impl DialError {
    /// Why a connection to `address` ended with `error`, as far as the other side reports it.
    pub fn of(address: SocketAddr, error: &ConnectionError) -> Self {
        let address = super::socket::real(address);
        match (Alert::of(error), Close::of(error)) {
            (Some(alert), _) => Self::Unwanted { address, alert },
            (None, Some((close, reason))) => Self::Refused { address, close, reason },
            (None, None) => Self::Failed { address, error: error.to_string() },
        }
    }
}

/// All versions have the same QUIC and TLS. They differ only in the protocols, which fail in a way of their own.
const CHECK_THE_LINE: &str =
    "if this happens again, run `landfall doctor` on both hosts to check the link between them";

impl From<DialError> for Refusal {
    fn from(error: DialError) -> Self {
        let text = error.to_string();
        let unreachable = |text| Self::new(Class::Unreachable, codes::UNREACHABLE, text);
        match error {
            DialError::Lost => unreachable(text).remedy("try again in a moment"),
            DialError::Silent(_) => unreachable(text)
                .remedy("check that the agent is running on that host and that UDP is allowed between the two hosts"),
            // It may pass: a node that has just started, or was cut off, does not know yet whom its cluster trusts.
            DialError::Unwanted { alert, .. } => unreachable(text).field(alert.field()).remedy(alert.remedy()),
            DialError::Failed { .. } => unreachable(text).remedy(CHECK_THE_LINE),
            DialError::Untrusted { distrust, .. } => Self { message: text, ..Self::from(&distrust) },
            DialError::Refused { close, .. } if close.is_passing() => unreachable(text).remedy(close.remedy()),
            DialError::Refused { close, .. } => {
                let refusal = Self::new(Class::Refused, codes::NOT_ADMITTED, text).remedy(close.remedy());
                Self { field: close.field().map(str::to_owned), ..refusal }
            }
            DialError::Unable(refusal) => refusal,
        }
    }
}

/// Why an endpoint cannot listen at `address`, on a machine that has the addresses `here`.
pub(crate) fn not_bound(role: Role, address: SocketAddr, error: &std::io::Error, here: &[IpAddr]) -> Refusal {
    let field = if role == Role::Control { "listen" } else { "data_listen" };
    let absent = error.kind() == std::io::ErrorKind::AddrNotAvailable && !here.is_empty();
    let message = match absent {
        true => format!("{field}: this machine does not have the address {}", address.ip()),
        false => format!("{field}: {address} cannot be bound: {error}"),
    };
    let refusal = Refusal::new(Class::Failed, codes::BIND_FAILED, message).field(field);
    match absent {
        true => refusal.remedy(format!(
            "in the configuration file, use one of this machine's addresses ({}), or 0.0.0.0 for all",
            listed(here)
        )),
        false => refusal.remedy("use an address of this machine and a free UDP port"),
    }
}

/// Why a node cannot listen for TCP streams at `address`.
pub(crate) fn not_listening(address: SocketAddr, error: &std::io::Error) -> Refusal {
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

/// Something answers at the TCP port `address`, but not as an agent does.
pub(crate) fn another_program(address: SocketAddr) -> Refusal {
    Refusal::new(
        Class::Unreachable,
        codes::UNREACHABLE,
        format!("{address} answers over TCP, but is not a Landfall agent"),
    )
    .remedy("forward that port to the host's `tcp_listen`, and exempt it from web proxies and TLS inspection")
}

/// Addresses for a sentence.
fn listed(addresses: &[IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Why there are no more connections to accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Gone {
    /// The endpoint's task has ended: call [`crate::endpoint::Endpoint::restart`].
    #[error("the network endpoint stopped unexpectedly")]
    Lost,
    /// [`crate::endpoint::Endpoint::shut_down`] was called.
    #[error("the network endpoint is shut down")]
    ShutDown,
}

/// A node that was refused: in the handshake, or on an open connection by a change of the lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TurnedAway {
    /// Its address.
    pub remote: SocketAddr,
    /// The name in its certificate, where a CA that counts vouches for that.
    pub who: Option<String>,
    /// Why, and what to do about it here.
    pub why: Refusal,
}

/// Why an inbound connection was not accepted.
#[derive(Debug)]
pub(crate) enum NotAccepted {
    /// The other end did not go on.
    Gone(String),
    /// This end refused: the name in the certificate, and why.
    Refused(Option<String>, Refusal),
}

impl NotAccepted {
    /// Why a handshake ended with `error`; `details` has what TLS reduces to an alert.
    pub(crate) fn of(error: &ConnectionError, details: &HandshakeDetails) -> Self {
        let refusal = match error {
            ConnectionError::TransportError(_) | ConnectionError::VersionMismatch => {
                match (details.distrust.get(), details.requested.get()) {
                    (Some(distrust), _) => distrust.into(),
                    (None, Some(requested)) => unknown_protocol(requested),
                    (None, None) if is_without_certificate(error) => no_certificate(),
                    (None, None) => {
                        Refusal::new(Class::Refused, codes::HANDSHAKE_FAILED, format!("the handshake failed: {error}"))
                            .remedy(CHECK_THE_LINE)
                    }
                }
            }
            other => return Self::Gone(other.to_string()),
        };
        Self::Refused(None, refusal)
    }
}

/// TLS' certificate_required.
fn is_without_certificate(error: &ConnectionError) -> bool {
    let required = quinn::TransportErrorCode::crypto(116);
    matches!(error, ConnectionError::TransportError(error) if error.code == required)
}

/// The other end requests protocols that this endpoint does not speak.
pub(crate) fn unknown_protocol(requested: &str) -> Refusal {
    let message = format!("the other host requested the protocol {requested}, which this host does not support");
    Refusal::new(Class::Refused, codes::UNKNOWN_PROTOCOL, message).field("protocol").remedy(Refusal::UPGRADE)
}

/// The other end has sent no certificate.
pub(crate) fn no_certificate() -> Refusal {
    Refusal::new(Class::Refused, codes::UNTRUSTED, "it sent no certificate")
        .field("certificate")
        .remedy("only Landfall agents may connect here: check which program runs at that address")
}

/// `caller` may not use `alpn`.
pub(crate) fn not_allowed(alpn: Alpn, caller: &Caller) -> Refusal {
    let (who, remedy) = match caller {
        Caller::Stranger { .. } => (
            "a host that belongs to no site".to_owned(),
            "to add the host to this site, run `landfall token create` here and `landfall cluster join TOKEN` on \
             that host",
        ),
        Caller::Member { member } => (format!("{} of this site", member.node), STALE_ADDRESS),
        Caller::PeerNode { cap, .. } | Caller::Unlisted { cap, .. } => (format!("a host of {cap}"), STALE_ADDRESS),
    };
    Refusal::new(Class::Refused, codes::NOT_ALLOWED, format!("{who} may not use {alpn} here"))
        .field("protocol")
        .remedy(remedy)
}

const STALE_ADDRESS: &str = "check with `landfall peer list` that both sites know each other's current addresses";

/// A limit is reached, as `what` says.
pub(crate) fn busy(what: &str) -> Refusal {
    Refusal::new(Class::Failed, codes::BUSY, what)
        .remedy("run `landfall event tail --no-follow` to see which hosts are opening the connections")
}
