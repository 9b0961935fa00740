//! What `status` advises when a replica site is lost, or returns, while another site has newer data.

use super::third_site::{FAR, HOME, NEAR, extended};
use super::{A_WHILE, DB, run_scenario};
use crate::sites::History;
use crate::sites::world::cap;

impl History {
    /// Returns the row "to do" of `status` at `site`.
    async fn to_do_at(&self, site: usize) -> String {
        let status = self.world.call(self.world.agents_of(site)[0], "status").await.stdout;
        status.lines().find(|line| line.starts_with("to do")).unwrap_or_else(|| panic!("{status}")).to_owned()
    }

    async fn expect_to_do(&self, sites: &[usize], words: &str) {
        for site in sites {
            let to_do = self.to_do_at(*site).await;
            assert!(to_do.contains(words), "{} advises: {to_do}", cap(*site));
        }
    }
}

/// With seed 0 Home never hears of the failover, and with seed 1 it is back before Near is lost.
#[test]
fn home_and_far_advise_a_failover_at_far_when_near_is_lost_during_an_outage() {
    run_scenario(2, |seed| {
        extended(seed, async move |history| {
            history.lose_and_fail_over(HOME, NEAR).await;
            history.expect_current_at(FAR).await;
            if seed % 2 == 1 {
                history.bring_back(HOME).await;
            }
            history.lose(NEAR).await;
            history.bring_back(HOME).await;
            history.pass(A_WHILE).await;
            let failover = format!("site failover {}", cap(HOME));
            history.expect_to_do(&[HOME, FAR], &format!("`landfall {failover}` at {}", cap(FAR))).await;
            let plan = history.expect(FAR, &format!("{failover} --dry-run"), 0).await;
            assert!(!plan.contains("would lose nothing"), "{plan}");
            history.expect(FAR, &format!("{failover} --yes"), 0).await;
            assert_eq!(history.runs_at(DB, FAR), 1);
        })
    });
}

#[test]
fn mark_that_has_missed_the_failback_is_not_taken_for_newer_data() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            history.expect(HOME, &format!("site failover {} --yes", cap(HOME)), 0).await;
            history.expect_current_at(FAR).await;
            history.lose(FAR).await;
            history.expect(NEAR, "site failback --yes", 0).await;
            history.lose(NEAR).await;
            history.bring_back(FAR).await;
            history.pass(A_WHILE).await;
            for site in [HOME, FAR] {
                let findings = history.world.read(history.world.agents_of(site)[0], "doctor").await.to_string();
                assert!(findings.contains("that is over") && !findings.contains("site failover"), "{findings}");
            }
            let protect = format!("site protect --to {} --move --yes", cap(FAR));
            let refusal = history.expect(HOME, &protect, 3).await;
            assert!(refusal.contains(&format!("site resolve --keep {}", cap(HOME))), "{refusal}");
            history.resolve_at(FAR, HOME).await;
            history.expect(HOME, &protect, 0).await;
            history.expect_current_at(FAR).await;
        })
    });
}

#[test]
fn failover_with_which_near_returns_after_a_failback_from_far_is_not_taken_for_production() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            history.lose_and_fail_over(HOME, NEAR).await;
            history.expect_current_at(FAR).await;
            history.lose_and_fail_over(NEAR, FAR).await;
            history.bring_back(HOME).await;
            history.resolve_at(HOME, FAR).await;
            history.expect(FAR, "site failback --yes", 0).await;
            history.expect_current_at(FAR).await;
            history.bring_back(NEAR).await;
            history.expect_to_do(&[HOME], "has already chosen another version").await;

            history.lose(HOME).await;
            history.pass(A_WHILE).await;
            let (choice, failover) =
                (format!("site resolve --keep {}", cap(HOME)), format!("site failover {}", cap(HOME)));
            history.expect_to_do(&[NEAR, FAR], &choice).await;
            let refusal = history.expect(FAR, &format!("{failover} --yes"), 3).await;
            assert!(refusal.contains(&format!("{choice}` at {}", cap(NEAR))), "{refusal}");
            history.resolve_at(NEAR, HOME).await;
            history.pass(A_WHILE).await;
            history.expect_to_do(&[FAR], &failover).await;
            let said = history.expect(FAR, &format!("{failover} --yes"), 0).await;
            assert_eq!((history.runs_at(DB, NEAR), history.runs_at(DB, FAR)), (0, 1), "{said}");
        })
    });
}

#[test]
fn advice_for_a_near_that_is_lost_after_a_failback_from_far_points_the_rule_to_far() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            history.lose(NEAR).await;
            history.lose_and_fail_over(HOME, FAR).await;
            history.bring_back(HOME).await;
            history.resolve_at(HOME, FAR).await;
            history.expect(FAR, "site failback --yes", 0).await;
            history.pass(A_WHILE).await;
            let to_do = history.to_do_at(HOME).await;
            let command = to_do.rsplit("`landfall ").next().unwrap().split('`').next().unwrap();
            history.expect(HOME, &format!("{command} --yes"), 0).await;
            assert_eq!(history.world.state(HOME).unwrap().peers.protection.as_ref().unwrap().to.to_string(), cap(FAR));
            history.expect_current_at(FAR).await;
            let findings = history.world.read(0, "doctor").await.to_string();
            assert!(!findings.contains("replica_site_stale"), "{findings}");
        })
    });
}
