//! Decides whether the hosts' write maps of a volume form an unbroken chain from a mark to now.
//!
//! A host that has recorded nothing looks like one on which the VM never ran, so each hand-over needs a proof:
//!
//! - In a **live migration**, the new host opens its segment for an incoming VM before the old one closes its own. The VM
//!   therefore had no time to run anywhere else.
//! - At a **cold start**, the same host has found the volume as it had left it, and no other host has run the VM in between.
//!   That only makes other writes unlikely, so the chain has a *gap*, and the whole volume must still be compared.

use std::time::Duration;

use landfall_proto::message::write_map::{Moment, Segment, SegmentId};
use landfall_proto::seam::Time;

/// Two hosts' clocks are assumed to differ in speed by at most one part in this many.
const DRIFT_DIVISOR: u32 = 10_000;

/// One host's segments, and the times between which it listed them.
#[derive(Clone, Debug)]
pub struct Listing {
    /// When the question was sent.
    pub asked_at: Time,
    /// When the answer arrived.
    pub answered_at: Time,
    /// The segments.
    pub segments: Vec<Segment>,
}

/// The segments that together have every write of the VM since a mark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// The position of each segment's host in the listings, and its name. The first is the segment of the mark.
    pub links: Vec<(usize, SegmentId)>,
    /// Whether the VM was off for a while.
    pub has_gap: bool,
}

/// Why there is no chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// A host has not answered, or has not closed its segment yet.
    Unsettled,
    /// The text completes the sentence "the write map cannot be used, because".
    Broken(&'static str),
}

/// A segment with its host.
#[derive(Clone, Copy)]
struct Link<'a> {
    host: usize,
    listing: &'a Listing,
    segment: &'a Segment,
}

impl Link<'_> {
    /// Returns the earliest and latest time of `moment` on the asking host's clock, in nanoseconds.
    fn bounds(self, moment: Moment) -> Option<(i128, i128)> {
        let (age, nanos) = (moment.age?, |duration: Duration| duration.as_nanos().cast_signed());
        let drift = nanos(age / DRIFT_DIVISOR);
        Some((
            nanos(self.listing.asked_at.0) - nanos(age) - drift,
            nanos(self.listing.answered_at.0) - nanos(age) + drift,
        ))
    }

    /// Returns true if `own` has certainly happened before the moment `theirs` of `other`.
    fn precedes(self, own: Moment, other: Self, theirs: Moment) -> bool {
        self.bounds(own).zip(other.bounds(theirs)).is_some_and(|((_, latest), (earliest, _))| latest < earliest)
    }
}

/// Returns the chain from the segment `from` to the segment `to`, which is closed if the VM `is_off`. `listings` has an
/// entry for each host that can run VMs, which is `None` if the host has not answered.
pub fn chain(listings: &[Option<Listing>], from: SegmentId, to: SegmentId, is_off: bool) -> Result<Chain, Doubt> {
    let answered = listings.iter().enumerate().filter_map(|(host, listing)| Some((host, listing.as_ref()?)));
    let all: Vec<Link<'_>> = answered
        .flat_map(|(host, listing)| listing.segments.iter().map(move |segment| Link { host, listing, segment }))
        .collect();
    let has_all = listings.iter().all(Option::is_some);
    let missing = |why| if has_all { Doubt::Broken(why) } else { Doubt::Unsettled };
    if from == to && !is_off {
        return Err(Doubt::Broken("the dirty bitmap was lost although no start of the VM was recorded"));
    }
    let mut current = *all.iter().find(|link| link.segment.id == from).ok_or(missing("no host has it any longer"))?;
    let mut chain = Chain { links: vec![(current.host, from)], has_gap: false };
    while current.segment.id != to || is_off {
        let closed = end_of(current)?;
        let is_new = |link: &&Link<'_>| chain.links.iter().all(|(_, id)| *id != link.segment.id);
        let began_meanwhile = |other: &&Link<'_>| {
            other.host != current.host
                && other.precedes(other.segment.opened, current, closed)
                && !other.precedes(other.segment.opened, current, current.segment.opened)
        };
        // A migration that has failed ends first. Its segment is read too, in case the VM did run there.
        let (mut migrations, failed): (Vec<Link<'_>>, Vec<Link<'_>>) =
            (all.iter().filter(is_new).filter(began_meanwhile))
                .partition(|other| other.segment.closed.is_none_or(|end| current.precedes(closed, **other, end)));
        let next = match migrations.pop() {
            Some(_) if !migrations.is_empty() => {
                return Err(Doubt::Broken("the VM was started on several hosts at once"));
            }
            Some(next) => Some(next),
            None => {
                let follows = |link: &&Link<'_>| link.segment.follows == Some(current.segment.id);
                let next = all.iter().filter(is_new).find(follows).copied();
                if !has_all || (next.is_none() && current.segment.id != to) {
                    return Err(missing(
                        "the VM has started on another host, or its volume was written while it was off",
                    ));
                }
                if all.iter().any(|other| {
                    other.host != current.host && may_have_run_between(other.segment, current.segment, next)
                }) {
                    return Err(Doubt::Broken("the VM has run on another host meanwhile"));
                }
                chain.has_gap = true;
                next
            }
        };
        for link in failed.into_iter().chain(next) {
            // An overlap alone proves nothing: a host closes its segment late if libvirt was down when the VM died.
            if link.host != current.host && !link.segment.is_incoming {
                return Err(Doubt::Broken("the VM has started on another host"));
            }
            if !link.segment.is_recorded {
                return Err(Doubt::Broken("a host has run the VM without recording its writes"));
            }
            chain.links.push((link.host, link.segment.id));
        }
        let Some(next) = next else { break };
        current = next;
    }
    Ok(chain)
}

/// Returns when a segment was closed.
fn end_of(link: Link<'_>) -> Result<Moment, Doubt> {
    link.segment.closed.ok_or(match link.segment.opened.age {
        Some(_) => Doubt::Unsettled,
        None => Doubt::Broken("a host went down while the VM was running"),
    })
}

/// Returns true if the run `other` may fall after the end of `before`, and before `after` or now. Hosts may have rebooted, so
/// only wall clocks can tell.
fn may_have_run_between(other: &Segment, before: &Segment, after: Option<Link<'_>>) -> bool {
    let is_earlier = match other.closed.zip(before.closed) {
        Some((end, start_of_gap)) => end.wall <= start_of_gap.wall,
        None => other.opened.wall <= before.opened.wall,
    };
    !is_earlier && after.is_none_or(|after| other.opened.wall < after.segment.opened.wall)
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::UnixMillis;

    use super::*;

    /// The hosts are asked at this second.
    const NOW: u64 = 1000;

    fn moment(second: u64) -> Moment {
        Moment { wall: UnixMillis(second * 1000), age: Some(Duration::from_secs(NOW - second)) }
    }

    fn run(id: u64, opened: u64, closed: impl Into<Option<u64>>) -> Segment {
        Segment {
            id: SegmentId(id),
            is_recorded: true,
            is_incoming: true,
            follows: None,
            opened: moment(opened),
            closed: closed.into().map(moment),
        }
    }

    fn after(previous: u64, mut segment: Segment) -> Segment {
        (segment.follows, segment.is_incoming) = (Some(SegmentId(previous)), false);
        segment
    }

    fn before_reboot(mut segment: Segment) -> Segment {
        let forget = |moment: Moment| Moment { age: None, ..moment };
        (segment.opened, segment.closed) = (forget(segment.opened), segment.closed.map(forget));
        segment
    }

    fn listing(segments: &[Segment]) -> Option<Listing> {
        let at = Time(Duration::from_secs(NOW));
        Some(Listing { asked_at: at, answered_at: at.after(Duration::from_millis(5)), segments: segments.to_vec() })
    }

    /// Returns the segments from 1 to `to`, and whether there is a gap.
    fn follow(hosts: &[Option<Listing>], to: u64, is_off: bool) -> Result<(Vec<u64>, bool), Doubt> {
        let chain = chain(hosts, SegmentId(1), SegmentId(to), is_off)?;
        Ok((chain.links.iter().map(|(_, id)| id.0).collect(), chain.has_gap))
    }

    fn is_broken(hosts: &[Option<Listing>], to: u64) -> bool {
        matches!(follow(hosts, to, false), Err(Doubt::Broken(_)))
    }

    #[test]
    fn overlapping_segments_prove_live_migrations() {
        let there_and_back = [listing(&[run(1, 10, 100), run(3, 200, None)]), listing(&[run(2, 95, 205)]), None];
        assert_eq!(follow(&there_and_back, 3, false), Ok((vec![1, 2, 3], false)));
        let after_a_failure =
            [listing(&[run(1, 10, 100)]), listing(&[run(9, 1, 12), run(2, 50, 51), run(3, 95, None)])];
        assert_eq!(follow(&after_a_failure, 3, false), Ok((vec![1, 2, 3], false)));
    }

    #[test]
    fn migration_through_a_host_without_a_map_breaks_the_chain() {
        assert!(is_broken(&[listing(&[run(1, 10, 100)]), listing(&[run(2, 101, None)])], 2));
        let unrecorded = Segment { is_recorded: false, ..run(2, 95, 205) };
        assert!(is_broken(&[listing(&[run(1, 10, 100), run(3, 200, None)]), listing(&[unrecorded])], 3));
    }

    #[test]
    fn cold_start_on_another_host_is_no_migration_although_the_segments_overlap() {
        assert!(is_broken(&[listing(&[run(1, 10, 100)]), listing(&[after(9, run(2, 95, None))])], 2));
    }

    #[test]
    fn overlap_must_exceed_the_time_that_the_answers_took() {
        let slow = listing(&[run(2, 95, None)])
            .map(|fast| Listing { answered_at: fast.asked_at.after(Duration::from_secs(5)), ..fast });
        assert!(is_broken(&[listing(&[run(1, 10, 100)]), slow], 2));
    }

    #[test]
    fn old_host_gets_time_to_close_its_segment_unless_it_has_crashed() {
        let new_host = listing(&[run(2, 95, None)]);
        assert_eq!(follow(&[listing(&[run(1, 10, None)]), new_host.clone()], 2, false), Err(Doubt::Unsettled));
        assert_eq!(follow(&[None, new_host.clone()], 2, false), Err(Doubt::Unsettled));
        assert!(is_broken(&[listing(&[before_reboot(run(1, 10, None))]), new_host], 2));
    }

    #[test]
    fn cold_start_on_the_same_host_leaves_a_gap() {
        let rebooted = listing(&[before_reboot(run(1, 10, 100)), after(1, run(2, 300, None))]);
        assert_eq!(follow(&[rebooted.clone(), listing(&[run(9, 1, 12)])], 2, false), Ok((vec![1, 2], true)));
        assert_eq!(follow(&[listing(&[run(1, 10, 100)])], 1, true), Ok((vec![1], true)));
        let then_migrated = [listing(&[run(1, 10, 100), after(1, run(2, 300, 400))]), listing(&[run(3, 395, None)])];
        assert_eq!(follow(&then_migrated, 3, false), Ok((vec![1, 2, 3], true)));

        assert_eq!(follow(&[rebooted.clone(), None], 2, false), Err(Doubt::Unsettled));
        for other in [run(9, 150, 160), before_reboot(run(9, 95, None))] {
            assert!(is_broken(&[rebooted.clone(), listing(&[other])], 2), "another host has run the VM");
        }
        assert!(is_broken(&[listing(&[run(1, 10, 100), run(2, 300, None)])], 2), "the volume has changed");
        assert!(is_broken(&[listing(&[run(1, 10, None)])], 1), "the hook has missed a restart");
        assert!(
            follow(&[listing(&[run(1, 10, 100)]), listing(&[run(2, 95, None)])], 1, true).is_err(),
            "it runs elsewhere"
        );
    }
}
