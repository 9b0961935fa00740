//! The alerts that each site hands to its notifier, with the default `notify_after`.

use std::time::Duration;

use futures_util::future::join_all;
use hyper::Method;
use landfall_api::client::{Client, Patience};
use landfall_api::shapes::notice::{Notice, NoticeDue, NoticePoll};

use super::third_site::{FAR, NEAR};
use super::{A_WHILE, ONE_HOST, run_scenario};
use crate::sites::world::cap;
use crate::sites::{History, run_history};

const HOME: usize = 0;
const AWAY: usize = 1;
const REAL_MINUTE: Duration = Duration::from_secs(60);
/// How often `landfall notify` polls with the default `notify_after`.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The alerts of each site.
type Inboxes = Vec<Vec<Notice>>;

/// Polls as `landfall notify` does with a hook that works. An agent that is still starting returns an error.
async fn poll(client: Client) -> Option<Notice> {
    let request = NoticePoll { hook: true, delivered: true, ..NoticePoll::default() };
    let answer = client.send(Method::POST, "/v1/notices", Some(&request), Patience::Quick).await.ok()?;
    let due: NoticeDue = answer.shape().ok()?;
    assert_eq!(due.again_seconds, POLL_INTERVAL.as_secs());
    due.notice
}

pub(super) fn has_alert(inbox: &[Notice], code: &str) -> bool {
    inbox.iter().flat_map(|notice| &notice.findings).any(|finding| finding.code == code)
}

/// Returns two sites of one host each, whose minutes are as long as those of `notify_after`.
fn two_sites(seed: u64) -> History {
    let mut history = History::new(seed, &[ONE_HOST; 2], vec![[HOME, AWAY]]);
    history.world.minute = REAL_MINUTE;
    history
}

impl History {
    /// Lets `time` pass while a notifier runs beside every agent, and returns the alerts.
    pub(super) async fn alerts_during(&mut self, time: Duration) -> Inboxes {
        let mut inboxes = vec![Vec::new(); self.world.sites().count()];
        let until = self.now() + time;
        while self.now() < until {
            let running = self.world.nodes.iter().filter_map(|node| Some((node.site, node.life.as_ref()?)));
            let (sites, polls): (Vec<_>, Vec<_>) =
                running.map(|(site, life)| (site, Box::pin(poll(life.client.clone())))).unzip();
            let pause = POLL_INTERVAL.min(until - self.now());
            let (notices, ()) = tokio::join!(join_all(polls), Box::pin(self.pass(pause)));
            for (site, notice) in sites.into_iter().zip(notices) {
                inboxes[site].extend(notice);
            }
        }
        inboxes
    }

    async fn expect_no_alert(&mut self, time: Duration) {
        let inboxes = self.alerts_during(time).await;
        assert!(inboxes.iter().all(Vec::is_empty), "a healthy site has sent an alert: {inboxes:#?}");
    }

    /// Checks whether both sites have the finding that causes the alert `vm_unprotected`.
    async fn expect_unprotected_finding(&mut self, is_expected: bool) {
        self.pass(A_WHILE).await;
        for host in [HOME, AWAY] {
            let report = self.world.read(host, "doctor").await;
            let is_found = report["findings"].as_array().unwrap().iter().any(|found| found["code"] == "vm_unprotected");
            assert_eq!(is_found, is_expected, "{report}");
        }
    }

    /// Breaks the link for most of `notify_after`. The rest is for the senders, which back off for up to 30 s.
    async fn break_link_briefly(&mut self) {
        self.cut_link(HOME, AWAY);
        self.expect_no_alert(Duration::from_secs(210)).await;
        for host in [HOME, AWAY] {
            let peers = self.world.read(host, "peer list").await;
            assert!(peers[0]["silent_since"].is_string(), "the break went unnoticed: {peers}");
        }
        self.world.cut_links.clear();
        self.world.rewire();
        self.expect_no_alert(2 * REAL_MINUTE).await;
    }

    async fn reboot_without_alert(&mut self, host: usize) {
        self.record(&format!("{} reboots", self.world.nodes[host].name));
        self.world.power_off(&[host]).await;
        self.expect_no_alert(2 * REAL_MINUTE).await;
        self.world.power_on(host).await;
        self.expect_no_alert(2 * REAL_MINUTE).await;
    }

    /// Creates a VM, which `site protect` picks up after ten minutes. The link breaks meanwhile.
    async fn night_with_new_vm(&mut self, name: &str) {
        self.record(&format!("the VM {name} is created"));
        let vm = self.hypervisors().create(HOME, name, &["vda"], true);
        self.hypervisors().start(HOME, vm).unwrap();
        self.break_link_briefly().await;
        self.expect_no_alert(7 * REAL_MINUTE).await;
        let state = self.world.state(AWAY).unwrap();
        assert!(state.vm(vm).replica().is_some_and(|replica| replica.acknowledged), "{name} has no recovery point");
    }
}

/// Every night has a link break. Once a week a VM is created, and both hosts reboot. The uneventful hours between the
/// nights are left out, because they would take days to simulate.
async fn healthy_nights(seed: u64, nights: usize) -> String {
    run_history(two_sites(seed), async |history| {
        for night in 0..nights {
            history.record(&format!("night {night}"));
            match night % 7 {
                0 => history.night_with_new_vm(&format!("new{night}")).await,
                _ => history.break_link_briefly().await,
            }
            if night % 7 == 1 {
                history.reboot_without_alert(HOME).await;
                history.reboot_without_alert(AWAY).await;
            }
        }
        history.cut_link(HOME, AWAY);
        for inbox in history.alerts_during(8 * REAL_MINUTE).await {
            assert!(has_alert(&inbox, "peer_silent"), "a long break was not reported: {inbox:#?}");
        }
    })
    .await
}

#[test]
fn only_a_long_link_outage_raises_an_alert_during_two_simulated_nights() {
    run_scenario(1, |seed| healthy_nights(seed, 2));
}

#[test]
fn only_a_long_link_outage_raises_an_alert_during_thirty_simulated_nights() {
    run_scenario(1, |seed| healthy_nights(seed, 30));
}

#[test]
fn queued_test_alert_reaches_the_notifier_once() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[HOME, AWAY]]), async |history| {
            let client = history.world.nodes[HOME].life.as_ref().unwrap().client.clone();
            let queue = NoticePoll { test: true, queue: true, ..NoticePoll::default() };
            for (request, has_test) in [(queue, false), (NoticePoll::default(), true), (NoticePoll::default(), false)] {
                let answer = client.send(Method::POST, "/v1/notices", Some(&request), Patience::Quick).await.unwrap();
                let due: NoticeDue = answer.shape().unwrap();
                assert_eq!(due.test.is_some(), has_test, "{request:?}");
            }
        })
        .await
    });
}

#[test]
fn opting_a_vm_out_of_replication_clears_its_unprotected_alert_while_auto_protection_is_off() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[HOME, AWAY]]), async |history| {
            history.expect(HOME, "site protect --off", 0).await;
            history.hypervisors().create(HOME, "scratch", &["vda"], false);
            history.expect_unprotected_finding(true).await;

            history.expect(HOME, "vm disable scratch", 0).await;
            history.expect_unprotected_finding(false).await;
            // Ending a replication exempts nothing here, because a later `site protect` must still take the VM.
            history.expect(HOME, "vm disable web", 0).await;
            history.expect_unprotected_finding(true).await;
            history.expect(HOME, "vm disable web", 0).await;
            history.expect_unprotected_finding(false).await;

            assert!(history.world.state(HOME).unwrap().peers.protection.is_none(), "new VMs would be protected");
            history.hypervisors().create(HOME, "mail", &["vda"], false);
            history.expect_unprotected_finding(true).await;
        })
        .await
    });
}

/// With seed 0 the link between Near and Far breaks, and with seed 1 Far is switched off.
#[test]
fn home_and_near_alert_once_when_the_second_hop_stays_down() {
    run_scenario(2, |seed| async move {
        let mut history = History::new(seed, &[ONE_HOST; 3], vec![[HOME, NEAR], [NEAR, FAR], [HOME, FAR]]);
        history.world.minute = REAL_MINUTE;
        run_history(history, async |history| {
            history.expect(HOME, &format!("site protect --to {} --extend-to {} --yes", cap(NEAR), cap(FAR)), 0).await;
            history.expect_no_alert(6 * REAL_MINUTE).await;
            match seed % 2 {
                0 => history.cut_link(NEAR, FAR),
                _ => history.lose(FAR).await,
            }
            let inboxes = history.alerts_during(8 * REAL_MINUTE).await;
            for site in [HOME, NEAR] {
                let findings = inboxes[site].iter().flat_map(|notice| &notice.findings);
                assert_eq!(Vec::from_iter(findings.map(|finding| &*finding.about)), [cap(FAR)], "{inboxes:#?}");
            }
        })
        .await
    });
}

#[test]
fn vm_that_runs_at_both_sites_alerts_without_the_usual_delay() {
    run_scenario(1, |seed| async move {
        run_history(two_sites(seed), async |history| {
            history.cut_link(HOME, AWAY);
            history.pass(A_WHILE).await;
            history.expect(AWAY, &format!("site failover {} --yes", cap(HOME)), 0).await;
            history.repair(1, true).await;
            let inboxes = history.alerts_during(2 * REAL_MINUTE).await;
            assert!(inboxes.iter().all(|inbox| has_alert(inbox, "runs_twice")), "{inboxes:#?}");
        })
        .await
    });
}

#[test]
fn silenced_outage_alerts_only_when_the_silence_ends() {
    run_scenario(1, |seed| async move {
        run_history(two_sites(seed), async |history| {
            assert_eq!(history.world.call(AWAY, "notify --silence 8d -o json").await.failure()["field"], "silence");
            history.expect(AWAY, &format!("notify --silence 9m --peer {}", cap(HOME)), 0).await;
            assert!(history.world.read(AWAY, "status").await["site"]["silences"][0]["until"].is_string());
            history.cut_link(HOME, AWAY);
            let inboxes = history.alerts_during(8 * REAL_MINUTE).await;
            assert!(has_alert(&inboxes[HOME], "peer_silent") && inboxes[AWAY].is_empty(), "{inboxes:#?}");
            let inboxes = history.alerts_during(2 * REAL_MINUTE).await;
            assert!(!inboxes[AWAY].is_empty(), "{inboxes:#?}");
            history.world.cut_links.clear();
            history.world.rewire();
        })
        .await
    });
}
