//! Cluster initialization, the format level, and the leader's claim to the CAP (client access point).

use std::net::SocketAddr;

use landfall_proto::id::{MemberId, Term};
use landfall_proto::level::Level;
use landfall_proto::model::notified::Notified;
use landfall_proto::model::{Answer, CaLine, CapAddress, Found, Outcome};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal, feature};

use super::{Claim, Entry, State};
use crate::codes;
use crate::limits;

/// Fails if a node advertises the site's floating IP address, which it loses whenever another node leads.
pub(super) fn check_not_cap_address(
    cap: Option<&CapAddress>,
    control: SocketAddr,
    data: SocketAddr,
) -> Result<(), Refusal> {
    let is_cap_address = |(_, address): &(&str, SocketAddr)| cap.is_some_and(|cap| cap.has(&address.ip()));
    match [("advertise", control), ("data_advertise", data)].into_iter().find(is_cap_address) {
        None => Ok(()),
        Some((field, address)) => Err(Refusal::invalid(
            field,
            &address.to_string(),
            "advertise one of this host's own addresses instead of the CAP's address, which floats between the \
             site's hosts",
        )),
    }
}

impl State {
    pub(super) fn record_notified(&mut self, notified: &Notified) -> Answer {
        if !notified.fits() {
            let remedy = format!("give at most {0} conditions with names of at most {0} bytes", Notified::MAX);
            return Err(Refusal::invalid("conditions", &notified.conditions.len().to_string(), &remedy));
        }
        self.notified = notified.clone().into();
        Ok(Outcome::Done)
    }

    /// Initializes the cluster. Repeating the same command has no effect.
    pub(super) fn init_cluster(&mut self, entry: Entry, found: &Found) -> Answer {
        if let Some(existing) = &self.found {
            if existing == found {
                return Ok(Outcome::Done);
            }
            let message = format!("this agent already belongs to site {}", existing.cluster);
            return Err(Refusal::new(Class::Refused, codes::ALREADY_FOUNDED, message)
                .remedy("to create another site, use a different data_dir"));
        }
        if found.founder.id != Found::FOUNDER || found.founder.witness {
            let message =
                format!("a site must be initialized by member {}, which must not be a witness", Found::FOUNDER);
            return Err(Refusal::new(Class::Usage, codes::WRONG_FOUNDER, message).field("founder"));
        }
        if found.ca.is_empty() || found.ca.len() > limits::CA_CERTIFICATE {
            return Err(Refusal::invalid("ca", &format!("{} bytes", found.ca.len()), "give a certificate in DER"));
        }
        let timing = found.timing;
        let is_ordered = 0 < timing.heartbeat_ms
            && timing.heartbeat_ms < timing.election_min_ms
            && timing.election_min_ms < timing.election_max_ms;
        if !is_ordered {
            let value = format!("{}/{}/{}", timing.heartbeat_ms, timing.election_min_ms, timing.election_max_ms);
            return Err(Refusal::invalid(
                "timing",
                &value,
                "the heartbeat must be shorter than the minimum election timeout, and the minimum shorter than \
                 the maximum",
            ));
        }
        check_not_cap_address(found.cap_address.as_ref(), found.founder.control, found.founder.data)?;
        self.members.put(found.founder.id, found.founder.clone());
        self.members_changed = entry.position;
        self.ca.line = CaLine::of(found.ca.clone());
        self.found = Some(found.clone());
        Ok(Outcome::Done)
    }

    /// Raises the cluster's format level, which peers receive with the member list.
    pub(super) fn raise_level(&mut self, entry: Entry, level: Level) -> Answer {
        if level > self.level {
            // A new site rises from the first level, and has never used the former defaults.
            let is_upgrade = self.level > Level::FIRST;
            if is_upgrade && self.level < feature::SAFE_DEFAULTS && level >= feature::SAFE_DEFAULTS {
                self.adopt_safe_defaults(entry);
            }
            self.level = level;
            self.members_changed = entry.position;
        }
        Ok(Outcome::Done)
    }

    /// Makes `member` the site's leader. The log entry's position becomes the term, which fences older proposals.
    pub(super) fn claim_cap(&mut self, entry: Entry, member: MemberId) -> Answer {
        let claimer = self.require_member(member)?;
        if claimer.witness && !planted::is(Bug::WitnessClaims) {
            let message = format!("{} is a witness (it only votes) and cannot be the site's leader", claimer.node);
            return Err(Refusal::new(Class::Refused, codes::WITNESS, message)
                .field("member")
                .remedy("choose a host that is not a witness from `landfall node list`"));
        }
        let term = Term(entry.position);
        let vacant = self.claim.is_none() || planted::is(Bug::AlwaysVacant);
        self.claim = Some(Claim { member, term, since: entry.wall });
        Ok(Outcome::Claimed { term, vacant })
    }

    /// Ends the leader's claim. No term is current afterwards, so any late proposal from the old term is rejected.
    pub(super) fn release_cap(&mut self, member: MemberId) -> Answer {
        match self.claim {
            Some(claim) if claim.member == member => {
                self.claim = None;
                Ok(Outcome::Done)
            }
            _ => {
                let message = format!("member {member} is not the site's leader");
                Err(Refusal::new(Class::Refused, codes::NOT_OWNER, message)
                    .field("member")
                    .remedy("run `landfall cluster status` to see which host is the leader"))
            }
        }
    }
}
