//! The commands that start failed-over VMs on another host: `--lost-host` and `--restart`.

use hyper::Method;
use landfall_api::shapes::failover::{LostHost, Restart, RestartedVm};
use landfall_api::shapes::run::RunStatus;

use crate::noun::site::{run, text};
use crate::session::{EarlyExit, Session};
use crate::summary::Summary;
use crate::table::{ToText, printable};

/// Runs `site failover --lost-host` or `failover unplanned --lost-host`.
pub(crate) async fn recover_lost_host(
    mut request: LostHost,
    should_wait: bool,
    session: &mut Session<'_>,
) -> Result<(), EarlyExit> {
    const PATH: &str = "/v1/site/lost-host";
    if !request.yes && !request.dry_run && request.name.is_none() && session.console().can_prompt() {
        let mut dry_run_request = request.clone();
        dry_run_request.dry_run = true;
        let plan: RunStatus =
            session.request_long(Method::POST, PATH, Some(&dry_run_request), None, "checking").await?.shape()?;
        if !plan.blockers.is_empty() {
            return Err(EarlyExit::Failed(plan.blockers.iter().map(text::to_refusal).collect()));
        }
        let console = session.console();
        console.message(&plan.text(&console.style));
        let typed_name = console.prompt(&format!("Type {} to continue:", request.host));
        request.name = Some(typed_name).filter(|typed_name| !typed_name.is_empty());
    }
    let answer = session.request_long(Method::POST, PATH, Some(&request), None, "starting").await?;
    if request.dry_run || !should_wait {
        return session.print::<RunStatus>(&answer);
    }
    let run: RunStatus = answer.shape()?;
    // Print the warnings now, because they are not stored with the run.
    run.warnings.iter().for_each(|warning| session.console().hint(&format!("Warning: {}", printable(warning))));
    run::watch(run, session).await
}

const RESTARTS_PATH: &str = "/v1/site/restarts";

fn describe_moves(vms: &[RestartedVm], request: &Restart) -> Vec<String> {
    let verb = if request.wait_seconds.is_some() { "is now on" } else { "will shut down and restart on" };
    vms.iter().map(|vm| format!("{} {verb} {}.", printable(&vm.name), vm.node)).collect()
}

/// Runs `vm move --restart`.
pub(crate) async fn move_vm(request: Restart, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let answer =
        session.request(Method::POST, RESTARTS_PATH, Some(&request), request.wait_seconds, "moving the VM").await?;
    let text = match session.prints_tables() {
        true => {
            let vms: Vec<RestartedVm> = answer.shape()?;
            Summary::new(describe_moves(&vms, &request).join(" ")).text(&session.console().style).into_bytes()
        }
        false => answer.line(),
    };
    Ok(session.console().write_data(&text)?)
}

/// Restarts a host's failed-over VMs on other hosts, as the first step of `node drain --restart`.
pub(crate) async fn move_all(request: Restart, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let label = "moving failed-over VMs away";
    let answer = session.request(Method::POST, RESTARTS_PATH, Some(&request), request.wait_seconds, label).await?;
    describe_moves(&answer.shape::<Vec<RestartedVm>>()?, &request).iter().for_each(|line| session.console().hint(line));
    Ok(())
}
