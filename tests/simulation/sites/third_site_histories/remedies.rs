//! The end of a history with a third site: all faults are repaired, and an operator brings the VMs back to normal.
//!
//! The table of remedies in `tests/third_site/rules.rs` says which command is due and which versions may win. The
//! operator enters that command as `status` prints it, and follows the remedy of any refusal. Where the table has no
//! row, or its command has not helped, only the printed advice is left.

use landfall_proto::model::HomeContent;
use landfall_store::State;
use landfall_store::state::Phase;

use super::oracles::REPORT_LIMIT;
use super::{CATCH_UP, FAR, HOME, NEAR};
use crate::sites::History;
use crate::sites::advice::Advice;
use crate::sites::stories::A_WHILE;
use crate::sites::world::{INTERVAL, MINUTE, cap};

/// The most commands that both VMs may need. Advice that goes in a circle exceeds it.
const COMMANDS_MAX: usize = 20;

/// The kinds of remedies, the most urgent first, because a command for a whole site needs all its VMs to be ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Choose,
    FailOver,
    FailBack,
    /// Undoes what an operator has asked for, such as `--extend-to off`, so no site need advise it.
    Unprompted,
    Move,
    ClearMark,
}

impl Kind {
    /// Returns the words that some site must print.
    fn advised_as(self) -> Option<&'static str> {
        match self {
            Self::Choose | Self::ClearMark => Some("site resolve"),
            Self::FailOver => Some("site failover"),
            Self::FailBack => Some("site failback"),
            Self::Move => Some("--move"),
            Self::Unprompted => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Remedy {
    kind: Kind,
    vm: usize,
    site: usize,
    line: String,
}

impl History {
    /// Repairs all faults, and follows the advice until each VM runs only at Home and both hops are current.
    pub(super) async fn return_to_both_hops(&mut self) {
        self.record("all faults end");
        self.world.nodes.iter().for_each(|node| node.clock.set_wall_offset(0));
        self.reconnect_all_sites().await;
        // The oracle of a split brain needs its time.
        let runs_once = |history: &Self| history.vms.iter().all(|id| history.hypervisors().running(*id).len() < 2);
        self.wait_until(REPORT_LIMIT + INTERVAL, runs_once).await;
        let (mut tried, mut followed, mut unadvised) = (Vec::<Remedy>::new(), Vec::new(), Vec::new());
        for _ in 0..COMMANDS_MAX {
            self.wait_until(20 * MINUTE, Self::is_idle).await;
            self.pass(A_WHILE).await;
            let due = self.vms().filter_map(|vm| self.due_remedy(vm)).min();
            if due.is_none() && self.has_both_hops().await {
                assert!(unadvised.is_empty(), "no site has advised {unadvised:#?}");
                return self.check_no_write_lost();
            }
            match due.filter(|remedy| tried.iter().filter(|earlier| *earlier == remedy).count() < 2) {
                Some(remedy) => {
                    if !self.apply_remedy(&remedy).await {
                        self.record(&format!("no site has advised {remedy:?}"));
                        unadvised.push(remedy.clone());
                    }
                    tried.push(remedy);
                }
                None => {
                    tried.clear();
                    self.follow_new_advice(&mut followed).await;
                }
            }
        }
        panic!("the advice does not end with one version at Home and both hops current");
    }

    /// Repairs all faults, and waits until the hosts have noticed.
    pub(super) async fn reconnect_all_sites(&mut self) {
        self.repair(1, true).await;
        let is_whole = |history: &Self| (0..history.world.nodes.len()).all(|host| history.world.is_in_touch(host));
        assert!(self.wait_until(CATCH_UP, is_whole).await, "a site has no leader, although all its hosts are up");
    }

    /// Whether the VMs run only at Home, which sends them to Near, and their next writes reach both replica sites.
    pub(super) async fn has_both_hops(&mut self) -> bool {
        let is_normal = |vm: usize| {
            let is_in = |site, phase| self.phases(vm, site).contains(&phase);
            [HOME, NEAR, FAR].map(|site| self.runs_at(vm, site)) == [1, 0, 0]
                && self.peer(vm, HOME) == Some(NEAR)
                && is_in(HOME, "sending")
                && is_in(NEAR, "receiving")
                && is_in(FAR, "receiving")
                && self.world.state(HOME).is_some_and(|home| !home.vm(self.id(vm)).is_locked())
        };
        self.vms().all(is_normal)
            && self.catches_up(HOME, NEAR, CATCH_UP).await
            && self.catches_up(HOME, FAR, CATCH_UP).await
    }

    fn due_remedy(&self, vm: usize) -> Option<Remedy> {
        let states = [self.world.state(HOME)?, self.world.state(NEAR)?, self.world.state(FAR)?];
        let id = self.id(vm);
        let claims: Vec<usize> =
            [NEAR, FAR].into_iter().filter(|site| states[*site].vm(id).committed_claim().is_some()).collect();
        // After `cluster recover`, the sites settle the right to run as two sites do.
        if states.iter().any(|state| state.vm(id).is_right_unknown()) {
            return None;
        }
        let (kind, site, line) = match states[HOME].vm(id).primary() {
            None => self.remedy_without_primary(vm, &claims)?,
            Some(_) if claims.is_empty() => self.remedy_without_failover(vm, &states[HOME], &states[FAR])?,
            Some(_) => {
                let runs_at_home = self.runs_at(vm, HOME) > 0;
                let is_undisputed = states[HOME].vm(id).other_bars().is_empty() && !runs_at_home;
                if is_undisputed && claims == [self.peer(vm, HOME)?] {
                    (Kind::FailBack, claims[0], "site failback VM --yes".to_owned())
                } else {
                    let winner = self.random.one_of(claims.into_iter().chain(runs_at_home.then_some(HOME)))?;
                    (Kind::Choose, HOME, format!("site resolve --keep {} VM --yes", cap(winner)))
                }
            }
        };
        Some(Remedy { kind, vm, site, line })
    }

    fn remedy_without_failover(&self, vm: usize, home: &State, far: &State) -> Option<(Kind, usize, String)> {
        let (id, destination) = (self.id(vm), self.peer(vm, HOME)?);
        let keep_home = format!("site resolve --keep {} VM --yes", cap(HOME));
        let is_overwritten = home.vm(id).inbound().is_some_and(|inbound| inbound.content != HomeContent::Old);
        let (is_off, has_chain) = (self.runs_at(vm, HOME) == 0, home.vm(id).live_cascade().is_some());
        Some(if is_overwritten && is_off {
            (Kind::FailOver, destination, format!("site failover {} --yes", cap(HOME)))
        } else if home.vm(id).is_locked() {
            (Kind::Choose, HOME, keep_home)
        } else if is_off {
            (Kind::Unprompted, HOME, "vm start VM".to_owned())
        } else if destination != NEAR {
            let kind = if has_chain { Kind::Move } else { Kind::Unprompted };
            (kind, HOME, format!("site protect --to {} --move --extend-to {} --yes", cap(NEAR), cap(FAR)))
        } else if !has_chain {
            (Kind::Unprompted, HOME, format!("vm set VM --extend-to {}", cap(FAR)))
        } else if far.vm(id).extension().is_some_and(|row| row.mark.is_some()) {
            (Kind::ClearMark, FAR, keep_home)
        } else {
            return None;
        })
    }

    /// The remedy after a reversal or `vm disable`, when Home cannot choose.
    fn remedy_without_primary(&self, vm: usize, claims: &[usize]) -> Option<(Kind, usize, String)> {
        let is_at_home = match self.world.state(HOME)?.vm(self.id(vm)).phase() {
            Phase::FailedOver { .. } => return None,
            Phase::Unprotected | Phase::Detached => claims.is_empty() || self.runs_at(vm, HOME) > 0,
            _ => false,
        };
        let (site, line) = match *claims {
            [] if is_at_home => (HOME, format!("vm enable VM --to {} --recovery-points 6", cap(NEAR))),
            [site, ..] if is_at_home => (site, format!("site resolve --keep {} VM --yes", cap(HOME))),
            [site] => (site, "site failback VM --yes".to_owned()),
            [_, _] => {
                let loser = if self.phases(vm, FAR).contains(&"failed_over") { FAR } else { NEAR };
                (loser, format!("site resolve --keep {} VM --yes", cap(NEAR + FAR - loser)))
            }
            _ => return None,
        };
        Some((Kind::Unprompted, site, line))
    }

    /// Enters the command of `remedy`. Returns false if a site should have advised it, and none has.
    async fn apply_remedy(&mut self, Remedy { kind, vm, site, line }: &Remedy) -> bool {
        let mut printed = String::new();
        for site in self.world.sites() {
            printed += &self.world.read(self.world.agents_of(site)[0], "status").await.to_string();
        }
        // The printed form of a choice leaves the winner open.
        let words = kind.advised_as().filter(|words| *words != "site resolve");
        let is_it = |advice: &Advice| advice.site == *site && words.is_some_and(|words| advice.command.contains(words));
        let advised = self.advice_of_all_sites(*vm).await.into_iter().find(is_it);
        let advice = advised.unwrap_or_else(|| self.advice_in(&format!("`landfall {line}`"), *site, *vm).remove(0));
        self.check_no_write_lost();
        self.follow_from(advice).await;
        kind.advised_as().is_none_or(|words| printed.contains(words))
    }

    async fn advice_of_all_sites(&self, vm: usize) -> Vec<Advice> {
        let mut all = Vec::new();
        for site in self.world.sites() {
            all.extend(self.advice_of_status(site, vm).await);
        }
        all
    }

    /// Follows the printed advice that has been `followed` least often.
    async fn follow_new_advice(&mut self, followed: &mut Vec<(usize, String)>) {
        let mut all = Vec::new();
        for vm in self.vms() {
            all.extend(self.advice_of_all_sites(vm).await);
        }
        let count = |advice: &Advice| {
            followed.iter().filter(|(site, command)| *site == advice.site && *command == advice.command).count()
        };
        let Some(advice) = all.into_iter().min_by_key(count) else { return self.record("no site advises anything") };
        followed.push((advice.site, advice.command.clone()));
        self.follow_from(advice).await;
    }
}
