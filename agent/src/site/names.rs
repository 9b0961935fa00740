//! Resolves and confirms the names of sites in commands.

use landfall_proto::id::Fqdn;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;
pub(super) use crate::decide::vms::selection::{find_site, names_site};

pub(super) fn join_caps<'a>(caps: impl Iterator<Item = &'a Fqdn>) -> String {
    caps.map(Fqdn::as_str).collect::<Vec<_>>().join(", ")
}

/// Returns the `named` peer, or else the only peer that `fits`, or else the only peer. Fails if that is ambiguous.
/// `option` is the command-line option that names a peer, for the error message.
pub(super) fn pick_peer(
    state: &State,
    named: Option<&Fqdn>,
    option: &str,
    fits: impl Fn(&Fqdn) -> bool,
) -> Result<Fqdn, Refusal> {
    let all = || state.peers.keys().filter(|cap| named.is_none_or(|named| named == *cap));
    let fitting: Vec<&Fqdn> = all().filter(|cap| fits(cap) || all().count() == 1).collect();
    match (&fitting[..], all().next()) {
        ([only], _) => Ok((*only).clone()),
        (_, None) => {
            let message = format!("this site is not paired with {}", named.map_or("any other site", Fqdn::as_str));
            let remedy = "pair the sites first by running `landfall peer invite --authorize` at one of them";
            Err(Refusal::new(Class::NotFound, codes::UNKNOWN_PEER, message).field(option).remedy(remedy))
        }
        _ => {
            let remedy = format!("specify the other site with --{option}: {}", join_caps(all()));
            Err(Refusal::new(Class::Usage, codes::AMBIGUOUS_PEER, "this site is paired with more than one site")
                .field(option)
                .remedy(remedy))
        }
    }
}

/// Fails unless the operator confirmed by typing the name of `site` or passing `--yes`.
pub(super) fn confirm_site(state: &State, site: &Fqdn, typed: Option<&str>, yes: bool) -> Result<(), Refusal> {
    let message = match typed {
        Some(typed) if names_site(state, typed, site) => return Ok(()),
        None if yes => return Ok(()),
        Some(typed) => format!("the site is called {site}, not {}", quoted(typed)),
        None => "this command needs confirmation".to_owned(),
    };
    let remedy = format!("confirm with --name {site} or --yes, or preview the changes with --dry-run");
    Err(Refusal::new(Class::Refused, codes::NOT_CONFIRMED, message).field("name").remedy(remedy))
}

/// Returns the error for a failover from `site`, which [`find_site`] does not know.
pub(super) fn unknown_site_error(state: &State, site: &str) -> Refusal {
    let others = state.vm_records().known_sites();
    Refusal::not_found("site", site).remedy(match others.is_empty() {
        true => "no site is paired; if this site was reinstalled, run `landfall storage import` first".to_owned(),
        false => format!("specify the site to fail over from: {}", join_caps(others.into_iter().chain(state.cap()))),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_site_error_says_that_no_site_is_paired_if_there_are_no_peers() {
        let remedy = unknown_site_error(&State::default(), "Home").remedy.unwrap();
        assert!(remedy.starts_with("no site is paired"), "{remedy}");
    }
}
