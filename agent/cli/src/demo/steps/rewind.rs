//! Demo step: a guest drops a table, and `vm restore` recovers it from the rewind journal.

use std::fs;
use std::path::Path;
use std::time::Duration;

use landfall_api::shapes::point::{JournalRow, JournalStatus};
use landfall_api::shapes::run::RunStatus;
use landfall_proto::Refusal;
use landfall_proto::display::format_size;
use serde_json::Value;

use super::site;
use crate::demo::scenario::Scenario;
use crate::demo::until::{check, io_error, until};
use crate::demo::vms;

const SHOP: &str = "shop";
const ORDERS: usize = 1024;
/// The timeout for the guest to act, or for a change set to arrive.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// A guest script with one table on its disk. A file named `fill` or `drop` triggers that action.
const GUEST_SCRIPT: &str = "while sleep 0.1; do
  if [ -e fill ]; then seq -f 'order %09g' 1024 1<>vda.raw; rm fill; fi
  if [ -e drop ]; then seq -f 'empty %09g' 1024 1<>vda.raw; rm drop; fi
done";

pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    scenario.run::<Value>("r1", &["settings", "set", "rewind=24h"]).await?;
    scenario.output.explain("A new VM, shop, keeps a table of orders on its disk.");
    let folder = vms::create_scripted_vm(&scenario.nodes.node_named("p2")?.vms(), SHOP, GUEST_SCRIPT)?;
    site::protect(scenario, 1, &[]).await?;
    let full_table_point = change_table(scenario, &folder, "fill", ORDERS).await?;
    scenario.output.explain("Somebody drops the table, and that is replicated like any other write.");
    change_table(scenario, &folder, "drop", 0).await?;

    let journal: JournalStatus = scenario.run("p1", &["point", "list", SHOP, "--from", "10m"]).await?;
    for row in journal.rows.iter().skip(1).filter(|row| row.bytes > 0) {
        scenario.output.result(&format!("point {} at {} has changed {}", row.point, row.at, format_size(row.bytes)));
    }
    let before = full_table_point.at.to_string();
    let run: RunStatus = scenario.run("p1", &["vm", "restore", SHOP, "--before", &before, "--yes"]).await?;
    let order_count = count_orders(&folder)?;
    check(order_count == ORDERS && run.vms.iter().all(|vm| vm.started_at.is_some()), || {
        format!("{order_count} orders: {run:?}")
    })?;
    scenario.output.result(&format!("shop runs again at its own site, with all {order_count} orders"));
    run.vms.iter().flat_map(|vm| &vm.notes).for_each(|note| scenario.output.result(note));
    Ok(())
}

fn count_orders(folder: &Path) -> Result<usize, Refusal> {
    Ok(fs::read_to_string(folder.join("vda.raw")).map_err(|error| io_error(folder, &error))?.matches("order ").count())
}

/// Triggers `action` in the guest and waits for `expected` orders. Returns a rewind point that includes the change.
async fn change_table(
    scenario: &Scenario,
    folder: &Path,
    action: &str,
    expected: usize,
) -> Result<JournalRow, Refusal> {
    fs::write(folder.join(action), "").map_err(|error| io_error(folder, &error))?;
    until(
        "the guest",
        STEP_TIMEOUT,
        async || if count_orders(folder)? == expected { Ok(()) } else { Err(action.into()) },
    )
    .await?;
    scenario.output.result(&format!("the table has {expected} orders"));
    let mut first = None;
    // Wait for two more points, because the next one may have been captured before the guest's write.
    until("two more rewind points", STEP_TIMEOUT, async || {
        let mut journal: JournalStatus = scenario.run_quietly("r1", &["point", "list", SHOP, "--from", "10m"]).await?;
        Ok(journal.rows.pop().filter(|row| row.point >= *first.get_or_insert(row.point) + 2).ok_or("fewer")?)
    })
    .await
}
