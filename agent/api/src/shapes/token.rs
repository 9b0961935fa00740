//! Types for join tokens, and for listing and revoking tokens and pairing codes.

use std::fmt;
use std::str::FromStr;

use landfall_proto::Refusal;
use landfall_proto::id::NodeName;
use serde::{Deserialize, Serialize};

use crate::shapes::Utc;
use crate::shapes::hex::KeyHex;

/// The default lifetime of a join token or pairing code: one hour.
pub const TTL_DEFAULT_SECONDS: u64 = 3600;

/// The maximum lifetime of a token or code: one week. Such secrets end up on paper or in chats, so they must expire.
pub const TTL_MAX_SECONDS: u64 = 7 * 24 * 3600;

/// Returns the requested lifetime in seconds, or the default. Fails if it is out of range.
pub fn ttl(seconds: Option<u64>) -> Result<u64, Refusal> {
    match seconds.unwrap_or(TTL_DEFAULT_SECONDS) {
        seconds @ 1..=TTL_MAX_SECONDS => Ok(seconds),
        other => Err(Refusal::invalid(
            "ttl_seconds",
            &other.to_string(),
            "specify a lifetime of 1 second to 7 days (604800)",
        )),
    }
}

/// The public ID of a token or code. Written as 16 hex digits, since some JSON parsers lack 64-bit integers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct TokenId(pub u64);

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for TokenId {
    type Err = Refusal;
    fn from_str(text: &str) -> Result<Self, Refusal> {
        let is_valid_hex = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_valid_hex.then(|| u64::from_str_radix(text, 16).ok()).flatten().map(Self).ok_or_else(|| {
            Refusal::invalid("id", text, "specify the token's ID, the 16 hex digits shown by `landfall token list`")
        })
    }
}

impl TryFrom<String> for TokenId {
    type Error = Refusal;
    fn try_from(text: String) -> Result<Self, Refusal> {
        text.parse()
    }
}

impl From<TokenId> for String {
    fn from(id: TokenId) -> Self {
        id.to_string()
    }
}

/// The request of `token create`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TokenCreate {
    /// Whether the host joins as a witness.
    #[serde(default)]
    pub witness: bool,
    /// The lifetime of the token. Defaults to [`TTL_DEFAULT_SECONDS`].
    #[serde(default)]
    pub ttl_seconds: Option<u64>,
    /// The member that the joining node replaces, under the same name; that member is removed.
    #[serde(default)]
    pub replaces: Option<NodeName>,
}

/// The response to `token create`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TokenCreated {
    /// The token, for `cluster join`. It is a secret, and cannot be shown again.
    pub token: String,
    /// When the token expires.
    pub expires_at: Utc,
    /// The ID that `token list` and `token revoke` use.
    pub id: TokenId,
}

/// The purpose of a token or code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum TokenKind {
    /// Lets a host join this site.
    Join,
    /// Lets a witness join this site.
    JoinWitness,
    /// Lets another site pair with this site.
    Pair,
    /// Lets another site pair with this site and replicate to it.
    PairAndAuthorize,
}

/// A row of `token list`: tokens and codes that have not expired.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TokenStatus {
    /// The token's public ID.
    pub id: TokenId,
    /// The token's purpose.
    pub kind: TokenKind,
    /// The member that the joining node replaces.
    pub replaces: Option<NodeName>,
    /// When the token expires.
    pub expires_at: Utc,
    /// The key that used the token. Only this key may use the token again.
    pub used_by: Option<KeyHex>,
}

/// The response to `token revoke`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TokenRevoked {
    /// The revoked token or code.
    pub id: TokenId,
}
