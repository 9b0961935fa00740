//! Decides which node of the primary site sends a VM: the node that has the VM, once the previous sender has released
//! the role. A node that claims the role while another has it is recorded as a rival.

use std::time::Duration;

use landfall_proto::id::MemberId;
use landfall_proto::model::Primary;
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::Time;

/// How long a VM may be seen on two nodes before that is a conflict: both notice a moved folder within a second or two.
pub const CONFLICT_GRACE: Duration = Duration::from_secs(5);

/// The VM as this node's VM service sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VmPresence {
    /// When the VM appeared on this node.
    pub since: Time,
    /// Whether the VM is running.
    pub running: bool,
    /// Whether this is a definition, which a migration or dead host can leave behind, rather than the VM's directory.
    pub is_definition: bool,
}

/// The change to the sender role that this node should commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Claim the sender role.
    Acquire {
        /// Whether the current sender is considered dead.
        down: bool,
    },
    /// Give up the sender role, or withdraw a rival claim.
    Release,
}

/// Returns the next step for `me`. `sender_down` is the leader's verdict on the current sender.
///
/// `local` must be `None` only if the VM service confirms that the VM is absent. An unreachable service proves nothing,
/// so do not call this function in that case.
pub fn next_step(
    primary: &Primary,
    me: MemberId,
    local: Option<VmPresence>,
    sender_down: bool,
    now: Time,
) -> Option<Step> {
    let is_rival = primary.rivals.contains(&me);
    let Some(local) = local else {
        return (primary.sender == Some(me) || is_rival).then_some(Step::Release);
    };
    if local.is_definition && !local.running {
        return next_with_definition(primary, me);
    }
    match primary.sender {
        Some(sender) if sender == me => None,
        None => Some(Step::Acquire { down: false }),
        // A stopped VM changes sender only by release, because a seemingly dead sender may still be running it.
        Some(_) if sender_down && local.running => Some(Step::Acquire { down: true }),
        Some(_) if sender_down || is_rival => None,
        Some(_) => (now.since(local.since) >= CONFLICT_GRACE).then_some(Step::Acquire { down: false }),
    }
}

/// Returns the next step for a node on which the VM is defined but not running. Such a node yields to a rival that runs
/// the VM, so the sender is always the node that ran it last.
fn next_with_definition(primary: &Primary, me: MemberId) -> Option<Step> {
    let is_rival = primary.rivals.contains(&me);
    match primary.sender {
        Some(sender) if sender == me => {
            (!primary.rivals.is_empty() && !planted::is(Bug::SenderStaysWithDefinition)).then_some(Step::Release)
        }
        Some(_) => is_rival.then_some(Step::Release),
        None => (is_rival || primary.rivals.is_empty()).then_some(Step::Acquire { down: false }),
    }
}

/// Returns the next step if `me` cannot reach the sender but the leader has not declared the sender down. If that lasts
/// longer than `down_after`, the sender is alive and the VM is on two nodes.
pub fn next_step_if_overruled(
    primary: &Primary,
    me: MemberId,
    local: Option<VmPresence>,
    down_after: Duration,
    now: Time,
) -> Option<Step> {
    let is_conflict = local.is_some_and(|local| now.since(local.since) >= down_after + CONFLICT_GRACE);
    if is_conflict { next_step(primary, me, local, false, now) } else { None }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use landfall_proto::id::{SenderEpoch, UnixMillis, VmId};
    use landfall_proto::model::{Frequency, VmSpec};
    use proptest::prelude::*;

    use super::*;

    fn id(number: u64) -> MemberId {
        MemberId::from_number(number)
    }

    fn primary(sender: Option<u64>, rivals: &[u64]) -> Primary {
        Primary {
            vm: VmSpec {
                id: VmId(uuid::Uuid::from_u128(7)),
                name: "vm".parse().unwrap(),
                disks: vec![],
                adapters: vec![],
                launch: Default::default(),
            },
            to: "r.contoso.com".parse().unwrap(),
            frequency: Frequency::HalfMinute,
            recovery_points: 0,
            sender: sender.map(id),
            sender_epoch: SenderEpoch::from_number(3),
            rivals: rivals.iter().map(|n| id(*n)).collect::<BTreeSet<_>>(),
            stopped: None,
            created_at: UnixMillis(0),
            paused: None,
            resync: None,
            starts_at: None,
            limit: None,
            excluded: Vec::new(),
            formats: Default::default(),
        }
    }

    fn here(running: bool) -> Option<VmPresence> {
        Some(VmPresence { since: Time::default(), running, is_definition: false })
    }

    fn at(ms: u64) -> Time {
        Time(Duration::from_millis(ms))
    }

    #[test]
    fn migration_target_takes_over_replication_only_after_the_source_host_gives_it_up() {
        assert_eq!(next_step(&primary(Some(1), &[]), id(1), None, false, at(0)), Some(Step::Release));
        assert_eq!(next_step(&primary(Some(1), &[]), id(2), here(true), false, at(1_000)), None);
        assert_eq!(
            next_step(&primary(None, &[]), id(2), here(true), false, at(1_000)),
            Some(Step::Acquire { down: false })
        );
    }

    #[test]
    fn host_running_the_vm_takes_over_replication_from_host_that_only_defines_it() {
        let definition = |running| Some(VmPresence { since: Time::default(), running, is_definition: true });
        let step = |primary: Primary, me, running| next_step(&primary, id(me), definition(running), false, at(60_000));
        assert_eq!(step(primary(Some(1), &[]), 2, false), None, "it is no rival");
        assert_eq!(step(primary(Some(1), &[]), 2, true), Some(Step::Acquire { down: false }));
        assert_eq!(step(primary(Some(1), &[2]), 1, false), Some(Step::Release));
        assert_eq!(step(primary(Some(1), &[2]), 1, true), None, "it runs twice");
        assert_eq!(step(primary(None, &[2]), 1, false), None);
        assert_eq!(step(primary(None, &[2]), 2, false), Some(Step::Acquire { down: false }), "it has run there last");
    }

    #[test]
    fn only_a_host_running_the_vm_takes_over_replication_from_a_dead_host() {
        let dead = primary(Some(1), &[]);
        assert_eq!(next_step(&dead, id(2), here(true), true, at(0)), Some(Step::Acquire { down: true }));
        assert_eq!(next_step(&dead, id(2), here(false), true, at(60_000)), None);
    }

    #[test]
    fn vm_present_on_two_live_hosts_is_a_conflict_until_it_disappears_from_one() {
        assert_eq!(
            next_step(&primary(Some(1), &[]), id(2), here(true), false, at(5_000)),
            Some(Step::Acquire { down: false })
        );
        assert_eq!(next_step(&primary(Some(1), &[2]), id(2), here(true), false, at(60_000)), None);
        assert_eq!(next_step(&primary(Some(1), &[2]), id(2), None, false, at(60_000)), Some(Step::Release));
        assert_eq!(next_step(&primary(Some(1), &[2]), id(1), None, false, at(60_000)), Some(Step::Release));
    }

    #[test]
    fn host_that_cannot_reach_the_replicating_host_waits_for_the_leader_before_taking_over() {
        let down_after = Duration::from_secs(5);
        let at = |ms| next_step_if_overruled(&primary(Some(1), &[]), id(2), here(true), down_after, at(ms));
        assert_eq!((at(9_999), at(10_000)), (None, Some(Step::Acquire { down: false })));
        assert_eq!(
            next_step_if_overruled(&primary(Some(1), &[2]), id(2), here(true), down_after, Time::default()),
            None
        );
    }

    proptest! {
        #[test]
        fn replication_takeover_requires_a_local_vm_and_a_running_one_if_the_previous_host_is_dead(
            sender in prop::option::of(1u64..4),
            rivals in prop::collection::btree_set(1u64..4, 0..3),
            seen in prop::option::of((0u64..20_000, any::<bool>())),
            down in any::<bool>(),
        ) {
            let rivals: Vec<u64> = rivals.into_iter().filter(|rival| Some(*rival) != sender).collect();
            let here = seen.map(|(since, running)| VmPresence { since: at(since), running, is_definition: false });
            let step = next_step(&primary(sender, &rivals), id(2), here, down, at(20_000));
            match step {
                Some(Step::Release) => prop_assert!(here.is_none() && (sender == Some(2) || rivals.contains(&2))),
                Some(Step::Acquire { down: over_a_dead_one }) => {
                    prop_assert!(sender != Some(2) && here.is_some());
                    let runs = here.is_some_and(|here| here.running);
                    prop_assert_eq!(over_a_dead_one, sender.is_some() && down);
                    prop_assert!(!over_a_dead_one || runs);
                }
                None => prop_assert!(sender.is_some() || here.is_none()),
            }
        }
    }
}
