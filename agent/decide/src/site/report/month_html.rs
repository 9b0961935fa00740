//! Renders the monthly report as a single HTML file without scripts.

use landfall_api::shapes::Utc;
use landfall_api::shapes::event::{GapCause, MonthReport, ReportedRun, ReportedVm};
use landfall_proto::display::{format_duration, format_size};
use landfall_store::settings::Zone;
use serde_json::json;

use super::{FOOTER, escape_html, render_head, render_list, render_table};

/// The chart's distance between days, and its height, in its own units.
const DAY_WIDTH: usize = 20;
const CHART_HEIGHT: f64 = 140.0;

const NOTES: [&str; 4] = [
    "The RPO is the age of the newest recovery point that had reached the replica site.",
    "Time without a record is unknown, and so is time whose record is too coarse for the target. Neither counts as met.",
    "Time before a VM's first recovery point and after the end of its replication is not counted.",
    "Drills and unplanned failovers are listed, and space is measured, only at the site that stores the replicas.",
];

fn local_time(zone: Zone, time: Utc) -> String {
    format!("{:.16}", Utc(zone.local(time.0)).to_string().replace('T', " "))
}

/// Renders `report`, with its times in `zone`.
pub(super) fn render(report: &MonthReport, zone: Zone) -> String {
    let MonthReport { month, site, peer, vms, runs, missing, .. } = report;
    let period = format!("{} to {} ({zone})", local_time(zone, report.from), local_time(zone, report.until));
    let missing = missing.iter().map(|host| host.node.as_str()).collect::<Vec<_>>().join(", ");
    let missing = (!missing.is_empty()).then(|| format!("{missing}. Time that only they have recorded is unknown."));
    let vm_columns = ["VM", "Within RPO", "Missed", "Unknown", "Worst gap", "Last proven boot", "Space"];
    [
        render_head(&format!("Landfall report for {month}: {peer}")),
        render_verdict(report),
        render_table([
            ("Period", Some(period)),
            ("RPO target", Some(format_duration(report.rpo_seconds))),
            ("Hosts not asked", missing),
            ("Written by", Some(format!("Landfall {} at {site}", env!("CARGO_PKG_VERSION")))),
        ]),
        render_chart(report),
        render_grid("VMs", vm_columns, vms.iter().map(|vm| vm_cells(vm, zone))),
        render_grid(
            "Drills, failovers and restores",
            ["Begun", "Run", "Result", "By"],
            runs.iter().map(|run| run_cells(run, zone)),
        ),
        render_list("Notes", NOTES.map(str::to_owned)),
        FOOTER.to_owned(),
    ]
    .concat()
}

fn render_verdict(report: &MonthReport) -> String {
    let total = report.vms.len();
    let missed = report.vms.iter().filter(|vm| vm.missed_seconds > 0).count();
    let unknown = report.vms.iter().filter(|vm| vm.unknown_seconds > 0).count();
    let (class, sentence) = match (missed, unknown) {
        _ if total == 0 => ("", "No VM is known to have been protected in this month.".to_owned()),
        (0, 0) if report.missing.is_empty() => ("good", "Every VM was within the RPO all the time.".to_owned()),
        (0, _) => (
            "",
            format!("No miss is recorded, but records are incomplete. VMs with unknown time: {unknown} of {total}."),
        ),
        _ => ("bad", format!("VMs that missed the RPO: {missed} of {total}. VMs with unknown time: {unknown}.")),
    };
    format!("<p class=\"verdict {class}\">{sentence}</p>\n")
}

/// Renders a table whose heading repeats on each printed page.
fn render_grid<const N: usize>(title: &str, columns: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let render_row = |cells: [String; N]| format!("<tr><td>{}\n", cells.map(escape_html).join("<td>"));
    let rows: String = rows.map(render_row).collect();
    if rows.is_empty() {
        return render_list(title, []);
    }
    format!(
        "<h2>{title}</h2>\n<table class=\"grid\">\n<thead><tr><th>{}\n<tbody>\n{rows}</table>\n",
        columns.join("<th>")
    )
}

fn vm_cells(vm: &ReportedVm, zone: Zone) -> [String; 7] {
    let duration = |seconds: u64| if seconds == 0 { "–".to_owned() } else { format_duration(seconds) };
    let gap = vm.worst_gap.map(|gap| {
        let cause = match gap.cause {
            GapCause::Cycles => return format!("{}, between ordinary cycles", format_duration(gap.seconds)),
            GapCause::Unexplained => "this site saw no fault",
            GapCause::Transfer => "a long transfer",
            GapCause::Error => "replication failed",
            GapCause::HostDown => "a host was down",
            GapCause::Unreachable => "the sites had no contact",
            GapCause::Paused => "replication was paused or stopped",
            GapCause::VmGone => "the VM no longer existed",
            GapCause::FailedOver => "the VM was failed over",
        };
        format!("{} from {}: {cause}", format_duration(gap.seconds), local_time(zone, gap.from))
    });
    [
        vm.name.clone(),
        format!("{:.2}\u{a0}%", vm.met_percent),
        duration(vm.missed_seconds),
        duration(vm.unknown_seconds),
        gap.unwrap_or_else(|| "unknown".to_owned()),
        vm.proven_at.map_or_else(|| "none".to_owned(), |time| local_time(zone, time)),
        vm.stored_bytes.map_or_else(|| "–".to_owned(), |bytes| format_size(bytes).replace(' ', "\u{a0}")),
    ]
}

fn run_cells(run: &ReportedRun, zone: Zone) -> [String; 4] {
    let result = format!("{}; {}", json!(run.state).as_str().unwrap_or_default(), run.tally);
    [local_time(zone, run.begun_at), run.title.clone(), result, run.by.clone()]
}

/// Draws each day's worst RPO. The scale is logarithmic, so that an outage does not flatten the other days.
fn render_chart(report: &MonthReport) -> String {
    let target = report.rpo_seconds;
    let highest = report.days.iter().filter_map(|day| day.worst_seconds).fold(target, u64::max);
    let top = |seconds: u64| CHART_HEIGHT * (1.0 - (seconds as f64).ln_1p() / (highest as f64 * 2.0).ln_1p());
    let mut shapes = String::new();
    for (index, day) in report.days.iter().enumerate() {
        let (x, mark) = (index * DAY_WIDTH + DAY_WIDTH / 2, if day.has_unknown { "?" } else { "" });
        if let Some(worst) = day.worst_seconds {
            let (class, y) = (if worst > target { "bad" } else { "good" }, top(worst));
            let time = format_duration(worst);
            shapes += &format!("<path class=\"{class}\" d=\"M{x} {CHART_HEIGHT}V{y:.1}\"><title>{time}</title></path>");
        }
        shapes += &format!("<text x=\"{x}\" y=\"154\">{}</text><text x=\"{x}\" y=\"168\">{mark}</text>\n", index + 1);
    }
    let width = report.days.len() * DAY_WIDTH;
    // A line too close to that of the target would overprint its label.
    let scale =
        [60, 3600, 86_400].into_iter().filter(|mark| *mark <= highest && (top(*mark) - top(target)).abs() > 10.0);
    for seconds in scale.chain([target]) {
        let (class, y, time) = (if seconds == target { "target" } else { "" }, top(seconds), format_duration(seconds));
        shapes += &format!("<line class=\"{class}\" x2=\"{width}\" y1=\"{y:.1}\" y2=\"{y:.1}\"/>");
        shapes += &format!("<text x=\"-20\" y=\"{y:.1}\" dy=\"3\">{time}</text>\n");
    }
    format!(
        "<section>\n<h2>Worst RPO of each day</h2>\n<svg role=\"img\" aria-label=\"Worst RPO of each day\" viewBox=\"-40 0 {} \
         172\">\n{shapes}</svg>\n<p>The dashed line is the target, and the scale is logarithmic. A question mark means that the \
         day has unknown time.</p>\n</section>\n",
        width + 40
    )
}
