//! A VM that has come from another site: where its home is, and which site still has an old copy of it.
//!
//! Most such VMs have no row here, because their home is the other end of their replication. A row is made when that
//! ceases to hold, and it outlasts the replication.

use landfall_proto::authority::ca_fingerprint;
use landfall_proto::feature;
use landfall_proto::id::{Fingerprint, Fqdn, SenderEpoch, VmId};
use landfall_proto::level::Since;
use landfall_proto::model::{
    Answer, OldCopy, Outcome, Peer, Primary, PromotionId, PromotionState, Provenance, Return, Side,
};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::{Entry, State};
use crate::codes;
use crate::limits;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Origin {
    pub(super) home: Option<Fqdn>,
    /// The CA that the home had when it was unpaired. A site of its name with another one was founded again.
    pub(super) home_ca: Option<Fingerprint>,
    pub(super) old_copies: Vec<OldCopy>,
    /// Where this failover is to replicate to, instead of the site that it has come from.
    pub(super) destination: Option<(PromotionId, Fqdn)>,
    /// The site that it replicated to before. That replica stays until the VM has left, or is disabled.
    pub(super) spare: Option<Fqdn>,
    /// The lineage of a VM whose replication is disabled here.
    pub(super) lineage: Since<6, Option<PromotionId>>,
    /// The failover by which it has left this site, its home.
    pub(super) left_by: Since<6, Option<PromotionId>>,
}

fn not_here(vm: VmId) -> Refusal {
    Refusal::new(Class::NotFound, codes::NOT_HERE, format!("VM {vm} does not run at this site"))
        .field("vm")
        .remedy("run `landfall site status` to see where the VM is running")
}

impl State {
    /// The other site that is the home of `vm`, which runs at this one.
    pub fn home_of(&self, vm: VmId) -> Option<&Fqdn> {
        let record = self.vm(vm);
        if record.is_home || (record.replica.is_some() && !record.is_failed_over()) {
            return None;
        }
        let has_come = record.is_failed_over() || record.lineage.is_some();
        self.site.origins.get(&vm).and_then(|origin| origin.home.as_ref()).or(record.peer().filter(|_| has_come))
    }

    /// The replicated VMs that run here and have another site as their home, each with that site.
    pub fn guests(&self) -> impl Iterator<Item = (VmId, &Fqdn)> {
        self.primaries.keys().chain(self.promotions.keys()).filter_map(|vm| Some((*vm, self.home_of(*vm)?)))
    }

    /// Whether the site that has the name of the home of `vm` is another one than the VM has left.
    pub fn is_home_founded_again(&self, vm: VmId) -> bool {
        let known = self.site.origins.get(&vm).and_then(|origin| origin.home_ca);
        let present = self.home_of(vm).and_then(|home| self.peers.get(home)).map(|peer| ca_fingerprint(&peer.ca));
        known.zip(present).is_some_and(|(known, present)| known != present)
    }

    /// The old copies of the VMs that have been here or replicated here, and whose failover is over. Their sites are notified
    /// until they give way: the site that runs such a VM may not be paired with them.
    pub fn old_copies(&self) -> impl Iterator<Item = (VmId, &OldCopy)> {
        let counts = |vm: &VmId| self.level >= feature::THIRD_SITES || self.is_here(*vm) || self.replicas.contains(vm);
        let known = self.site.origins.iter().filter(move |(vm, _)| counts(vm));
        known.flat_map(|(vm, origin)| origin.old_copies.iter().map(|old| (*vm, old)))
    }

    /// Whether `site` has an old copy of `vm` that the failover `id` has left there.
    pub fn knows_old_copy(&self, vm: VmId, site: &Fqdn, id: PromotionId) -> bool {
        let is_it = |old: &OldCopy| old.site == *site && old.back.id == id;
        self.left_behind(vm).iter().any(is_it) || self.old_copies().any(|(of, old)| of == vm && is_it(old))
    }

    fn is_here(&self, vm: VmId) -> bool {
        self.has_vm_itself(vm) || self.is_detached(vm) || self.retained_lineage(vm).is_some()
    }

    /// The old copy that `site` has of `vm`, whether the failover stands here or is over.
    pub fn old_copy_at(&self, vm: VmId, site: &Fqdn) -> Option<OldCopy> {
        let recorded = self.site.origins.get(&vm).filter(|_| self.is_here(vm)).into_iter();
        let recorded = recorded.flat_map(|origin| origin.old_copies.iter().cloned());
        self.left_behind(vm).into_iter().chain(recorded).find(|old| old.site == *site)
    }

    /// What the site of its replica is to know of the primary `vm`; `None` if it has never been elsewhere.
    pub fn provenance(&self, vm: VmId) -> Option<Provenance> {
        let home = self.home_of(vm).cloned();
        let old_copies = self.site.origins.get(&vm).map(|origin| origin.old_copies.clone()).unwrap_or_default();
        (home.is_some() || self.lineage(vm).is_some()).then_some(Provenance { vm, home, old_copies })
    }

    /// What is recorded here if the site `from` says this of its VM; `None` if that changes nothing.
    fn origin_by(&self, from: &Fqdn, said: &Provenance) -> Option<Origin> {
        let vm = self.vm(said.vm);
        vm.replica.filter(|replica| replica.primary == *from && !vm.is_failed_over())?;
        let known = self.site.origins.get(&vm.id).cloned().unwrap_or_default();
        let is_other = |site: &Fqdn| Some(site) != self.cap() && site != from;
        let home = said.home.clone().filter(|home| is_other(home) && !vm.is_home);
        // The VM may have left this site before `from` has heard of an old copy. Its silence does not end that copy.
        let is_unheard = |old: &&OldCopy| {
            self.level >= feature::THIRD_SITES && said.old_copies.iter().all(|one| one.site != old.site)
        };
        let old_copies = said.old_copies.iter().chain(known.old_copies.iter().filter(is_unheard));
        let old_copies = old_copies.filter(|old| is_other(&old.site)).take(limits::OLD_COPIES);
        let home_ca = known.home_ca.filter(|_| known.home == home);
        let origin = Origin { home, home_ca, old_copies: old_copies.cloned().collect(), ..known.clone() };
        (origin != known).then_some(origin)
    }

    /// Whether it is news what `from` says of its VM.
    pub fn is_new_provenance(&self, from: &Fqdn, said: &Provenance) -> bool {
        self.origin_by(from, said).is_some()
    }

    pub(super) fn learn_provenance(&mut self, from: &Fqdn, said: &Provenance) {
        if let Some(learned) = self.origin_by(from, said) {
            self.change_origin(said.vm, |origin| *origin = learned);
        }
    }

    /// What the failover of `vm` has left at the site that it has come from.
    fn left_behind(&self, vm: VmId) -> Option<OldCopy> {
        let (promotion, replica) = self.promotions.get(&vm).zip(self.replicas.get(&vm))?;
        let id = self.rewound_under(vm).unwrap_or(promotion.id);
        let back = Return { id, point: promotion.point, branch: promotion.order.is_none() };
        Some(OldCopy { site: replica.primary.clone(), back, parent: promotion.parent })
    }

    /// The lineage under which `site` is to keep a replica of `vm`.
    pub fn lineage_for(&self, vm: VmId, site: &Fqdn) -> Option<PromotionId> {
        let old = self.old_copy_at(vm, site).or_else(|| self.left_behind(vm));
        old.map(|old| old.back.id).or(self.lineage(vm)).or(self.retained_lineage(vm))
    }

    /// The site to which the failed-over `vm` is about to replicate, if that keeps no old copy which must give way.
    pub fn destination(&self, vm: VmId) -> Option<&Fqdn> {
        let (id, site) = self.site.origins.get(&vm)?.destination.as_ref()?;
        (self.promotions.get(&vm)?.id == *id).then_some(site)
    }

    /// That destination, if it is not the site that `vm` has come from, and its first copy is sent ahead.
    pub fn third_destination(&self, vm: VmId) -> Option<&Fqdn> {
        self.destination(vm).filter(|to| self.level >= feature::SENDING_AHEAD && Some(*to) != self.vm(vm).peer())
    }

    /// `vm` no longer waits for that first copy, and is simply failed over again.
    pub(super) fn give_third_destination_up(&mut self, entry: Entry, vm: VmId) {
        let Some((to, sending)) = self.third_destination(vm).cloned().zip(self.sending(vm)) else { return };
        self.remember_farewell(entry, &Primary { to, ..sending });
        self.change_origin(vm, |origin| origin.destination = None);
        self.promotions.edit(&vm).into_iter().for_each(|promotion| promotion.state = PromotionState::Running);
    }

    /// Whether a branch of the primary `vm` at `site` counts although the VM replicates elsewhere: that site has had its
    /// replica, or may take the VMs of the present destination over.
    pub fn may_have_branch(&self, vm: VmId, site: &Fqdn) -> bool {
        self.is_third_site(vm, site) && !self.vm(vm).is_leaving_or_branched()
    }

    /// Whether `site` may say that it runs the branch of `vm` which another site has reported. The VM's replica site
    /// reports a branch too, and the site that has reported it may be lost by now.
    pub fn may_claim_branch(&self, vm: VmId, site: &Fqdn) -> bool {
        let record = self.vm(vm);
        let is_open = record.departure.is_none() && record.rival.is_some_and(|rival| rival.keep != Some(Side::Here));
        self.level >= feature::THIRD_SITES && is_open && self.is_third_site(vm, site)
    }

    fn is_third_site(&self, vm: VmId, site: &Fqdn) -> bool {
        let group = |site| self.permit(site).ok().map(|permit| permit.trust_group);
        let Some(primary) = self.primaries.get(&vm).filter(|primary| primary.to != *site) else { return false };
        let is_alike = self.level >= feature::ORIGINS && group(site).is_some() && group(site) == group(&primary.to);
        is_alike || self.has_idle_replica(vm, site)
    }

    /// Whether `site` may have a replica of the primary `vm` that is not sent to any more.
    pub fn has_idle_replica(&self, vm: VmId, site: &Fqdn) -> bool {
        let is_it = |origin: &Origin| [&origin.home, &origin.spare].iter().any(|one| one.as_ref() == Some(site));
        self.primaries.get(&vm).is_some_and(|primary| primary.to != *site)
            && self.site.origins.get(&vm).is_some_and(is_it)
    }

    /// Whether `vm` would take this site for its home if its replication were enabled.
    pub(super) fn has_no_other_home(&self, vm: VmId) -> bool {
        self.site.origins.get(&vm).is_none_or(|origin| origin.home.is_none())
    }

    pub(super) fn change_origin(&mut self, vm: VmId, change: impl FnOnce(&mut Origin)) {
        let mut origin = self.site.origins.take(&vm).map(|origin| Origin::clone(&origin)).unwrap_or_default();
        change(&mut origin);
        if self.level >= feature::ORIGINS && origin != Origin::default() && self.site.origins.len() < limits::ORIGINS {
            self.site.origins.put(vm, origin);
        }
    }

    /// Records the home of `vm` before what tells it is gone.
    pub(super) fn retain_home(&mut self, vm: VmId) {
        if let Some(home) = self.home_of(vm).cloned() {
            self.change_origin(vm, |origin| origin.home = Some(home));
        }
    }

    /// `peer` is about to be unpaired.
    pub(super) fn retain_ca_of(&mut self, peer: &Peer) {
        let guests: Vec<VmId> = self.guests().filter(|(_, home)| **home == peer.list.cap).map(|(vm, _)| vm).collect();
        for vm in guests {
            self.retain_home(vm);
            self.change_origin(vm, |origin| _ = origin.home_ca.get_or_insert(ca_fingerprint(&peer.ca)));
        }
    }

    /// The failover of `vm` is about to end without its old copy having given way. `to` is where it replicates then.
    pub(super) fn retain_old_copy(&mut self, vm: VmId, to: Option<&Fqdn>) {
        // After a rewind that site has a replica, and no old copy.
        let old = self.left_behind(vm).filter(|_| self.rewound_under(vm).is_none());
        self.change_origin(vm, |origin| {
            origin.destination = None;
            origin.old_copies.retain(|known| old.as_ref().is_none_or(|old| old.site != known.site));
            origin.old_copies.extend(old);
            origin.old_copies.retain(|known| Some(&known.site) != to);
            origin.old_copies.truncate(limits::OLD_COPIES);
        });
    }

    /// This site becomes the home of `vm`, once it is replicated.
    pub(super) fn forget_home(&mut self, vm: VmId) {
        self.change_origin(vm, |origin| {
            origin.home = None;
            origin.home_ca = None;
            origin.lineage = Since(None);
        });
    }

    /// The primary `vm` is about to end here. `runs_at` is the site that runs it, if it has left.
    pub(super) fn end_primary(&mut self, entry: Entry, vm: VmId, runs_at: Option<&Fqdn>) {
        self.dismiss_spare(entry, vm, runs_at);
        match runs_at {
            Some(site) if self.home_of(vm) == Some(site) => self.forget_home(vm),
            _ => self.retain_home(vm),
        }
    }

    fn dismiss_spare(&mut self, entry: Entry, vm: VmId, except: Option<&Fqdn>) {
        let mut spare = None;
        self.change_origin(vm, |origin| spare = origin.spare.take());
        let spare = spare.filter(|spare| Some(spare) != except && Some(spare) != self.home_of(vm));
        if let Some((to, primary)) = spare.zip(self.primaries.get(&vm).cloned()) {
            self.remember_farewell(entry, &Primary { to, ..primary });
        }
    }

    /// `vm` replicates to `to` from now on, which becomes its home if `is_home`.
    pub(super) fn redirect(&mut self, entry: Entry, vm: VmId, to: &Fqdn, is_home: bool) -> Answer {
        self.peers.get(to).ok_or_else(|| Refusal::not_found("peer", to.as_str()))?;
        self.refuse_unknown(vm)?;
        if !self.site.origins.contains(&vm) {
            Self::room(self.site.origins.len(), limits::ORIGINS, "VMs of other sites")?;
        }
        if let Some((run, _)) = self.site.run_of(vm).filter(|(run, _)| run.goal.has_two_halves() && run.peer != *to) {
            self.refuse_run(&run.peer, run.goal)?;
        }
        let promotion = self.promotions.get(&vm).map(|promotion| promotion.id);
        match promotion {
            Some(id) => self.may_start(vm, id).map(drop)?,
            None if !self.primaries.contains(&vm) => return Err(not_here(vm)),
            None => self.refuse_departing(vm).and_then(|()| self.refuse_branched(vm))?,
        }
        self.retain_home(vm);
        if is_home {
            self.homes.take(&vm);
            self.home_definitions.take(&vm);
            self.change_origin(vm, |origin| (origin.home, origin.home_ca) = (Some(to.clone()), None));
        }
        self.take_farewell_back(vm, to);
        let Some(id) = promotion else {
            self.send_to(entry, vm, to);
            return Ok(Outcome::Done);
        };
        self.change_origin(vm, |origin| origin.destination = Some((id, to.clone())));
        self.end_pause(vm);
        self.set_promotion(vm, PromotionState::Reversing)
    }

    /// Gives the primary `vm` another destination, which has a replica or takes one.
    pub(super) fn send_to(&mut self, entry: Entry, vm: VmId, to: &Fqdn) {
        self.set_lineage(vm, self.lineage_for(vm, to));
        let is_new = self.primaries.get(&vm).is_some_and(|primary| primary.to != *to);
        self.turn_to(entry, vm, to);
        if is_new && let Some(primary) = self.primaries.edit(&vm) {
            primary.sender = None;
            primary.sender_epoch = Default::default();
        }
    }

    /// Makes `to` the other site of the primary `vm`. Its lineage stays, and so does its host, which may be silent.
    pub(super) fn turn_to(&mut self, entry: Entry, vm: VmId, to: &Fqdn) {
        self.change_origin(vm, |origin| origin.old_copies.retain(|old| old.site != *to));
        let Some(before) = self.primaries.get(&vm).map(|primary| primary.to.clone()).filter(|before| before != to)
        else {
            return;
        };
        self.dismiss_spare(entry, vm, Some(to));
        self.change_origin(vm, |origin| origin.spare = Some(before));
        if let Some(primary) = self.primaries.edit(&vm) {
            primary.to = to.clone();
            // A new relationship with a new epoch: no point of the old destination may pass for one of the new.
            primary.created_at = entry.at;
            primary.sender_epoch = primary.sender.map_or(primary.sender_epoch, |_| SenderEpoch(entry.position));
            primary.resync = Some(entry.position);
        }
        self.site.proven.take(&vm);
        self.reconcile_stops();
    }

    /// This site is the home of `vm` from now on.
    pub(super) fn adopt(&mut self, entry: Entry, vm: VmId) -> Answer {
        self.refuse_unknown(vm)?;
        if let Some(id) = self.promotions.get(&vm).map(|promotion| promotion.id) {
            self.may_start(vm, id)?;
            if let Some(to) = self.third_destination(vm).filter(|to| self.peers.contains(*to)) {
                let message =
                    format!("adopting VM {vm} during its initial replication to {to} would stop its recovery points");
                return Err(Refusal::new(Class::Refused, codes::REVERSING, message).field("vm").remedy(format!(
                    "repeat this command once `landfall status` shows that the transfer has finished; if that \
                     site is also lost, first run `landfall peer remove {to}`"
                )));
            }
            self.refuse_detaching()?;
            self.set_promotion(vm, PromotionState::Completed)?;
            return self.detach(entry, vm, id);
        }
        if self.replicas.contains(&vm) {
            return Err(not_here(vm));
        }
        self.refuse_departing(vm)?;
        self.forget_home(vm);
        if self.primaries.contains(&vm) && !self.homes.contains(&vm) {
            self.homes.put(vm, Vec::new());
        }
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
#[path = "origin_tests.rs"]
mod tests;
