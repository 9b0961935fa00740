//! The commands of a history, and the failures that are injected while one runs.

use std::thread::sleep;
use std::time::Duration;

use landfall_kit::process::Answer;

use super::{History, PATIENCE};
use crate::machine::uuid;
use crate::stage::ago;

/// A command's random weight, the VM phases in which it applies at the site that runs it, its arguments, and its
/// options. Uppercase words are placeholders. `abroad` matches a VM that is away from its home site, at either site.
type Verb = (usize, &'static str, &'static str, &'static [&'static str]);

#[rustfmt::skip]
const VERBS: [Verb; 24] = [
    (8, "receiving", "site failover THERE --yes", &["--before TIME", "--force", "--overcommit", "--except VM", "--skip-verify", "--no-wait"]),
    (5, "sending", "site failover HERE --yes", &["--overcommit", "--except VM", "--no-wait"]),
    (9, "abroad", "site failback --yes", &["VM", "--with VM", "--start +6s", "--overcommit", "--no-wait"]),
    (2, "receiving", "site drill", &["--keep", "--before 3s", "--except VM", "--skip-verify", "--no-wait"]),
    (4, "failed_over", "site cancel --yes", &["--wait"]),
    (1, "unprotected", "site protect --yes --recovery-points 6", &["--except VM", "WAIT"]),
    (2, "receiving", "failover test VM WAIT", &["--point POINT", "--skip-verify"]),
    (1, "receiving", "failover test VM --stop WAIT", &[]),
    (3, "sending", "failover planned VM --yes WAIT", &[]),
    (4, "receiving", "failover unplanned VM --yes WAIT", &["--point POINT", "--force", "--verify-first"]),
    (2, "failed_over", "failover complete VM", &[]),
    (3, "failed_over leaving", "failover cancel VM --yes WAIT", &[]),
    (3, "failed_over", "failover reverse VM WAIT", &[]),
    (2, "failed_over branched", "failover resolve VM --keep here --yes WAIT", &[]),
    (2, "failed_over branched", "failover resolve VM --keep there --yes WAIT", &[]),
    (3, "sending receiving", "failover discard VM --branch BRANCH --yes", &[]),
    (3, "unprotected", "vm enable VM --to THERE --recovery-points 6 WAIT", &["--exclude vdb"]),
    (1, "sending receiving failed_over", "vm disable VM", &[]),
    (1, "sending receiving", "vm pause VM", &[]),
    (1, "sending", "vm resync VM", &[]),
    (1, "sending receiving", "vm set VM --order 1", &[]),
    (1, "receiving", "vm move VM --to NODE WAIT", &[]),
    (1, "sending failed_over", "vm stop VM", &[]),
    (6, "sending failed_over unprotected", "vm start VM", &[]),
];

/// A failure that is injected on a host while a command runs. Each is repaired before the next step.
#[derive(Clone, Copy, Debug)]
pub(super) enum Accident {
    Agent,
    VmService,
    Site,
    FullStorage,
}

/// Returns the command for a pending action.
fn advised(action: &str) -> Option<&'static str> {
    let beginning = match action {
        "keep_here" => "failover resolve VM --keep here".to_owned(),
        "complete" | "reverse" | "unplanned" => format!("failover {action}"),
        _ => return None,
    };
    VERBS.iter().map(|verb| verb.2).find(|words| words.starts_with(&beginning))
}

impl History<'_> {
    /// Runs a random command. Returns false if it is not applicable now. One in eight runs regardless of the VM's
    /// phase.
    pub(super) fn command(&mut self) -> bool {
        let (_, phases, words, options) =
            *self.random.one_of(VERBS.iter().flat_map(|verb| vec![verb; verb.0])).unwrap();
        let (is_blind, is_advised) = (self.random.one_in(8), self.random.one_in(8));
        let vms = self.vms.iter().enumerate().filter(|(_, vm)| !vm.is_deleted);
        let places = vms.flat_map(|(number, vm)| [0, 1].map(|side| (number, vm, side)));
        let fitting = places.filter(|(_, _, side)| self.up()[*side]).filter_map(|(number, vm, side)| {
            let fits = |phase| phase == self.phases.of(side, &vm.name) || phase == "abroad" && vm.keeper != vm.home;
            match is_advised {
                true => Some((number, side, advised(self.phases.due(side, &vm.name)?)?)),
                false => (is_blind || phases.split(' ').any(fits)).then_some((number, side, words)),
            }
        });
        let Some((vm, side, words)) = self.random.one_of(fitting) else { return false };
        let options = options.iter().filter(|_| !is_advised && self.random.one_in(4)).copied();
        let words = [words].into_iter().chain(options).flat_map(|words| words.split(' '));
        let Some(words) = words.map(|word| self.filled(word, vm, side)).collect::<Option<Vec<_>>>() else {
            return false;
        };
        let (line, known) = (words.join(" "), &self.vms[vm]);
        if line.starts_with("vm start") && (known.is_template || known.running[side].is_some()) {
            return false;
        }
        let there = self.world.clusters[1 - side].cap();
        let is_unplanned =
            line.starts_with(&format!("site failover {there}")) || line.starts_with("failover unplanned");
        if is_unplanned && self.up()[1 - side] && !self.random.one_in(4) {
            self.lose(1 - side);
        } else if (line.starts_with("site failback") || line.starts_with("failover re"))
            && !self.random.one_in(8)
            && self.revive(1 - side)
        {
            self.check();
            self.write();
        }
        let accidents = [Accident::Agent, Accident::Agent, Accident::VmService, Accident::Site, Accident::FullStorage];
        let hosts = self.world.hosts().filter(|host| self.up()[self.world.side_of(*host)]);
        let accident = self.random.one_of(accidents).zip(self.random.one_of(hosts)).filter(|_| self.random.one_in(4));
        self.type_at(side, &line, accident);
        if line.contains("--no-wait") {
            sleep(Duration::from_millis(self.random.below(3000) as u64));
            self.check();
            self.write();
            if self.random.one_in(2) {
                self.type_at(side, "site cancel --yes", None);
            }
        }
        true
    }

    /// A site abandons the home site of the VMs that it has taken over, whether or not that site is lost.
    pub(super) fn adopt(&mut self) {
        let abroad = self.vms.iter().filter(|vm| !vm.is_deleted && vm.keeper != vm.home);
        if let Some(side) = self.random.one_of(abroad.map(|vm| vm.keeper).filter(|side| self.up()[*side])) {
            self.type_at(side, "site adopt --yes", None);
            self.wait_until_idle();
        }
    }

    /// Frees disk space. The ledger permits no loss here: a write that is on no disk belongs to a branch, which must
    /// remain.
    pub(super) fn remove_points(&mut self) {
        let places = (0..self.vms.len()).flat_map(|vm| [(vm, 0), (vm, 1)]).filter(|(_, side)| self.up()[*side]);
        let points = places.filter_map(|(vm, side)| Some((vm, side, self.filled("POINT", vm, side)?)));
        let Some((vm, side, point)) = self.random.one_of(points) else { return };
        let which = if self.random.one_in(2) { format!("--point {point}") } else { "--older-than 1s".to_owned() };
        self.type_at(side, &format!("point remove {} {which} --yes", self.vms[vm].name), None);
    }

    /// Fills in a placeholder. Returns `None` if no value is available for it.
    fn filled(&self, word: &str, vm: usize, side: usize) -> Option<String> {
        let (name, cluster) = (&self.vms[vm].name, &self.world.clusters[side]);
        let ask = |noun: &str, verb: &str| cluster.first().try_cli([noun, verb, &uuid(name)]).ok();
        Some(match word {
            "VM" => name.clone(),
            "HERE" => cluster.cap().to_owned(),
            "THERE" => self.world.clusters[1 - side].cap().to_owned(),
            "NODE" => self.random.one_of(cluster.nodes()).filter(|_| cluster.nodes().len() > 1)?.name().to_owned(),
            "POINT" => {
                let listed = self.random.one_of(ask("point", "list")?.as_array()?)?["point"].to_string();
                self.rewind_point(name, side).unwrap_or(listed)
            }
            "BRANCH" => self.random.one_of(ask("failover", "status")?["branches"].as_array()?)?.as_str()?.to_owned(),
            "TIME" => ago(Duration::from_secs(3)),
            "WAIT" => format!("--timeout {}s", PATIENCE.as_secs()),
            word => word.to_owned(),
        })
    }

    /// Runs a command on a host of `side`. It may be refused or fail; only the ledger judges the result.
    pub(super) fn type_at(&mut self, side: usize, line: &str, accident: Option<(Accident, usize)>) {
        self.type_within(2 * PATIENCE, side, line, accident);
    }

    pub(super) fn type_within(
        &mut self,
        limit: Duration,
        side: usize,
        line: &str,
        accident: Option<(Accident, usize)>,
    ) -> Answer {
        let node = self.random.one_of(self.world.clusters[side].nodes()).unwrap();
        let typed = self.permit(side, line);
        self.record(&format!("{}$ landfall {line}", node.name()));
        let answer = std::thread::scope(|scope| {
            let answer = scope.spawn(|| node.call_within(limit, line.split(' ')));
            if let Some((accident, host)) = accident {
                self.strike(accident, host);
            }
            answer.join().unwrap()
        });
        let said = answer.stderr.lines().filter(|_| answer.code != Some(0)).collect::<Vec<_>>().join(" ");
        self.record(&format!("  exit {:?} {said}", answer.code));
        assert!(!answer.stderr.contains("Usage:"), "{answer}");
        // Refused, or not found.
        if matches!(answer.code, Some(3 | 4)) {
            self.revoke(&typed);
        } else {
            self.accept(&typed);
        }
        answer
    }

    pub(super) fn strike(&mut self, accident: Accident, host: usize) {
        sleep(Duration::from_millis(self.random.below(3000) as u64));
        let (node, side) = (self.world.node(host), self.world.side_of(host));
        self.record(&format!("  {accident:?} at {}", node.name()));
        match accident {
            Accident::Agent => node.restart_agent(),
            Accident::VmService => _ = node.kill_with_argument("vm-service"),
            Accident::Site => _ = self.lose(side) && self.revive(side),
            Accident::FullStorage => {
                self.world.fill(host, true);
                sleep(Duration::from_secs(4));
                self.world.fill(host, false);
            }
        }
        self.repaired_at = self.now();
    }
}
