//! `landfall vm exports`, and the progress line of an export or a seed.

use clap::Args;
use hyper::Method;
use landfall_api::client::{Answer, route};
use landfall_api::shapes::point::{ExportStatus, VmExports};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::display::format_size;

use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::Summary;
use crate::table::{Table, ToText};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// VM name, UUID, or first 8 digits of the UUID.
    vm: VmSelector,
    /// Stop the exports and seeds, and delete their incomplete files. Default: off.
    #[arg(long)]
    stop: bool,
}

fn exports_path(vm: &VmSelector) -> String {
    route(&["vms", &vm.to_string(), "exports"])
}

pub(crate) async fn run(Arguments { vm, stop }: Arguments, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let method = if stop { Method::DELETE } else { Method::GET };
    let answer = session.request(method, &exports_path(&vm), None::<&()>, None, "asking the hosts").await?;
    session.report(&answer, |list: VmExports| {
        let title = match list.exports.len() {
            0 => format!("Found no export or seed of {vm} in progress."),
            _ if stop => "Stopped:".to_owned(),
            _ => "In progress:".to_owned(),
        };
        let line = |export: &ExportStatus| {
            format!("{}, in {} on {}", format_progress(export), export.dir.display(), export.node)
        };
        Summary::new(title).each("  ", list.exports.iter().map(line)).each("", unreachable_notes(&list))
    })
}

/// Shows the progress of the exports of `vm` during the next wait of `session`.
pub(crate) fn watch_progress(vm: &VmSelector, session: &mut Session<'_>) {
    session.watch(exports_path(vm), |answer: &Answer| {
        let lines: Vec<String> = answer.shape::<VmExports>().ok()?.exports.iter().map(format_progress).collect();
        (!lines.is_empty()).then(|| lines.join("; "))
    });
}

fn format_progress(export: &ExportStatus) -> String {
    format!("{}: {} of {}", export.command, format_size(export.done_bytes), format_size(export.total_bytes))
}

fn unreachable_notes(list: &VmExports) -> impl Iterator<Item = String> {
    list.silent.iter().map(|node| format!("Exports on {node} are unknown, because the host does not answer."))
}

impl ToText for VmExports {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["NODE", "COMMAND", "STARTED", "DONE", "SIZE", "FOLDER"]);
        for export in &self.exports {
            table.row([
                export.node.to_string(),
                export.command.clone(),
                export.started_at.to_string(),
                format_size(export.done_bytes),
                format_size(export.total_bytes),
                export.dir.display().to_string(),
            ]);
        }
        unreachable_notes(self).fold(table.text(style), |text, line| text + &line + "\n")
    }
}
