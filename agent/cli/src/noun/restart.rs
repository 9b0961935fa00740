//! The commands that start failed-over VMs on another host: `--lost-host` and `--restart`.

use hyper::Method;
use landfall_api::shapes::restart::{LostHost, Restart, RestartedVm};
use landfall_api::shapes::run::RunStatus;

use super::{site_run, site_text};
use crate::session::{Ended, Session};
use crate::summary::Summary;
use crate::table::{ToText, printable};

/// Runs `site failover --lost-host` or `failover unplanned --lost-host`.
pub(super) async fn lost_host(mut request: LostHost, waits: bool, session: &mut Session<'_>) -> Result<(), Ended> {
    const PATH: &str = "/v1/site/lost-host";
    if !request.yes && !request.dry_run && request.name.is_none() && session.console().can_ask() {
        let mut check = request.clone();
        check.dry_run = true;
        let plan: RunStatus = session.ask_to_end(Method::POST, PATH, Some(&check), None, "checking").await?.shape()?;
        if !plan.blockers.is_empty() {
            return Err(Ended::Failed(plan.blockers.iter().map(site_text::refusal).collect()));
        }
        let console = session.console();
        console.message(&plan.text(&console.style));
        let typed = console.prompt(&format!("Type {} to continue:", request.host));
        request.name = Some(typed).filter(|typed| !typed.is_empty());
    }
    let answer = session.ask_to_end(Method::POST, PATH, Some(&request), None, "starting").await?;
    if request.dry_run || !waits {
        return session.print::<RunStatus>(&answer);
    }
    let begun: RunStatus = answer.shape()?;
    // Print the warnings now, because they are not stored with the run.
    begun.warnings.iter().for_each(|warning| session.console().hint(&format!("Warning: {}", printable(warning))));
    site_run::watch(begun, session).await
}

const RESTARTS: &str = "/v1/site/restarts";

fn sentences(vms: &[RestartedVm], request: &Restart) -> Vec<String> {
    let does = if request.wait_seconds.is_some() { "is now on" } else { "will shut down and restart on" };
    vms.iter().map(|vm| format!("{} {does} {}.", printable(&vm.name), vm.node)).collect()
}

/// Runs `vm move --restart`.
pub(super) async fn move_vm(request: Restart, session: &mut Session<'_>) -> Result<(), Ended> {
    let answer = session.ask(Method::POST, RESTARTS, Some(&request), request.wait_seconds, "moving the VM").await?;
    let text = match session.prints_tables() {
        true => {
            let vms: Vec<RestartedVm> = answer.shape()?;
            Summary::of(sentences(&vms, &request).join(" ")).text(&session.console().style).into_bytes()
        }
        false => answer.line(),
    };
    Ok(session.console().data(&text)?)
}

/// Restarts a host's failed-over VMs on other hosts, as the first step of `node drain --restart`.
pub(super) async fn move_all(request: Restart, session: &mut Session<'_>) -> Result<(), Ended> {
    let doing = "moving failed-over VMs away";
    let answer = session.ask(Method::POST, RESTARTS, Some(&request), request.wait_seconds, doing).await?;
    sentences(&answer.shape::<Vec<RestartedVm>>()?, &request).iter().for_each(|line| session.console().hint(line));
    Ok(())
}
