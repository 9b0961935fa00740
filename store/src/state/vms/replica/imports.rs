//! Imported replicas: folders that another installation wrote, and that `storage import` has made replicas of this site.
//!
//! A folder is untrusted. It sets only the rows of its own VM, within their usual limits. What the lost site had as a
//! setting, such as its retention, is kept in the VM's [`Imported`] row instead.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::{ClusterName, Fqdn, MemberId, UnixMillis, VmId};
use landfall_proto::level::Level;
use landfall_proto::model::{DiskId, Failover, FailoverId, KeptPoint, Label, Provenance, Replica, VmPlan, VmSpec};
use landfall_proto::replica_record::{
    FailoverRecord, FolderImport, ImportStep, LastImagesRecord, LineageRecord, MappingRule, PointsRecord,
    ReplicaRecord, Resumption, StartRecord,
};
use landfall_proto::unusual_change::{ChangeHold, Comparisons};

use crate::state::site::Permit;
use crate::state::table::check_limit;
use crate::state::vms::errors::vm_error;
use crate::state::vms::history::holds::held_points_max;
use crate::state::vms::record::{VmEditor, VmRecord, VmRecords};
use crate::state::vms::replica::placement::new_replica;
use crate::state::vms::spec::{check_points, check_vm};
use crate::state::vms::values::{CancelledPoints, Imported, Instance, LastImages};
use crate::{codes, limits};

/// The home site of a folder that does not record one. The top-level domain is reserved, so no site has this name.
pub const UNKNOWN_HOME: &str = "home.invalid";

/// The maximum number of labels: those of operators, of undo points, and in the slots that restores use.
const LABELS_MAX: usize = 12;

/// The longest retention that a folder can ask for, which exceeds that of any setting.
const RETENTION_MAX_MS: u64 = 366 * 86_400_000;

fn check_spec(vm: VmId, spec: &VmSpec) -> Result<(), Refusal> {
    if spec.id != vm {
        return Err(Refusal::invalid("vm", &spec.id.to_string(), "a replica's record must describe its own VM"));
    }
    check_vm(spec)
}

/// Fails if a list of `record` exceeds the limit of its table, or has an invalid entry.
fn check_record(vm: VmId, record: &ReplicaRecord, level: Level) -> Result<(), Refusal> {
    let ReplicaRecord { start, points, lineage, failover, .. } = record;
    let later_specs = points.kept.iter().map(|kept| &kept.vm).chain(failover.as_ref().map(|failover| &failover.vm));
    later_specs.flatten().chain([&record.vm]).try_for_each(|spec| check_spec(vm, spec))?;
    check_points(record.recovery_points)?;
    let counts = [
        ("expiry", points.expiry.len(), limits::dates(level)),
        ("kept", points.kept.len(), limits::RECOVERY_POINTS.into()),
        ("labels", points.labels.len(), LABELS_MAX),
        ("held", points.held.len(), held_points_max(level)),
        ("dates", points.dates.len(), limits::dates(level)),
        ("stays", points.stays.len(), limits::STAYS),
        ("cancelled", points.cancelled.len(), limits::CANCELLED_FAILOVERS),
        ("damaged", points.comparisons.0.damaged.len(), Comparisons::RANGES_MAX),
        ("uncompared", points.comparisons.0.uncompared.len(), Comparisons::RANGES_MAX),
        ("disks", points.disks.len(), limits::DISK_CHANGES + 1),
        ("disks", points.disks.values().map(Vec::len).max().unwrap_or(0), limits::DISKS),
        ("addresses", start.addresses.len(), limits::ADAPTERS),
        ("rules", start.rules.len(), limits::NETWORK_RULES),
        ("old_copies", lineage.provenance.as_ref().map_or(0, |from| from.old_copies.len()), limits::OLD_COPIES),
        ("excluded", failover.as_ref().map_or(0, |failover| failover.excluded.len()), limits::DISKS),
    ];
    if let Some((field, count, limit)) = counts.into_iter().find(|(_, count, limit)| count > limit) {
        return Err(Refusal::invalid(field, &count.to_string(), &format!("a replica's record lists at most {limit}")));
    }
    if let Some(rule) =
        start.rules.iter().find(|rule| rule.from.family() != rule.to.family() || rule.from.length() != rule.to.length())
    {
        return Err(Refusal::invalid("rules", &rule.to.to_string(), "a rule maps subnets of the same size"));
    }
    points.labels.iter().try_for_each(|label| Label::check(&label.text, 0))?;
    start.addresses.values().try_for_each(|addresses| addresses.check().map_err(|fault| fault.refusal("addresses")))?;
    start.plan.as_ref().map_or(Ok(()), |plan| plan.boot.check())
}

impl VmRecord<'_> {
    /// Returns until when the imported point `sequence` of the VM is retained, unless that time has passed.
    pub fn imported_until(self, sequence: u64, now: UnixMillis) -> Option<UnixMillis> {
        self.imported()?.expiry.get(&sequence).copied().filter(|until| now < *until)
    }

    /// Returns from what the imported failover of the VM continues, while it waits for an operator to start the VM.
    pub fn awaits_start(self) -> Option<Resumption> {
        self.imported()?.awaited_start.filter(|_| self.stays_off())
    }

    /// Returns the retention of the rewind journal of the VM. An imported journal lasts for its own retention.
    pub fn journal_retention(self, now: UnixMillis) -> Option<Duration> {
        let journal = self.imported().and_then(|import| import.journal).filter(|(_, until)| now < *until);
        self.site.rewind_span().max(journal.map(|(seconds, _)| Duration::from_secs(seconds)))
    }

    /// Returns true if the VM may have rewind points. A journal outlasts its retention until the next change set arrives.
    pub fn may_have_journal(self) -> bool {
        self.site.rewind_span().is_some() || self.imported().is_some_and(|import| import.journal.is_some())
    }

    /// Returns the subnet mapping rules for the VM: this site's for `peer` or, if there are none, those that were imported.
    pub fn mapping_rules(self, peer: &Fqdn) -> Vec<MappingRule> {
        let with_servers = |(from, to)| {
            let servers = self.site.peers.rule_servers.get(&(peer.clone(), from)).cloned().unwrap_or_default();
            MappingRule { from, to, servers }
        };
        let own: Vec<MappingRule> = self.site.peers.rules_for(peer).into_iter().map(with_servers).collect();
        self.imported().filter(|_| own.is_empty()).map_or(own, |import| import.rules.clone())
    }

    /// Returns the number of the point from which the VM has started here, or else of its newest point.
    fn start_point(self) -> Option<u64> {
        let start = self.failover().map(|failover| failover.point).or(self.test().map(|test| test.point));
        let newest = || self.dates()?.iter().map(|(point, _)| point.sequence).max();
        start.map(|point| point.sequence).or_else(newest)
    }

    /// Returns true if the replica of the VM has data on a host of this site, or is in use, so that no import may replace it.
    pub fn is_live(self) -> bool {
        let has_data = |replica: &Replica| replica.in_sync.iter().any(|host| self.site.cluster.members.contains(host));
        self.replica().is_some_and(has_data) || self.is_in_failover()
    }

    /// Returns true if the VM has imported points or rewind points that are still retained.
    pub(crate) fn has_imported_history(self, now: UnixMillis) -> bool {
        let is_retained = |import: &Imported| {
            import.expiry.values().copied().chain(import.journal.map(|(_, until)| until)).any(|until| now < until)
        };
        self.imported().is_some_and(is_retained)
    }
}

impl<'a> VmRecords<'a> {
    /// Returns true if the definition from which `replica` starts is trusted. An imported point is not covered by the trust
    /// in its home site, because a folder can name any site.
    pub fn is_definition_trusted(self, replica: &Replica) -> bool {
        match self.vm(replica.vm.id).imported() {
            Some(import) if self.vm(replica.vm.id).start_point().is_none_or(|point| point <= import.newest) => {
                import.is_trusted
            }
            _ => self.untrusted_sender(replica).is_none(),
        }
    }

    /// Returns an untrusted site among those that supply the definition of `replica`: its primary site and, at a third site,
    /// the one that forwards it.
    pub fn untrusted_sender(self, replica: &'a Replica) -> Option<&'a Fqdn> {
        let vm = replica.vm.id;
        let row = self.vm(vm).extension().filter(|row| row.may_be_forwarded(self.vm(vm).start_point()));
        [&replica.primary]
            .into_iter()
            .chain(row.map(|row| &row.cascade.near))
            .find(|site| !self.site.trust.is_trusted(site))
    }

    /// Returns the other sites that this one knows: its peers, and the unpaired sites whose replicas it has.
    pub fn known_sites(self) -> Vec<&'a Fqdn> {
        let homes = self.vms.replicas.values().map(|replica| &replica.primary);
        let mut sites: Vec<&Fqdn> = self.site.peers.keys().chain(homes).collect();
        sites.sort();
        sites.dedup();
        sites
    }

    /// Returns the display name of the other site `cap`, if it is known.
    pub fn peer_name(self, cap: &Fqdn) -> Option<&'a ClusterName> {
        let is_from_site = |vm: &VmId| self.vms.replicas.get(vm).is_some_and(|replica| replica.primary == *cap);
        let mut imports = self.vms.imports.iter().filter(|(vm, _)| is_from_site(vm));
        self.site
            .peers
            .get(cap)
            .map(|peer| &peer.cluster)
            .or_else(|| imports.find_map(|(_, import)| import.home_name.as_ref()))
    }
}

impl VmEditor<'_> {
    pub(crate) fn apply_import_step(&mut self, vm: VmId, step: &ImportStep) -> Result<(), Refusal> {
        let not_imported = || Refusal::not_found("imported replica", &vm.to_string()).field("vm");
        match step {
            ImportStep::Import(import) => {
                // A folder which fails a check halfway must change nothing.
                let before = (self.vms.clone(), self.runs.clone());
                self.import_folder(vm, import).inspect_err(|_| (*self.vms, *self.runs) = before)?;
            }
            ImportStep::Trust => self.vms.imports.edit(&vm).ok_or_else(not_imported)?.is_trusted = true,
            ImportStep::Home(home) => self.name_home(vm, home),
            ImportStep::Confirm(home, lineage) => self.confirm_lineage(vm, home, *lineage),
        }
        self.reconcile_stops();
        Ok(())
    }

    fn name_home(&mut self, vm: VmId, home: &Fqdn) {
        let is_unknown = self.vms.replicas.get(&vm).is_some_and(|replica| replica.primary.as_str() == UNKNOWN_HOME);
        if is_unknown && self.site.cap() != Some(home) {
            self.vms.replicas.edit(&vm).into_iter().for_each(|replica| replica.primary = home.clone());
            self.vms.imports.edit(&vm).into_iter().for_each(|import| import.home_name = None);
        }
    }

    fn confirm_lineage(&mut self, vm: VmId, home: &Fqdn, lineage: Option<FailoverId>) {
        self.name_home(vm, home);
        let is_home = self.vms.replicas.get(&vm).is_some_and(|replica| replica.primary == *home);
        let Some(import) = self.vms.imports.edit(&vm).filter(|import| is_home && !import.is_lineage_known) else {
            return;
        };
        import.is_lineage_known = true;
        self.vms.lineages.set(vm, lineage);
        self.vms.failovers.edit(&vm).into_iter().for_each(|failover| failover.parent = lineage);
    }

    /// Gives imported replicas the trust group of their home site, once that site is authorized here.
    pub(crate) fn assign_imported_trust_groups(&mut self) {
        let waiting = self.vms.imports.iter().filter(|(_, import)| !import.has_trust_group);
        let group_of = |vm: VmId| Some((vm, self.site.permit(&self.vms.replicas.get(&vm)?.primary).ok()?.trust_group));
        for (vm, group) in waiting.filter_map(|(vm, _)| group_of(*vm)).collect::<Vec<_>>() {
            self.vms.imports.edit(&vm).into_iter().for_each(|import| import.has_trust_group = true);
            self.vms.replicas.edit(&vm).into_iter().for_each(|replica| replica.trust_group = group.clone());
        }
    }

    /// Lets the imported failover of `vm` start its VM, if it has been waiting for that.
    pub(crate) fn release_imported_start(&mut self, vm: VmId) {
        if self.vm(vm).awaits_start().is_some() {
            self.edit_failed_over(vm).into_iter().for_each(|record| record.stays_off = false);
            self.vms.restarts.edit(&vm).into_iter().for_each(|running| running.stays_off = false);
        }
        self.vms.imports.edit(&vm).into_iter().for_each(|import| import.awaited_start = None);
    }

    fn import_folder(&mut self, vm: VmId, import: &FolderImport) -> Result<(), Refusal> {
        let FolderImport { host, record, .. } = import;
        check_record(vm, record, self.site.level)?;
        self.site.cluster.require_host(*host)?;
        self.evict_for_import(vm, record)?;
        let trust_group = self.site.present_entry(&record.home.as_str().parse()?)?.trust_group;
        let permit = Permit { storage: import.storage.clone(), trust_group };
        let schedule = (record.frequency, record.recovery_points);
        let mut replica = new_replica(self.entry, record.vm.clone(), record.home.clone(), permit, schedule, *host);
        replica.acknowledged = true;
        replica.in_sync.insert(*host);
        self.vms.replicas.put(vm, replica);
        self.choose_location(vm, import.storage.clone());
        self.import_start(vm, &record.home, &record.start)?;
        self.import_points(*host, &record.vm, &record.points);
        self.import_lineage(vm, &record.home, &record.lineage)?;
        self.import_extension(vm, record.extension.as_ref());
        if let Some((failover, resumption)) = record.failover.as_ref().zip(import.resumption) {
            self.import_failover(import, failover, resumption)?;
        }
        let limit = UnixMillis(self.entry.at.0.saturating_add(RETENTION_MAX_MS));
        let latest = |until: UnixMillis| until.min(limit);
        let holds = record.points.held.iter().map(|hold| ChangeHold { until: latest(hold.until), ..*hold });
        self.import_holds(vm, holds);
        let journal_seconds = record.points.rewind_seconds.map(|seconds| seconds.min(RETENTION_MAX_MS / 1000));
        let was_stopped = record.failover.as_ref().is_some_and(|failover| failover.stays_off);
        let row = Imported {
            installation: record.installation,
            epoch: record.epoch,
            newest: import.newest,
            home_name: record.home_name.clone(),
            is_lineage_known: record.lineage.is_known,
            is_trusted: import.is_trusted,
            expiry: record.points.expiry.iter().map(|(point, until)| (*point, latest(*until))).collect(),
            journal: journal_seconds
                .map(|seconds| (seconds, UnixMillis(self.entry.at.0.saturating_add(seconds * 1000)))),
            rules: record.start.rules.clone(),
            awaited_start: import.resumption.filter(|from| *from != Resumption::Running && !was_stopped),
            has_trust_group: false,
        };
        self.vms.imports.put(vm, row);
        Ok(())
    }

    /// Removes a replica of `vm` that has no data. Fails if this site has any other use for the VM's ID.
    fn evict_for_import(&mut self, vm: VmId, record: &ReplicaRecord) -> Result<(), Refusal> {
        let name = &record.vm.name;
        if self.vm(vm).is_live() || self.vms.primaries.contains(&vm) || self.vm(vm).is_detached() {
            let remedy = format!("run `landfall vm show {vm}` to see it; an import never replaces a VM or a replica");
            let message = format!("this site already has {name}, or a replica of it");
            return Err(vm_error(codes::ALREADY_HERE, message, remedy));
        }
        if self.site.cap() == Some(&record.home) {
            let message = format!("{name} was replicated from {}, which is the name of this site", record.home);
            let remedy = format!(
                "export its disks with `landfall point export {vm} DIR`, or import it at a site that has another CAP"
            );
            return Err(vm_error(codes::SAME_CLUSTER, message, remedy));
        }
        if self.vms.replicas.contains(&vm) {
            self.vm(vm).refuse_other_primary(&record.home)?;
            self.vms.replicas.take(&vm);
        }
        check_limit(self.vms.replicas.len(), limits::REPLICAS, "replicas")?;
        self.forget_forks(vm);
        self.forget_lineage(vm);
        self.clean_up_unreplicated(vm);
        self.vms.disks.remove_where(|(row_vm, _), _| *row_vm == vm);
        self.vms.stays.take(&vm);
        Ok(())
    }

    fn import_start(&mut self, vm: VmId, home: &Fqdn, start: &StartRecord) -> Result<(), Refusal> {
        if let Some(VmPlan { boot, profile }) = &start.plan {
            self.store_peer_plans(home, vec![(vm, VmPlan { boot: *boot, profile: profile.clone().bounded() })]);
        }
        for (adapter, addresses) in start.addresses.iter().filter(|(name, _)| name.len() <= limits::ADAPTER_NAME) {
            check_limit(self.vms.failover_addresses.len(), limits::FAILOVER_ADDRESSES, "failover addresses")?;
            self.vms.failover_addresses.put((vm, adapter.clone()), addresses.clone());
        }
        start.guest_network.iter().for_each(|network| self.vms.guest_networks.put(vm, network.clone().bounded()));
        start.gone_since.into_iter().for_each(|since| self.vms.gone.put(vm, since));
        Ok(())
    }

    fn import_points(&mut self, host: MemberId, spec: &VmSpec, points: &PointsRecord) {
        let (vm, vms) = (spec.id, &mut *self.vms);
        for kept in &points.kept {
            let spec = kept.vm.as_ref().unwrap_or(spec).clone();
            vms.kept.put((vm, kept.point.sequence), KeptPoint { root: kept.point.root, at: kept.at, vm: spec });
        }
        let latest = UnixMillis(self.entry.at.0.saturating_add(RETENTION_MAX_MS));
        let labels = points.labels.iter().map(|label| Label { until: label.until.min(latest), ..label.clone() });
        vms.labels.put(vm, labels.collect());
        vms.dates.put(vm, points.dates.clone());
        if !points.stays.is_empty() {
            vms.stays.put(vm, points.stays.clone());
        }
        points.fork.into_iter().for_each(|fork| vms.forks.put(vm, fork));
        let cancelled = points.cancelled.iter().map(|&(first, end, at)| CancelledPoints { first, end, at });
        vms.cancelled.put(vm, cancelled.collect());
        // A disk's ID is a position in the other installation's log, which this site could give to another disk.
        let mut places = BTreeMap::new();
        for (first, disks) in &points.disks {
            let mut disks = disks.clone();
            for disk in &mut disks {
                let next_place = places.len() as u16;
                let place = *places.entry((disk.id.first_seen, disk.id.place)).or_insert(next_place);
                disk.id = DiskId { first_seen: self.entry.position, place };
            }
            vms.disks.put((vm, *first), disks);
        }
        if let Some(LastImagesRecord { branch, base, newer_than, at, resumed_by }) = points.last_images {
            vms.last_images.put(vm, LastImages { branch, host, base, newer_than, at, resumed_by });
        }
        points.restore.into_iter().for_each(|restore| vms.reported_restores.put(vm, restore));
        points.behind.into_iter().for_each(|report| vms.behind.put(vm, report));
        vms.comparisons.set(vm, Some(points.comparisons.0.clone()).filter(|known| *known != Comparisons::default()));
    }

    fn import_lineage(&mut self, vm: VmId, home: &Fqdn, lineage: &LineageRecord) -> Result<(), Refusal> {
        self.vms.lineages.set(vm, lineage.descends_from);
        lineage.provenance.iter().for_each(|from| self.record_provenance(home, &Provenance { vm, ..from.clone() }));
        if let Some(order) = lineage.last_handover {
            self.vm(vm).check_handover_record_limit(home)?;
            self.vms.hand_off_floors.put((vm, home.clone()), order);
        }
        Ok(())
    }

    /// Continues a failover under its old ID, which the home site may know. Only a running VM is not marked as off.
    fn import_failover(
        &mut self,
        import: &FolderImport,
        failover: &FailoverRecord,
        resumption: Resumption,
    ) -> Result<(), Refusal> {
        let (vm, id) = (import.record.vm.id, failover.row.id);
        self.vms.failovers.put(vm, Failover { host: import.host, ..failover.row.clone() });
        if failover.run != id {
            let running =
                Instance { id: failover.run, point: failover.run_point, handed_over_by: None, stays_off: false };
            self.vms.restarts.put(vm, running);
        }
        if failover.is_home_suspect {
            self.vms.recovered.put(vm, id);
        }
        failover.divergence.into_iter().for_each(|divergence| self.vms.diverged.put(vm, divergence));
        failover.taken_over.into_iter().for_each(|takeover| self.vms.taken_over.put(vm, takeover));
        failover.overwritten.into_iter().for_each(|branch| self.vms.overwritten.put(vm, branch));
        let is_restarted = matches!(resumption, Resumption::Point(..)) && !failover.row.state.is_over();
        let position = self.entry.position;
        if let Some(record) = self.edit_failed_over(vm) {
            record.stays_off = resumption != Resumption::Running;
            record.sending.excluded.clone_from(&failover.excluded);
            failover.vm.iter().for_each(|spec| record.sending.vm = spec.clone());
            // The images may have writes that no dirty bitmap or index of this installation knows.
            record.sending.resync = Some(position);
        }
        if is_restarted {
            self.move_instance(vm, import.next_instance, import.host, false)?;
        }
        Ok(())
    }
}
