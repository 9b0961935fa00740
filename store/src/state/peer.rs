//! Pairing with other sites. Each site name is pinned to one CA, and a member list is never replaced by an older one.

use landfall_proto::id::{Fingerprint, Fqdn, VmId};
use landfall_proto::level::Level;
use landfall_proto::model::{Answer, CapAddress, MemberList, Outcome, Peer, TicketKind};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use super::ca::ca_in_use_error;
use super::ticket::Purpose;
use super::{Entry, State};
use crate::codes;
use crate::limits;
use crate::state::introduced;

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

impl State {
    pub(super) fn require_peer(&self, cap: &Fqdn) -> Result<&Peer, Refusal> {
        self.peers.get(cap).ok_or_else(|| Refusal::not_found("peer", cap.as_str()))
    }

    /// Returns the format level supported by every host of this site and of `peer`.
    pub fn level_with(&self, peer: &Fqdn) -> Level {
        self.peers.get(peer).map_or(Level::FIRST, |peer| peer.list.level.0).min(self.level)
    }

    /// Pairs with a cluster. Pairing again only accepts a newer member list or CA chain.
    pub(super) fn pair(&mut self, entry: Entry, peer: &Peer, ticket: Option<(u64, Fingerprint)>) -> Answer {
        let code = ticket.map(|(id, key)| self.usable_ticket(entry, id, &key, Purpose::Pair)).transpose()?;
        // Authorize only on first use, so that a peer cannot recreate an entry that an operator removed.
        let authorizes =
            code.is_some_and(|code| code.used_by.is_none() && matches!(code.kind, TicketKind::PairAndAuthorize));
        let cap = &peer.list.cap;
        check_member_list(&peer.list)?;
        if peer.ca.is_empty() || peer.ca.len() > limits::CA_CERTIFICATE {
            return Err(Refusal::invalid("ca", &format!("{} bytes", peer.ca.len()), "give a certificate in DER"));
        }
        if self.found.as_ref().is_some_and(|founding| founding.cap == *cap || founding.ca == peer.ca) {
            let message = format!("{cap} is this site, and a site cannot be paired with itself");
            return Err(Refusal::new(Class::Refused, codes::SAME_CLUSTER, message).field("peer"));
        }
        if let Some(other) = self.peers.values().find(|other| other.ca == peer.ca && other.list.cap != *cap) {
            return Err(ca_in_use_error(cap, other));
        }
        if self.peers.get(cap).is_some_and(|existing| existing.ca != peer.ca) {
            let message = format!("{cap} is already paired, but with a different CA certificate");
            return Err(Refusal::new(Class::Refused, codes::CAP_IN_USE, message).field("peer").remedy(format!(
                "if {cap} was reinitialized, run `landfall peer remove {cap}` at the other site, then pair again"
            )));
        }
        let mut stored =
            Peer { confirmed_at: entry.wall, line: self.ca_chain_for_pairing(entry, peer)?, ..peer.clone() };
        match self.peers.get(cap) {
            Some(existing) if existing.list.position >= peer.list.position => stored.list = existing.list.clone(),
            Some(_) => {}
            None => Self::check_limit(self.peers.len(), limits::PEERS, "peers")?,
        }
        if authorizes {
            self.accept_replicas_of(entry, cap)?;
        }
        self.peers.put(cap.clone(), stored);
        if let Some((id, key)) = ticket {
            self.use_ticket(id, key);
        }
        self.reconcile_stops();
        Ok(Outcome::Done)
    }

    /// Updates a peer's member list. Fails if `list` is older than the stored list.
    pub(super) fn update_peer_members(&mut self, entry: Entry, list: &MemberList) -> Answer {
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
        if let Some(peer) = self.peers.edit(&list.cap) {
            peer.list = list.clone();
            peer.confirmed_at = entry.wall;
        }
        Ok(Outcome::Done)
    }

    /// Removes a peer and stops all replication to and from it.
    pub(super) fn unpair(&mut self, cap: &Fqdn) -> Answer {
        let Some(peer) = self.peers.take(cap) else {
            let remedy = "run `landfall peer list` to see the paired sites";
            return Err(Refusal::not_found("peer", cap.as_str()).remedy(remedy));
        };
        self.retain_home_ca(&peer);
        self.site.unexempt.take(cap);
        self.site.has_rules.take(cap);
        self.site.beginning.0.take(cap);
        self.drop_disable_notices(cap);
        self.forget_old_copies_at(cap);
        self.site.unprotected.take(cap);
        self.site.extension_rule.take_if(|far| far == cap);
        if self.site.protection.as_ref().is_some_and(|rule| rule.to == *cap) {
            self.site.protection = None;
        }
        let stopped: Vec<VmId> = self.reconcile_stops();
        Ok(Outcome::Stopped(stopped))
    }
}
