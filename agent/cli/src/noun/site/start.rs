//! `landfall site start`: starts the VMs that a cancelled failover has left off at every site.

use clap::Args;
use hyper::Method;
use landfall_api::shapes::run::{SiteStart, SiteStarted};
use landfall_api::shapes::vm::VmSelector;

use super::text::vm_error;
use crate::peer_name::{PeerName, resolve_peer};
use crate::session::{EarlyExit, Session};
use crate::summary::{Summary, vm_names};

const START_PATH: &str = "/v1/site/start";

#[derive(Debug, Args)]
pub(crate) struct Start {
    /// Name or CAP of the site at which the failover was cancelled. Default: any. Example: --peer Away
    #[arg(long, value_name = "CAP")]
    peer: Option<PeerName>,
    /// Do not start this VM. Can be repeated. Default: none. Example: --except web
    #[arg(long, value_name = "VM")]
    except: Vec<VmSelector>,
    /// Show the VMs without starting them. Default: off.
    #[arg(long)]
    dry_run: bool,
    /// Do not prompt for confirmation. Scripts are never prompted. Default: off.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(
    Start { peer, except, dry_run, yes }: Start,
    session: &mut Session<'_>,
) -> Result<(), EarlyExit> {
    let peer = resolve_peer(peer, "peer", session).await?;
    let request = SiteStart { peer, except: except.iter().map(ToString::to_string).collect(), dry_run };
    if !yes && !dry_run && session.console().can_prompt() {
        let preview = SiteStart { dry_run: true, ..request.clone() };
        let plan: SiteStarted =
            session.request(Method::POST, START_PATH, Some(&preview), None, "checking").await?.shape()?;
        if !plan.vms.is_empty() {
            let console = session.console();
            console.message(&summary(&plan, true).text(&console.style));
            console.confirm("Continue?")?;
        }
    }
    let answer = session.request_long(Method::POST, START_PATH, Some(&request), None, "starting").await?;
    let result: SiteStarted = answer.shape()?;
    let text = match session.prints_tables() {
        true => summary(&result, dry_run).text(&session.console().style).into_bytes(),
        false => answer.line(),
    };
    session.console().write_data(&text)?;
    let errors: Vec<_> = result.vms.iter().filter_map(|vm| Some(vm_error(&vm.name, vm.fault.as_ref()?))).collect();
    if errors.is_empty() { Ok(()) } else { Err(EarlyExit::Failed(errors)) }
}

fn summary(SiteStarted { vms, warnings }: &SiteStarted, is_planned: bool) -> Summary {
    Summary::new(match vm_names(vms.iter().filter(|vm| vm.fault.is_none()).map(|vm| &vm.name)) {
        Some(names) => format!("{} in boot order: {names}.", if is_planned { "Would start" } else { "Started" }),
        None if vms.is_empty() => "No cancelled failover has left a VM off that this command would start.".to_owned(),
        None => "No VM was started.".to_owned(),
    })
    .each("Warning: ", warnings)
}
