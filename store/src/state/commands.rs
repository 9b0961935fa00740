//! Passes each command to the parts that it concerns.

use std::collections::BTreeMap;

use landfall_proto::Refusal;
use landfall_proto::id::{Fingerprint, MemberId, Revision};
use landfall_proto::level::Since;
use landfall_proto::model::{Answer, CaLine, Command, NetworkChange, Outcome, Peer, SiteChange, TicketKind};

use crate::state::State;
use crate::state::cluster::Entry;
use crate::state::cluster::members::JoinRequest;
use crate::state::cluster::tickets::Purpose;
use crate::state::trust::Trust;
use crate::state::vms::outgoing::primary::EnableRequest;
use crate::state::vms::replica::placement::PlaceRequest;
use crate::state::vms::spec::check_points;

impl State {
    #[allow(clippy::too_many_lines, reason = "one exhaustive match, with an arm for each command")]
    pub(crate) fn apply_command(&mut self, entry: Entry, command: &Command) -> Answer {
        match command {
            Command::Found(found) => {
                let is_new = self.cluster.found.is_none();
                self.cluster.init_cluster(entry, found)?;
                if is_new {
                    self.trust.ca.line = CaLine::of(found.ca.clone());
                }
                Ok(Outcome::Done)
            }
            Command::Lead(member) => self.cluster.take_leadership(entry, *member),
            Command::Raise(level) => {
                self.settings.adopt_safe_defaults(entry, self.cluster.level, *level);
                self.cluster.raise_level(entry, *level);
                Ok(Outcome::Done)
            }
            Command::Probe => Ok(Outcome::Done),
            Command::AddTicket(ticket) => self.cluster.add_ticket(entry, ticket),
            Command::RevokeTicket(id) => self.cluster.revoke_ticket(*id),
            Command::Join { ticket, key, node, fqdn, control, data } => {
                self.join_member(entry, *ticket, &JoinRequest { key: *key, node, fqdn, control: *control, data: *data })
            }
            Command::Readdress { member, control, data, outside } => {
                self.cluster.update_member_address(entry, *member, (*control, *data), &outside.0)
            }
            Command::Remove(member) => self.remove_member(entry, *member),
            Command::Set { changes, expect, by } => self.change_settings(entry, changes, *expect, by),
            Command::Authorize(row) => {
                let before = self.trust.clone();
                self.trust.authorize(&self.resolved_settings(), row)?;
                Ok(self.follow_authorization(entry, &before))
            }
            Command::Amend(primary, amendment) => {
                let before = self.trust.clone();
                self.trust.amend_authorization(&self.resolved_settings(), primary, amendment)?;
                Ok(self.follow_authorization(entry, &before))
            }
            Command::Deauthorize(pattern) => {
                let before = self.trust.clone();
                self.trust.deauthorize(pattern)?;
                self.edit(entry).reassign_networks(&before);
                Ok(Outcome::Stopped(self.edit(entry).reconcile_stops()))
            }
            Command::Pair { peer, ticket } => self.pair(entry, peer, *ticket),
            Command::Relist(list) => self.peers.update_peer_members(entry, list),
            Command::Unpair(cap) => {
                let peer = self.peers.unpair(cap)?;
                Ok(Outcome::Stopped(self.edit(entry).forget_peer(&peer)))
            }
            Command::Place { vm, primary, host, frequency, recovery_points, instead_of, lineage, allocated } => {
                let mut request = PlaceRequest::new(vm, primary, *frequency, *recovery_points, *lineage);
                request.allocated = allocated.0;
                self.edit(entry).place_replica(&request, *host, *instead_of)
            }
            Command::TakeOver { vm, primary, frequency, recovery_points, lineage, retains } => {
                let request = PlaceRequest::new(vm, primary, *frequency, *recovery_points, *lineage);
                self.edit(entry).take_over_replica(&request, retains.0)
            }
            Command::Respecify { vm, primary } => self.edit(entry).update_replica_spec(vm, primary),
            Command::Copy { vm, epoch, to } => self.edit(entry).assign_copy(*vm, *epoch, *to),
            Command::Admit { vm, epoch, member, begun } => self.edit(entry).add_in_sync(*vm, *epoch, *member, *begun),
            Command::Leave { vm, epoch, member } => self.edit(entry).remove_in_sync(*vm, *epoch, *member),
            Command::Acknowledged { vm, epoch } => self.edit(entry).record_first_point(*vm, *epoch),
            Command::Handover { vm, epoch, to } => self.edit(entry).set_handover(*vm, *epoch, *to),
            Command::Assign { vm, epoch, to } => self.edit(entry).assign_host(*vm, *epoch, *to),
            Command::Seed { vm, epoch, to } => self.edit(entry).begin_seeding(*vm, *epoch, *to),
            Command::Seeded { vm, epoch } => self.edit(entry).finish_seeding(*vm, *epoch),
            Command::RemoveReplica { vm, primary } => self.edit(entry).remove_replica(*vm, primary.as_ref()),
            Command::Enable { vm, to, frequency, recovery_points, starts_at, limit, excluded, formats } => {
                let (frequency, recovery_points, starts_at) = (*frequency, *recovery_points, *starts_at);
                let (limit, formats) = (limit.as_ref(), &formats.0);
                let request = EnableRequest { vm, frequency, recovery_points, starts_at, limit, excluded, formats };
                self.edit(entry).enable_replication(to, request)
            }
            Command::Measured { vm, epoch, bytes } => self.edit(entry).record_replica_size(*vm, *epoch, *bytes),
            Command::Notified(notified) => self.cluster.record_notified(notified),
            Command::RecordFormats { vm, formats } => self.edit(entry).record_formats(*vm, formats),
            Command::Adjust { vm, frequency, recovery_points: n, limit } => {
                self.edit(entry).adjust_replication(*vm, *frequency, *n, limit)
            }
            Command::Disable(vm) => self.edit(entry).disable_replication(*vm),
            Command::Reshape(vm) => self.edit(entry).update_primary_spec(vm),
            Command::AcquireSender { vm, member, epoch, down } => {
                self.edit(entry).acquire_sender(*vm, *member, *epoch, *down)
            }
            Command::ReleaseSender { vm, member } => self.edit(entry).release_sender(*vm, *member),
            Command::Pause(vm) => self.edit(entry).pause_replication(*vm),
            Command::Resume(vm) => self.edit(entry).resume_replication(*vm),
            Command::Resync(vm) => self.edit(entry).request_resync(*vm),
            Command::Failover { vm, step } => self.edit(entry).apply_standalone_step(*vm, step),
            Command::Site(change) => self.apply_site_change(entry, change),
            Command::Network(change) => self.change_network(entry, change),
            Command::RetainDefinition { vm, definition } => self.edit(entry).retain_definition(*vm, definition),
            Command::Yield(member) => self.cluster.release_cap(*member),
            Command::Drain { member, on } => self.cluster.set_drained(entry, *member, *on),
            Command::Mark(marks, Since(time)) => {
                self.cluster.retention_time = time.or(self.cluster.retention_time);
                Ok(self.cluster.raise_log_marks(marks))
            }
            Command::RotateCa(step) => self.trust.rotate_ca(&self.cluster, &self.peers, entry, step),
            Command::Renewed { member, ca } => self.trust.record_renewal(&self.cluster, *member, ca),
            Command::Followed { cap, ca } => self.trust.record_ca_accepted(&self.peers, cap, ca),
            Command::RetireCa { ca, give_up } => self.trust.retire_ca(&self.cluster, &self.peers, entry, ca, *give_up),
            Command::Follow { cap, line } => self.peers.update_peer_ca(entry, &self.trust.ca.line, cap, line),
            Command::HalfEnded { vm, cap, at } => self.edit(entry).complete_disable_notice(*vm, cap, *at),
        }
    }

    fn change_network(&mut self, entry: Entry, change: &NetworkChange) -> Answer {
        match change {
            NetworkChange::Set { vm, adapter, addresses } => self.edit(entry).set_addresses(*vm, adapter, addresses),
            NetworkChange::Clear { vm, adapter, families } => self.edit(entry).clear_addresses(*vm, adapter, families),
            NetworkChange::AddRule(rule) => self.peers.add_network_rule(rule),
            NetworkChange::RemoveRule { peer, from } => self.peers.remove_network_rule(peer, *from),
        }
    }

    #[allow(clippy::too_many_lines, reason = "one match, with an arm for each change")]
    fn apply_site_change(&mut self, entry: Entry, change: &SiteChange) -> Answer {
        match change {
            SiteChange::Protect(rule) => {
                rule.iter().try_for_each(|rule| check_points(rule.recovery_points))?;
                self.peers.set_protection(rule.as_ref())?;
            }
            SiteChange::Exempt(vm) => self.edit(entry).add_exemption(*vm),
            SiteChange::Boot(vm, boot) => self.edit(entry).change_boot(*vm, *boot)?,
            SiteChange::Profile(vm, profile) => self.edit(entry).change_profile(*vm, profile)?,
            SiteChange::Plans(from, plans) => self.edit(entry).record_peer_plans(from, plans),
            SiteChange::Unprotected(from, names) => self.peers.record_unprotected(from, names)?,
            SiteChange::Proofs(from, proofs) => self.edit(entry).record_drill_results(from, proofs),
            SiteChange::Begin(run) => self.edit(entry).begin_run(run, None)?,
            SiteChange::BeginWith { run: part, offset: before, total: all, choices } => {
                self.edit(entry).add_run_batch(part, *before as usize, *all as usize, Some(choices))?
            }
            SiteChange::Advance { run, vm, from, progress, step } => {
                self.edit(entry).advance_run((*run, *vm, *from), progress, step.as_deref())?;
            }
            SiteChange::Release(run) => self.edit(entry).release_run(*run)?,
            SiteChange::Cancel(run, why) => self.edit(entry).cancel_run(*run, why.as_ref())?,
            SiteChange::End(run) => self.edit(entry).end_run(*run),
            SiteChange::Findings(run, findings) => self.runs.record_findings(*run, findings),
            SiteChange::Arrived { vm, epoch, point, keep, drop } => {
                self.edit(entry).record_arrival((*vm, *epoch), *point, *keep, drop)?;
            }
            SiteChange::ExcludedAgain { vm, failover: id, disks } => {
                self.edit(entry).record_excluded_again(*vm, *id, disks)
            }
            SiteChange::Dated(replica_host, all) => {
                all.iter().for_each(|dating| self.edit(entry).record_point_dates(*replica_host, dating))
            }
            SiteChange::History(vm, step) => return self.edit(entry).apply_history_step(*vm, step),
            SiteChange::GoBack { run, vm, progress, rewind: to } => {
                self.edit(entry).rewind_in_run(*run, *vm, progress, to)?
            }
            SiteChange::BeginPart { run: part, offset: before, total: all } => {
                self.edit(entry).add_run_batch(part, *before as usize, *all as usize, None)?;
            }
            SiteChange::Gone(site, vms) => self.edit(entry).record_missing_vms(site, vms),
            SiteChange::Transient(vm, true) if self.vms.primaries.contains(vm) => self.vms.transient.put(*vm, ()),
            SiteChange::Transient(vm, _) => _ = self.vms.transient.take(vm),
            SiteChange::Stuck(vm, true) if self.vm(*vm).spec().is_some() => self.vms.stuck.put(*vm, ()),
            SiteChange::Stuck(vm, _) => _ = self.vms.stuck.take(vm),
            SiteChange::Bar { host: by, vm, failover: left_by, volumes } => {
                self.edit(entry).bar_volumes((*by, *vm, *left_by), volumes)?
            }
            SiteChange::Barred { host: by, vm, volumes, failure: why } => {
                self.edit(entry).record_bar_answer(*by, *vm, volumes, why.as_ref())
            }
            SiteChange::Provenances(from, all) => {
                all.iter().for_each(|report| self.edit(entry).record_provenance(from, report))
            }
            SiteChange::Unexempt(from, count) => self.peers.record_unexempt(from, *count)?,
            SiteChange::HasRules(from, has) => self.peers.record_has_rules(from, *has)?,
            SiteChange::GuestNetworks(site, all) => self.edit(entry).record_guest_networks(site, all),
            SiteChange::AddRule(rule, servers) => return self.peers.add_rule_with_servers(rule, servers),
            SiteChange::Steps { run, moment, outcomes } => self.runs.record_hook_results(*run, *moment, outcomes),
            SiteChange::Label(vm, label) => self.edit(entry).add_label(*vm, label)?,
            SiteChange::Unlabel(vm, points) => self.edit(entry).remove_labels(*vm, points),
            SiteChange::Restored { host: by, run, from, progress: to } => {
                self.edit(entry).advance_restore((*by, *run, *from), to)?
            }
            SiteChange::Disks { vm, since: point, disks: seen } => {
                self.edit(entry).record_primary_disks(*vm, *point, seen)?
            }
            SiteChange::Owe { host, vm, operation: by } => self.edit(entry).record_pending_start(*host, *vm, *by)?,
            SiteChange::Settle(vm, by) => self.edit(entry).clear_pending_start(*vm, *by),
            SiteChange::Unbar(vm) => self.edit(entry).lift_start_block(*vm)?,
            SiteChange::TakenOver { vm, failover: run, at } => self.edit(entry).record_takeover(*vm, *run, *at)?,
            SiteChange::Recovery(vm, step) => self.edit(entry).apply_recovery_step(*vm, *step)?,
            SiteChange::Exclude(vm, disks) => self.edit(entry).set_excluded(*vm, disks)?,
            SiteChange::Diverged(vm, report) => self.edit(entry).record_divergence(*vm, *report),
            SiteChange::ImageReplaced { host: by, vm, image } => self.edit(entry).record_new_image(*by, *vm, image)?,
            SiteChange::ImageFollowed { host, vm, image } => self.edit(entry).confirm_new_image(*host, *vm, image),
            SiteChange::FollowExclusions { vm, expected: before, exclusions: now } => {
                self.edit(entry).follow_exclusions(*vm, before, now)?
            }
            SiteChange::Behind(vm, report) => self.edit(entry).record_behind(*vm, *report)?,
            SiteChange::Storage(vm, step) => self.edit(entry).apply_storage_step(*vm, step)?,
            SiteChange::Rebuild(vm, epoch) => self.edit(entry).rebuild_replica(*vm, *epoch)?,
            SiteChange::Import(vm, step) => self.edit(entry).apply_import_step(*vm, step)?,
            SiteChange::Changes(vm, step) => self.edit(entry).apply_change_step(*vm, step)?,
            SiteChange::Extension(vm, step) => self.edit(entry).apply_extension_step(*vm, step)?,
            SiteChange::ExtendAll(far) => self.peers.set_rule_extension(far.as_ref())?,
            SiteChange::RetentionExpired(_, vm) if self.vms.ended.contains(vm) => {
                return self.edit(entry).remove_replica(*vm, None);
            }
            SiteChange::RetentionExpired(..) => {}
            SiteChange::PausedAtPeer(_, vm, true) if self.vm(*vm).spec().is_some() => {
                self.vms.paused_at_peer.put(*vm, ())
            }
            SiteChange::PausedAtPeer(_, vm, _) => _ = self.vms.paused_at_peer.take(vm),
            SiteChange::KeepOff(_, vm) if self.vms.primaries.contains(vm) => self.vms.kept_off.put(*vm, entry.wall),
            SiteChange::KeepOff(..) => {}
            SiteChange::Silence(_, peer, seconds) => self.peers.silence(entry, peer.as_ref(), *seconds)?,
            SiteChange::Allow(vm, consent) => self.edit(entry).grant_consent(*vm, *consent)?,
            SiteChange::InPlace(run) => self.runs.allow_in_place(*run)?,
            SiteChange::PauseFor(vm, millis) => return self.edit(entry).pause_for(*vm, *millis),
            SiteChange::EndPause(vm) => return self.edit(entry).end_timed_pause(*vm),
            _ => return Err(Refusal::invalid("change", "", "upgrade Landfall on this host")),
        }
        Ok(Outcome::Done)
    }

    fn join_member(&mut self, entry: Entry, ticket: u64, newcomer: &JoinRequest<'_>) -> Answer {
        let (witness, replaced) = self.cluster.check_join(entry, ticket, newcomer)?;
        if let Some(old) = replaced {
            self.vm_records().refuse_needed_host(old)?;
            self.cluster.remove_member(entry, old);
            self.edit(entry).forget_host(old);
        }
        self.cluster.join(entry, ticket, witness, newcomer)
    }

    fn remove_member(&mut self, entry: Entry, id: MemberId) -> Answer {
        self.cluster.require_member(id).map_err(|_| Refusal::not_found("node", &id.to_string()))?;
        self.cluster.refuse_removing_last_host(id)?;
        self.vm_records().refuse_needed_host(id)?;
        self.cluster.refuse_removing_leader(id)?;
        self.cluster.remove_member(entry, id);
        self.edit(entry).forget_host(id);
        Ok(Outcome::Done)
    }

    fn change_settings(
        &mut self,
        entry: Entry,
        changes: &BTreeMap<String, Option<String>>,
        expect: Option<Revision>,
        by: &str,
    ) -> Answer {
        let before = self.settings.revision;
        let outcome = self.settings.change_settings(entry, self.cluster.level, changes, expect, by)?;
        if self.settings.revision != before {
            self.edit(entry).reconcile_stops();
        }
        Ok(outcome)
    }

    /// Stops the replicas that an authorization entry's new trust group excludes.
    fn follow_authorization(&mut self, entry: Entry, before: &Trust) -> Outcome {
        self.edit(entry).reassign_networks(before);
        let stopped = self.edit(entry).reconcile_stops();
        if stopped.is_empty() { Outcome::Done } else { Outcome::Stopped(stopped) }
    }

    fn pair(&mut self, entry: Entry, peer: &Peer, ticket: Option<(u64, Fingerprint)>) -> Answer {
        let code = ticket.map(|(id, key)| self.cluster.usable_ticket(entry, id, &key, Purpose::Pair)).transpose()?;
        let stored = self.peers.check_pairing(entry, &self.cluster, &self.trust.ca.line, peer)?;
        // Authorize only on first use, so that a peer cannot recreate an entry that an operator removed.
        if code.is_some_and(|code| code.used_by.is_none() && matches!(code.kind, TicketKind::PairAndAuthorize)) {
            if let Some(missing) = self.site().missing_entry(&peer.list.cap)? {
                self.trust.authorize(&self.resolved_settings(), &missing)?;
            }
            let enabled = [("replication_enabled".to_owned(), Some("true".to_owned()))];
            self.change_settings(entry, &enabled.into(), None, "peer invite --authorize")?;
        }
        self.peers.pair(stored);
        if let Some((id, key)) = ticket {
            self.cluster.use_ticket(id, key);
        }
        self.edit(entry).reconcile_stops();
        Ok(Outcome::Done)
    }
}
