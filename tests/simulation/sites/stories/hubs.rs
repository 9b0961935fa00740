//! A replica site that serves several primary sites, which must not learn of each other (R27).

use super::{A_WHILE, ONE_HOST, run_scenario};
use crate::sites::world::cap;
use crate::sites::{History, run_history};

const HOME: usize = 0;
const HUB: usize = 1;
const SHOP: usize = 2;

#[test]
fn drill_report_for_one_site_names_no_other_site_or_its_vms() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 3], vec![[HOME, HUB], [SHOP, HUB]]), async |history| {
            // Home has a VM named `db` too.
            let shop_vms = ["db", "payroll"].map(|name| history.hypervisors().create(SHOP, name, &["vda"], false));
            history.pass(A_WHILE).await;
            history.expect(SHOP, &format!("site protect --to {} --yes --wait", cap(HUB)), 0).await;
            history.lose(SHOP).await;
            history.pass(6 * A_WHILE).await;
            let doctor = history.world.call(HUB, "doctor").await.stdout;
            assert!(doctor.contains("payroll"), "{doctor}");

            history.world.call(HUB, &format!("site drill --peer {}", cap(HOME))).await;
            let report = history.world.read(HUB, "site report").await["html"].to_string();
            assert!(report.contains(&cap(HOME).to_string()), "{report}");
            for word in [cap(SHOP).to_string(), "payroll".to_owned(), "primary_silent".to_owned()] {
                assert!(!report.contains(&word), "{word} is in {report}");
            }

            history.repair(1, true).await;
            history.pass(A_WHILE).await;
            history.expect(SHOP, "site protect --off", 0).await;
            for vm in shop_vms {
                history.expect(SHOP, &format!("vm disable {vm}"), 0).await;
                history.hypervisors().undefine(SHOP, vm).unwrap();
            }
        })
        .await
    });
}
