//! Test fixture: the committed state of each of a VM's three sites.

use landfall_proto::Refusal;
use landfall_proto::extension::{Cascade, CascadeState, ExtensionStep, FailoverReport, OutageMark};
use landfall_proto::id::{Fqdn, Position, UnixMillis};
use landfall_proto::level::{Level, Since};
use landfall_proto::model::{
    Boot, Command, FailbackStep, FailoverId, FailoverStep, Found, Frequency, Goal, HistoryStep, HomeContent, HomeStep,
    Loss, PointName, Progress, Rival, Round, RunStep, RunVm, SiteChange, SiteRun, StayStep,
};

use crate::state::State;
use crate::state::fixture::{Bench, R1, cap, entry, founding, name, peer, site_run, vm};
use crate::state::vms::operation::reversal_tests::{POINT, VM, id, step, vm_id};
use crate::state::vms::values::Extension;

/// The site whose replicas [`Bench::acknowledged`] places.
pub(crate) const HOME: char = 'p';
pub(crate) const NEAR: char = 'n';
pub(crate) const FAR: char = 'f';
/// A paired site outside the cascade.
pub(crate) const OTHER: char = 'x';

/// The content of Home's disks after a round of a failback.
pub(crate) const WRITTEN: HomeContent = HomeContent::Written(Round { point: POINT, taken_at: UnixMillis(5) });

/// Returns a site without VMs. It is paired with the other three, and has them all in one trust group.
pub(crate) fn site(letter: char) -> Bench {
    let (cluster, ca) = (name(&format!("Cluster-{letter}")), vec![letter as u8; 300]);
    let mut site = Bench::founded_as(Found { cluster, cap: cap(letter), ca, ..founding() });
    site.ok(Command::Raise(Level(9)));
    site.set(&[("replication_enabled", "true")]);
    for other in [HOME, NEAR, FAR, OTHER].into_iter().filter(|other| *other != letter) {
        let mut peer = peer(other, 5);
        peer.list.level = Since(Level(9));
        site.ok(Command::Pair { peer: Box::new(peer), ticket: None });
        site.ok(Command::Authorize(entry(cap(other).as_str(), "T")));
    }
    site
}

/// Returns Home, which sends the VM to Near and has no third site.
pub(crate) fn unextended_home() -> Bench {
    let mut home = site(HOME);
    home.ok(Command::Enable {
        vm: Box::new(vm(VM)),
        to: cap(NEAR),
        frequency: Frequency::HalfMinute,
        recovery_points: 0,
        starts_at: None,
        limit: None,
        excluded: Vec::new(),
        formats: Default::default(),
    });
    home.ok(home.claims(VM, R1, Default::default(), false));
    home
}

/// Returns Home with an active cascade.
pub(crate) fn home() -> Bench {
    let mut home = unextended_home();
    home.accept(ExtensionStep::Extend(cap(FAR)));
    home.accept(home.activation());
    home
}

/// Returns Near or Far with a recovery point and an active cascade.
pub(crate) fn replica_site(letter: char) -> Bench {
    let mut site = site(letter);
    site.acknowledged(VM, R1, &[]);
    site.accept(follow(CascadeState::Active));
    site
}

pub(crate) fn cascade(state: CascadeState) -> Cascade {
    Cascade { home: cap(HOME), near: cap(NEAR), far: cap(FAR), state }
}

pub(crate) fn follow(state: CascadeState) -> ExtensionStep {
    ExtensionStep::Follow(cascade(state))
}

pub(crate) fn outage(failover: u128) -> OutageMark {
    OutageMark { failover: id(failover), is_home_suspect: false }
}

/// Returns Near's request to set or clear the mark, after it has `ended` some failovers.
pub(crate) fn mark(failover: Option<u128>, ended: &[u128]) -> ExtensionStep {
    ExtensionStep::Mark { site: cap(NEAR), mark: failover.map(outage), ended: ended.iter().copied().map(id).collect() }
}

pub(crate) fn report(failover: u128) -> FailoverReport {
    FailoverReport { id: id(failover), parent: None, point: POINT }
}

/// Returns Home's choice of the `failover` at the site `winner`.
pub(crate) fn keep(winner: char, failover: u128) -> ExtensionStep {
    ExtensionStep::Overrule(Some((cap(winner), report(failover))))
}

/// Returns the command with which Home records the `failover` that the site `from` reports.
pub(crate) fn bar(from: char, failover: u128) -> Command {
    bar_for(from, report(failover))
}

pub(crate) fn bar_for(from: char, FailoverReport { id, parent, point }: FailoverReport) -> Command {
    let rival = Rival { id, parent, from: cap(from), point, since: UnixMillis(0), keep: None, yielded: false };
    step(FailoverStep::Branch(Box::new(rival)))
}

pub(crate) fn order(number: u64) -> Position {
    Position::new(0, number)
}

pub(crate) fn change(change: SiteChange) -> Command {
    Command::Site(Box::new(change))
}

pub(crate) fn history(step: HistoryStep) -> Command {
    change(SiteChange::History(vm_id(), step))
}

pub(crate) fn failback_step(step: FailbackStep) -> Command {
    history(HistoryStep::Failback(step))
}

/// Returns the token of the site run with this number.
pub(crate) fn token(run: u64) -> FailoverId {
    id(1000 + u128::from(run))
}

impl Bench {
    /// Commits `step`. Also checks that a dry run agrees, and that a snapshot has the resulting rows.
    pub(crate) fn attempt(&mut self, step: ExtensionStep) -> Result<(), Refusal> {
        let predicted = self.state.check_extension_step(vm_id(), &step, UnixMillis(self.at));
        let result = self.run(change(step.change(vm_id()))).map(drop);
        assert_eq!(predicted, result, "a dry run answers as the commit does");
        let restored = State::from_archive(&self.state.archive().unwrap()).unwrap();
        assert_eq!(restored.vm(vm_id()).extension(), self.state.vm(vm_id()).extension());
        assert_eq!(restored.vms.replaced, self.state.vms.replaced);
        result
    }

    #[track_caller]
    pub(crate) fn accept(&mut self, step: ExtensionStep) {
        self.attempt(step).unwrap();
    }

    /// Returns the code with which `step` is refused.
    #[track_caller]
    pub(crate) fn reject(&mut self, step: ExtensionStep) -> String {
        self.attempt(step).unwrap_err().code
    }

    pub(crate) fn row(&self) -> &Extension {
        self.state.vm(vm_id()).extension().unwrap()
    }

    pub(crate) fn cascade_state(&self) -> CascadeState {
        self.row().cascade.state
    }

    pub(crate) fn destination(&self) -> Fqdn {
        self.state.vm(vm_id()).primary().unwrap().to.clone()
    }

    pub(crate) fn is_barred(&self) -> bool {
        self.state.vm(vm_id()).is_locked()
    }

    /// Returns the step that Home commits after a point of its present replication.
    pub(crate) fn activation(&self) -> ExtensionStep {
        ExtensionStep::Activate(self.state.vm(vm_id()).primary().unwrap().created_at)
    }

    /// Returns the sites that Home is about to tell that their replica has ended.
    pub(crate) fn notified_sites(&self) -> Vec<char> {
        [NEAR, FAR, OTHER]
            .into_iter()
            .filter(|site| self.state.vms.disable_notices.contains(&(vm_id(), cap(*site))))
            .collect()
    }

    pub(crate) fn held_points(&self) -> Vec<u64> {
        self.state.vm(vm_id()).replaced_holds(UnixMillis(self.at)).into_iter().map(|(point, _)| point).collect()
    }

    pub(crate) fn unplanned_step(&self, failover: u128) -> FailoverStep {
        let epoch = self.state.vm(vm_id()).replica().map(|replica| replica.epoch).unwrap_or_default();
        let (loss, if_died) = (Loss::default(), Default::default());
        FailoverStep::Unplanned { epoch, id: id(failover), point: POINT, loss, if_died }
    }

    pub(crate) fn fail_over(&mut self, failover: u128) {
        self.ok(step(self.unplanned_step(failover)));
    }

    /// Lists [`POINT`] again under `number`, for the points of `failover` or else Home's.
    pub(crate) fn fork(&mut self, failover: Option<u128>, number: u64) {
        let fork = StayStep::Fork { epoch: self.replica(VM).epoch, run: failover.map(id), from: POINT, number };
        self.ok(history(HistoryStep::Stay(fork)));
    }

    /// Begins a site run of the VM with the site `with`, and returns its number.
    pub(crate) fn begin(&mut self, goal: Goal, with: char, arrives: bool) -> u64 {
        let number = self.state.runs.len() as u64 + 1;
        let progress = Progress { point: Some(POINT), ..Progress::default() };
        let row = RunVm { vm: vm_id(), name: vm(VM).name, boot: Boot::default(), progress };
        let run = SiteRun { peer: cap(with), arrives, ..site_run(goal, token(number), row) };
        self.ok(change(SiteChange::Begin(Box::new(run))));
        number
    }

    /// Advances the VM from the first step of `run`.
    pub(crate) fn advance(&mut self, run: u64, to: RunStep) {
        let progress = Box::new(Progress { step: to, ..Progress::default() });
        self.ok(change(SiteChange::Advance { run, vm: vm_id(), from: RunStep::Waiting, progress, step: None }));
    }

    /// At Home: begins a failback from Near, which leaves `content` on the disks. Returns the number of its run.
    pub(crate) fn receive_round(&mut self, content: HomeContent) -> u64 {
        let run = self.begin(Goal::Failback, NEAR, true);
        self.advance(run, RunStep::Writing);
        self.ok(failback_step(FailbackStep::Home(R1, HomeStep::Holds(content))));
        run
    }

    /// At Near or Far: fails the VM back, with the last point `last`.
    pub(crate) fn fail_back(&mut self, last: u64) {
        let run = self.begin(Goal::Failback, HOME, false);
        self.advance(run, RunStep::Stopped);
        let point = PointName { sequence: last, ..POINT };
        self.ok(failback_step(FailbackStep::Offer { token: token(run), point, is_last: true }));
        self.ok(change(SiteChange::Release(run)));
    }
}
