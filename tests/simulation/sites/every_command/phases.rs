//! The phases in which each command is run, and how the database gets into them.

use std::time::Duration;

use landfall_proto::model::{DepartureState, FailoverState};
use landfall_store::state::Phase;
use tokio::time::sleep;

use super::DB;
use crate::sites::History;
use crate::sites::commands::date;
use crate::sites::world::{INTERVAL, cap};

pub struct Situation {
    /// The name used in [`super::rows::Row::works`].
    pub name: &'static str,
    /// The site at which the commands are run.
    pub site: usize,
    /// The steps that create the situation: `SITE: COMMAND`, or an event of [`History::apply_step`].
    steps: &'static [&'static str],
}

const LOSS: &str = "home is lost";
const FAILOVER: &str = "1: site failover Home --yes";
const MOVE: &str = "0: failover planned db --yes --wait";
const COMPLETE: &str = "1: failover complete db";

#[rustfmt::skip]
pub const SITUATIONS: &[Situation] = &[
    Situation { name: "failed_over", site: 1, steps: &[LOSS, FAILOVER] },
    Situation { name: "sending", site: 0, steps: &[] },
    Situation { name: "receiving", site: 1, steps: &[] },
    Situation { name: "completed", site: 1, steps: &[LOSS, FAILOVER, COMPLETE] },
    Situation { name: "moved", site: 1, steps: &[MOVE] },
    Situation { name: "departed", site: 0, steps: &[MOVE] },
    Situation { name: "leaving", site: 0, steps: &["guests hang", "0: failover planned db --yes"] },
    Situation { name: "branched", site: 0, steps: &[LOSS, FAILOVER, "home is back"] },
    Situation { name: "returning", site: 0, steps: &[MOVE, "1: failover reverse db"] },
    Situation { name: "detached", site: 1, steps: &[LOSS, FAILOVER, COMPLETE, "1: vm disable db --wait", "home is back"] },
    Situation { name: "unprotected", site: 0, steps: &["0: vm disable db --wait"] },
    Situation { name: "right_unknown", site: 1, steps: &[LOSS, FAILOVER, "its host is lost", "1: cluster recover --yes"] },
    Situation { name: "awaited", site: 1, steps: &["0: vm disable db --wait", "the replica is removed", "0: vm enable db --to Away --start SOON"] },
];

impl History {
    /// The name of the database's situation at `site`. A new phase does not compile without one.
    pub(super) fn situation(&self, site: usize) -> Option<&'static str> {
        let state = self.world.state(site)?;
        let record = state.vm(self.id(DB));
        Some(match record.phase() {
            Phase::FailedOver { branch: false, .. } => "moved",
            Phase::FailedOver { state: FailoverState::Running, .. } => "failed_over",
            Phase::FailedOver { .. } => "completed",
            Phase::Sending => "sending",
            Phase::Receiving if record.replica()?.acknowledged => "receiving",
            Phase::Receiving => "awaited",
            Phase::Leaving(DepartureState::Departed(_)) => "departed",
            Phase::Leaving(_) => "leaving",
            Phase::Branched { .. } => "branched",
            Phase::Returning => "returning",
            Phase::Detached => "detached",
            Phase::Unprotected => "unprotected",
            Phase::RightUnknown => "right_unknown",
        })
    }

    pub(super) async fn enter(&mut self, situation: &Situation) {
        // Without a rewind journal, points are retained only if the VM's options say so.
        self.run_until_success(1, "settings set rewind=off keep_days=0").await;
        self.run_until_success(0, "vm disable web").await;
        self.run_until_success(0, &format!("vm seed export db {}", self.folder("CARRIED").display())).await;
        for step in situation.steps {
            self.pass(INTERVAL).await;
            self.apply_step(step).await;
        }
        if situation.name == "returning" {
            // That phase lasts only for a moment.
            let until = self.now() + INTERVAL;
            while self.situation(0) == Some("departed") && self.now() < until {
                sleep(Duration::from_millis(1)).await;
            }
        } else {
            self.pass(2 * INTERVAL).await;
        }
        assert_eq!(self.situation(situation.site), Some(situation.name), "at {}", cap(situation.site));
    }

    async fn apply_step(&mut self, step: &str) {
        match step {
            LOSS => self.lose(0).await,
            "home is back" => _ = self.repair(1, true).await,
            "guests hang" => self.hypervisors().hosts[0].holds_shutdowns = true,

            "its host is lost" => {
                let host = self.hypervisors().running(self.id(DB))[0];
                self.lose_host(host).await;
            }
            "the replica is removed" => {
                for host in self.world.hosts_of(1) {
                    self.run_until_success(host, "storage remove db --yes").await;
                }
            }
            _ => {
                let (site, line) = step.split_once(": ").unwrap();
                let line = &line.replace("SOON", &date(self.now() + 3 * INTERVAL).to_string());
                let answer = self.run_command(self.world.agents_of(site.parse().unwrap())[0], line, false).await;
                assert_eq!(answer.code, Some(0), "{answer:?}");
            }
        }
    }
}
