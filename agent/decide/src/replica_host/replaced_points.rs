//! Decides whether a change set replaces a replica's newest point with content that may not descend from it (R26).

use landfall_proto::id::{DiskTarget, Root};
use landfall_proto::message::data::{ChangeSet, Descent};
use landfall_proto::model::DiskSpec;
use landfall_proto::planted::{self, Bug};
use landfall_vm::launching::is_disk_of_guest;

/// Returns `Some` if the newest point, which has the disks `newest`, must be held before `set` is applied. The value
/// lists the disks that lose almost all their data. `is_empty` tells whether a disk has only zeroes.
pub fn emptied_disks(
    newest: &[(DiskSpec, Root)],
    set: &ChangeSet,
    is_empty: impl Fn(&DiskSpec, Root) -> bool,
) -> Option<Vec<DiskTarget>> {
    if planted::is(Bug::UntrackedChangeNotHeld) {
        return None;
    }
    let (mut is_replaced, mut emptied) = (false, Vec::new());
    for (old, old_root) in newest.iter().filter(|(disk, _)| is_disk_of_guest(disk.target.as_str())) {
        let Some((new, new_root)) = set.disks.iter().find(|(disk, _)| disk.target == old.target) else {
            is_replaced = true;
            continue;
        };
        let is_smaller = new.bytes < old.bytes;
        is_replaced |= is_smaller || (new_root != old_root && set.descent.0 != Descent::Tracked);
        let is_reported = matches!(&set.descent.0, Descent::Emptied(disks) if disks.contains(&old.target));
        if (is_reported && new_root != old_root) || (is_smaller && !is_empty(old, *old_root)) {
            emptied.push(old.target.clone());
        }
    }
    // A batch leaves the newest point in place, but a loss is reported without waiting for the rest.
    (!emptied.is_empty() || (is_replaced && !set.tip.is_part())).then_some(emptied)
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::UnixMillis;
    use landfall_proto::level::Since;
    use landfall_proto::message::control::Consistency;
    use landfall_proto::message::data::Tip;
    use landfall_proto::message::part;

    use super::*;

    /// Each disk has a name, a size, and a number that stands for its content. Content 0 is empty.
    fn disks(disks: &[(&str, u64, u8)]) -> Vec<(DiskSpec, Root)> {
        let disk = |(target, bytes, content): &(&str, u64, u8)| {
            (DiskSpec { target: target.parse().unwrap(), bytes: *bytes }, Root([*content; 32]))
        };
        disks.iter().map(disk).collect()
    }

    fn decide(sequence: u64, descent: Descent, new: &[(&str, u64, u8)]) -> Option<Vec<String>> {
        let set = ChangeSet {
            base: None,
            tip: Tip { sequence, root: Root([9; 32]) },
            disks: disks(new),
            taken_at: UnixMillis(0),
            consistency: Consistency::Crash,
            stays: false,
            resume_at: 0,
            descent: Since(descent),
            comparison: Default::default(),
        };
        let emptied = emptied_disks(&disks(&[("vda", 8, 1), ("vdb", 8, 0)]), &set, |_, root| root == Root([0; 32]))?;
        Some(emptied.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn newest_point_is_held_unless_tracking_explains_every_change() {
        let changed = [("vda", 8, 2), ("vdb", 9, 3), ("vdc", 8, 4)];
        assert_eq!(decide(2, Descent::Tracked, &changed), None);
        assert_eq!(decide(2, Descent::Unknown, &changed), Some(vec![]));
        assert_eq!(decide(2, Descent::Unknown, &[("vda", 8, 1), ("vdb", 8, 0), ("vdc", 8, 4)]), None);
        assert_eq!(decide(2, Descent::Tracked, &[("vdb", 8, 0)]), Some(vec![]), "a disk was removed");
    }

    #[test]
    fn emptied_and_smaller_disks_are_reported_with_the_first_batch() {
        let (batch, changed) = (part::next_number(2, None), [("vda", 8, 2), ("vdb", 8, 0)]);
        let lost = Some(vec!["vda".to_owned()]);
        assert_eq!(decide(batch, Descent::Unknown, &changed), None);
        assert_eq!(decide(batch, Descent::Emptied(vec!["vda".parse().unwrap()]), &changed), lost);
        let same = [("vda", 8, 1), ("vdb", 8, 0)];
        assert_eq!(decide(batch, Descent::Emptied(vec!["vda".parse().unwrap()]), &same), None, "it is only sent again");
        assert_eq!(decide(batch, Descent::Tracked, &[("vda", 4, 2), ("vdb", 4, 3)]), lost);
    }
}
