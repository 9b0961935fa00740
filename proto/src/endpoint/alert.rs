//! Explains TLS alerts. A peer that rejects this node's handshake sends only an alert number.

use std::fmt;

use quinn::ConnectionError;

use crate::codes;
use crate::refusal::Refusal;

/// A TLS alert with which the peer aborted a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Alert(u8);

/// The offset of TLS alerts within QUIC's error codes (RFC 9001, 4.8).
const CRYPTO_ERROR_BASE: u64 = 0x100;

const PAIR_REMEDY: &str = "pair with the other site (`landfall peer invite` there, `landfall peer accept CODE` here), or join that \
     site (`landfall token create` there, `landfall cluster join TOKEN` here)";
const REJOIN_REMEDY: &str = "run `landfall cluster leave --force` here, then `landfall cluster join TOKEN`";

impl Alert {
    /// The TLS alert `no_application_protocol`.
    pub(crate) const NO_PROTOCOL: Self = Self(120);
    /// The TLS alert `certificate_expired`, which also stands for a certificate that is not valid yet.
    pub(crate) const EXPIRED: Self = Self(45);
    /// The TLS alert `unknown_ca`.
    pub(crate) const UNKNOWN_CA: Self = Self(48);

    /// Returns the alert if the peer closed the connection with a TLS alert.
    pub fn of(error: &ConnectionError) -> Option<Self> {
        let ConnectionError::ConnectionClosed(close) = error else { return None };
        u64::from(close.error_code).checked_sub(CRYPTO_ERROR_BASE).and_then(|alert| u8::try_from(alert).ok()).map(Self)
    }

    /// Returns the name of the rejected item, for an error's `field`.
    pub const fn field(self) -> &'static str {
        match self.0 {
            120 => codes::PROTOCOL,
            _ => "certificate",
        }
    }

    /// Returns advice for the operator of the rejected node.
    pub const fn remedy(self) -> &'static str {
        match self.0 {
            45 => {
                "compare the clocks of both hosts; a member that was off for a week gets a new certificate automatically \
                 once a host that can run VMs answers"
            }
            46 | 51 => REJOIN_REMEDY,
            48 => PAIR_REMEDY,
            116 => "run `landfall cluster init` or `landfall cluster join TOKEN` here",
            120 => Refusal::UPGRADE,
            _ => "run `landfall event tail --no-follow` on the other host to see why it refused the connection",
        }
    }
}

impl fmt::Display for Alert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            45 => "it reports that this host's certificate has expired or is not valid yet",
            46 => "it reports that this host's certificate names a site whose CA has not signed it",
            48 => "it knows no site that has signed this host's certificate",
            51 => "it reports that this host does not have the key of its certificate",
            116 => "it requires a certificate, and this host has sent none",
            120 => "it does not speak the protocol that this host requested",
            other => return write!(f, "it rejected the TLS handshake (alert {other})"),
        })
    }
}
