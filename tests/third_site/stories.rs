//! Fixed stories. A search would also pass if the rules refused too much or held every point.

use crate::properties::checked_step;
use crate::rules::Rules;
use crate::world::Channel::{FirstHop, Mark, OverFrom, ReportFrom, RowTo, SecondHop};
use crate::world::Site::{self, Far, Home, Near};
use crate::world::Step::{self, Deliver, End, FailBack, FailOver, HandBack, Keep, Protect, Start, Stop, Write, Yield};
use crate::world::{NONE, World};

struct Story {
    world: World,
    /// The number of points that Far has held.
    holds: usize,
}

impl Story {
    fn new() -> Self {
        Self { world: World::steady(), holds: 0 }
    }

    /// Takes `steps`, after which exactly the sites `running` must claim the VM.
    #[track_caller]
    fn take(&mut self, steps: &[Step], running: &[Site]) {
        for &step in steps {
            let mut unchecked = self.world;
            assert!(unchecked.take(step, Rules::ALL).is_some(), "{step:?} is refused");
            self.holds += usize::from(unchecked.held != NONE);
            self.world = checked_step(&self.world, step, Rules::ALL).unwrap().unwrap();
        }
        let claims: Vec<Site> = [Home, Near, Far].into_iter().filter(|site| self.world.claim(*site) != NONE).collect();
        assert_eq!(claims, running);
    }

    fn refuses(&self, step: Step) -> bool {
        checked_step(&self.world, step, Rules::ALL).is_none()
    }

    fn is_current(&self, site: Site) -> bool {
        self.world.replica(site).newest == self.world.sites.home.disk
    }
}

#[test]
fn failover_at_near_and_failback_need_no_choice_and_no_hold() {
    let mut story = Story::new();
    story.take(&[Write(Home), Deliver(FirstHop), Stop, FailOver(Near), Deliver(Mark), Deliver(SecondHop)], &[Near]);
    story.take(&[Write(Near), Deliver(ReportFrom(Near)), FailBack(Near), HandBack(Near)], &[Home]);
    story.take(&[Deliver(FirstHop), Deliver(Mark), Deliver(SecondHop)], &[Home]);
    assert!(story.is_current(Near) && story.is_current(Far));
    assert_eq!(story.holds, 0);
}

#[test]
fn vm_returns_from_far_after_home_and_near_fail_in_turn() {
    let mut story = Story::new();
    story.take(&[Stop, FailOver(Near), Deliver(Mark), Deliver(SecondHop)], &[Near]);
    story.take(&[FailOver(Far), Write(Near), Write(Far), Deliver(ReportFrom(Near))], &[Near, Far]);
    assert!(story.refuses(Start) && story.refuses(FailBack(Far)));
    story.take(&[Keep(Far), End(Near)], &[Far]);
    assert!(story.refuses(Start));
    let kept = story.world.replica(Far).newest;
    story.take(&[FailBack(Far), HandBack(Far), Deliver(FirstHop)], &[Home]);
    assert!(story.is_current(Far) && !story.is_current(Near));
    story.take(&[Write(Home), Protect(Near), Deliver(FirstHop), Deliver(RowTo(Far)), Deliver(SecondHop)], &[Home]);
    assert!(story.is_current(Near) && story.is_current(Far));
    assert_eq!(story.world.sites.home.disk & kept, kept);
    // Near cannot know that its new point descends from Far's.
    assert_eq!(story.holds, 1);
}

#[test]
fn home_stays_barred_by_a_choice_that_was_made_while_it_was_down() {
    let mut story = Story::new();
    story.take(&[Stop, FailOver(Near), FailOver(Far), Yield(Near), Deliver(ReportFrom(Near))], &[Far]);
    assert!(story.refuses(Deliver(OverFrom(Near))) && story.refuses(Start));
    story.take(&[Keep(Far), End(Near), FailBack(Far), HandBack(Far)], &[Home]);
}
