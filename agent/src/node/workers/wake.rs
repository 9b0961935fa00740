//! Schedules that determine when a worker runs its next step.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use landfall_store::State;
use tokio::time::{Instant, Interval, sleep};

use crate::node::Node;
use crate::node::workers::changes::Changes;

/// After a step, a worker that is woken by changes rests for this many times as long as the step has computed.
///
/// A step looks at every VM. In a site failover, commits arrive faster than steps finish, and without a rest the steps
/// would take the processors from the work that they start.
const REST_FACTOR: u32 = 9;
/// Shorter rests are skipped, so that a small site reacts without delay.
const REST_MIN: Duration = Duration::from_millis(10);

/// A worker's schedule. By default, the first step runs immediately.
#[derive(Clone, Copy)]
pub struct Wake {
    trigger: Trigger,
    interval: Duration,
    role: Role,
    condition: fn(&State) -> bool,
    skips_first: bool,
}

#[derive(Clone, Copy)]
enum Trigger {
    Tick,
    Pause,
    Commit,
    Change,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Member,
    Owner,
    Tenure,
}

impl Wake {
    fn new(trigger: Trigger, interval: Duration) -> Self {
        Self { trigger, interval, role: Role::Member, condition: |_| true, skips_first: false }
    }

    /// Wakes the worker once per `interval`.
    pub fn every(interval: Duration) -> Self {
        Self::new(Trigger::Tick, interval)
    }

    /// Wakes the worker `pause` after its previous step finished.
    pub fn after(pause: Duration) -> Self {
        Self::new(Trigger::Pause, pause)
    }

    /// Wakes the worker on each commit, and once per `interval`.
    pub fn on_commit(interval: Duration) -> Self {
        Self::new(Trigger::Commit, interval)
    }

    /// Wakes the worker on each commit, on each change to the VM service's VM list, and once per `interval`.
    pub fn on_change(interval: Duration) -> Self {
        Self::new(Trigger::Change, interval)
    }

    /// Runs the worker only while this node is the leader.
    pub fn while_owner(self) -> Self {
        Self { role: Role::Owner, ..self }
    }

    /// Runs the worker only while this node is the leader, and resets the worker's state for each new period as leader.
    pub fn per_tenure(self) -> Self {
        Self { role: Role::Tenure, ..self }
    }

    /// Runs the worker only while the committed state satisfies `condition`.
    pub fn only_if(self, condition: fn(&State) -> bool) -> Self {
        Self { condition, ..self }
    }

    /// Skips the immediate first step.
    pub fn skip_first(self) -> Self {
        Self { skips_first: true, ..self }
    }

    /// Returns how long to rest after a step that has computed for `busy`. Never longer than the interval.
    fn rest_after(&self, busy: Duration) -> Option<Duration> {
        let follows_changes = matches!(self.trigger, Trigger::Commit | Trigger::Change);
        Some((busy * REST_FACTOR).min(self.interval)).filter(|rest| follows_changes && *rest >= REST_MIN)
    }
}

enum Timer {
    Ticks(Interval),
    Pauses { is_first: bool },
    Changes(Changes),
}

/// Executes a [`Wake`] schedule for one worker.
pub(super) struct Scheduler {
    node: Node,
    name: &'static str,
    wake: Wake,
    timer: Timer,
    /// How long to wait before the next step, even if it is due.
    rest: Option<Duration>,
}

/// Signals that a worker's next step is due.
pub(super) struct Wakeup {
    /// True if the worker's state dates from an earlier period as leader and must be reset.
    pub resets_state: bool,
}

impl Scheduler {
    pub fn new(node: &Node, name: &'static str, wake: Wake) -> Self {
        let timer = match wake.trigger {
            Trigger::Tick => Timer::Ticks(node.interval(wake.interval)),
            Trigger::Pause => Timer::Pauses { is_first: true },
            Trigger::Commit => Timer::Changes(Changes::subscribe(node, wake.interval).without_reports()),
            Trigger::Change => Timer::Changes(Changes::subscribe(node, wake.interval)),
        };
        Self { node: node.clone(), name, wake, timer, rest: None }
    }

    /// Waits until the next step is due. Returns `None` once consensus has shut down.
    pub async fn next(&mut self) -> Option<Wakeup> {
        if let Some(rest) = self.rest.take() {
            sleep(rest).await;
        }
        if std::mem::take(&mut self.wake.skips_first) {
            self.tick().await?;
        }
        self.tick().await?;
        let Self { node, name, wake, .. } = self;
        let Wake { role, condition, .. } = *wake;
        let mut resets_state = false;
        loop {
            let lacks_role = role != Role::Member && node.owner.active_term().is_none();
            if !lacks_role && condition(&node.state()) {
                return Some(Wakeup { resets_state });
            }
            // Clear any recorded failure, since an idle worker is not failing.
            node.supervisor.record_step(name, None);
            node.consensus.watch_state().wait_for(|state| condition(state)).await.ok()?;
            if lacks_role {
                resets_state = role == Role::Tenure;
                node.wait_until_leader().await;
            }
        }
    }

    /// Runs a step. If it is costly, the next one is delayed.
    pub async fn run<T>(&mut self, step: impl Future<Output = T>) -> T {
        let mut step = pin!(step);
        // Count only the time within `poll`. Waiting for I/O costs other tasks nothing.
        let mut busy = Duration::ZERO;
        let timed_step = poll_fn(|context| {
            let started = Instant::now();
            let poll = step.as_mut().poll(context);
            busy += started.elapsed();
            poll
        });
        let outcome = timed_step.await;
        self.rest = self.wake.rest_after(busy);
        outcome
    }

    async fn tick(&mut self) -> Option<()> {
        match &mut self.timer {
            Timer::Ticks(ticks) => _ = ticks.tick().await,
            Timer::Pauses { is_first } if *is_first => *is_first = false,
            Timer::Pauses { .. } => sleep(self.wake.interval).await,
            Timer::Changes(changes) => drop(changes.next().await?),
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_worker_pauses_only_after_slow_iterations_triggered_by_a_state_change() {
        let ms = Duration::from_millis;
        assert_eq!(Wake::on_commit(ms(500)).rest_after(ms(1)), None);
        assert_eq!(Wake::on_commit(ms(500)).rest_after(ms(20)), Some(ms(180)));
        assert_eq!(Wake::on_change(ms(500)).rest_after(ms(2000)), Some(ms(500)));
        assert_eq!(Wake::every(ms(500)).rest_after(ms(20)), None);
    }
}
