//! Counts the recovery points that a lower retention deletes, so that an operator can confirm it.

use landfall_api::shapes::settings::RetentionLoss;
use landfall_proto::model::{HeldPoint, HoldReason};

use crate::site::summarize_names;

/// Returns how many of `points` (oldest first) are deleted if `keep_days` no longer retains those in `released`, and
/// `hourly_max` hourly points are kept. `hourly` lists the released points that can remain as hourly points.
pub fn count_deleted(points: &[HeldPoint], released: &[u64], hourly: &[u64], hourly_max: u8) -> u64 {
    let has = |point: &HeldPoint, reason| point.holds.iter().any(|hold| hold.reason == reason);
    let is_unprotected = |point: &&HeldPoint| {
        point.holds.iter().all(|hold| {
            hold.reason == HoldReason::RecoveryPoint
                || (hold.reason == HoldReason::Kept && released.contains(&point.point))
        })
    };
    let unprotected = || points.iter().filter(is_unprotected);
    let remaining =
        unprotected().filter(|point| has(point, HoldReason::RecoveryPoint) || hourly.contains(&point.point));
    (unprotected().count() - remaining.count().min(hourly_max.into())) as u64
}

/// Returns the sentence that an operator must confirm, or `None` if nothing is deleted.
pub fn warning(loss: &RetentionLoss) -> Option<String> {
    let counted = [(loss.points, "recovery point"), (loss.rewind_points, "rewind point")]
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, noun)| format!("{count} {noun}{}", if count == 1 { "" } else { "s" }))
        .collect::<Vec<_>>();
    let known = (!counted.is_empty())
        .then(|| format!("This deletes {} of {}.", counted.join(" and "), summarize_names(&loss.vms)));
    let unknown = (!loss.uncounted.is_empty()).then(|| {
        format!("The points of {} could not be counted, and some may be deleted.", summarize_names(&loss.uncounted))
    });
    known.into_iter().chain(unknown).reduce(|first, second| format!("{first} {second}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lower_retention_counts_only_the_points_that_nothing_else_retains() {
        use HoldReason::{Kept, Label, Newest, RecoveryPoint};
        let reasons: [&[HoldReason]; 7] =
            [&[Kept], &[Kept, Label], &[Kept], &[RecoveryPoint], &[Kept], &[RecoveryPoint], &[Newest, Kept]];
        let held = |(point, reasons): (u64, &[HoldReason])| HeldPoint {
            point,
            is_abandoned: false,
            holds: reasons.iter().map(|reason| reason.undated()).collect(),
        };
        let points: Vec<HeldPoint> = (1..).zip(reasons).map(held).collect();
        assert_eq!([2, 1, 0].map(|hourly_max| count_deleted(&points, &[], &[], hourly_max)), [0, 1, 2]);
        assert_eq!(count_deleted(&points, &[1], &[], 2), 1);
        assert_eq!([12, 2].map(|hourly_max| count_deleted(&points, &[1, 2, 3, 5, 7], &[5], hourly_max)), [2, 3]);
    }

    #[test]
    fn confirmation_is_needed_if_points_are_deleted_or_cannot_be_counted() {
        assert_eq!(warning(&RetentionLoss::default()), None);
        let loss = RetentionLoss { points: 1, rewind_points: 9, vms: vec!["db".into()], ..RetentionLoss::default() };
        assert_eq!(warning(&loss).unwrap(), "This deletes 1 recovery point and 9 rewind points of db.");
        assert!(warning(&RetentionLoss { uncounted: vec!["web".into()], ..RetentionLoss::default() }).is_some());
    }
}
