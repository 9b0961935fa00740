//! `landfall site resolve`: ends a split brain by keeping the versions of the VMs at one site.

use clap::Args;
use hyper::Method;
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::run::{SiteResolve, SiteResolved};
use landfall_api::shapes::vm::VmSelector;

use super::run::Confirmation;
use crate::peer_name::{PeerName, resolve_peer};
use crate::session::{EarlyExit, Session};
use crate::summary::{Summary, vm_names};

const RESOLVE_PATH: &str = "/v1/site/resolve";
/// How long to wait for the other versions to stop. A guest has two minutes to shut down, and a host stops several.
const WAIT_SECONDS: u64 = 15 * 60;

#[derive(Debug, Args)]
pub(crate) struct Resolve {
    /// Name or CAP of the site whose versions are in production. Example: --keep Home
    #[arg(long, value_name = "SITE")]
    keep: String,
    /// Names or UUIDs of the VMs to resolve. Default: all, but an old copy that has run only briefly since the failover
    /// is kept only if you name it.
    #[arg(value_name = "VM")]
    vms: Vec<VmSelector>,
    /// Resolve only the VMs of the site with this name or CAP. Default: the only site that applies. Example:
    /// --peer Acme
    #[arg(long, value_name = "CAP")]
    peer: Option<PeerName>,
    /// Skip this VM. Can be repeated. Default: none. Example: --except web
    #[arg(long, value_name = "VM")]
    except: Vec<VmSelector>,
    /// Show what each version has done since the failover, without making changes. Default: off.
    #[arg(long)]
    dry_run: bool,
    /// Wait until the other versions have stopped. Default: on.
    #[arg(long, conflicts_with = "no_wait")]
    wait: bool,
    /// Return as soon as the choice is recorded. Default: off.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    sure: Confirmation,
}

pub(super) async fn run(args: Resolve, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let mut request = SiteResolve {
        keep: args.keep,
        peer: resolve_peer(args.peer, "peer", session).await?,
        vms: args.vms.iter().map(ToString::to_string).collect(),
        except: args.except.iter().map(ToString::to_string).collect(),
        dry_run: args.dry_run,
        name: args.sure.name,
        yes: args.sure.yes,
        wait_seconds: WaitSeconds::try_from(WAIT_SECONDS).ok().filter(|_| !args.no_wait),
    };
    if !request.yes && !request.dry_run && request.name.is_none() && session.console().can_prompt() {
        let mut preview = request.clone();
        preview.dry_run = true;
        let plan: SiteResolved =
            session.request_long(Method::POST, RESOLVE_PATH, Some(&preview), None, "checking").await?.shape()?;
        let console = session.console();
        console.message(&summary(&plan, true).text(&console.style));
        request.name =
            Some(console.prompt(&format!("Type {} to continue:", plan.keep))).filter(|typed| !typed.is_empty());
        // Act only on what was shown, although another VM may have become a second version meanwhile.
        request.vms = plan.vms.iter().map(|vm| vm.uuid.to_string()).collect();
    }
    let answer = session.request_long(Method::POST, RESOLVE_PATH, Some(&request), None, "resolving").await?;
    let text = match session.prints_tables() {
        true => summary(&answer.shape()?, request.dry_run).text(&session.console().style).into_bytes(),
        false => answer.line(),
    };
    Ok(session.console().write_data(&text)?)
}

fn summary(result: &SiteResolved, is_planned: bool) -> Summary {
    let names = vm_names(result.vms.iter().map(|vm| &vm.name)).unwrap_or_default();
    let keep = &result.keep;
    if !is_planned {
        return Summary::new(format!("The version at {keep} is kept for {names}."))
            .each("Warning: ", &result.warnings)
            .each("Next: ", &result.next);
    }
    let versions = result.vms.iter().flat_map(|vm| vm.versions.iter().map(|line| format!("{}: {line}", vm.name)));
    Summary::new("").and(versions).each("Warning: ", &result.warnings).and([format!(
        "The version at {keep} would be kept for {names}. The other version would be stopped, and what it has \
         written would remain only as a branch."
    )])
}
