//! Detects a sender that has gone back in time, as when its host is restored from a backup (invariant R23).
//!
//! A sender durably records each recovery point that it sends or is told of, and keeps a change set until it is
//! acknowledged. If the replica has a later point with unknown content, and no other host can have sent it, then this
//! host has sent it and forgotten. Its disks are probably as old as its records, so an operator must choose.

use landfall_proto::id::{Fqdn, Position, Root, SenderEpoch, VmId};
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::model::PointName;
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use crate::codes;
use crate::replica_host::arrival_times::point_name;

/// The part of the site's committed state that shows whether another host may have sent the VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SenderTerm {
    /// The sender's epoch, which changes whenever a host claims the VM.
    pub epoch: SenderEpoch,
    /// Whether the site has no other host that can run VMs.
    pub is_only_host: bool,
    /// The last request for a resync.
    pub resync: Option<Position>,
}

/// What a sender stores in order to notice that it is behind its replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Continuity {
    /// The term in which the sender last knew all points of the replica.
    pub term: Option<SenderTerm>,
    /// The content of the last change set that was dropped unacknowledged. A former replica host may have stored it.
    pub dropped: Option<Root>,
    /// The point with the newer data, until an operator has chosen. It outlasts a restore that does not finish.
    pub newer: Option<PointName>,
}

/// What a sender knows of its replica.
#[derive(Clone, Debug, Default)]
pub struct Knowledge {
    /// The highest point number that it has sent or was told of, or 0.
    pub last_sequence: u64,
    /// The content of those points, and of the change set in flight.
    pub roots: Vec<Root>,
}

/// Returns the point with newer data than the sender's, if the sender is behind the replica that has the `listed` points.
pub fn newer_point(saved: &Continuity, now: SenderTerm, known: &Knowledge, listed: &[Point]) -> Option<PointName> {
    if planted::is(Bug::OlderDisksReplicated) {
        return None;
    }
    // Earlier versions stored no term.
    let then = saved.term.or((now.is_only_host && known.last_sequence > 0).then_some(now))?;
    // A sender that knows no point may have met only an empty replica, while the earlier host's points were unreachable.
    let is_only_sender =
        (then.is_only_host && now.is_only_host) || (then.epoch == now.epoch && known.last_sequence > 0);
    if let Some(newer) = saved.newer {
        // A cancelled failover lists the point again, and retention may then remove the original.
        let copy = listed.iter().rfind(|point| point.root == newer.root && point.state == PointState::Listed);
        let newer = copy.map_or(newer, point_name);
        return (is_only_sender || listed.last().is_none_or(|newest| newest.sequence <= newer.sequence))
            .then_some(newer);
    }
    let newest = listed.last()?;
    // A cancelled failover or a restore lists known content again under a new number.
    let is_known = newest.sequence <= known.last_sequence
        || known.roots.contains(&newest.root)
        || saved.dropped == Some(newest.root);
    let is_usable = |point: &&Point| point.state == PointState::Listed && point.sequence > known.last_sequence;
    (is_only_sender && !is_known).then(|| point_name(listed.iter().rfind(is_usable).unwrap_or(newest)))
}

/// Returns true if a resync was requested since the sender last knew all points. An earlier request may have come back
/// with the backup, and chooses nothing. Once the sender waits, only the request that an operator has `ordered` counts.
pub fn is_resync_chosen(saved: &Continuity, now: SenderTerm, ordered: Option<Position>) -> bool {
    let requested = if saved.newer.is_some() { ordered } else { now.resync };
    saved.term.is_some_and(|then| requested > then.resync)
}

/// Returns the command that takes the replica's newer data.
pub fn restore_command(vm: VmId, point: u64) -> String {
    format!("landfall vm restore {vm} --point {point}")
}

/// Returns both ways out of the wait. `primary` is the VM's site, if that is not this one.
pub fn remedy(vm: VmId, point: u64, primary: Option<&Fqdn>) -> String {
    let place = primary.map(|site| format!(" at {site}")).unwrap_or_default();
    format!(
        "to take the replica's newer data, run `{}`{place}; to keep the VM's present disks, run `landfall vm resync \
         {vm}`{place}. Either keeps the replaced state for a week. To choose for all such VMs, run `landfall vm restore \
         --behind`{place} or `landfall vm resync --behind`{place}",
        restore_command(vm, point)
    )
}

/// Returns the error with which the sender of `vm` on `host` waits.
pub fn waiting_error(vm: VmId, host: &str, point: u64) -> Refusal {
    let message = format!(
        "replication waits, because {host} is older than the VM's replica, which has newer data in recovery point \
         {point}. Was {host} restored from a backup?"
    );
    Refusal::new(Class::Refused, codes::BEHIND_REPLICA, message).remedy(remedy(vm, point, None))
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::UnixMillis;
    use landfall_proto::message::control::Consistency;

    use super::*;

    fn point(sequence: u64, root: u8) -> Point {
        Point {
            sequence,
            taken_at: UnixMillis(5),
            consistency: Consistency::Crash,
            bytes: 0,
            root: Root([root; 32]),
            copies: Vec::new(),
            state: PointState::Listed,
            stays: true,
            verified_at: None,
            is_uncompared: Default::default(),
        }
    }

    fn term(epoch: u64, is_only_host: bool) -> SenderTerm {
        SenderTerm { epoch: SenderEpoch(Position::new(0, epoch)), is_only_host, resync: None }
    }

    fn since(term: SenderTerm) -> Continuity {
        Continuity { term: Some(term), ..Continuity::default() }
    }

    /// Judges a sender that knows point 3, and has a change set with the root 4 in flight.
    fn newer(saved: Continuity, now: SenderTerm, listed: &[Point]) -> Option<u64> {
        let known = Knowledge { last_sequence: 3, roots: vec![Root([3; 32]), Root([4; 32])] };
        newer_point(&saved, now, &known, listed).map(|point| point.sequence)
    }

    #[test]
    fn unknown_recovery_point_on_replica_stops_replication_unless_another_host_may_have_sent_it() {
        let listed = [point(3, 3), point(4, 9)];
        for (saved, now, expected) in [
            (since(term(5, false)), term(5, false), Some(4)),
            (since(term(5, true)), term(8, true), Some(4)),
            (Continuity::default(), term(5, true), Some(4)),
            (since(term(5, false)), term(8, false), None),
            (since(term(5, false)), term(8, true), None),
            (since(term(5, true)), term(8, false), None),
            (Continuity::default(), term(5, false), None),
        ] {
            assert_eq!(newer(saved, now, &listed), expected, "{saved:?}, {now:?}");
        }
    }

    #[test]
    fn lost_acknowledgements_and_renumbered_recovery_points_do_not_stop_replication() {
        let saved = Continuity { dropped: Some(Root([7; 32])), ..since(term(5, true)) };
        for newest in [point(4, 4), point(9, 3), point(4, 7), point(2, 2)] {
            assert_eq!(newer(saved, term(5, true), std::slice::from_ref(&newest)), None, "{newest:?}");
        }
    }

    #[test]
    fn recovery_point_suggested_to_outdated_primary_is_undamaged_and_does_not_change_later() {
        let now = term(5, true);
        let damaged = Point { state: PointState::Damaged, ..point(9, 9) };
        assert_eq!(newer(since(now), now, &[point(8, 8), damaged]), Some(8));
        let waiting = Continuity { newer: Some(point_name(&point(8, 8))), ..since(now) };
        assert_eq!(newer(waiting, now, &[point(8, 8), point(9, 3)]), Some(8), "the undo point of a cancelled restore");
        assert_eq!(newer(waiting, now, &[]), Some(8), "an empty replica on another host");
    }

    #[test]
    fn outdated_primary_may_overwrite_replica_only_after_a_new_resync_request() {
        let requested = |index| SenderTerm { resync: Some(Position::new(0, index)), ..term(5, true) };
        assert!(!is_resync_chosen(&since(requested(7)), requested(7), None));
        assert!(is_resync_chosen(&since(requested(7)), requested(9), None));
        assert!(is_resync_chosen(&since(term(5, true)), requested(7), None));
        let waiting = Continuity { newer: Some(point_name(&point(8, 8))), ..since(requested(7)) };
        assert!(!is_resync_chosen(&waiting, requested(9), requested(7).resync), "a failover was cancelled");
        assert!(is_resync_chosen(&waiting, requested(9), requested(9).resync));
    }
}
