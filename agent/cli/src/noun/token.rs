//! `landfall token`: creates, lists and revokes the tokens with which hosts join a site.

use std::time::Duration;

use clap::Subcommand;
use hyper::Method;
use landfall_proto::id::NodeName;

use crate::amount::parse_duration;
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::table::{Table, ToText, json_name, or_dash};
use landfall_api::client::route;
use landfall_api::shapes::cluster::{TokenCreate, TokenCreated, TokenId, TokenRevoked, TokenStatus};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create and print a join token. The token is valid for one host and cannot be shown again; keep it secret.
    Create {
        /// Create a token for a witness, a host that votes but runs no VMs. Default: a host that can run VMs. Example:
        /// --witness
        #[arg(long)]
        witness: bool,
        /// Lifetime of the token (s, m, h, d; at most 7d). Default: 1h. Example: --ttl 15m
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        ttl: Option<Duration>,
        /// Existing member to replace. The new host takes over its name, and the old member is removed. Default: none.
        /// Example: --replaces r2
        #[arg(long, value_name = "HOST")]
        replaces: Option<NodeName>,
    },
    /// List unexpired tokens and pairing codes.
    List,
    /// Revoke a token or pairing code.
    Revoke {
        /// ID from `token list` (16 hex digits).
        id: TokenId,
    },
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    match verb {
        Verb::Create { witness, ttl, replaces } => {
            let request = TokenCreate { witness, ttl_seconds: ttl.map(|ttl| ttl.as_secs()), replaces };
            let answer = session.request(Method::POST, "/v1/tokens", Some(&request), None, "creating a token").await?;
            session.print::<TokenCreated>(&answer)?;
            let expires_at = answer.shape::<TokenCreated>()?.expires_at;
            session.console().hint(&format!(
                "The token is valid for one host until {expires_at}. On the new host, run `landfall cluster join \
                 TOKEN`"
            ));
            Ok(())
        }
        Verb::List => session.fetch_and_print::<Vec<TokenStatus>>("/v1/tokens").await,
        Verb::Revoke { id } => {
            let path = route(&["tokens", &id.to_string()]);
            let answer = session.request(Method::DELETE, &path, None::<&()>, None, "revoking").await?;
            session.print::<TokenRevoked>(&answer)
        }
    }
}

impl ToText for TokenCreated {
    /// Returns only the token, so that `TOKEN=$(landfall token create)` works.
    fn text(&self, _: &Style) -> String {
        format!("{}\n", self.token)
    }
}

impl ToText for TokenRevoked {
    fn text(&self, _: &Style) -> String {
        format!("{} is revoked\n", self.id)
    }
}

impl ToText for Vec<TokenStatus> {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["ID", "KIND", "REPLACES", "EXPIRES", "USED BY"]);
        for token in self {
            let used_by = token.used_by.map(|key| key.to_string());
            table.row([
                token.id.to_string(),
                json_name(&token.kind),
                or_dash(token.replaces.as_ref()),
                token.expires_at.to_string(),
                or_dash(used_by),
            ]);
        }
        table.text(style)
    }
}
