//! Pairing with other sites. Each site name is pinned to one CA, and a member list is never replaced by an older one.

mod networks;
mod silences;

use std::ops::Deref;
use std::sync::Arc;

use landfall_proto::authority::{SUCCESSION_CERTIFICATE, SUCCESSIONS_MAX, Unfit};
use landfall_proto::id::{Fqdn, Position, UnixMillis, VmName};
use landfall_proto::model::{
    Answer, CaLine, CapAddress, MemberList, Outcome, Peer, Protection, RuleServers, SiteRun, Subnet,
};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal, authority};

use crate::state::cluster::{Cluster, Entry};
use crate::state::introduced;
use crate::state::part::{ByValue, Keyed, part};
use crate::state::table::{Table, check_limit};
use crate::{codes, limits};

part! {
    /// The paired sites, what they have reported, and the rules that name them. Reads as the table of peers.
    pub struct Peers {
        /// Paired clusters, by site name (CAP).
        pub(crate) by_name: Table<Fqdn, Peer> = 5 as ByValue,
        /// The protection rule, which replicates every VM automatically.
        pub protection: Option<Protection> = 100,
        /// The third site of the protection rule.
        pub(crate) extension_rule: Option<Fqdn> = 161,
        /// Maps each peer's subnets to local subnets.
        pub network_rules: Table<(Fqdn, Subnet), Subnet> = 15,
        /// The gateways and DNS servers of each subnet mapping rule.
        pub rule_servers: Table<(Fqdn, Subnet), RuleServers> = 122,
        /// The names of each peer's VMs that have no replica.
        pub unprotected: Table<Fqdn, Vec<VmName>> = 104,
        /// The number of each peer's VMs that are neither replicated nor exempt. Peers report it from level 5.
        pub unexempt: Table<Fqdn, u32> = 117,
        /// Whether each peer has subnet mapping rules for this site's VMs. Peers report it from level 6.
        pub has_rules: Table<Fqdn, bool> = 129,
        /// Until when the alerts about a peer, or else all alerts, are held back.
        pub silences: Table<Option<Fqdn>, UnixMillis> = 169 level 10,
    }
}

impl Keyed<Fqdn> for Peer {
    fn key(&self) -> Fqdn {
        self.list.cap.clone()
    }
}

impl Deref for Peers {
    type Target = Table<Fqdn, Peer>;

    fn deref(&self) -> &Self::Target {
        &self.by_name
    }
}

fn check_member_list(list: &MemberList) -> Result<(), Refusal> {
    let mut ids: Vec<_> = list.members.iter().map(|member| member.id).collect();
    ids.sort();
    ids.dedup();
    if list.members.is_empty() || list.members.len() > limits::MEMBERS || ids.len() != list.members.len() {
        let value = format!("{} members", list.members.len());
        return Err(Refusal::invalid("members", &value, "a member list has 1 to 64 members, each of them once"));
    }
    if list.cap_addresses.len() > CapAddress::MAX {
        let value = format!("{} addresses", list.cap_addresses.len());
        return Err(Refusal::invalid("cap_addresses", &value, "a CAP has at most one address of each family"));
    }
    Ok(())
}

pub(crate) fn rejected_ca_error(cap: &Fqdn, unfit: &Unfit) -> Refusal {
    Refusal::new(Class::Refused, codes::CA_NOT_FOLLOWED, format!("the CA that {cap} presents is not accepted: {unfit}"))
        .field("ca")
        .remedy(format!(
            "if {cap} was reinitialized, or rotated its CA more than {SUCCESSIONS_MAX} times since the last contact, \
             run `landfall peer remove {cap}` and `landfall peer invite` here, then `landfall peer accept CODE` \
             at that site"
        ))
}

pub(crate) fn check_sizes(line: &CaLine) -> Result<(), Refusal> {
    let largest = line.all().chain(line.after.iter().map(|step| step.warrant.as_slice())).map(<[u8]>::len).max();
    match largest {
        Some(1..=SUCCESSION_CERTIFICATE) if line.after.len() <= SUCCESSIONS_MAX => Ok(()),
        largest => {
            let value = format!("{} certificates, of {} bytes at most", 1 + line.after.len(), largest.unwrap_or(0));
            Err(Refusal::invalid("ca", &value, "a CA chain has 1 to 5 CAs, each a certificate in DER of at most 1 KiB"))
        }
    }
}

pub(crate) fn ca_in_use_error(cap: &Fqdn, other: &Peer) -> Refusal {
    let message = format!("the CA of {cap} is already registered for the paired site {}", other.list.cap);
    Refusal::new(Class::Refused, codes::CA_IN_USE, message)
        .field("ca")
        .remedy(format!("if that site has a new name, run `landfall peer remove {}` first", other.list.cap))
}

impl Peers {
    pub(crate) fn require_peer(&self, cap: &Fqdn) -> Result<&Peer, Refusal> {
        self.get(cap).ok_or_else(|| Refusal::not_found("peer", cap.as_str()))
    }

    /// Updates a peer's member list. Fails if `list` is older than the stored list.
    pub(crate) fn update_peer_members(&mut self, entry: Entry, list: &MemberList) -> Answer {
        let stored = self.require_peer(&list.cap)?;
        check_member_list(list)?;
        let current_position = stored.list.position;
        let is_older = list.position < current_position && !planted::is(Bug::PeerListGoesBack);
        if is_older
            || (list.position == current_position && introduced::list_at(list, stored.list.level.0) != stored.list)
        {
            let message = format!(
                "the member list of {} as of {} is not newer than the one as of {current_position}",
                list.cap, list.position
            );
            return Err(Refusal::new(Class::Refused, codes::STALE_LIST, message).field("position"));
        }
        if let Some(peer) = self.by_name.edit(&list.cap) {
            peer.list = list.clone();
            peer.confirmed_at = entry.wall;
        }
        Ok(Outcome::Done)
    }

    /// Updates the CA chain of peer `cap`. The new chain must descend from the pinned CA.
    pub(crate) fn update_peer_ca(&mut self, entry: Entry, own_ca: &CaLine, cap: &Fqdn, line: &CaLine) -> Answer {
        let peer = self.require_peer(cap)?;
        // Several of the peer's hosts may report the same chain.
        if peer.line == *line {
            return Ok(Outcome::Done);
        }
        check_sizes(line)?;
        authority::check(&peer.line, line, cap, entry.wall).map_err(|why| rejected_ca_error(cap, &why))?;
        self.check_ca_unused(own_ca, cap, line)?;
        if let Some(peer) = self.by_name.edit(cap) {
            peer.line = line.clone();
        }
        Ok(Outcome::Done)
    }

    /// Fails if a CA in the chain of `cap` belongs to this site or to another peer.
    fn check_ca_unused(&self, own_ca: &CaLine, cap: &Fqdn, line: &CaLine) -> Result<(), Refusal> {
        let shares_ca =
            |peer: &&Peer| peer.list.cap != *cap && peer.line.all().any(|known_ca| line.all().any(|ca| ca == known_ca));
        match self.values().find(shares_ca) {
            Some(other) => Err(ca_in_use_error(cap, other)),
            None if own_ca.all().any(|known_ca| line.all().any(|ca| ca == known_ca)) => Err(Refusal::new(
                Class::Refused,
                codes::SAME_CLUSTER,
                format!("{cap} presented one of this site's own CA certificates"),
            )
            .field("ca")
            .remedy("check that the address belongs to the other site, not to a host of this one")),
            None => Ok(()),
        }
    }

    /// Returns the CA chain to store when pairing with `peer`. A known peer's chain must still descend from its pinned
    /// CA: a pairing code authorizes the pairing, not a change of CA.
    fn ca_line_for_pairing(&self, entry: Entry, own_ca: &CaLine, peer: &Peer) -> Result<CaLine, Refusal> {
        let (cap, line) = (&peer.list.cap, &peer.line);
        check_sizes(line)?;
        self.check_ca_unused(own_ca, cap, line)?;
        let Some(stored_peer) = self.get(cap) else {
            let steps = line.all().zip(&line.after);
            let results = steps.map(|(before, step)| authority::verify(before, step, cap, entry.wall));
            results.collect::<Result<Vec<Position>, Unfit>>().map_err(|why| rejected_ca_error(cap, &why))?;
            return Ok(line.clone());
        };
        if line.changed <= stored_peer.line.changed {
            return Ok(stored_peer.line.clone());
        }
        authority::check(&stored_peer.line, line, cap, entry.wall).map_err(|why| rejected_ca_error(cap, &why))?;
        Ok(line.clone())
    }

    pub(crate) fn record_unprotected(&mut self, peer: &Fqdn, names: &[VmName]) -> Result<(), Refusal> {
        self.require_peer(peer)?;
        self.unprotected.put(peer.clone(), names.iter().take(SiteRun::VMS_PER_MESSAGE).cloned().collect());
        Ok(())
    }

    pub(crate) fn set_protection(&mut self, rule: Option<&Protection>) -> Result<(), Refusal> {
        if let Some(rule) = rule {
            self.require_peer(&rule.to)?;
        }
        self.protection = rule.cloned();
        self.extension_rule.take_if(|far| rule.is_none_or(|rule| rule.to == *far));
        Ok(())
    }

    /// Returns the site to which the protection rule extends every VM.
    pub fn rule_extension(&self) -> Option<&Fqdn> {
        self.extension_rule.as_ref().filter(|_| self.protection.is_some())
    }

    pub(crate) fn set_rule_extension(&mut self, far: Option<&Fqdn>) -> Result<(), Refusal> {
        far.map_or(Ok(()), |far| self.require_peer(far).map(drop))?;
        self.extension_rule = far.cloned();
        Ok(())
    }

    /// Returns the row to store for `peer`. Pairing again only accepts a newer member list or CA chain.
    pub(crate) fn check_pairing(
        &self,
        entry: Entry,
        cluster: &Cluster,
        own_ca: &CaLine,
        peer: &Peer,
    ) -> Result<Peer, Refusal> {
        let cap = &peer.list.cap;
        check_member_list(&peer.list)?;
        if peer.ca.is_empty() || peer.ca.len() > limits::CA_CERTIFICATE {
            return Err(Refusal::invalid("ca", &format!("{} bytes", peer.ca.len()), "give a certificate in DER"));
        }
        if cluster.found.as_ref().is_some_and(|founding| founding.cap == *cap || founding.ca == peer.ca) {
            let message = format!("{cap} is this site, and a site cannot be paired with itself");
            return Err(Refusal::new(Class::Refused, codes::SAME_CLUSTER, message).field("peer"));
        }
        if let Some(other) = self.values().find(|other| other.ca == peer.ca && other.list.cap != *cap) {
            return Err(ca_in_use_error(cap, other));
        }
        if self.get(cap).is_some_and(|existing| existing.ca != peer.ca) {
            let message = format!("{cap} is already paired, but with a different CA certificate");
            return Err(Refusal::new(Class::Refused, codes::CAP_IN_USE, message).field("peer").remedy(format!(
                "if {cap} was reinitialized, run `landfall peer remove {cap}` at the other site, then pair again"
            )));
        }
        let mut stored =
            Peer { confirmed_at: entry.wall, line: self.ca_line_for_pairing(entry, own_ca, peer)?, ..peer.clone() };
        match self.get(cap) {
            Some(existing) if existing.list.position >= peer.list.position => stored.list = existing.list.clone(),
            Some(_) => {}
            None => check_limit(self.len(), limits::PEERS, "peers")?,
        }
        Ok(stored)
    }

    pub(crate) fn pair(&mut self, peer: Peer) {
        self.by_name.put(peer.list.cap.clone(), peer);
    }

    /// Removes and returns the peer `cap`, with its reports and the protection rule if that names it.
    /// Its subnet mapping rules stay, so that they apply after pairing again.
    pub(crate) fn unpair(&mut self, cap: &Fqdn) -> Result<Arc<Peer>, Refusal> {
        let remedy = "run `landfall peer list` to see the paired sites";
        let peer = self.by_name.take(cap).ok_or_else(|| Refusal::not_found("peer", cap.as_str()).remedy(remedy))?;
        self.unexempt.take(cap);
        self.has_rules.take(cap);
        self.silences.take(&Some(cap.clone()));
        self.unprotected.take(cap);
        self.extension_rule.take_if(|far| far == cap);
        self.protection.take_if(|rule| rule.to == *cap);
        Ok(peer)
    }

    pub(crate) fn record_unexempt(&mut self, peer: &Fqdn, count: u32) -> Result<(), Refusal> {
        self.require_peer(peer)?;
        self.unexempt.put(peer.clone(), count);
        Ok(())
    }

    pub(crate) fn record_has_rules(&mut self, peer: &Fqdn, has_rules: bool) -> Result<(), Refusal> {
        self.require_peer(peer)?;
        self.has_rules.put(peer.clone(), has_rules);
        Ok(())
    }
}

#[cfg(test)]
mod pairing_tests;
