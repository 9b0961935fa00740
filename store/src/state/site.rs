//! Declares the site-wide tables, such as the protection rule, boot plans and runs, and applies `SiteChange` commands.

use std::collections::BTreeSet;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Fqdn, MemberId, NodeName, Position, StorageName, UnixMillis, VmId, VmName};
use landfall_proto::level::{Form, Since};
use landfall_proto::model::{
    Answer, Bandwidth, BehindReport, Boot, Consent, Divergence, Exclusions, GuestNetwork, KeptPoint, KnownDisk, Label,
    LaunchImage, Moment, Outcome, PointName, Primary, Profile, PromotionId, Protection, Proven, ReportedRestore,
    RuleServers, RunChoices, SiteChange, SiteRun, StepOutcome, Subnet, VmPlan,
};
use serde::{Deserialize, Serialize};

use super::ended_runs::EndedRun;
use super::extension::Extension;
use super::failback_inbound::Inbound;
use super::failback_outbound::Outbound;
use super::failed_over::FailedOver;
use super::forks::CancelledPoints;
use super::history::PendingRewind;
use super::imports::Imported;
use super::last_images::LastImages;
use super::origin::Origin;
use super::pause::TimedPause;
use super::primary::unreplicated_error;
use super::rebuild::Rebuild;
use super::saved_options::FormerOptions;
use super::site_tables::{Rows, RunsByPeer, site_tables};
use super::storage_moves::StorageMove;
use super::unusual_change::ChangeHistory;
use super::vm::check_points;
use super::volume_bars::VolumeBar;
use super::{Debt, Entry, Fork, PlannedRestart, Running, State, Stay, Table};
use crate::limits;
use crate::state::introduced;

// Each table has a permanent tag for its snapshot rows, and the format level that introduced it.
site_tables! {
    /// The protection rule, which replicates every VM automatically.
    0: pub protection: Option<Protection>,
    /// VMs exempt from the protection rule because an operator disabled their replication.
    1: pub exempt: Table<VmId, ()>,
    /// The boot plan of each replicated VM, stored at both sites.
    2: pub plans: Table<VmId, VmPlan>,
    /// When each VM last booted in a drill.
    3: pub proven: Table<VmId, Proven>,
    /// The names of each peer's VMs that have no replica.
    4: pub unprotected: Table<Fqdn, Vec<VmName>>,
    /// The replication options that each VM had before it left this site.
    5: pub(super) sent_as: Table<VmId, SavedSendOptions>,
    /// The latest runs, by number.
    6: pub runs: Table<u64, SiteRun>,
    /// The daily and weekly points that `keep_days` retains, by VM and sequence number.
    7: pub(super) kept: Table<(VmId, u64), KeptPoint>,
    /// Periodic samples of each replica's newest point number, with the local time, oldest first.
    8: pub(super) arrivals: Table<VmId, Vec<(u64, UnixMillis)>>,
    /// Replicas that remain only for their retained points, and when their primary disabled replication.
    9: pub ended: Table<VmId, UnixMillis>,
    /// The arrival time of each recovery point. Replaces `arrivals` from level 5.
    10: pub(super) dates: Table<VmId, Vec<(PointName, UnixMillis)>>,
    /// Failovers from a possibly compromised site, in addition to those recorded in `runs`.
    11: pub(super) recovered: Table<VmId, PromotionId>,
    /// VMs that are being rewound to an older point, until they are primaries again.
    12: pub(super) rewinds: Table<VmId, PendingRewind>,
    /// The home site and old copies of each VM whose replication record does not imply them.
    13: pub(super) origins: Table<VmId, Origin>,
    /// The options of VMs whose replication has ended.
    14: pub(super) options: Table<VmId, FormerOptions>,
    /// VMs that no longer exist at their primary site, and since when.
    15: pub(super) gone: Table<VmId, UnixMillis>,
    /// Transient primaries, which are undefined whenever they stop.
    16: pub transient: Table<VmId, ()>,
    /// VMs that cannot be replicated until an operator fixes them.
    19: pub stuck: Table<VmId, ()>,
    /// Start blocks on the volumes that a failback or restore is writing, or has left half written.
    20: pub bars: Table<VmId, VolumeBar>,
    /// The number of each peer's VMs that are neither replicated nor exempt. Peers report it from level 5.
    17: pub unexempt: Table<Fqdn, u32>,
    /// For each peer, the first rows of a large run that has not begun yet.
    18: pub(super) beginning: RunsByPeer,
    /// The network configuration that each guest reported at its home site.
    21: pub guest_networks: Table<VmId, GuestNetwork>,
    /// The gateways and DNS servers of each subnet mapping rule.
    22: pub rule_servers: Table<(Fqdn, Subnet), RuleServers>,
    /// The results of hook scripts, by run number and event.
    23: pub(super) steps: Table<(u64, Moment), Vec<StepOutcome>>,
    /// The labelled points of each VM, oldest first.
    24: pub(super) labels: Table<VmId, Vec<Label>>,
    /// The disk identities of each VM, keyed by the first point to which they apply.
    25: pub(super) disks: Table<(VmId, u64), Vec<KnownDisk>>,
    /// When each VM has run at this site, oldest first.
    26: pub(super) stays: Table<VmId, Vec<Stay>>,
    /// VMs that Landfall has shut down and must start again.
    27: pub debts: Table<VmId, Debt>,
    /// VMs whose images are half written by a restore or failback, even if its run has ended.
    28: pub half_restored: Table<VmId, ()>,
    /// Whether each peer has subnet mapping rules for this site's VMs. Peers report it from level 6.
    29: pub has_rules: Table<Fqdn, bool>,
    /// The latest fork of each replica that has been failed over.
    30: pub(super) forks: Table<VmId, Fork>,
    /// The ranges of points created during cancelled failovers, oldest first.
    31: pub(super) cancelled: Table<VmId, Vec<CancelledPoints>>,
    /// The current run of each failed-over VM that was restarted.
    32: pub(super) restarts: Table<VmId, Running>,
    /// Planned moves of failed-over VMs to another host.
    33: pub(super) planned_restarts: Table<VmId, PlannedRestart>,
    /// The replication records of failed-over VMs.
    34: pub(super) failed_over: Table<VmId, FailedOver>,
    /// Instances of failed-over VMs that their hosts still have to stop.
    35: pub(super) ended_runs: Table<(VmId, NodeName), EndedRun>,
    /// The latest planned failover of each VM that was begun with `--overcommit`.
    36: pub overcommitted: Table<VmId, PromotionId>,
    /// Outgoing failbacks that copy the disks in rounds, as live migration does.
    37: pub(super) outbound: Table<VmId, Outbound>,
    /// Failed-over VMs whose old copy a failback has overwritten, with the branch that preserves that copy.
    38: pub(super) overwritten: Table<VmId, PromotionId>,
    /// Incoming failbacks in rounds.
    39: pub inbound: Table<VmId, Inbound>,
    /// The failbacks that may overwrite a VM's disks directly (`--in-place`), by their run tokens.
    40: pub in_place: Table<PromotionId, ()>,
    /// Replication pauses with an expiry time.
    41: pub(super) timed_pauses: Table<VmId, TimedPause>,
    /// The VMs that this site, their home, has started during a failback, and when.
    42: pub(super) takeovers: Table<VmId, UnixMillis>,
    /// Failed-over VMs that their home site has also started, with the local run's ID and the takeover time.
    43: pub(super) taken_over: Table<VmId, (PromotionId, UnixMillis)>,
    /// The consents that operators have given for each VM's return to this site, its home.
    44: pub(super) consents: Table<VmId, BTreeSet<Consent>>,
    /// The options of the runs that are under way, by their numbers.
    45: pub(super) choices: Table<u64, RunChoices>,
    /// When each VM of a run was asked to shut down, by the number of the run.
    46: pub(super) shutdowns: Table<(u64, VmId), UnixMillis>,
    /// Failbacks that read a VM's disks directly: the run's token and the replica's newest point number.
    47: pub(super) served_disks: Table<VmId, (PromotionId, u64)>,
    /// The images left behind by failbacks that read a VM's disks directly.
    48: pub(super) last_images: Table<VmId, LastImages>,
    /// The new images of restored disks, for each host whose definition of the VM may not use them yet.
    49: pub(super) new_images: Table<(MemberId, VmId, DiskTarget), LaunchImage>,
    /// What is known about the versions that unplanned failovers have left behind, here or at the other site.
    50: pub(super) diverged: Table<VmId, Divergence>,
    /// The identities of each primary's excluded disks.
    51: pub(super) exclusions: Table<VmId, Exclusions>,
    /// Replicas whose primary has reported that it has gone back in time.
    52: pub(super) behind: Table<VmId, BehindReport>,
    /// The latest restore of each replica's VM, until the primary site has replicated its result.
    53: pub(super) reported_restores: Table<VmId, ReportedRestore>,
    /// The last resync of each VM that an operator has requested.
    54: pub(super) ordered_resyncs: Table<VmId, Position>,
    /// Replicas that are moving to another storage location.
    56: pub(super) storage_moves: Table<VmId, StorageMove>,
    /// The latest rebuild of each replica whose storage was lost.
    57: pub(super) rebuilds: Table<VmId, Rebuild>,
    /// The replicas that were imported from the storage of another installation.
    55: pub(super) imports: Table<VmId, Imported>,
    /// The storage location to which each replica was last moved. The row outlasts the replica, as its files do.
    58: pub(super) chosen_locations: Table<VmId, StorageName>,
    /// How much each replica's VM usually changes, and the points that are held because it changed much more.
    59: pub(super) changes: Table<VmId, ChangeHistory>,
    /// The three sites of each VM that has a third one, and this site's part in protecting its versions.
    60: pub(super) extensions: Table<VmId, Extension>,
    /// The third site of the protection rule.
    61: pub(super) extension_rule: Option<Fqdn>,
    /// The leader's retention time at its last disk probe.
    66, level 10: pub retention_time: Option<UnixMillis>,
}

/// The options of a primary that a replica record cannot store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedSendOptions {
    pub(super) limit: Option<Bandwidth>,
    pub(super) excluded: Vec<DiskTarget>,
    /// The failover that brought the VM home, and the excluded disks that it reattached.
    pub(super) regained: Since<5, Option<(PromotionId, Vec<DiskTarget>)>>,
}

impl SiteState {
    /// Returns the boot order and readiness port of `vm`.
    pub fn boot(&self, vm: VmId) -> Boot {
        self.plans.get(&vm).map(|plan| plan.boot).unwrap_or_default()
    }

    /// Returns true if the protection rule applies to `vm`.
    pub fn protects(&self, vm: VmId) -> bool {
        self.protection.is_some() && !self.exempt.contains(&vm)
    }

    /// Exempts `vm` from the protection rule.
    pub(super) fn add_exemption(&mut self, vm: VmId) {
        if self.exempt.len() < limits::PRIMARIES {
            self.exempt.put(vm, ());
        }
    }

    /// Returns the disks that were excluded from replication when `vm` left this site.
    pub fn excluded(&self, vm: VmId) -> &[DiskTarget] {
        self.sent_as.get(&vm).map_or(&[], |options| &options.excluded)
    }

    /// Removes and returns the replication options that `vm` had when it left this site.
    pub(super) fn take_send_options(&mut self, vm: VmId) -> SavedSendOptions {
        self.sent_as.take(&vm).map(|options| SavedSendOptions::clone(&options)).unwrap_or_default()
    }

    /// Deletes the rows of `vm` after its replication has ended.
    pub(super) fn forget_vm(&mut self, vm: VmId) {
        self.drop_inbound(vm);
        self.plans.take(&vm);
        self.proven.take(&vm);
        self.arrivals.take(&vm);
        self.ended.take(&vm);
        self.dates.take(&vm);
        self.rewinds.take(&vm);
        self.gone.take(&vm);
        self.transient.take(&vm);
        self.stuck.take(&vm);
        self.exclusions.take(&vm);
        self.behind.take(&vm);
        self.storage_moves.take(&vm);
        self.ordered_resyncs.take(&vm);
        self.rebuilds.take(&vm);
        self.overcommitted.take(&vm);
        self.guest_networks.take(&vm);
        self.labels.take(&vm);
        self.reported_restores.take(&vm);
        self.timed_pauses.take(&vm);
        self.consents.take(&vm);
        self.served_disks.take(&vm);
        self.last_images.take(&vm);
        self.imports.take(&vm);
        let kept: Vec<u64> = self.kept_of(vm).map(|(sequence, _)| sequence).collect();
        kept.into_iter().for_each(|sequence| drop(self.kept.take(&(vm, sequence))));
    }
}

impl State {
    #[allow(clippy::too_many_lines, reason = "one match, with an arm for each change")]
    pub(super) fn apply_site_change(&mut self, entry: Entry, change: &SiteChange) -> Answer {
        match change {
            SiteChange::Protect(rule) => self.set_protection(rule.as_ref())?,
            SiteChange::Exempt(vm) => self.site.add_exemption(*vm),
            SiteChange::Boot(vm, boot) => self.change_boot(*vm, *boot)?,
            SiteChange::Profile(vm, profile) => self.change_profile(*vm, profile)?,
            SiteChange::Plans(from, plans) => self.record_peer_plans(from, plans),
            SiteChange::Unprotected(from, names) => self.record_unprotected(from, names)?,
            SiteChange::Proofs(from, proofs) => self.record_drill_results(from, proofs),
            SiteChange::Begin(run) => self.begin_run(entry, run, None)?,
            SiteChange::BeginWith { run: part, offset: before, total: all, choices } => {
                self.add_run_batch(entry, part, *before as usize, *all as usize, Some(choices))?
            }
            SiteChange::Advance { run, vm, from, progress, step } => {
                self.advance_run(entry, (*run, *vm, *from), progress, step.as_deref())?;
            }
            SiteChange::Release(run) => self.release_run(entry, *run)?,
            SiteChange::Cancel(run, why) => self.cancel_run(entry, *run, why.as_ref())?,
            SiteChange::End(run) => self.end_run(entry, *run),
            SiteChange::Findings(run, findings) => self.record_findings(*run, findings),
            SiteChange::Arrived { vm, epoch, point, keep, drop } => {
                self.record_arrival(entry, (*vm, *epoch), *point, *keep, drop)?;
            }
            SiteChange::ExcludedAgain { vm, failover: id, disks } => self.record_excluded_again(*vm, *id, disks),
            SiteChange::Dated(holder, all) => all.iter().for_each(|dating| self.record_point_dates(*holder, dating)),
            SiteChange::History(vm, step) => return self.apply_history_step(entry, *vm, step),
            SiteChange::GoBack { run, vm, progress, rewind: to } => {
                self.rewind_in_run(entry, *run, *vm, progress, to)?
            }
            SiteChange::BeginPart { run: part, offset: before, total: all } => {
                self.add_run_batch(entry, part, *before as usize, *all as usize, None)?;
            }
            SiteChange::Gone(site, vms) => self.record_missing_vms(entry, site, vms),
            SiteChange::Transient(vm, true) if self.primaries.contains(vm) => self.site.transient.put(*vm, ()),
            SiteChange::Transient(vm, _) => _ = self.site.transient.take(vm),
            SiteChange::Stuck(vm, true) if self.replicated(*vm).is_some() => self.site.stuck.put(*vm, ()),
            SiteChange::Stuck(vm, _) => _ = self.site.stuck.take(vm),
            SiteChange::Bar { host: by, vm, failover: left_by, volumes } => {
                self.bar_volumes((*by, *vm, *left_by), volumes)?
            }
            SiteChange::Barred { host: by, vm, volumes, failure: why } => {
                self.record_bar_answer(*by, *vm, volumes, why.as_ref())
            }
            SiteChange::Provenances(from, all) => all.iter().for_each(|report| self.record_provenance(from, report)),
            SiteChange::Unexempt(from, count) => self.site_mut_if_paired(from)?.unexempt.put(from.clone(), *count),
            SiteChange::HasRules(from, has) => self.site_mut_if_paired(from)?.has_rules.put(from.clone(), *has),
            SiteChange::GuestNetworks(site, all) => self.record_guest_networks(site, all),
            SiteChange::AddRule(rule, servers) => return self.add_rule_with_servers(rule, servers),
            SiteChange::Steps { run, moment, outcomes } => self.record_hook_results(*run, *moment, outcomes),
            SiteChange::Label(vm, label) => self.add_label(entry, *vm, label)?,
            SiteChange::Unlabel(vm, points) => self.site.remove_labels(*vm, points),
            SiteChange::Restored { host: by, run, from, progress: to } => {
                self.advance_restore(entry, (*by, *run, *from), to)?
            }
            SiteChange::Disks { vm, since: point, disks: seen } => {
                self.record_primary_disks(entry, *vm, *point, seen)?
            }
            SiteChange::Owe { host, vm, operation: by } => self.record_pending_start(entry, *host, *vm, *by)?,
            SiteChange::Settle(vm, by) => self.clear_pending_start(*vm, *by),
            SiteChange::Unbar(vm) => self.lift_start_block(entry, *vm)?,
            SiteChange::TakenOver { vm, failover: run, at } => self.record_takeover(*vm, *run, *at)?,
            SiteChange::Recovery(vm, step) => self.apply_recovery_step(entry, *vm, *step)?,
            SiteChange::Exclude(vm, disks) => self.set_excluded(*vm, disks)?,
            SiteChange::Diverged(vm, report) => self.record_divergence(*vm, *report),
            SiteChange::ImageReplaced { host: by, vm, image } => self.record_new_image(*by, *vm, image)?,
            SiteChange::ImageFollowed { host, vm, image } => self.confirm_new_image(*host, *vm, image),
            SiteChange::FollowExclusions { vm, expected: before, exclusions: now } => {
                self.follow_exclusions(*vm, before, now)?
            }
            SiteChange::Behind(vm, report) => self.record_behind(*vm, *report)?,
            SiteChange::Storage(vm, step) => self.apply_storage_step(*vm, step)?,
            SiteChange::Rebuild(vm, epoch) => self.rebuild_replica(entry, *vm, *epoch)?,
            SiteChange::Import(vm, step) => self.apply_import_step(entry, *vm, step)?,
            SiteChange::Changes(vm, step) => self.apply_change_step(entry, *vm, step)?,
            SiteChange::Extension(vm, step) => self.apply_extension_step(entry, *vm, step)?,
            SiteChange::ExtendAll(far) => self.set_rule_extension(far.as_ref())?,
            SiteChange::RetentionExpired(_, vm) if self.site.ended.contains(vm) => {
                return self.remove_replica(entry, *vm, None);
            }
            SiteChange::RetentionExpired(..) => {}
            SiteChange::Allow(vm, consent) => self.grant_consent(*vm, *consent)?,
            SiteChange::InPlace(run) => self.allow_in_place(*run)?,
            SiteChange::PauseFor(vm, millis) => return self.pause_for(entry, *vm, *millis),
            SiteChange::EndPause(vm) => return self.end_timed_pause(entry, *vm),
            _ => return Err(Refusal::invalid("change", "", "upgrade Landfall on this host")),
        }
        Ok(Outcome::Done)
    }

    fn change_profile(&mut self, vm: VmId, profile: &Profile) -> Result<(), Refusal> {
        self.change_plan(vm, |plan| plan.profile = profile.clone().bounded())
    }

    fn change_boot(&mut self, vm: VmId, boot: Boot) -> Result<(), Refusal> {
        boot.check()?;
        self.change_plan(vm, |plan| plan.boot = boot)
    }

    fn record_excluded_again(&mut self, vm: VmId, id: PromotionId, disks: &[DiskTarget]) {
        if let Some(options) = self.site.sent_as.edit(&vm) {
            options.regained = Since(Some((id, disks.to_vec())));
        }
    }

    fn record_findings(&mut self, run: u64, findings: &[(String, String)]) {
        if let Some(run) = self.site.runs.edit(&run) {
            run.findings = Some(findings.to_vec());
        }
    }

    fn record_unprotected(&mut self, peer: &Fqdn, names: &[VmName]) -> Result<(), Refusal> {
        self.site_mut_if_paired(peer)?
            .unprotected
            .put(peer.clone(), names.iter().take(SiteRun::VMS_PER_MESSAGE).cloned().collect());
        Ok(())
    }

    /// Returns the site tables for applying a report from `peer`. Fails if `peer` is not paired.
    fn site_mut_if_paired(&mut self, peer: &Fqdn) -> Result<&mut SiteState, Refusal> {
        self.require_peer(peer)?;
        Ok(&mut self.site)
    }

    fn set_protection(&mut self, rule: Option<&Protection>) -> Result<(), Refusal> {
        if let Some(rule) = rule {
            check_points(rule.recovery_points)?;
            self.require_peer(&rule.to)?;
        }
        self.site.protection = rule.cloned();
        self.site.extension_rule.take_if(|far| rule.is_none_or(|rule| rule.to == *far));
        Ok(())
    }

    fn change_plan(&mut self, vm: VmId, change: impl FnOnce(&mut VmPlan)) -> Result<(), Refusal> {
        self.replicated(vm).ok_or_else(|| unreplicated_error(vm))?;
        let mut plan = self.site.plans.get(&vm).cloned().unwrap_or_default();
        change(&mut plan);
        self.site.plans.put(vm, plan);
        Ok(())
    }

    fn record_peer_plans(&mut self, from: &Fqdn, plans: &[(VmId, VmPlan)]) {
        for (vm, VmPlan { boot, profile }) in plans {
            if self.replicas.get(vm).is_some_and(|replica| replica.primary == *from) && boot.check().is_ok() {
                self.site.plans.put(*vm, VmPlan { boot: *boot, profile: profile.clone().bounded() });
            }
        }
    }

    fn record_drill_results(&mut self, from: &Fqdn, proofs: &[(VmId, Proven)]) {
        for (vm, proven) in proofs {
            if self.primaries.get(vm).is_some_and(|primary| primary.to == *from) {
                self.site.proven.put(*vm, *proven);
            }
        }
    }

    /// Saves the options of `primary`, to be restored when the VM returns.
    pub(super) fn save_send_options(&mut self, primary: &Primary) {
        let options = SavedSendOptions {
            limit: primary.limit.clone(),
            excluded: primary.excluded.clone(),
            regained: Since(None),
        };
        if self.level >= introduced::RUNS && options != SavedSendOptions::default() {
            self.site.sent_as.put(primary.vm.id, options);
        }
    }
}
