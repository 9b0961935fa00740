//! A replica site whose primary sites have VMs of the same name, and set-up commands that are repeated.

use super::{A_WHILE, ONE_HOST, run_scenario};
use crate::sites::world::cap;
use crate::sites::{History, run_history};

const HOME: usize = 0;
const HUB: usize = 1;
const SHOP: usize = 2;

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
