//! Validates a folder's record, and creates the rows of its VM.

use std::collections::BTreeMap;

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, MemberId, UnixMillis, VmId};
use landfall_proto::level::Level;
use landfall_proto::model::{DiskId, KeptPoint, Label, Promotion, Provenance, VmPlan, VmSpec};
use landfall_proto::replica_record::{
    FailoverRecord, FolderImport, ForkRecord, LastImagesRecord, LineageRecord, PointsRecord, ReplicaRecord, Resumption,
    StartRecord, StayRecord,
};
use landfall_proto::unusual_change::ChangeHold;

use super::{Imported, is_live};
use crate::state::forks::CancelledPoints;
use crate::state::last_images::LastImages;
use crate::state::replica::new_replica;
use crate::state::reversal::vm_error;
use crate::state::unusual_change::held_points_max;
use crate::state::vm::{check_points, check_vm};
use crate::state::{Entry, Fork, Permit, Running, State, Stay};
use crate::{codes, limits};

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

impl State {
    pub(super) fn import_folder(&mut self, entry: Entry, vm: VmId, import: &FolderImport) -> Result<(), Refusal> {
        let FolderImport { host, record, .. } = import;
        check_record(vm, record, self.level)?;
        self.require_host(*host)?;
        self.make_room_for_import(entry, vm, record)?;
        let trust_group = self.present_entry(&record.home.as_str().parse()?)?.trust_group;
        let permit = Permit { storage: import.storage.clone(), trust_group };
        let schedule = (record.frequency, record.recovery_points);
        let mut replica = new_replica(entry, record.vm.clone(), record.home.clone(), permit, schedule, *host);
        replica.acknowledged = true;
        replica.in_sync.insert(*host);
        self.replicas.put(vm, replica);
        self.choose_location(vm, import.storage.clone());
        self.import_start(vm, &record.start)?;
        self.import_points(entry, *host, &record.vm, &record.points);
        self.import_lineage(vm, &record.home, &record.lineage)?;
        self.import_extension(entry, vm, record.extension.as_ref());
        if let Some((failover, resumption)) = record.failover.as_ref().zip(import.resumption) {
            self.import_failover(entry, import, failover, resumption)?;
        }
        let latest = |until: UnixMillis| until.min(UnixMillis(entry.at.0.saturating_add(RETENTION_MAX_MS)));
        let holds = record.points.held.iter().map(|hold| ChangeHold { until: latest(hold.until), ..*hold });
        self.import_holds(entry, vm, holds);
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
            journal: journal_seconds.map(|seconds| (seconds, UnixMillis(entry.at.0.saturating_add(seconds * 1000)))),
            rules: record.start.rules.clone(),
            awaited_start: import.resumption.filter(|from| *from != Resumption::Running && !was_stopped),
            has_trust_group: false,
        };
        self.site.imports.put(vm, row);
        Ok(())
    }

    /// Removes a replica of `vm` that has no data. Fails if this site has any other use for the VM's ID.
    fn make_room_for_import(&mut self, entry: Entry, vm: VmId, record: &ReplicaRecord) -> Result<(), Refusal> {
        let name = &record.vm.name;
        if is_live(self, vm) || self.primaries.contains(&vm) || self.is_detached(vm) {
            let remedy = format!("run `landfall vm show {vm}` to see it; an import never replaces a VM or a replica");
            let message = format!("this site already has {name}, or a replica of it");
            return Err(vm_error(codes::ALREADY_HERE, message, &remedy));
        }
        if self.cap() == Some(&record.home) {
            let message = format!("{name} was replicated from {}, which is the name of this site", record.home);
            let remedy = format!(
                "export its disks with `landfall point export {vm} DIR`, or import it at a site that has another CAP"
            );
            return Err(vm_error(codes::SAME_CLUSTER, message, &remedy));
        }
        if self.replicas.contains(&vm) {
            self.refuse_other_primary(vm, &record.home)?;
            self.replicas.take(&vm);
        }
        Self::check_limit(self.replicas.len(), limits::REPLICAS, "replicas")?;
        self.forget_forks(vm);
        self.forget_lineage(vm);
        self.clean_up_unreplicated(entry, vm);
        self.site.disks.remove_where(|(row_vm, _), _| *row_vm == vm);
        self.site.stays.take(&vm);
        Ok(())
    }

    fn import_start(&mut self, vm: VmId, start: &StartRecord) -> Result<(), Refusal> {
        if let Some(VmPlan { boot, profile }) = &start.plan {
            self.site.plans.put(vm, VmPlan { boot: *boot, profile: profile.clone().bounded() });
        }
        for (adapter, addresses) in start.addresses.iter().filter(|(name, _)| name.len() <= limits::ADAPTER_NAME) {
            Self::check_limit(self.failover_addresses.len(), limits::FAILOVER_ADDRESSES, "failover addresses")?;
            self.failover_addresses.put((vm, adapter.clone()), addresses.clone());
        }
        start.guest_network.iter().for_each(|network| self.site.guest_networks.put(vm, network.clone().bounded()));
        start.gone_since.into_iter().for_each(|since| self.site.gone.put(vm, since));
        Ok(())
    }

    fn import_points(&mut self, entry: Entry, host: MemberId, spec: &VmSpec, points: &PointsRecord) {
        let (vm, site) = (spec.id, &mut self.site);
        for kept in &points.kept {
            let spec = kept.vm.as_ref().unwrap_or(spec).clone();
            site.kept.put((vm, kept.point.sequence), KeptPoint { root: kept.point.root, at: kept.at, vm: spec });
        }
        let latest = UnixMillis(entry.at.0.saturating_add(RETENTION_MAX_MS));
        let labels = points.labels.iter().map(|label| Label { until: label.until.min(latest), ..label.clone() });
        site.labels.put(vm, labels.collect());
        site.dates.put(vm, points.dates.clone());
        if !points.stays.is_empty() {
            let stays = points.stays.iter().map(|&StayRecord { from, since, next }| Stay { from, since, next });
            site.stays.put(vm, stays.collect());
        }
        if let Some(ForkRecord { from, number, run, first, at }) = points.fork {
            site.forks.put(vm, Fork { from, number, run, first, at });
        }
        let cancelled = points.cancelled.iter().map(|&(first, end, at)| CancelledPoints { first, end, at });
        site.cancelled.put(vm, cancelled.collect());
        // A disk's ID is a position in the other installation's log, which this site could give to another disk.
        let mut places = BTreeMap::new();
        for (first, disks) in &points.disks {
            let mut disks = disks.clone();
            for disk in &mut disks {
                let next_place = places.len() as u16;
                let place = *places.entry((disk.id.first_seen, disk.id.place)).or_insert(next_place);
                disk.id = DiskId { first_seen: entry.position, place };
            }
            site.disks.put((vm, *first), disks);
        }
        if let Some(LastImagesRecord { branch, base, newer_than, at, resumed_by }) = points.last_images {
            site.last_images.put(vm, LastImages { branch, host, base, newer_than, at, resumed_by });
        }
        points.restore.into_iter().for_each(|restore| site.reported_restores.put(vm, restore));
        points.behind.into_iter().for_each(|report| site.behind.put(vm, report));
    }

    fn import_lineage(&mut self, vm: VmId, home: &Fqdn, lineage: &LineageRecord) -> Result<(), Refusal> {
        self.lineages.set(vm, lineage.descends_from);
        lineage.provenance.iter().for_each(|from| self.record_provenance(home, &Provenance { vm, ..from.clone() }));
        if let Some(order) = lineage.last_handover {
            self.check_handover_record_limit(vm, home)?;
            self.hand_off_floors.put((vm, home.clone()), order);
        }
        Ok(())
    }

    /// Continues a failover under its old ID, which the home site may know. Only a running VM is not marked as off.
    fn import_failover(
        &mut self,
        entry: Entry,
        import: &FolderImport,
        failover: &FailoverRecord,
        resumption: Resumption,
    ) -> Result<(), Refusal> {
        let (vm, id) = (import.record.vm.id, failover.promotion.id);
        self.promotions.put(vm, Promotion { holder: import.host, ..failover.promotion.clone() });
        if failover.run != id {
            let running =
                Running { id: failover.run, point: failover.run_point, handed_over_by: None, stays_off: false };
            self.site.restarts.put(vm, running);
        }
        if failover.is_home_suspect {
            self.site.recovered.put(vm, id);
        }
        failover.divergence.into_iter().for_each(|divergence| self.site.diverged.put(vm, divergence));
        failover.taken_over.into_iter().for_each(|takeover| self.site.taken_over.put(vm, takeover));
        failover.overwritten.into_iter().for_each(|branch| self.site.overwritten.put(vm, branch));
        let is_restarted = matches!(resumption, Resumption::Point(..)) && !failover.promotion.state.is_over();
        if let Some(record) = self.edit_failed_over(vm) {
            record.stays_off = resumption != Resumption::Running;
            record.sending.excluded.clone_from(&failover.excluded);
            failover.vm.iter().for_each(|spec| record.sending.vm = spec.clone());
            // The images may have writes that no dirty bitmap or index of this installation knows.
            record.sending.resync = Some(entry.position);
        }
        if is_restarted {
            self.move_run(entry, vm, import.next_run, import.host, false)?;
        }
        Ok(())
    }
}
