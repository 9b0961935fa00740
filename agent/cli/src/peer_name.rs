//! Resolves an argument that identifies another site, either by its client access point (CAP) or by its name.

use std::str::FromStr;

use clap::Args;
use landfall_api::shapes::peer::PeerStatus;
use landfall_proto::id::{ClusterName, Fqdn};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codes;
use crate::session::{EarlyExit, Session};
use crate::table::{Table, ToText, joined, or_dash};

/// A site as given on the command line: its client access point (CAP, the DNS name that other sites connect to), or its
/// name. `T` is the type that the request uses for a CAP.
#[derive(Clone, Debug)]
pub(crate) enum PeerName<T = Fqdn> {
    Cap(T),
    Cluster(ClusterName),
}

impl<T: FromStr<Err = Refusal>> FromStr for PeerName<T> {
    type Err = Refusal;
    fn from_str(text: &str) -> Result<Self, Refusal> {
        text.parse().map(Self::Cap).or_else(|refusal| text.parse().map(Self::Cluster).map_err(|_| refusal))
    }
}

impl<T: FromStr<Err = Refusal>> PeerName<T> {
    /// Resolves the CAP for a command that also accepts unpaired sites. Text in the form of a CAP is never treated as a
    /// name, because a peer chooses its own name and could pose as another site.
    pub(crate) async fn any_cap(self, field: &str, session: &Session<'_>) -> Result<T, Refusal> {
        match self {
            Self::Cap(cap) => Ok(cap),
            Self::Cluster(name) => {
                let peers: Vec<PeerStatus> = session.fetch("/v1/peers").await?;
                let cap = find_by_name(name.as_str(), field, &peers)?;
                cap.ok_or_else(|| unknown_peer_error(name.as_str(), field, &peers))?.as_str().parse()
            }
        }
    }
}

impl PeerName {
    /// Resolves the CAP of a paired site. Text with dots is tried as a CAP first, and then as a name.
    pub(crate) async fn paired_cap(self, field: &str, session: &Session<'_>) -> Result<Fqdn, Refusal> {
        let Self::Cap(cap) = self else { return self.any_cap(field, session).await };
        // Ignore errors here. The command's own request will report them.
        let peers: Vec<PeerStatus> = session.fetch("/v1/peers").await.unwrap_or_default();
        resolve_cap_or_name(cap, field, &peers)
    }
}

fn resolve_cap_or_name(text: Fqdn, field: &str, peers: &[PeerStatus]) -> Result<Fqdn, Refusal> {
    if peers.iter().any(|peer| peer.cap == text) {
        return Ok(text);
    }
    Ok(find_by_name(text.as_str(), field, peers)?.unwrap_or(text))
}

/// Returns the CAP of the peer called `name`, ignoring case. Fails if several peers have that name.
fn find_by_name(name: &str, field: &str, peers: &[PeerStatus]) -> Result<Option<Fqdn>, Refusal> {
    let matching_peers = peers.iter().filter(|peer| peer.cluster.as_str().eq_ignore_ascii_case(name));
    let mut caps: Vec<Fqdn> = matching_peers.map(|peer| peer.cap.clone()).collect();
    if caps.len() > 1 {
        let message = format!("{} paired sites have the name {}", caps.len(), quoted(name));
        let remedy = format!("specify the site by its fully qualified name (CAP): {}", joined(&caps));
        return Err(Refusal::new(Class::Usage, codes::AMBIGUOUS_PEER, message).field(field).remedy(remedy));
    }
    Ok(caps.pop())
}

fn unknown_peer_error(name: &str, field: &str, peers: &[PeerStatus]) -> Refusal {
    let choices: Vec<String> = peers.iter().map(|peer| format!("{} ({})", peer.cluster, peer.cap)).collect();
    let remedy = match choices.is_empty() {
        true => "no site is paired yet; run `landfall peer invite` to pair one".to_owned(),
        false => format!("use the name of one of these paired sites: {}", joined(&choices)),
    };
    let message = format!("{} is neither the name of a paired site nor a fully qualified name", quoted(name));
    // Use the code `usage`, which scripts expect for an invalid CAP.
    Refusal::new(Class::Usage, codes::USAGE, message).field(field).remedy(remedy)
}

/// Returns the CAP of `peer`, if the option `field` was given.
pub(crate) async fn resolve_peer(
    peer: Option<PeerName>,
    field: &str,
    session: &Session<'_>,
) -> Result<Option<Fqdn>, Refusal> {
    let Some(peer) = peer else { return Ok(None) };
    peer.paired_cap(field, session).await.map(Some)
}

/// The option that limits a list to one site.
#[derive(Debug, Args)]
pub(crate) struct PeerFilter {
    /// List only what concerns the site with this name or CAP. Default: all sites. Example: --peer Acme
    #[arg(long, value_name = "CAP")]
    peer: Option<PeerName>,
}

impl PeerFilter {
    /// Prints the list at `path`. If a site was given, `retain` first removes the rows of other sites.
    pub(crate) async fn print<T: Serialize + DeserializeOwned + ToText>(
        self,
        path: &str,
        session: &mut Session<'_>,
        retain: fn(&mut T, &Fqdn),
    ) -> Result<(), EarlyExit> {
        let Some(peer) = resolve_peer(self.peer, "peer", session).await? else {
            return session.fetch_and_print::<T>(path).await;
        };
        let mut list: T = session.fetch(path).await?;
        retain(&mut list, &peer);
        session.print_value(&list)
    }
}

/// Appends each row's site to `table`, unless no row names one. Scripts rely on the positions of the other columns.
pub(crate) fn add_site_column(table: &mut Table, sites: &[Option<&String>]) {
    if sites.iter().any(Option::is_some) {
        table.add_column("SITE", &sites.iter().copied().map(or_dash).collect::<Vec<_>>());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use landfall_api::shapes::samples::peer_status;

    #[test]
    fn peer_name_may_contain_dots_but_does_not_shadow_another_peers_dns_name() {
        let (home, cap) = (peer_status(), |text: &str| text.parse::<Fqdn>().unwrap());
        let named =
            |name: &str| PeerStatus { cap: cap("b.contoso.com"), cluster: name.parse().unwrap(), ..peer_status() };
        assert_eq!(resolve_cap_or_name(cap("dc1.berlin"), "to", &[named("DC1.Berlin")]).unwrap(), cap("b.contoso.com"));
        assert_eq!(
            resolve_cap_or_name(home.cap.clone(), "to", &[named(home.cap.as_str()), peer_status()]).unwrap(),
            home.cap
        );
    }

    #[test]
    fn ambiguous_peer_name_is_refused_with_both_dns_names() {
        let twin = PeerStatus { cap: "twin.contoso.com".parse().unwrap(), ..peer_status() };
        let refusal = find_by_name("cluster-p", "to", &[peer_status(), twin]).unwrap_err();
        assert!(refusal.remedy.unwrap().ends_with("p-broker-cap.contoso.com, twin.contoso.com"));
    }
}
