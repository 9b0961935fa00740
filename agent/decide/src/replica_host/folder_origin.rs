//! Decides whose a replica's folder is, whether it is up to date, and which of several copies to import.

use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::replica_record::{FoundFolder, ReplicaRecord, Standing};
use landfall_store::State;
use landfall_store::state::Phase;

/// Returns true if this installation wrote `record`.
pub fn is_own(state: &State, record: &ReplicaRecord) -> bool {
    state.cluster.found.as_ref().is_some_and(|found| record.installation == Some(found.cluster_id))
}

/// Returns true if the committed state shows that this installation has, or has had, `vm` or a replica of it.
pub fn has_trace(state: &State, vm: VmId) -> bool {
    let record = state.vm(vm);
    record.phase() != Phase::Unprotected || record.is_home() || state.vm(vm).disk_rows().next().is_some()
}

/// Returns true if a folder with `record`, whose newest point is `newest`, has data of another installation that no
/// import has brought into this site. Such a folder must not be written, replaced or deleted automatically (R23).
pub fn is_foreign(state: &State, record: &ReplicaRecord, newest: Option<u64>) -> bool {
    let Some(newest) = newest.filter(|_| !is_own(state, record)) else { return false };
    state.vm(record.vm.id).imported().is_none_or(|import| {
        import.installation != record.installation || (import.epoch, import.newest) < (record.epoch, newest)
    })
}

/// Returns true if a folder without a record, which last changed at `changed_at`, is not that of the current replica of
/// `vm`. It is then protected like a [foreign](is_foreign) one.
pub fn predates_replica(state: &State, vm: VmId, changed_at: UnixMillis) -> bool {
    let record = state.vm(vm);
    // An import, a failover and a returning VM all continue from an existing folder.
    let reuses_folder = state.vm(vm).imported().is_some() || record.is_pinned();
    !reuses_folder && record.replica().is_some_and(|replica| changed_at < replica.created_at)
}

/// Returns whether the folder of `vm` on `host` is up to date. Only this installation's folders can be judged by its
/// state. Others are as their `record` says.
pub fn standing(state: &State, host: MemberId, vm: VmId, record: Option<&ReplicaRecord>) -> Standing {
    let recorded = record.map_or(Standing::Current, |record| record.standing);
    if !record.map_or_else(|| has_trace(state, vm), |record| is_own(state, record)) {
        return recorded;
    }
    let was_failed_over = record.is_some_and(|record| record.failover.is_some());
    match state.vm(vm).replica() {
        Some(replica) if !replica.is_kept_at(host) && state.vm(vm).is_live() => Standing::Moved,
        None if recorded != Standing::Current => recorded,
        None if was_failed_over && (state.vm(vm).primary().is_some() || state.vm(vm).is_detached()) => Standing::Local,
        None => Standing::Ended,
        Some(_) => recorded,
    }
}

/// Explains why a folder of this `standing` is imported only by name. Returns `None` if it is up to date.
pub fn stale_reason(standing: Standing) -> Option<&'static str> {
    Some(match standing {
        Standing::Current => return None,
        Standing::Moved => "the replica continued on another host, so this copy is out of date",
        Standing::Ended => "its replication was disabled",
        Standing::Local => {
            "the VM had moved to that site and was no longer a replica; these may be its only disks, unless its other \
             site has started it since"
        }
        Standing::Unfinished => "its newest point was being made from the VM's old disks, which may be half written",
    })
}

/// Returns true if `folder` is a better copy of its VM than `other`.
fn is_better(folder: &FoundFolder, other: &FoundFolder) -> bool {
    // Epochs and point numbers are comparable only within one installation. A restart on another host raises the epoch,
    // so the images that it left behind do not win.
    let are_related = folder.installation == other.installation;
    let rank = |folder: &FoundFolder| {
        let (number, taken_at) = folder.newest.clone().ok()?;
        let order = are_related.then_some((folder.epoch, folder.has_images, number));
        Some((are_related && folder.standing == Standing::Current, order, taken_at))
    };
    rank(folder) > rank(other)
}

/// Returns the newest of the `copies` of one VM, each of which comes with its host.
pub fn newest_copy(copies: &[(MemberId, FoundFolder)]) -> Option<&(MemberId, FoundFolder)> {
    copies.iter().reduce(|best, copy| if is_better(&copy.1, &best.1) { copy } else { best })
}

#[cfg(test)]
#[path = "folder_origin_tests.rs"]
mod tests;
