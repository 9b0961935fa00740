//! The stored events of a hub: who changed what, at which host, and for which site.

use super::{A_WHILE, ONE_HOST, UNSHARED, run_scenario};
use crate::sites::world::cap;
use crate::sites::{History, run_history};

const HOME: usize = 0;
const HUB: usize = 1;
const SHOP: usize = 2;

#[test]
fn requests_of_all_hosts_are_listed_after_a_restart_and_after_their_vm_is_gone() {
    run_scenario(1, |seed| async move {
        let sites = History::new(seed, &[ONE_HOST, UNSHARED, ONE_HOST], vec![[HOME, HUB], [SHOP, HUB]]);
        run_history(sites, async |history| {
            let [asked, other] = [0, 1].map(|index| history.world.hosts_of(HUB)[index]);
            let shop_host = history.world.hosts_of(SHOP)[0];
            let payroll = history.hypervisors().create(shop_host, "payroll", &["vda"], false);
            history.pass(A_WHILE).await;
            history.expect(SHOP, &format!("site protect --to {} --yes --wait", cap(HUB)), 0).await;
            for line in ["vm pause payroll", "vm resume payroll", "storage rebuild --dry-run"] {
                history.world.call(other, line).await;
            }
            history.expect(SHOP, "site protect --off", 0).await;
            history.expect(SHOP, &format!("vm disable {payroll}"), 0).await;
            history.hypervisors().undefine(shop_host, payroll).unwrap();
            history.pass(A_WHILE).await;

            let name = history.world.nodes[other].name.clone();
            history.world.kill_agent(other).await;
            let listed = history.world.call(asked, "event list").await.stdout;
            assert!(listed.contains(&format!("Events of {name} are missing")), "{listed}");
            history.world.start_agent(other).await;
            history.pass(A_WHILE).await;

            let all = history.world.call(asked, "event list").await.stdout;
            assert!(!all.contains("are missing") && !all.contains("storage rebuild"), "{all}");
            let of_shop = history.world.call(asked, &format!("event list --peer {}", cap(SHOP))).await.stdout;
            assert!(of_shop.contains(&format!("root at {name}  vm pause payroll  succeeded")), "{of_shop}");
            let of_home = history.world.call(asked, &format!("event list --peer {}", cap(HOME))).await.stdout;
            assert!(of_home.contains("db: ") && !of_home.contains("payroll"), "{of_home}");

            // This request is recorded when the committed state no longer has its VM.
            let at_shop = history.expect(SHOP, &format!("event list --peer {}", cap(HUB)), 0).await;
            assert!(at_shop.contains(&format!("vm disable {payroll}  succeeded")), "{at_shop}");

            let newest = history.world.read(asked, "event list --limit 3").await;
            let times = Vec::from_iter(newest["events"].as_array().unwrap().iter().map(|event| event["at"].as_str()));
            assert!(times.len() == 3 && times.is_sorted() && newest["has_older"] == true, "{newest}");
        })
        .await
    });
}
