//! `vm restore`: its plan, the confirmation, and watching its run. `vm unbar` gives up one that cannot end.

use clap::Args;
use hyper::Method;
use landfall_api::shapes::Utc;
use landfall_api::shapes::rewind::{VmRestore, VmUnbar, VmUnbarred};
use landfall_api::shapes::run::{RunState, RunStatus};
use landfall_api::shapes::vm::VmSelector;

use super::confirmation::Confirmation;
use super::rewind::at;
use super::site_run;
use crate::moment::past;
use crate::session::{Ended, Session};
use crate::summary::Summary;
use crate::table::{ToText, printable};

#[derive(Debug, Args)]
pub(crate) struct Restoring {
    /// The VM's name, its UUID, or the first 8 digits of that.
    vm: VmSelector,
    /// The newest point that had arrived by this time. Default: none. Example: --before 14:03:20
    #[arg(long, value_name = "TIME", value_parser = past, required_unless_present = "point")]
    before: Option<Utc>,
    /// A point instead, by its number in `point list`. Default: none. Example: --point 41
    #[arg(long, value_name = "POINT", conflicts_with = "before")]
    point: Option<u64>,
    /// Writes piece by piece what its host has no room to log whole. The VM is then off while that travels, and the restore
    /// cannot be cancelled. Default: off.
    #[arg(long)]
    in_place: bool,
    #[command(flatten)]
    sure: Confirmation,
    /// Only shows what would be done. Default: off.
    #[arg(long)]
    dry_run: bool,
    /// Returns once the restore has begun. Default: off.
    #[arg(long)]
    no_wait: bool,
    /// Returns once it has ended. Default: on.
    #[arg(long, conflicts_with = "no_wait")]
    wait: bool,
}

pub(super) async fn restore(asked: Restoring, session: &mut Session<'_>) -> Result<(), Ended> {
    let Restoring { vm, before, point, in_place, sure: Confirmation { yes, name }, dry_run, no_wait, wait: _ } = asked;
    let path = if in_place { at(&vm, &["restore", "in-place"]) } else { at(&vm, &["restore"]) };
    let mut request = VmRestore { before, point, name, yes, dry_run };
    if !yes && !dry_run && request.name.is_none() && session.console().can_ask() {
        let check = VmRestore { dry_run: true, ..request.clone() };
        let plan: RunStatus = session.ask_to_end(Method::POST, &path, Some(&check), None, "checking").await?.shape()?;
        if let Some(row) = plan.vms.first().filter(|_| plan.state == RunState::Planned) {
            let console = session.console();
            console.message(&plan.text(&console.style));
            let typed = console.prompt(&format!("To go on, type the VM's name ({}):", printable(&row.name)));
            // The point that the person has seen.
            request = VmRestore {
                point: row.point,
                // Both sites number their points, and the time says that this one is of this site.
                before: before.filter(|_| plan.from == plan.to),
                name: Some(typed).filter(|typed| !typed.is_empty()),
                ..VmRestore::default()
            };
        }
    }
    let answer = session.ask_to_end(Method::POST, &path, Some(&request), None, "beginning").await?;
    if dry_run || no_wait {
        return session.print::<RunStatus>(&answer);
    }
    site_run::watch(answer.shape()?, session).await
}

pub(super) async fn unbar(vm: &VmSelector, yes: bool, session: &mut Session<'_>) -> Result<(), Ended> {
    let answer = session.ask(Method::POST, &at(vm, &["unbar"]), Some(&VmUnbar { yes }), None, "unbarring").await?;
    session.report(&answer, |VmUnbarred { summary, .. }| Summary::of(summary))
}

impl ToText for VmUnbarred {
    fn text(&self, _: &crate::style::Style) -> String {
        format!("{}\n", printable(&self.summary))
    }
}
