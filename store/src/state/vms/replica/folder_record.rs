//! Collects what the committed state knows about a replica, for the record beside its files. `imports` reads it back.

use landfall_proto::id::UnixMillis;
use landfall_proto::level::Since;
use landfall_proto::model::{KeptPoint, PointName, Provenance, Replica};
use landfall_proto::replica_record::{
    FailoverRecord, KeptRecord, LastImagesRecord, LineageRecord, PointsRecord, ReplicaRecord, Standing, StartRecord,
};

use crate::state::vms::record::VmRecord;

/// The settings that say how replicas are retained and started. Others may name people or are of no use in a recovery.
const RECORDED_SETTINGS: [&str; 9] = [
    "copies",
    "point_interval",
    "keep_days",
    "rewind",
    "failover_reserve",
    "drill",
    "recovery_target",
    "scrub_interval",
    "unusual_change",
];

impl VmRecord<'_> {
    /// Returns the record of the replica of the VM, if this site has one. It changes with each retained point, but not with
    /// each cycle.
    pub fn replica_record(self, now: UnixMillis, day_ms: u64) -> Option<ReplicaRecord> {
        let vm = self.id;
        let replica = self.replica()?;
        let is_torn = !replica.acknowledged && replica.in_sync.contains(&replica.host);
        let standing = match () {
            () if self.returning().is_some() || is_torn => Standing::Unfinished,
            () if self.ended_at().is_some() && !self.is_failed_over() => Standing::Ended,
            () => Standing::Current,
        };
        let start = StartRecord {
            plan: self.plan().cloned(),
            addresses: self.addresses().map(|(name, addresses)| (name.to_owned(), addresses.clone())).collect(),
            guest_network: self.guest_network().cloned(),
            rules: self.mapping_rules(&replica.primary),
            gone_since: self.gone_since(),
        };
        let origin = self.origin();
        let lineage = LineageRecord {
            is_known: self.imported().is_none_or(|import| import.is_lineage_known),
            descends_from: self.lineage(),
            provenance: origin.map(|origin| Provenance {
                vm,
                home: origin.home.clone(),
                old_copies: origin.old_copies.clone(),
            }),
            last_handover: self.vms.hand_off_floors.get(&(vm, replica.primary.clone())).copied(),
        };
        Some(ReplicaRecord {
            installation: Some(self.site.cluster.found.as_ref()?.cluster_id),
            settings: self.recorded_settings(replica),
            standing,
            epoch: replica.epoch,
            vm: replica.vm.clone(),
            home: replica.primary.clone(),
            home_name: self.vm_records().peer_name(&replica.primary).cloned(),
            frequency: replica.frequency,
            recovery_points: replica.recovery_points,
            start,
            points: self.points_record(replica, now, day_ms),
            lineage,
            failover: self.failover_record(replica),
            extension: self.extension_record(),
        })
    }

    fn recorded_settings(self, replica: &Replica) -> Vec<String> {
        let values = &self.site.settings.values;
        let set = RECORDED_SETTINGS.iter().filter_map(|key| Some(format!("{key}={}", values.get(*key)?)));
        set.chain(self.site.trust.is_trusted(&replica.primary).then(|| "trusted=true".to_owned())).collect()
    }

    fn points_record(self, replica: &Replica, now: UnixMillis, day_ms: u64) -> PointsRecord {
        let mut expiry = self.imported().map(|import| import.expiry.clone()).unwrap_or_default();
        expiry.retain(|_, until| now < *until);
        let kept =
            self.kept_points().map(|(sequence, kept)| (sequence, kept.at, self.site.resolved_settings().keep_days + 1));
        let replaced = self.replaced_points().into_iter().flatten().map(|(sequence, at)| (*sequence, *at, 7));
        for (sequence, since, days) in kept.chain(replaced) {
            let until = expiry.entry(sequence).or_default();
            *until = (*until).max(UnixMillis(since.0.saturating_add(days * day_ms)));
        }
        let mut dates = self.dates().unwrap_or_default().to_vec();
        // The last date may be that of a point which the next cycle replaces.
        dates.pop();
        let kept = |(sequence, KeptPoint { root, at, vm }): (u64, &KeptPoint)| KeptRecord {
            point: PointName { sequence, root: *root },
            at: *at,
            vm: (*vm != replica.vm).then(|| vm.clone()),
        };

        PointsRecord {
            expiry,
            kept: self.kept_points().map(kept).collect(),
            labels: self.labels(now).cloned().collect(),
            dates,
            stays: self.stays().to_vec(),
            fork: self.fork(),
            cancelled: self.cancelled_points().into_iter().flatten().map(|all| (all.first, all.end, all.at)).collect(),
            disks: self.disk_rows().map(|row| (row.first, row.disks.to_vec())).collect(),
            rewind_seconds: self.journal_retention(now).map(|span| span.as_secs()),
            last_images: self.last_images().map(|images| LastImagesRecord {
                branch: images.branch,
                base: images.base,
                newer_than: images.newer_than,
                at: images.at,
                resumed_by: images.resumed_by,
            }),
            restore: self.reported_restore(),
            behind: self.behind_report(),
            held: self.change_holds(now),
            comparisons: Since(self.comparisons().cloned().unwrap_or_default()),
        }
    }

    fn failover_record(self, replica: &Replica) -> Option<FailoverRecord> {
        let (running, sending) = (self.running()?, self.sending()?);
        Some(FailoverRecord {
            row: self.failover()?.clone(),
            run: running.id,
            run_point: running.point,
            vm: Some(sending.vm).filter(|spec| *spec != replica.vm),
            excluded: sending.excluded,
            stays_off: self.stays_off() && self.awaits_start().is_none(),
            is_home_suspect: self.is_recovered(),
            is_leaving: self.stops_for_failback().is_some(),
            divergence: self.last_divergence().copied(),
            taken_over: self.taken_over().copied(),
            overwritten: self.overwritten_as().copied(),
        })
    }
}
