//! The views of a site while another site is known to be down.

use std::time::Duration;

use super::{A_WHILE, ONE_HOST, run_scenario};
use crate::sites::{History, run_history};

/// Less than any timeout for another site, in simulated time.
const NO_WAIT: Duration = Duration::from_secs(1);

#[test]
fn views_do_not_wait_for_an_unreachable_replica_site() {
    run_scenario(1, |seed| survive(seed, 0));
}

#[test]
fn views_do_not_wait_for_an_unreachable_primary_site() {
    run_scenario(1, |seed| survive(seed, 1));
}

/// Checks the views of `site`, which is also the number of its host, after the loss of the other site.
async fn survive(seed: u64, site: usize) -> String {
    run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
        history.lose(1 - site).await;
        history.pass(A_WHILE).await;
        for line in ["status", "doctor"] {
            let asked_at = history.now();
            let said = history.world.read(site, line).await.to_string();
            let took = history.now() - asked_at;
            assert!(took < NO_WAIT, "`{line}` took {took:?}");
            assert!(said.contains("peer_silent") && said.contains("unreachable_control"), "{said}");
        }
        let asked_at = history.now();
        let shown = history.world.call(site, "vm show db -o table").await;
        assert!(shown.code == Some(0) && history.now() - asked_at < NO_WAIT, "{shown:?}");
        let said = history.world.read(site, "doctor --timeout 30s").await.to_string();
        assert!(said.contains("unreachable_control") && said.contains("unreachable_data"), "{said}");
    })
    .await
}
