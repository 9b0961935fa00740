//! Decides what to do with an in-flight change set: one that was captured but not acknowledged.

use landfall_proto::Code;
use landfall_proto::message::data::{ChangeSet, Staged, Tip};
use landfall_proto::model::DiskSpec;

/// The action for an in-flight change set after reconnecting to the replica host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InFlightAction {
    /// The replica host has the change set. Only the acknowledgement was lost.
    Listed,
    /// The replica host can still apply the change set.
    Resend,
    /// The change set's base or disks no longer match, so a new one must be captured.
    Drop,
}

/// Decides what to do with `change_set`, given the replica host's `newest` point and `staged` data and the VM's
/// `disks`.
///
/// A change set without a base point is relative to the initial data on one particular node, which no sequence number
/// identifies. Only a partly staged copy of the same change set proves that this is that node. If the initial data has
/// since lost pages, the root hash check detects it.
pub fn action_on_reconnect(
    change_set: &ChangeSet,
    newest: Option<Tip>,
    staged: Option<Staged>,
    disks: &[DiskSpec],
) -> InFlightAction {
    if newest == Some(change_set.tip) {
        return InFlightAction::Listed;
    }
    let is_partly_staged = staged.is_some_and(|staged| staged.tip == change_set.tip);
    let has_same_base = newest == change_set.base && (change_set.base.is_some() || is_partly_staged);
    let has_same_disks = disks.iter().eq(change_set.disks.iter().map(|(disk, _)| disk));
    if has_same_base && has_same_disks { InFlightAction::Resend } else { InFlightAction::Drop }
}

/// How a sender recovers when the replica host rejects a change set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectionRecovery {
    /// Send the same change set again.
    Resend,
    /// Capture a new change set.
    Recapture,
    /// Resync by comparing hashes, because the sender's view of the replica is wrong.
    Compare,
}

/// Chooses the recovery for an error `code`. Errors unrelated to the change set cause a plain resend.
pub fn recovery_for(code: Option<Code>) -> RejectionRecovery {
    match code {
        Some(Code::RootMismatch) => RejectionRecovery::Compare,
        Some(
            Code::BaseMismatch
            | Code::StaleSequence
            | Code::BadRoot
            | Code::BadExtent
            | Code::BadResume
            | Code::ExtentsMissing
            | Code::Resized,
        ) => RejectionRecovery::Recapture,
        _ => RejectionRecovery::Resend,
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::{Root, UnixMillis};
    use landfall_proto::message::control::Consistency;
    use proptest::prelude::*;

    use super::*;

    fn tip(sequence: u64) -> Tip {
        Tip { sequence, root: Root([sequence as u8; 32]) }
    }

    fn disk(bytes: u64) -> DiskSpec {
        DiskSpec { target: "vda".parse().unwrap(), bytes }
    }

    fn change_set(base: Option<u64>) -> ChangeSet {
        ChangeSet {
            base: base.map(tip),
            tip: tip(5),
            disks: vec![(disk(4096), Root([5; 32]))],
            taken_at: UnixMillis(1),
            consistency: Consistency::Crash,
            stays: false,
            resume_at: 0,
            descent: Default::default(),
            comparison: Default::default(),
        }
    }

    #[test]
    fn unacknowledged_change_set_is_resent_only_if_replica_has_the_recovery_point_it_builds_on() {
        let (based, disks) = (change_set(Some(4)), [disk(4096)]);
        assert_eq!(action_on_reconnect(&based, Some(tip(5)), None, &disks), InFlightAction::Listed);
        assert_eq!(action_on_reconnect(&based, Some(tip(4)), None, &disks), InFlightAction::Resend);
        assert_eq!(action_on_reconnect(&based, Some(tip(3)), None, &disks), InFlightAction::Drop);
        assert_eq!(action_on_reconnect(&based, None, None, &disks), InFlightAction::Drop);
        assert_eq!(
            action_on_reconnect(&based, Some(tip(4)), None, &[disk(8192)]),
            InFlightAction::Drop,
            "the disk has grown"
        );
    }

    #[test]
    fn first_change_set_is_resent_only_to_the_host_that_already_began_receiving_it() {
        let (unbased, disks) = (change_set(None), [disk(4096)]);
        let staged = |sequence| Some(Staged { tip: tip(sequence), extents: 1 });
        assert_eq!(action_on_reconnect(&unbased, None, staged(5), &disks), InFlightAction::Resend);
        assert_eq!(
            action_on_reconnect(&unbased, None, None, &disks),
            InFlightAction::Drop,
            "another host, or one that lost it"
        );
        assert_eq!(action_on_reconnect(&unbased, None, staged(4), &disks), InFlightAction::Drop);
        assert_eq!(action_on_reconnect(&unbased, Some(tip(4)), staged(5), &disks), InFlightAction::Drop);
    }

    #[test]
    fn root_hash_mismatch_triggers_resync() {
        assert_eq!(recovery_for(Some(Code::RootMismatch)), RejectionRecovery::Compare);
        assert_eq!(recovery_for(Some(Code::BaseMismatch)), RejectionRecovery::Recapture);
        assert_eq!(recovery_for(Some(Code::DiskFull)), RejectionRecovery::Resend);
    }

    proptest! {
        #[test]
        fn change_set_is_resent_only_if_replica_has_preceding_recovery_point_and_disk_has_not_grown(
            base in prop::option::of(3u64..5),
            newest in prop::option::of(3u64..6),
            begun in prop::option::of(4u64..6),
            grown in any::<bool>(),
        ) {
            let staged = begun.map(|sequence| Staged { tip: tip(sequence), extents: 1 });
            let disks = [disk(if grown { 8192 } else { 4096 })];
            let fate = action_on_reconnect(&change_set(base), newest.map(tip), staged, &disks);
            prop_assert_eq!(fate == InFlightAction::Listed, newest == Some(5));
            let known = newest == base && (base.is_some() || begun == Some(5));
            prop_assert_eq!(fate == InFlightAction::Resend, known && !grown);
        }
    }
}
