//! Collects what the committed state knows about a replica, for the record beside its files. `imports` reads it back.

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{KeptPoint, PointName, Provenance, Replica};
use landfall_proto::replica_record::{
    FailoverRecord, ForkRecord, KeptRecord, LastImagesRecord, LineageRecord, PointsRecord, ReplicaRecord, Standing,
    StartRecord, StayRecord,
};

use super::imports::{awaits_start, imported, mapping_rules, rewind_of, site_name};
use super::unusual_change::change_holds;
use super::{Fork, State, Stay};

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

/// Returns the record of the replica of `vm`, if this site has one. It changes with each retained point, but not with
/// each cycle.
pub fn replica_record(state: &State, vm: VmId, now: UnixMillis, day_ms: u64) -> Option<ReplicaRecord> {
    let replica = state.replicas.get(&vm)?;
    let is_torn = !replica.acknowledged && replica.in_sync.contains(&replica.holder);
    let standing = match () {
        () if state.returns.contains(&vm) || is_torn => Standing::Unfinished,
        () if state.site.ended.contains(&vm) && !state.promotions.contains(&vm) => Standing::Ended,
        () => Standing::Current,
    };
    let start = StartRecord {
        plan: state.site.plans.get(&vm).cloned(),
        addresses: state.addresses_of(vm).map(|(name, addresses)| (name.to_owned(), addresses.clone())).collect(),
        guest_network: state.site.guest_networks.get(&vm).cloned(),
        rules: mapping_rules(state, vm, &replica.primary),
        gone_since: state.gone_since(vm),
    };
    let origin = state.site.origins.get(&vm);
    let lineage = LineageRecord {
        is_known: imported(state, vm).is_none_or(|import| import.is_lineage_known),
        descends_from: state.lineage(vm),
        provenance: origin.map(|origin| Provenance {
            vm,
            home: origin.home.clone(),
            old_copies: origin.old_copies.clone(),
        }),
        last_handover: state.hand_off_floors.get(&(vm, replica.primary.clone())).copied(),
    };
    Some(ReplicaRecord {
        installation: Some(state.found.as_ref()?.cluster_id),
        settings: settings(state, replica),
        standing,
        epoch: replica.epoch,
        vm: replica.vm.clone(),
        home: replica.primary.clone(),
        home_name: site_name(state, &replica.primary).cloned(),
        frequency: replica.frequency,
        recovery_points: replica.recovery_points,
        start,
        points: points(state, replica, now, day_ms),
        lineage,
        failover: failover(state, replica),
        extension: super::extension::extension_record(state, vm),
    })
}

fn settings(state: &State, replica: &Replica) -> Vec<String> {
    let values = state.settings_values();
    let set = RECORDED_SETTINGS.iter().filter_map(|key| Some(format!("{key}={}", values.get(*key)?)));
    set.chain(state.is_trusted(&replica.primary).then(|| "trusted=true".to_owned())).collect()
}

fn points(state: &State, replica: &Replica, now: UnixMillis, day_ms: u64) -> PointsRecord {
    let (vm, site) = (replica.vm.id, &state.site);
    let mut expiry = imported(state, vm).map(|import| import.expiry.clone()).unwrap_or_default();
    expiry.retain(|_, until| now < *until);
    let kept = site.kept_of(vm).map(|(sequence, kept)| (sequence, kept.at, state.resolved_settings().keep_days + 1));
    let replaced = state.replaced.get(&vm).into_iter().flatten().map(|(sequence, at)| (*sequence, *at, 7));
    for (sequence, since, days) in kept.chain(replaced) {
        let until = expiry.entry(sequence).or_default();
        *until = (*until).max(UnixMillis(since.0.saturating_add(days * day_ms)));
    }
    let mut dates = site.dates_of(vm).unwrap_or_default().to_vec();
    // The last date may be that of a point which the next cycle replaces.
    dates.pop();
    let kept = |(sequence, KeptPoint { root, at, vm }): (u64, &KeptPoint)| KeptRecord {
        point: PointName { sequence, root: *root },
        at: *at,
        vm: (*vm != replica.vm).then(|| vm.clone()),
    };
    let stays = site.stays.get(&vm).into_iter().flatten();
    PointsRecord {
        expiry,
        kept: site.kept_of(vm).map(kept).collect(),
        labels: site.labels_of(vm, now).cloned().collect(),
        dates,
        stays: stays.map(|&Stay { from, since, next }| StayRecord { from, since, next }).collect(),
        fork: state.fork_of(vm).map(|Fork { from, number, run, first, at }| ForkRecord {
            from,
            number,
            run,
            first,
            at,
        }),
        cancelled: site.cancelled.get(&vm).into_iter().flatten().map(|all| (all.first, all.end, all.at)).collect(),
        disks: site.disk_rows(vm).map(|row| (row.first, row.disks.to_vec())).collect(),
        rewind_seconds: rewind_of(state, vm, now).map(|span| span.as_secs()),
        last_images: site.last_images.get(&vm).map(|images| LastImagesRecord {
            branch: images.branch,
            base: images.base,
            newer_than: images.newer_than,
            at: images.at,
            resumed_by: images.resumed_by,
        }),
        restore: site.reported_restores.get(&vm).copied(),
        behind: site.behind.get(&vm).copied(),
        held: change_holds(state, vm, now),
    }
}

fn failover(state: &State, replica: &Replica) -> Option<FailoverRecord> {
    let vm = replica.vm.id;
    let (running, sending) = (state.running(vm)?, state.sending(vm)?);
    Some(FailoverRecord {
        promotion: state.promotions.get(&vm)?.clone(),
        run: running.id,
        run_point: running.point,
        vm: Some(sending.vm).filter(|spec| *spec != replica.vm),
        excluded: sending.excluded,
        stays_off: state.stays_off(vm) && awaits_start(state, vm).is_none(),
        is_home_suspect: state.is_recovered(vm),
        is_leaving: state.stops_for_failback(vm).is_some(),
        divergence: state.site.diverged.get(&vm).copied(),
        taken_over: state.site.taken_over.get(&vm).copied(),
        overwritten: state.site.overwritten.get(&vm).copied(),
    })
}
