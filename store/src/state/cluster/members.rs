//! Adds, readdresses, drains and removes members. A member's ID is the log position of its join and is never reused.
//!
//! Each member has a log high-water mark, by which the cluster detects that it has lost part of its log. A mark only
//! increases. It covers only committed entries, which no later leader replaces, so an intact log always reaches it.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use landfall_proto::id::{Fingerprint, Fqdn, MemberId, NodeName};
use landfall_proto::model::{Answer, External, LogMark, Member, Outcome, TicketKind};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use crate::state::cluster::tickets::Purpose;
use crate::state::cluster::{Cluster, Entry, check_not_cap_address};
use crate::state::table::check_limit;
use crate::{codes, limits};

/// A node's request to join the cluster.
pub(crate) struct JoinRequest<'a> {
    pub(crate) key: Fingerprint,
    pub(crate) node: &'a NodeName,
    pub(crate) fqdn: &'a Fqdn,
    pub(crate) control: SocketAddr,
    pub(crate) data: SocketAddr,
}

impl Cluster {
    /// Returns the display name of member `id`, or its number if it was removed.
    pub(crate) fn node_name(&self, id: MemberId) -> String {
        self.members.get(&id).map_or_else(|| format!("member {id}"), |member| member.node.to_string())
    }

    /// Returns member `id`. Fails if there is no such member.
    pub(crate) fn require_member(&self, id: MemberId) -> Result<&Member, Refusal> {
        self.members.get(&id).ok_or_else(|| {
            Refusal::new(
                Class::Refused,
                codes::NOT_A_MEMBER,
                format!("the host with member ID {id} is no longer part of this site"),
            )
            .field("member")
            .remedy("run `landfall node list` to see the hosts of this site")
        })
    }

    /// Returns member `id`. Fails if it is unknown or a witness.
    pub(crate) fn require_host(&self, id: MemberId) -> Result<&Member, Refusal> {
        let member = self.require_member(id)?;
        if member.witness {
            let message = format!("{} is a witness (it only votes) and cannot host VMs or replicas", member.node);
            return Err(Refusal::new(Class::Refused, codes::WITNESS, message)
                .field("node")
                .remedy("choose a host that is not a witness from `landfall node list`"));
        }
        Ok(member)
    }

    /// Returns member `id`. Fails unless it can accept new replicas.
    pub(crate) fn require_undrained_host(&self, id: MemberId) -> Result<&Member, Refusal> {
        let member = self.require_host(id)?;
        if self.drained.contains(&id) {
            let message = format!("{} is drained and takes no new replicas", member.node);
            return Err(Refusal::new(Class::Refused, codes::DRAINED, message).field("node").remedy(format!(
                "choose another host, or run `landfall node restore {}` to put this one back in service",
                member.node
            )));
        }
        Ok(member)
    }

    /// Drains member `id`, or restores it to service if `on` is false. A witness can be restored but not drained.
    pub(crate) fn set_drained(&mut self, entry: Entry, id: MemberId, on: bool) -> Answer {
        if on {
            self.require_host(id)?;
            self.drained.put(id, ());
        } else {
            self.require_member(id)?;
            self.drained.take(&id);
            self.restored.put(id, entry.position);
        }
        Ok(Outcome::Done)
    }

    /// Fails unless `newcomer` may join with `ticket`. Returns whether it is a witness, and the member that it replaces.
    pub(crate) fn check_join(
        &self,
        entry: Entry,
        ticket: u64,
        newcomer: &JoinRequest<'_>,
    ) -> Result<(bool, Option<MemberId>), Refusal> {
        let token = self.usable_ticket(entry, ticket, &newcomer.key, Purpose::Join)?;
        self.check_advertised(newcomer.control, newcomer.data)?;
        let is_token_used = token.used_by.is_some() && !planted::is(Bug::TokenTakesSecondKey);
        let TicketKind::Join { witness, replaces } = token.kind.clone() else {
            return Err(Refusal::new(Class::Refused, codes::UNKNOWN_TICKET, "this token cannot be used to add a host")
                .field("token")
                .remedy("run `landfall token create` on a host of the site, and join with that token"));
        };
        if let Some(member) = self.members.values().find(|member| member.key == newcomer.key) {
            return check_rejoin(member, witness, newcomer).map(|()| (witness, None));
        }
        if is_token_used {
            let message = "this token was already used by a host that has since been removed";
            return Err(Refusal::new(Class::Refused, codes::TICKET_USED, message)
                .field("token")
                .remedy("create a new token with `landfall token create`"));
        }
        let replaced = self.find_replaced_member(replaces.as_ref(), newcomer)?;
        let has_same_fqdn = |member: &Member| member.fqdn == *newcomer.fqdn && Some(member.id) != replaced;
        if let Some(other) = self.members.values().find(|member| has_same_fqdn(member)) {
            let message = format!("the name {} already belongs to {}", newcomer.fqdn, other.node);
            return Err(Refusal::new(Class::Refused, codes::NAME_TAKEN, message)
                .field("fqdn")
                .remedy("set a different `fqdn` in this host's configuration file"));
        }
        match replaced {
            Some(old) => {
                self.refuse_removing_leader(old)?;
                if witness {
                    self.refuse_removing_last_host(old)?;
                }
            }
            None => check_limit(self.members.len(), limits::MEMBERS, "members")?,
        }
        Ok((witness, replaced))
    }

    /// Adds a node that has passed [`Self::check_join`]. A node with an existing member's key remains that member.
    pub(crate) fn join(&mut self, entry: Entry, ticket: u64, witness: bool, newcomer: &JoinRequest<'_>) -> Answer {
        self.use_ticket(ticket, newcomer.key);
        let known = self.members.values().find(|member| member.key == newcomer.key).cloned();
        if let Some(member) = known {
            self.update_member_address(entry, member.id, (newcomer.control, newcomer.data), &member.outside.0)?;
            return Ok(Outcome::Joined(member.id));
        }
        let unused_id = (1..).map(MemberId::from_number).find(|id| !self.members.contains(id));
        let id = unused_id.filter(|_| planted::is(Bug::IdReused)).unwrap_or(MemberId(entry.position));
        let member = Member {
            id,
            node: newcomer.node.clone(),
            fqdn: newcomer.fqdn.clone(),
            key: newcomer.key,
            control: newcomer.control,
            data: newcomer.data,
            witness,
            outside: Default::default(),
        };
        self.members.put(id, member);
        self.members_changed = entry.position;
        Ok(Outcome::Joined(id))
    }

    /// Returns the member that `newcomer` replaces, if any. Fails if its name conflicts with the token or a member.
    fn find_replaced_member(
        &self,
        replaces: Option<&NodeName>,
        newcomer: &JoinRequest<'_>,
    ) -> Result<Option<MemberId>, Refusal> {
        let namesake = self.member_named(newcomer.node).map(|member| member.id);
        match replaces {
            Some(name) if name != newcomer.node => {
                let message = format!("this token is for host {name}, not for {}", newcomer.node);
                Err(Refusal::new(Class::Refused, codes::TICKET_FOR_OTHER_NODE, message)
                    .field("node")
                    .remedy("create a new token with `landfall token create`"))
            }
            Some(_) => Ok(namesake),
            None if namesake.is_some() => {
                let message = format!("the site already has a host named {}", newcomer.node);
                let remedy = format!(
                    "rename this host; or, to replace the existing host, use a token from `landfall token create \
                     --replaces {}`",
                    newcomer.node
                );
                Err(Refusal::new(Class::Refused, codes::NAME_TAKEN, message).field("node").remedy(remedy))
            }
            None => Ok(None),
        }
    }

    pub(crate) fn update_member_address(
        &mut self,
        entry: Entry,
        id: MemberId,
        (control, data): (SocketAddr, SocketAddr),
        outside: &External,
    ) -> Answer {
        let member = self.require_member(id)?;
        self.check_advertised(control, data)?;
        if (member.control, member.data, &member.outside.0) != (control, data, outside)
            && let Some(member) = self.members.edit(&id)
        {
            (member.control, member.data, member.outside.0) = (control, data, outside.clone());
            self.members_changed = entry.position;
        }
        Ok(Outcome::Done)
    }

    fn check_advertised(&self, control: SocketAddr, data: SocketAddr) -> Result<(), Refusal> {
        check_not_cap_address(self.found.as_ref().and_then(|found| found.cap_address.as_ref()), control, data)
    }

    pub(crate) fn refuse_removing_leader(&self, id: MemberId) -> Result<(), Refusal> {
        if self.leadership.is_none_or(|leader| leader.member != id) {
            return Ok(());
        }
        let message = format!("{} is the site's current leader", self.node_name(id));
        Err(Refusal::new(Class::Refused, codes::IS_OWNER, message)
            .field("node")
            .remedy("run `landfall broker move HOST` first to make another host the leader"))
    }

    /// Raises the stored marks to `marks`, ignoring nodes that are not members.
    pub(crate) fn raise_log_marks(&mut self, marks: &BTreeMap<MemberId, LogMark>) -> Outcome {
        for (member, mark) in marks.iter().filter(|(member, _)| self.members.contains(member)) {
            let old_mark = self.marks.get(member).copied();
            let new_mark = old_mark.map_or(*mark, |old_mark| old_mark.highest(*mark));
            if old_mark != Some(new_mark) {
                self.marks.put(*member, new_mark);
            }
        }
        Outcome::Done
    }

    /// Fails if no host but `id` can lead the site.
    pub(crate) fn refuse_removing_last_host(&self, id: MemberId) -> Result<(), Refusal> {
        if self.members.values().any(|member| member.id != id && !member.witness) {
            return Ok(());
        }
        let message = format!("{} cannot be removed, because no other host can lead the site", self.node_name(id));
        Err(Refusal::new(Class::Refused, codes::LAST_NODE, message).field("node").remedy("add another host first"))
    }

    pub(crate) fn remove_member(&mut self, entry: Entry, id: MemberId) {
        self.members.take(&id);
        self.drained.take(&id);
        self.marks.take(&id);
        self.restored.take(&id);
        self.members_changed = entry.position;
    }
}

/// Checks a join with the key of `member`. This is either a retry after a lost response, or a node that uses a new token
/// because its certificate expired while it was offline.
fn check_rejoin(member: &Member, witness: bool, newcomer: &JoinRequest<'_>) -> Result<(), Refusal> {
    if member.witness != witness || member.node != *newcomer.node || member.fqdn != *newcomer.fqdn {
        let message = format!("the key of {} already belongs to {}", newcomer.node, member.node);
        return Err(Refusal::new(Class::Refused, codes::KEY_IN_USE, message).field("key").remedy(
            "each host needs its own key; stop this host's agent, run `landfall cluster reset`, start the agent, \
             then join again",
        ));
    }
    Ok(())
}
