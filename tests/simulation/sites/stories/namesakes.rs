//! A replica site whose primary sites have VMs of the same name, commands that must not guess the site, and set-up
//! commands that are repeated.

use landfall_proto::id::VmId;
use serde_json::Value;

use super::{A_WHILE, DB, ONE_HOST, run_scenario};
use crate::sites::world::cap;
use crate::sites::{History, run_history};

const HOME: usize = 0;
const HUB: usize = 1;
const SHOP: usize = 2;
const SPARE: usize = 3;
/// The shop's VM in the story in which it fails over. The ledger does not know it.
const PAYROLL: VmId = VmId(uuid::Uuid::from_u128(0x7e57_0000_0000_4000_8000_0000_0000_0001));

/// Returns the sorted names of a list of VMs.
fn names(vms: &Value) -> Vec<&str> {
    let mut names = Vec::from_iter(vms.as_array().into_iter().flatten().filter_map(|vm| vm["name"].as_str()));
    names.sort_unstable();
    names
}

impl History {
    /// Fails Home and the shop over to the hub while only their links are down, and then repairs the links.
    async fn split_both_sites(&mut self) {
        self.hypervisors().define_without_ledger(SHOP, PAYROLL, "payroll");
        self.hypervisors().start(SHOP, PAYROLL).unwrap();
        self.pass(A_WHILE).await;
        self.expect(SHOP, &format!("site protect --to {} --yes --wait", cap(HUB)), 0).await;
        for site in [HOME, SHOP] {
            self.cut_link(site, HUB);
        }
        self.pass(A_WHILE).await;
        self.expect(HUB, &format!("site failover {} --yes", cap(HOME)), 0).await;
        self.answer_at_hub(&format!("site failover {} --yes", cap(SHOP))).await;
        self.pass(A_WHILE).await;
        self.repair(1, true).await;
        self.pass(A_WHILE).await;
    }

    /// Runs a command that must succeed, without granting the ledger's permits for Home's VMs.
    async fn answer_at_hub(&self, line: &str) -> Value {
        self.record(&format!("a1$ landfall {line}"));
        let answer = self.world.call(HUB, &format!("{line} -o json")).await;
        assert_eq!(answer.code, Some(0), "{answer:?}");
        serde_json::from_str(&answer.stdout).unwrap()
    }

    /// Checks that the hub refuses `line` because it would affect both sites, and that the remedy has `words`.
    async fn expect_ambiguous(&self, line: &str, words: &str) {
        let answer = self.world.call(HUB, line).await;
        assert!(answer.failure()["code"] == "ambiguous_peer" && answer.remedy().contains(words), "{answer:?}");
    }
}

#[test]
fn command_that_would_affect_the_vms_of_two_sites_is_refused_and_its_remedy_affects_one() {
    run_scenario(1, |seed| async move {
        let sites = History::new(seed, &[ONE_HOST; 4], vec![[HOME, HUB], [SHOP, HUB], [HUB, SPARE]]);
        run_history(sites, async |history| {
            history.split_both_sites().await;
            let places = |history: &History| [history.id(DB), PAYROLL].map(|vm| history.hypervisors().running(vm));
            let with_peer = format!("--peer: {}, {}", cap(HOME), cap(SHOP));

            let resolve = format!("site resolve --keep {} --yes", cap(HUB));
            history.expect_ambiguous(&resolve, &with_peer).await;
            let resolved = history.answer_at_hub(&format!("{resolve} --peer {}", cap(SHOP))).await;
            assert_eq!(names(&resolved["vms"]), ["payroll"]);
            history.pass(A_WHILE).await;
            assert_eq!(places(history), [vec![HOME, HUB], vec![HUB]]);
            history.expect(HUB, &format!("{resolve} --peer {}", cap(HOME)), 0).await;
            history.pass(A_WHILE).await;

            let protect = format!("site protect --to {} --yes", cap(SPARE));
            let fail_back = format!("site failback --to {} --yes", cap(SPARE));
            history.expect_ambiguous(&protect, "with --except").await;
            history.expect_ambiguous(&fail_back, &with_peer).await;
            let has_replica = |history: &History, vm| history.world.state(SPARE).unwrap().vm(vm).replica().is_some();
            assert!(!has_replica(history, history.id(DB)) && !has_replica(history, PAYROLL));

            let protected = history.answer_at_hub(&format!("{protect} --except payroll")).await;
            assert_eq!(names(&protected["enabled"]), ["db", "web"]);
            history.pass(2 * A_WHILE).await;
            assert!(has_replica(history, history.id(DB)) && !has_replica(history, PAYROLL));

            let run = history.answer_at_hub(&format!("{fail_back} --peer {} --no-wait", cap(SHOP))).await;
            assert_eq!(names(&run["vms"]), ["payroll"]);
            assert!(history.wait_until(8 * A_WHILE, |history| places(history) == [[HUB], [SPARE]]).await);
        })
        .await
    });
}

#[test]
fn hub_neither_offers_nor_names_its_own_vm_to_a_site_whose_vms_it_runs() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 3], vec![[HOME, HUB], [SHOP, HUB]]), async |history| {
            let own = history.hypervisors().create(HUB, "billing", &["vda"], false);
            history.pass(A_WHILE).await;
            history.expect(HOME, &format!("site failover {} --yes", cap(HOME)), 0).await;
            history.pass(2 * A_WHILE).await;
            assert!(history.world.state(HUB).unwrap().vm(history.id(DB)).primary().is_some());

            history.expect_ambiguous("site protect --dry-run", "--to").await;
            for (site, line) in [(HUB, "doctor"), (HOME, "doctor"), (HOME, "site status -o json")] {
                let answer = history.world.call(site, line).await.stdout;
                let offers = ["billing", "site protect", "--with"];
                assert!(offers.iter().all(|words| !answer.contains(words)), "{answer}");
            }
            history.hypervisors().undefine(HUB, own).unwrap();
        })
        .await
    });
}

#[test]
fn hub_tells_vms_of_the_same_name_apart_and_never_guesses_the_site() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 3], vec![[HOME, HUB], [SHOP, HUB]]), async |history| {
            // Home has a VM named `db` too.
            let [shop_db, payroll] =
                ["db", "payroll"].map(|name| history.hypervisors().create(SHOP, name, &["vda"], false));
            history.pass(A_WHILE).await;
            let enable = format!("vm enable db --to {} --wait", cap(HUB));
            for (options, code) in [("", 0), ("", 0), (" --frequency 900", 3), (" --recovery-points 0", 3)] {
                let answer = history.world.call(SHOP, &format!("{enable}{options}")).await;
                assert_eq!(answer.code, Some(code), "{answer:?}");
            }

            let list = history.world.call(HUB, "vm list").await.stdout;
            for site in ["Home", "Third"] {
                assert!(list.lines().any(|row| row.starts_with("db ") && row.ends_with(site)), "{list}");
            }
            let listed = history.world.read(HUB, "vm list --peer third").await;
            assert_eq!(listed.as_array().unwrap().len(), 1, "{listed}");
            assert_eq!(listed[0]["uuid"], shop_db.to_string());
            assert_eq!(history.world.read(HUB, "vm show third/db").await["uuid"], shop_db.to_string());
            let advice = format!("run `landfall site drill --peer {}` at this site", cap(SHOP));
            assert!(history.world.call(HUB, "site status").await.stdout.contains(&advice));
            let remedy = history.world.call(HUB, "vm show db").await.remedy();
            assert!(remedy.contains("Home/db") && remedy.contains("Third/db"), "{remedy}");

            history.expect(SHOP, &format!("vm enable payroll --to {} --wait", cap(HUB)), 0).await;
            for site in ["Home", "Third"] {
                let drill = format!("site drill --peer {site} --except db --keep --no-wait");
                let answer = history.world.call(HUB, &drill).await;
                assert_eq!(answer.code, Some(0), "{answer:?}");
            }
            history.pass(A_WHILE).await;
            assert_eq!(history.world.call(HUB, "site cancel --yes").await.failure()["code"], "ambiguous_peer");
            for site in [HOME, SHOP] {
                let cancelled = history.world.read(HUB, &format!("site cancel --peer {}", cap(site))).await;
                assert_eq!(cancelled["from"], cap(site), "{cancelled}");
            }

            for vm in [shop_db, payroll] {
                history.expect(SHOP, &format!("vm disable {vm}"), 0).await;
                history.hypervisors().undefine(SHOP, vm).unwrap();
            }
        })
        .await
    });
}
