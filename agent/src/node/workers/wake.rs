//! Schedules that determine when a worker runs its next step.

use std::time::Duration;

use landfall_store::State;
use tokio::time::{Interval, sleep};

use crate::node::Node;
use crate::node::changes::Changes;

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
        Self { node: node.clone(), name, wake, timer }
    }

    /// Waits until the next step is due. Returns `None` once consensus has shut down.
    pub async fn next(&mut self) -> Option<Wakeup> {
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
