//! `landfall site adopt`: makes this site the permanent home of failed-over VMs.

use clap::Args;
use hyper::Method;
use landfall_api::shapes::run::{SiteAdopt, SiteAdopted};
use landfall_api::shapes::vm::VmSelector;

use super::run::Confirmation;
use crate::session::{EarlyExit, Session};
use crate::summary::{Summary, vm_names};

const ADOPT_PATH: &str = "/v1/site/adopt";

#[derive(Debug, Args)]
pub(crate) struct Adopt {
    /// Name or CAP of the lost site. Default: the only site that VMs have failed over from.
    site: Option<String>,
    /// Do not adopt this VM. Can be repeated. Default: none. Example: --except web
    #[arg(long, value_name = "VM")]
    except: Vec<VmSelector>,
    /// Show the plan without making changes. Default: off.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    sure: Confirmation,
}

pub(super) async fn run(
    Adopt { site, except, dry_run, sure: confirmation }: Adopt,
    session: &mut Session<'_>,
) -> Result<(), EarlyExit> {
    let except = except.iter().map(ToString::to_string).collect();
    let mut request = SiteAdopt { site, except, dry_run, name: confirmation.name, yes: confirmation.yes };
    if !request.yes && !dry_run && request.name.is_none() && session.console().can_prompt() {
        let dry_run_request = SiteAdopt { dry_run: true, ..request.clone() };
        let plan: SiteAdopted =
            session.request(Method::POST, ADOPT_PATH, Some(&dry_run_request), None, "checking").await?.shape()?;
        let console = session.console();
        console.message(&summary(&plan, true).text(&console.style));
        request.name =
            Some(console.prompt(&format!("Type {} to continue:", plan.from))).filter(|typed| !typed.is_empty());
    }
    let answer = session.request_long(Method::POST, ADOPT_PATH, Some(&request), None, "adopting").await?;
    let text = match session.prints_tables() {
        true => summary(&answer.shape()?, dry_run).text(&session.console().style).into_bytes(),
        false => answer.line(),
    };
    Ok(session.console().write_data(&text)?)
}

fn summary(SiteAdopted { from, vms }: &SiteAdopted, is_planned: bool) -> Summary {
    let names = vm_names(vms.iter().map(|vm| &vm.name)).unwrap_or_default();
    let unprotected = vm_names(vms.iter().filter(|vm| vm.replicates_to.is_none()).map(|vm| &vm.name));
    let next = unprotected
        .as_ref()
        .filter(|_| !is_planned)
        .map(|_| "run `landfall site protect --to SITE` to replicate these VMs");
    Summary::new(format!("This site {} the home of {names}.", if is_planned { "would become" } else { "is now" }))
        .and([format!(
            "If {from} comes back while still paired, its old copies of these VMs will be blocked from starting."
        )])
        .each("Without a replica: ", unprotected)
        .each("Next: ", next)
}
