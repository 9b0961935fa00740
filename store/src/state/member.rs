//! Adds, readdresses, drains and removes members. A member's ID is the log position of its join and is never reused.

use std::net::SocketAddr;

use landfall_proto::id::{Epoch, Fingerprint, Fqdn, MemberId, NodeName};
use landfall_proto::model::{Answer, External, Member, Outcome, Primary, Replica, TicketKind};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use super::cluster::check_not_cap_address;
use super::ticket::Purpose;
use super::{Entry, State};
use crate::codes;
use crate::limits;

/// A node's request to join the cluster.
pub(super) struct JoinRequest<'a> {
    pub(super) key: Fingerprint,
    pub(super) node: &'a NodeName,
    pub(super) fqdn: &'a Fqdn,
    pub(super) control: SocketAddr,
    pub(super) data: SocketAddr,
}

impl State {
    /// Returns the display name of member `id`, or its number if it was removed.
    pub(super) fn node_name(&self, id: MemberId) -> String {
        self.members.get(&id).map_or_else(|| format!("member {id}"), |member| member.node.to_string())
    }

    /// Returns member `id`. Fails if there is no such member.
    pub(super) fn require_member(&self, id: MemberId) -> Result<&Member, Refusal> {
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
    pub(super) fn require_host(&self, id: MemberId) -> Result<&Member, Refusal> {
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
    pub(super) fn require_undrained_host(&self, id: MemberId) -> Result<&Member, Refusal> {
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
    pub(super) fn set_drained(&mut self, entry: Entry, id: MemberId, on: bool) -> Answer {
        if on {
            self.require_host(id)?;
            self.drained.insert(id);
        } else {
            self.require_member(id)?;
            self.drained.remove(&id);
            self.restored.put(id, entry.position);
        }
        Ok(Outcome::Done)
    }

    /// Adds a node that presented a valid token. A retry with the same key returns the same ID.
    pub(super) fn join_member(&mut self, entry: Entry, ticket: u64, newcomer: &JoinRequest<'_>) -> Answer {
        let token = self.usable_ticket(entry, ticket, &newcomer.key, Purpose::Join)?;
        self.check_advertised(newcomer.control, newcomer.data)?;
        let is_token_used = token.used_by.is_some() && !planted::is(Bug::TokenTakesSecondKey);
        let TicketKind::Join { witness, replaces } = token.kind.clone() else {
            return Err(Refusal::new(Class::Refused, codes::UNKNOWN_TICKET, "this token cannot be used to add a host")
                .field("token")
                .remedy("run `landfall token create` on a host of the site, and join with that token"));
        };
        let member_with_key = self.members.values().find(|member| member.key == newcomer.key).cloned();
        if let Some(member) = member_with_key {
            return self.rejoin_member(entry, ticket, witness, &member, newcomer);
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
                self.check_removable(old, !witness)?;
            }
            None => Self::check_limit(self.members.len(), limits::MEMBERS, "members")?,
        }
        if let Some(old) = replaced {
            self.purge_member(entry, old);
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
        self.use_ticket(ticket, newcomer.key);
        Ok(Outcome::Joined(id))
    }

    /// Handles a join with an existing member's key. This is either a retry after a lost response, or a node that uses
    /// a new token because its certificate expired while it was offline.
    fn rejoin_member(
        &mut self,
        entry: Entry,
        ticket: u64,
        witness: bool,
        member: &Member,
        newcomer: &JoinRequest<'_>,
    ) -> Answer {
        if member.witness != witness || member.node != *newcomer.node || member.fqdn != *newcomer.fqdn {
            let message = format!("the key of {} already belongs to {}", newcomer.node, member.node);
            return Err(Refusal::new(Class::Refused, codes::KEY_IN_USE, message).field("key").remedy(
                "each host needs its own key; stop this host's agent, run `landfall cluster reset`, start the agent, \
                 then join again",
            ));
        }
        self.update_member_address(entry, member.id, (newcomer.control, newcomer.data), &member.outside.0)?;
        self.use_ticket(ticket, newcomer.key);
        Ok(Outcome::Joined(member.id))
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

    pub(super) fn update_member_address(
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

    pub(super) fn remove_member(&mut self, entry: Entry, id: MemberId) -> Answer {
        self.require_member(id).map_err(|_| Refusal::not_found("node", &id.to_string()))?;
        self.check_removable(id, false)?;
        self.refuse_removing_leader(id)?;
        self.purge_member(entry, id);
        Ok(Outcome::Done)
    }

    fn refuse_removing_leader(&self, id: MemberId) -> Result<(), Refusal> {
        if self.claim.is_none_or(|claim| claim.member != id) {
            return Ok(());
        }
        Err(Refusal::new(
            Class::Refused,
            codes::IS_OWNER,
            format!("{} is the site's current leader", self.node_name(id)),
        )
        .field("node")
        .remedy("run `landfall broker move HOST` first to make another host the leader"))
    }

    /// Fails if member `id` has the only copy of a replica, runs a failed-over VM, or is the last host that can lead.
    /// `has_replacement` means that a host that can lead is taking its place.
    fn check_removable(&self, id: MemberId, has_replacement: bool) -> Result<(), Refusal> {
        let name = self.node_name(id);
        let hosts = self.members.values().filter(|member| member.id != id && !member.witness).count();
        if hosts == 0 && !has_replacement {
            return Err(Refusal::new(
                Class::Refused,
                codes::LAST_NODE,
                format!("{name} cannot be removed, because no other host can lead the site"),
            )
            .field("node")
            .remedy("add another host first"));
        }
        let is_only_copy = |replica: &&Replica| {
            replica.acknowledged && replica.holder == id && replica.in_sync.iter().all(|holder| *holder == id)
        };
        if let Some(replica) = self.replicas.values().find(is_only_copy) {
            let message = format!("{name} has the only copy of the replica of {}", replica.vm.name);
            return Err(Refusal::new(Class::Refused, codes::ONLY_COPY, message).field("node").remedy(format!(
                "run `landfall vm move {} --to HOST` first; if {name} is permanently lost, wait until the \
                 replica is rebuilt on another host (setting rehome_without_copy_after), then repeat this command",
                replica.vm.id
            )));
        }
        if let Some(vm) = self.failed_over_vm_on(id) {
            let message = format!("VM {vm} is failed over to {name}");
            return Err(Refusal::new(Class::Refused, codes::FAILED_OVER, message).field("node").remedy(format!(
                "run `landfall failover status {vm}` to see the next step, and repeat this command once the VM \
                 has left {name}"
            )));
        }
        Ok(())
    }

    /// Removes member `id` from the member tables, replicas and primaries.
    fn purge_member(&mut self, entry: Entry, id: MemberId) {
        self.members.take(&id);
        self.drained.remove(&id);
        self.marks.take(&id);
        self.restored.take(&id);
        self.members_changed = entry.position;
        let spare = self.members.values().find(|member| !member.witness).map(|member| member.id);
        let involves_member = |replica: &Replica| {
            replica.holder == id
                || replica.in_sync.contains(&id)
                || replica.seeding == Some(id)
                || replica.copying_since(id).is_some()
        };
        for replica in self.replicas.edit_where(|_, replica| involves_member(replica)) {
            remove_from_replica(replica, entry, id, spare);
        }
        let names_member = |primary: &Primary| primary.sender == Some(id) || primary.rivals.contains(&id);
        for primary in self.primaries.edit_where(|_, primary| names_member(primary)) {
            primary.sender = primary.sender.filter(|sender| *sender != id);
            primary.rivals.remove(&id);
        }
    }
}

/// Removes member `id` from `replica`. If it was the active replica host, an in-sync host takes over. A replica without
/// data goes to the host that is rebuilding it, or else to `spare`, from which the leader may move it immediately.
fn remove_from_replica(replica: &mut Replica, entry: Entry, id: MemberId, spare: Option<MemberId>) {
    replica.in_sync.remove(&id);
    replica.handover = replica.handover.take().filter(|handover| handover.to != id);
    replica.joiner = replica.joiner.filter(|joiner| joiner.member != id);
    let was_receiver = replica.receiver() == id;
    if replica.seeding == Some(id) {
        replica.seeding = None;
    }
    if replica.holder == id {
        let next = replica.in_sync.first().copied();
        match (next, replica.seeding) {
            (Some(next), _) => {
                replica.holder = next;
                replica.seeding = None;
                replica.joiner = None;
                replica.epoch = Epoch(entry.position);
                return;
            }
            (None, Some(seeding)) => {
                // No data was acknowledged, so the seeding host becomes the holder and keeps the epoch.
                replica.holder = seeding;
                replica.seeding = None;
                return;
            }
            (None, None) => replica.holder = spare.unwrap_or(id),
        }
    }
    if was_receiver {
        replica.epoch = Epoch(entry.position);
    }
}
