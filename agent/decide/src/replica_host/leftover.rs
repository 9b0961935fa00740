//! Decides whether a node may delete its leftover files of a replica that another node has taken over.
//!
//! The files remain until the committed state proves that they are superseded: another node hosts the replica and has
//! acknowledged a point in a newer epoch, and the replica is not returning to this node. If the replica is unknown,
//! because it was removed or the disk is from another cluster, only an operator may delete the files.

use std::time::Duration;

use landfall_proto::id::{Epoch, MemberId};
use landfall_proto::model::Replica;
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::Time;

/// How long files must be continuously superseded before they are deleted. Meanwhile an operator can export from them,
/// and a replica that returns needs only a resync. The period restarts with the agent, because the wall clock is not
/// trusted for deletion.
pub const GRACE_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// The state of a node's files of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaFiles {
    /// The newest epoch recorded in the files.
    pub epoch: Epoch,
    /// Whether the replica is registered with the node's VM service. Also true if that is unknown.
    pub registered: bool,
    /// Whether the files are being read.
    pub in_use: bool,
    /// Whether the files include a branch, a saved diverged version of the disks.
    pub has_branches: bool,
}

/// A reason not to delete a replica's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepReason {
    /// The committed state does not know the replica.
    Unknown,
    /// This node is the replica host, or is receiving the initial replication.
    Receives,
    /// Another node is receiving the initial replication. Until it completes, these files may be needed again.
    Seeding,
    /// The node has every acknowledged byte.
    InSync,
    /// This node is copying the replica, to become its host or a second copy.
    Copies,
    /// The replica host has not acknowledged a point since it was assigned.
    NotAcknowledged,
    /// The files belong to the current epoch, not to an earlier one.
    NotOlder,
    /// The node's VM service still has the replica.
    Registered,
    /// The files are being read.
    InUse,
    /// The files include a branch, which only an operator may delete.
    Branch,
}

/// Returns why `me` must keep `files` at any age, or `None` if the committed `replica` supersedes them.
pub fn keep_reason(replica: Option<&Replica>, me: MemberId, files: ReplicaFiles) -> Option<KeepReason> {
    let Some(replica) = replica else { return Some(KeepReason::Unknown) };
    let reasons = [
        (replica.host == me || replica.receiver() == me, KeepReason::Receives),
        (replica.seeding.is_some(), KeepReason::Seeding),
        (replica.in_sync.contains(&me) && !planted::is(Bug::CopyIsLeftOver), KeepReason::InSync),
        (replica.copying_since(me).is_some(), KeepReason::Copies),
        (!replica.acknowledged || !replica.in_sync.contains(&replica.host), KeepReason::NotAcknowledged),
        (files.epoch >= replica.epoch, KeepReason::NotOlder),
        (files.registered, KeepReason::Registered),
        (files.in_use, KeepReason::InUse),
        (files.has_branches, KeepReason::Branch),
    ];
    reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
}

/// Possible uses of files whose replica is not in the committed state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileUses {
    /// Whether the node's VM service has reported its VMs.
    pub vms_reported: bool,
    /// Whether a reported VM is the replica's VM or has an image among the files.
    pub by_vm: bool,
    /// Whether the files include disks that the VM wrote here after a failover.
    pub written: bool,
}

/// Whether a replica's files on one node may be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileStatus {
    /// The files must be kept, for the given reason.
    Used(&'static str),
    /// Another node has taken over the replica. The files are deleted automatically, or earlier on request.
    Superseded,
    /// The cluster has no such replica. Only an operator can delete the files.
    Ended,
}

/// Classifies a replica's files. `files` is `None` if the manifest is unreadable, in which case they are kept.
pub fn file_status(replica: Option<&Replica>, me: MemberId, files: Option<ReplicaFiles>, uses: FileUses) -> FileStatus {
    let Some(files) = files else { return FileStatus::Used("the replica's manifest cannot be read") };
    match keep_reason(replica, me, files) {
        None => FileStatus::Superseded,
        Some(KeepReason::Unknown) if !uses.vms_reported => {
            FileStatus::Used("the VM service has not reported which VMs use the files")
        }
        Some(KeepReason::Unknown) if uses.by_vm || files.registered => {
            FileStatus::Used("a VM on this host may have its disks in that directory")
        }
        Some(KeepReason::Unknown) if uses.written => {
            FileStatus::Used("the files include disks that the VM wrote here after a failover")
        }
        Some(KeepReason::Unknown) if files.has_branches => FileStatus::Used(
            "the files include a saved version of the VM's disks (a branch) of which there is no other copy",
        ),
        Some(KeepReason::Unknown) if files.in_use => FileStatus::Used("the files are being read"),
        Some(KeepReason::Unknown) => FileStatus::Ended,
        Some(KeepReason::Branch) => FileStatus::Used(
            "the files include a saved version of the VM's disks (a branch) of which there is no other copy",
        ),
        Some(KeepReason::NotAcknowledged | KeepReason::NotOlder) => {
            FileStatus::Used("another host stores the replica, but these files may be as new as its own")
        }
        Some(_) => FileStatus::Used("the site still stores the replica on this host"),
    }
}

/// Returns true if the grace period of files that were superseded at `since` has passed.
pub fn is_grace_over(since: Time, now: Time) -> bool {
    now.since(since) >= GRACE_PERIOD
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use landfall_proto::id::{Position, UnixMillis, VmId};
    use landfall_proto::model::{Frequency, Handover, Joiner, VmSpec};
    use proptest::prelude::*;

    use super::*;

    const ME: MemberId = MemberId::from_number(2);
    const OTHER: MemberId = MemberId::from_number(3);
    const THIRD: MemberId = MemberId::from_number(4);

    fn moved_replica() -> Replica {
        let vm = VmSpec {
            id: VmId(uuid::Uuid::from_u128(1)),
            name: "Work".parse().unwrap(),
            disks: Vec::new(),
            adapters: Vec::new(),
            launch: Default::default(),
        };
        Replica {
            vm,
            primary: "p.contoso.com".parse().unwrap(),
            trust_group: "T".parse().unwrap(),
            storage: "default".parse().unwrap(),
            frequency: Frequency::HalfMinute,
            recovery_points: 4,
            host: OTHER,
            in_sync: BTreeSet::from([OTHER]),
            epoch: Epoch::from_number(20),
            seeding: None,
            acknowledged: true,
            handover: None,
            joiner: None,
            stopped: None,
            created_at: UnixMillis(1),
            paused: None,
            tested_at: None,
            allocated: Default::default(),
        }
    }

    const FILES: ReplicaFiles =
        ReplicaFiles { epoch: Epoch::from_number(10), registered: false, in_use: false, has_branches: false };

    #[test]
    fn leftover_replica_files_are_kept_unless_superseded_on_another_host() {
        assert_eq!(keep_reason(Some(&moved_replica()), ME, FILES), None);
        assert_eq!(keep_reason(None, ME, FILES), Some(KeepReason::Unknown));
        let kept = |change: &dyn Fn(&mut Replica)| {
            let mut replica = moved_replica();
            change(&mut replica);
            keep_reason(Some(&replica), ME, FILES)
        };
        assert_eq!(kept(&|replica| replica.host = ME), Some(KeepReason::Receives));
        assert_eq!(kept(&|replica| replica.seeding = Some(ME)), Some(KeepReason::Receives));
        assert_eq!(kept(&|replica| replica.seeding = Some(THIRD)), Some(KeepReason::Seeding));
        assert_eq!(kept(&|replica| replica.in_sync.extend([ME])), Some(KeepReason::InSync));
        let handover = |to| Some(Handover { to, since: UnixMillis(1), begun: Position::default() });
        assert_eq!(kept(&|replica| replica.handover = handover(ME)), Some(KeepReason::Copies));
        assert_eq!(kept(&|replica| replica.handover = handover(THIRD)), None, "the files here are no part of that");
        let joiner = |member| Some(Joiner { member, begun: Position::default() });
        assert_eq!(kept(&|replica| replica.joiner = joiner(ME)), Some(KeepReason::Copies));
        assert_eq!(kept(&|replica| replica.joiner = joiner(THIRD)), None);
        assert_eq!(kept(&|replica| replica.acknowledged = false), Some(KeepReason::NotAcknowledged));
        assert_eq!(kept(&|replica| replica.in_sync.clear()), Some(KeepReason::NotAcknowledged));
        assert_eq!(kept(&|replica| replica.epoch = FILES.epoch), Some(KeepReason::NotOlder));
        let replica = moved_replica();
        assert_eq!(
            keep_reason(Some(&replica), ME, ReplicaFiles { registered: true, ..FILES }),
            Some(KeepReason::Registered)
        );
        assert_eq!(keep_reason(Some(&replica), ME, ReplicaFiles { in_use: true, ..FILES }), Some(KeepReason::InUse));
        assert_eq!(
            keep_reason(Some(&replica), ME, ReplicaFiles { has_branches: true, ..FILES }),
            Some(KeepReason::Branch)
        );
    }

    #[test]
    fn operator_may_remove_only_unused_replica_files() {
        let of = |replica: Option<&Replica>, files, uses| file_status(replica, ME, files, uses);
        let told = FileUses { vms_reported: true, ..FileUses::default() };
        assert_eq!(of(None, Some(FILES), told), FileStatus::Ended);
        assert_eq!(of(Some(&moved_replica()), Some(FILES), told), FileStatus::Superseded);
        let here = Replica { host: ME, ..moved_replica() };
        for (replica, files, uses) in [
            (Some(&here), Some(FILES), told),
            (None, None, told),
            (None, Some(FILES), FileUses::default()),
            (None, Some(FILES), FileUses { by_vm: true, ..told }),
            (None, Some(FILES), FileUses { written: true, ..told }),
            (None, Some(ReplicaFiles { has_branches: true, ..FILES }), told),
            (None, Some(ReplicaFiles { in_use: true, ..FILES }), told),
            (None, Some(ReplicaFiles { registered: true, ..FILES }), told),
        ] {
            assert!(matches!(of(replica, files, uses), FileStatus::Used(_)), "{files:?} {uses:?}");
        }
    }

    #[test]
    fn leftover_replica_files_become_deletable_only_after_a_one_day_grace_period() {
        let since = Time(Duration::from_secs(500));
        assert!(!is_grace_over(since, since));
        assert!(!is_grace_over(since, since.after(GRACE_PERIOD - Duration::from_millis(1))));
        assert!(is_grace_over(since, since.after(GRACE_PERIOD)));
        assert!(!is_grace_over(since.after(GRACE_PERIOD), since), "a clock that ran back removes nothing");
    }

    proptest! {
        #[test]
        fn replica_files_are_deleted_only_if_another_host_has_all_acknowledged_data(
            host in 2u64..5,
            in_sync in prop::collection::btree_set(2u64..5, 0..4),
            acknowledged in prop::bool::weighted(0.9),
            seeding in prop::option::weighted(0.1, 2u64..5),
            seen in 10u64..25,
            [registered, in_use, branches] in prop::array::uniform3(prop::bool::weighted(0.1)),
        ) {
            let replica = Replica {
                host: MemberId::from_number(host),
                in_sync: in_sync.iter().copied().map(MemberId::from_number).collect(),
                acknowledged,
                seeding: seeding.map(MemberId::from_number),
                ..moved_replica()
            };
            let files = ReplicaFiles { epoch: Epoch::from_number(seen), registered, in_use, has_branches: branches };
            if keep_reason(Some(&replica), ME, files).is_none() {
                prop_assert!(acknowledged && in_sync.contains(&host) && !in_sync.contains(&ME.number()));
                prop_assert!(files.epoch < replica.epoch && !(registered || in_use || branches));
            }
        }
    }
}
