//! Demo step: replication is refused until the primary site is authorized, and the authorization reaches every host.

use std::time::Duration;

use landfall_proto::{Class, Refusal};

use super::placement::ENABLE;
use crate::demo::scenario::{HOME_CAP, Scenario};
use crate::demo::until::{check, until};
use landfall_api::shapes::authorization::{Authorization, AuthorizationStatus};
use landfall_api::shapes::settings::Settings;

/// The timeout for a new authorization to reach another host of the site.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Shows that a primary is refused, and then authorizes it.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    scenario.output.explain("For now, each replica has one copy. A later step adds the second one.");
    let words = ["settings", "set", "replication_enabled=true", "copies=1", "--wait"];
    let _: Settings = scenario.run("r1", &words).await?;
    scenario.output.explain("Away has not authorized any site yet, so it refuses Home:");
    let refusal = scenario.expect_refusal("p1", ENABLE).await?;
    scenario.output.result(&format!("refused: {refusal}"));
    check(refusal.class == Class::Refused, || {
        format!("the refusal has the class {:?} ({}) instead of refused", refusal.class, refusal.code)
    })?;
    check(list_authorizations(scenario, "r1").await?.is_empty(), || {
        "the authorization table has an entry before one was added".to_owned()
    })?;
    scenario.output.explain("The demo's VMs are started by commands, which only a trusted site may supply.");
    let _: AuthorizationStatus = scenario.run("r1", &["authorization", "add", HOME_CAP, "--trusted"]).await?;
    let entry = until("the entry at r2", APPLY_TIMEOUT, async || {
        let table = list_authorizations(scenario, "r2").await?;
        match table.as_slice() {
            [only] if only.primary.to_string() == HOME_CAP => Ok(only.clone()),
            other => Err(format!("{other:?}").into()),
        }
    })
    .await?;
    scenario.output.result(&format!(
        "r2 has the entry, too: {}, storage '{}', trust group {}",
        entry.primary, entry.storage, entry.trust_group
    ));
    Ok(())
}

/// Returns the authorization table as reported by `node`.
pub async fn list_authorizations(scenario: &Scenario, node: &str) -> Result<Vec<Authorization>, Refusal> {
    let table: Vec<AuthorizationStatus> = scenario.nodes.node_named(node)?.get("/v1/authorizations").await?;
    Ok(table.into_iter().map(|status| status.entry).collect())
}
