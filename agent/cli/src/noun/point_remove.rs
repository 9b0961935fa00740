//! `landfall point remove`: deletes recovery points by number or age, after confirmation.

use std::time::Duration;

use clap::Args;
use hyper::Method;
use landfall_api::client::route;
use landfall_api::shapes::point::{PointRemove, PointsRemoved};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::display::format_size;
use landfall_proto::{Class, Refusal};

use crate::amount::parse_duration;
use crate::codes;
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::Summary;
use crate::table::{Facts, ToText, joined};

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// VM name, UUID, or first 8 digits of the UUID.
    vm: VmSelector,
    /// Recovery point number from `point list`. Can be repeated. Default: none. Example: --point 41
    #[arg(long, value_name = "POINT", value_delimiter = ',', required_unless_present = "older_than")]
    point: Vec<u64>,
    /// Delete the recovery points that this site received at least this long ago, except the newest and those that a
    /// failover, test or restore needs. Default: none. Example: --older-than 7d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "point")]
    older_than: Option<Duration>,
    /// List the matching recovery points without deleting them. Default: off.
    #[arg(long)]
    dry_run: bool,
    /// Do not prompt for confirmation. Default: off.
    #[arg(long)]
    yes: bool,
}

/// Lists the removed points, and marks those that retention would not have removed yet.
fn format_points(PointsRemoved { points, kept, .. }: &PointsRemoved) -> String {
    let mark = |point: &u64| if kept.contains(point) { " (labelled or long-term)" } else { "" };
    points.iter().map(|point| format!("{point}{}", mark(point))).collect::<Vec<_>>().join(", ")
}

pub(super) async fn run(removal: RemoveArgs, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let RemoveArgs { vm, point, older_than, dry_run, yes } = removal;
    let path = route(&["vms", &vm.to_string(), "points", "remove"]);
    let older_than_seconds = older_than.map(|age| age.as_secs());
    let mut request = PointRemove { points: point, older_than_seconds, dry_run: dry_run || !yes };
    let mut answer = session.request_long(Method::POST, &path, Some(&request), None, "removing").await?;
    let preview: PointsRemoved = answer.shape()?;
    if !dry_run && !yes && !preview.points.is_empty() {
        let message =
            format!("These recovery points of {vm} would be permanently removed: {}", format_points(&preview));
        if !session.console().can_prompt() {
            return Err(Refusal::new(Class::Refused, codes::NOT_CONFIRMED, message)
                .remedy("confirm with --yes")
                .into());
        }
        session.console().confirm(&format!("{message}. Remove them?"))?;
        // Remove exactly the confirmed points. Others may have passed the age limit during the prompt.
        request = PointRemove { points: preview.points, ..PointRemove::default() };
        answer = session.request_long(Method::POST, &path, Some(&request), None, "removing").await?;
    }
    session.report(&answer, |removed: PointsRemoved| {
        if removed.points.is_empty() {
            return Summary::new(format!("{vm} has no recovery points of that age that can be removed."));
        }
        let freed = removed.freed_bytes.iter().map(|(node, freed)| format!("{node}: {} freed", format_size(*freed)));
        let unreachable = removed
            .silent
            .iter()
            .map(|node| format!("{node} is unreachable; repeat this command when the host is back"));
        let verb = if dry_run { "would be" } else { "were" };
        Summary::new(format!("These recovery points of {vm} {verb} removed: {}", format_points(&removed)))
            .each("  ", freed.chain(unreachable))
    })
}

impl ToText for PointsRemoved {
    fn text(&self, style: &Style) -> String {
        Facts::default()
            .fact("uuid", self.uuid)
            .fact("points", format_points(self))
            .each("freed", self.freed_bytes.iter().map(|(node, freed)| format!("{node}: {}", format_size(*freed))))
            .fact("silent", joined(&self.silent))
            .text(style)
    }
}
