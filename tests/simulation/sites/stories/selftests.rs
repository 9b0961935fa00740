//! The agents' side of a self-test: its VM never delays a real operation, and nothing of it remains.
//!
//! The ledger does not know this VM, so its commands bypass `History::run_command`.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::model::Goal;
use landfall_proto::selftest::selftest_id;

use super::{A_WHILE, DB, ONE_HOST, UNSHARED, run_scenario};
use crate::sites::invariants::folders;
use crate::sites::world::{MINUTE, cap};
use crate::sites::{History, run_history};

const HOME: usize = 0;
const AWAY: usize = 1;

impl History {
    /// Runs a command at the home site's only host, and requires it to succeed.
    async fn run_at_home(&self, line: &str) {
        self.record(&format!("h1$ landfall {line}"));
        let answer = self.world.call(HOME, line).await;
        assert_eq!(answer.code, Some(0), "{line}: {answer:?}");
    }

    /// Defines and starts a self-test VM at home, and waits for its first recovery point.
    async fn enable_selftest(&mut self, number: u32) -> VmId {
        let vm = selftest_id(number);
        self.hypervisors().define_without_ledger(HOME, vm, &format!("selftest-{number}"));
        self.hypervisors().start(HOME, vm).unwrap();
        self.pass(Duration::from_secs(3)).await;
        self.run_at_home(&format!("vm enable {vm} --to {} --recovery-points 6 --wait", cap(AWAY))).await;
        vm
    }

    async fn move_selftest(&mut self, vm: VmId) {
        self.run_at_home(&format!("failover planned {vm} --yes --wait")).await;
        self.pass(A_WHILE).await;
        let running = self.hypervisors().running(vm);
        assert!(running.len() == 1 && running != [HOME], "the VM runs on {running:?}");
    }

    fn is_in_run(&self, site: usize, vm: VmId) -> bool {
        self.world.state(site).unwrap().runs.run_of(vm).is_some()
    }

    /// Returns what `site` still has of `vm`.
    fn remains_of(&self, site: usize, vm: VmId) -> Vec<String> {
        let mut remains = Vec::new();
        let is_recorded = self.world.state(site).unwrap().vm(vm).spec().is_some() || self.is_in_run(site, vm);
        remains.extend(is_recorded.then(|| format!("rows at {}", cap(site))));
        let hypervisors = self.hypervisors();
        for host in hypervisors.hosts.iter().filter(|host| host.site == site) {
            remains.extend(host.domains.contains_key(&vm).then(|| format!("a domain on {}", host.name)));
            remains.extend((host.bars(vm) || host.has_reserved(vm)).then(|| format!("a bar on {}", host.name)));
            let paths = [folders(&host.storage()), folders(&host.root.join("data"))].concat();
            let paths = paths.iter().map(|path| path.display().to_string());
            remains.extend(paths.filter(|path| path.contains(&vm.to_string())));
        }
        remains
    }

    /// Runs the self-test's final cleanup, and checks that nothing remains.
    async fn clean_selftest(&mut self, vm: VmId, phase: &str) {
        self.run_at_home(&format!("vm disable {vm}")).await;
        self.hypervisors().destroy(HOME, vm);
        // A reversal has undefined the domain already.
        _ = self.hypervisors().undefine(HOME, vm);
        self.pass(2 * A_WHILE).await;
        let remains = [HOME, AWAY].map(|site| self.remains_of(site, vm)).concat();
        assert!(remains.is_empty(), "disabled while {phase}: {remains:?}");
    }

    fn count_hook_results(&self, site: usize) -> usize {
        let state = self.world.state(site).unwrap();
        state.runs.keys().map(|run| state.runs.hook_results(*run).count()).sum()
    }
}

#[test]
fn selftest_failback_does_not_delay_real_failover() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            let vm = history.enable_selftest(1).await;
            history.move_selftest(vm).await;
            history.run_at_home(&format!("site failback {vm} --yes --no-wait")).await;
            history.lose(HOME).await;
            history.pass(A_WHILE).await;
            assert!(history.is_in_run(AWAY, vm), "the failback has ended by itself");
            let typed_at = history.now();
            let answer =
                history.run_command(AWAY, &format!("site failover {} --yes --no-wait", cap(HOME)), false).await;
            assert_eq!(answer.code, Some(0), "the self-test blocks the failover: {answer:?}");
            assert!(!history.is_in_run(AWAY, vm));
            while history.hypervisors().running(history.id(DB)) != [AWAY] {
                assert!(history.now() < typed_at + 2 * A_WHILE, "the database does not start");
                history.pass(Duration::from_secs(1)).await;
            }
            let state = history.world.state(AWAY).unwrap();
            let failover = state.runs.values().last().unwrap();
            assert!(failover.goal == Goal::Failover && failover.row(vm).is_none(), "{failover:?}");
        })
        .await
    });
}

#[test]
fn selftest_neither_ends_a_dr_drill_nor_replaces_it_as_the_last_reported_site_operation() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            let vm = history.enable_selftest(1).await;
            history.expect(AWAY, "site drill --keep --no-wait", 0).await;
            history.move_selftest(vm).await;
            let failback = format!("site failback {vm} --yes");
            let refused = history.world.call(HOME, &failback).await;
            assert!(refused.code == Some(3) && refused.stderr.contains("drill"), "{refused:?}");
            let state = history.world.state(AWAY).unwrap();
            let (number, drill) = state.runs.active().next().expect("the drill has ended");
            assert!(drill.goal == Goal::Drill && drill.row(vm).is_none(), "{drill:?}");
            assert!(state.vm(history.id(DB)).test().is_some() && !history.is_in_run(HOME, vm));

            history.expect(AWAY, "site cancel --yes", 0).await;
            history.pass(A_WHILE).await;
            history.run_at_home(&failback).await;
            assert_eq!(history.hypervisors().running(vm), [HOME]);
            assert_eq!(history.world.read(AWAY, "site status last").await["id"], number);
        })
        .await
    });
}

#[test]
fn failed_over_selftest_vm_is_removed_on_expiry_while_its_original_site_is_down() {
    const LIFETIME: Duration = Duration::from_secs(240);
    run_scenario(1, |seed| async move {
        let mut history = History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]);
        history.world.day = Some(12 * LIFETIME);
        run_history(history, async |history| {
            let begun_at = history.now();
            let vm = history.enable_selftest(1).await;
            history.move_selftest(vm).await;
            history.lose(HOME).await;
            history.pass(begun_at + LIFETIME - history.now()).await;
            assert_eq!(history.hypervisors().running(vm).len(), 1, "the VM expires early");
            history.pass(2 * A_WHILE).await;
            assert_eq!(history.remains_of(AWAY, vm), Vec::<String>::new());

            history.world.power_on(HOME).await;
            history.pass(2 * A_WHILE).await;
            assert!(history.world.state(HOME).unwrap().vm(vm).spec().is_none());
            assert_eq!(history.remains_of(AWAY, vm), Vec::<String>::new());
            let report = history.world.read(HOME, "doctor").await;
            assert!(report["advice"].to_string().contains("site selftest --clean"), "{report}");
            assert!(!report["findings"].to_string().contains("selftest"), "{report}");
            assert!(!report["findings"].to_string().contains(&vm.to_string()), "{report}");
        })
        .await
    });
}

#[test]
fn disabling_replication_of_the_selftest_vm_cleans_up_both_sites_in_every_failover_phase() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.expect(AWAY, "settings set keep_days=14 rewind=8h", 0).await;
            let vm = history.enable_selftest(1).await;
            history.run_at_home(&format!("point create {vm}")).await;
            history.clean_selftest(vm, "replicating").await;

            let vm = history.enable_selftest(2).await;
            let time = history.time_between_points().await;
            history.hypervisors().hosts[HOME].holds_shutdowns = true;
            history.run_at_home(&format!("vm restore {vm} --before {time} --yes --no-wait")).await;
            history.pass(A_WHILE / 3).await;
            assert!(history.is_in_run(HOME, vm));
            history.clean_selftest(vm, "restoring").await;
            history.hypervisors().hosts[HOME].holds_shutdowns = false;

            let vm = history.enable_selftest(3).await;
            history.move_selftest(vm).await;
            history.clean_selftest(vm, "failed over").await;

            let vm = history.enable_selftest(4).await;
            history.move_selftest(vm).await;
            history.hold_shutdowns(true);
            history.run_at_home(&format!("site failback {vm} --yes --no-wait")).await;
            history.pass(A_WHILE / 3).await;
            assert!(history.is_in_run(HOME, vm) && history.is_in_run(AWAY, vm));
            history.clean_selftest(vm, "failing back").await;
            history.hold_shutdowns(false);

            let vm = history.enable_selftest(5).await;
            history.move_selftest(vm).await;
            history.run_until_success(AWAY, &format!("failover reverse {vm} --wait")).await;
            history.clean_selftest(vm, "reversed").await;

            let vm = history.enable_selftest(6).await;
            history.move_selftest(vm).await;
            history.run_at_home(&format!("site failback {vm} --yes")).await;
            history.clean_selftest(vm, "home again").await;
        })
        .await
    });
}

#[test]
fn hook_scripts_and_automatic_vm_protection_ignore_the_selftest_vm() {
    run_scenario(1, |seed| async move {
        let mut history = History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]);
        let scripts = history.world.filesystems.root.join("steps.d");
        std::fs::create_dir(&scripts).unwrap();
        std::fs::write(scripts.join("dns"), "#!/bin/sh\n").unwrap();
        std::fs::set_permissions(scripts.join("dns"), std::fs::Permissions::from_mode(0o755)).unwrap();
        history.world.hook_scripts = Some(scripts);
        run_history(history, async |history| {
            let vm = history.enable_selftest(1).await;
            history.move_selftest(vm).await;
            let answer = history.world.call(HOME, &format!("site failback {vm} --yes")).await;
            assert_eq!(history.count_hook_results(HOME), 0, "a hook script runs for the self-test");
            assert_eq!(answer.code, Some(0), "{answer:?}");

            history.run_at_home(&format!("vm disable {vm}")).await;
            history.pass(13 * MINUTE).await;
            assert!(history.world.state(HOME).unwrap().vm(vm).spec().is_none(), "the rule protects the VM");

            // The simulated VM service fails every script, which is recorded like any other result.
            history.run_command(AWAY, "site drill", false).await;
            assert!(history.count_hook_results(AWAY) > 0, "the script does not run for a drill either");
        })
        .await
    });
}
