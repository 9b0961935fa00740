//! The site's identity, its hosts, its leader and its format level.

pub(super) mod members;
pub(super) mod tickets;

use std::net::SocketAddr;
use std::sync::Arc;

use landfall_proto::id::{Fqdn, MemberId, NodeName, Position, Term, UnixMillis};
use landfall_proto::level::{Level, Since};
use landfall_proto::model::notified::Notified;
use landfall_proto::model::{Answer, CapAddress, Found, LogMark, Member, MemberList, Outcome, Ticket, Timing};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use serde::Serialize;

use crate::state::part::{ByValue, Keyed, Rows, part};
use crate::state::table::Table;
use crate::{codes, limits};

part! {
    /// The site's identity, hosts and leader.
    pub struct Cluster {
        /// The cluster's generation. Starts at 0 and increases with each `cluster recover`.
        pub incarnation: u16,
        /// The parameters recorded by `cluster init`.
        pub found: Option<Found>,
        /// The current leader's committed claim to leadership.
        pub leadership: Option<Leadership>,
        /// The format level in use, which every member has confirmed that it supports.
        pub level: Level = 26,
        /// The members.
        pub members: Table<MemberId, Member> = 0 as ByValue,
        /// The entry that last changed the members.
        pub members_changed: Position,
        /// Drained members, which get no new replicas and have their existing ones moved away.
        pub drained: Table<MemberId, ()> = 20,
        /// The position of each member's last `node restore`. Earlier problems no longer count against the member.
        pub restored: Table<MemberId, Position> = 23,
        /// The log high-water mark of each member, as recorded by a leader.
        pub marks: Table<MemberId, LogMark> = 22,
        /// Join tokens and pairing codes that may still be valid, by ID.
        pub tickets: Table<u64, Ticket> = 1 as ByValue,
        /// The alerts that were sent to operators.
        pub notified: Arc<Notified> = 27,
        /// The leader's retention time at its last disk probe.
        pub retention_time: Option<UnixMillis> = 166 level 10,
    }
}

impl Keyed<MemberId> for Member {
    fn key(&self) -> MemberId {
        self.id
    }
}

impl Keyed<u64> for Ticket {
    fn key(&self) -> u64 {
        self.id
    }
}

impl Rows for Level {
    type Row = Self;

    fn rows(&self) -> impl Iterator<Item = impl Serialize> {
        (*self > Self::FIRST).then_some(self).into_iter()
    }

    fn load(&mut self, row: Self) {
        *self = row.max(Self::FIRST);
    }
}

impl Rows for Arc<Notified> {
    type Row = Notified;

    fn rows(&self) -> impl Iterator<Item = impl Serialize> {
        (**self != Notified::default()).then_some(&**self).into_iter()
    }

    fn load(&mut self, row: Notified) {
        *self = row.into();
    }
}

/// Fails if a node advertises the site's floating IP address, which it loses whenever another node leads.
pub(crate) fn check_not_cap_address(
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

/// A leader's claim to the CAP (the site's client access point).
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Leadership {
    /// The leader.
    pub member: MemberId,
    /// The log position of the claim.
    pub term: Term,
    /// The time of the claim by the leader's clock, for display only.
    pub since: UnixMillis,
}

/// The log position and times of the command being applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    pub(crate) position: Position,
    /// The retention time, which cannot jump. Use it for whatever retains or expires guest data.
    pub(crate) at: UnixMillis,
    /// The leader's wall clock, for certificates, tokens, timeouts and the times that people compare with their own.
    pub(crate) wall: UnixMillis,
}

impl Cluster {
    pub(crate) fn record_notified(&mut self, notified: &Notified) -> Answer {
        if !notified.fits() {
            let remedy = format!("give at most {0} conditions with names of at most {0} bytes", Notified::MAX);
            return Err(Refusal::invalid("conditions", &notified.conditions.len().to_string(), &remedy));
        }
        self.notified = notified.clone().into();
        Ok(Outcome::Done)
    }

    /// Initializes the cluster. Repeating the same command has no effect.
    pub(crate) fn init_cluster(&mut self, entry: Entry, found: &Found) -> Answer {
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

        self.found = Some(found.clone());
        Ok(Outcome::Done)
    }

    /// Makes `member` the site's leader. The log entry's position becomes the term, which fences older proposals.
    pub(crate) fn take_leadership(&mut self, entry: Entry, member: MemberId) -> Answer {
        let claimer = self.require_member(member)?;
        if claimer.witness && !planted::is(Bug::WitnessClaims) {
            let message = format!("{} is a witness (it only votes) and cannot be the site's leader", claimer.node);
            return Err(Refusal::new(Class::Refused, codes::WITNESS, message)
                .field("member")
                .remedy("choose a host that is not a witness from `landfall node list`"));
        }
        let term = Term(entry.position);
        let vacant = self.leadership.is_none() || planted::is(Bug::AlwaysVacant);
        self.leadership = Some(Leadership { member, term, since: entry.wall });
        Ok(Outcome::Leads { term, vacant })
    }

    /// Ends the leader's claim. No term is current afterwards, so any late proposal from the old term is rejected.
    pub(crate) fn release_cap(&mut self, member: MemberId) -> Answer {
        match self.leadership {
            Some(leader) if leader.member == member => {
                self.leadership = None;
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

    /// Returns the consensus timeouts, or `None` before the cluster is initialized.
    pub fn timing(&self) -> Option<Timing> {
        self.found.as_ref().map(|found| found.timing)
    }

    /// Returns the site's name (its CAP), or `None` before the cluster is initialized.
    pub fn cap(&self) -> Option<&Fqdn> {
        self.found.as_ref().map(|found| &found.cap)
    }

    /// The current term.
    pub fn term(&self) -> Option<Term> {
        self.leadership.map(|leader| leader.term)
    }

    /// The member called `node`.
    pub fn member_named(&self, node: &NodeName) -> Option<&Member> {
        self.members.values().find(|member| member.node == *node)
    }

    /// Returns the member list that is sent to peers, or `None` before the cluster is initialized.
    pub fn member_list(&self) -> Option<MemberList> {
        let found = self.found.as_ref()?;
        Some(MemberList {
            cap: found.cap.clone(),
            position: self.members_changed,
            members: self.members.values().cloned().collect(),
            cap_addresses: found.cap_address.iter().flat_map(CapAddress::sockets).collect(),
            level: Since(self.level),
        })
    }

    /// Raises the format level, which peers receive with the member list.
    pub(crate) fn raise_level(&mut self, entry: Entry, level: Level) {
        if level > self.level {
            self.level = level;
            self.members_changed = entry.position;
        }
    }

    /// Forgets the leader, and all members but `survivor`, for the incarnation that begins at `now`.
    pub(crate) fn recover(&mut self, now: Position, survivor: MemberId) {
        self.members.remove_where(|id, _| *id != survivor);
        self.members_changed = now;
        self.leadership = None;
        // A lost commit may have revoked any of the tickets.
        self.tickets = Table::default();
        self.drained = Table::default();
        // The log marks are obsolete: rejoining nodes get new IDs, and the survivor's log continues at a new index.
        self.marks = Table::default();
        self.restored = Table::default();
    }
}

#[cfg(test)]
mod log_marks_tests;
#[cfg(test)]
mod members_tests;
