//! Renders the report of a site operation for auditors, as a single HTML file without scripts. The monthly
//! report shares its layout.

pub mod month;
mod month_html;
#[cfg(test)]
mod month_tests;
pub mod records;

use std::collections::BTreeMap;
use std::fmt::Display;

use data_encoding::BASE64;
use landfall_api::shapes::Utc;
use landfall_api::shapes::run::{RunResult, RunState, RunStatus, RunVmStatus};
use landfall_proto::display::format_duration;
use landfall_proto::id::VmId;
use landfall_proto::model::{Goal, Moment, StepOutcome};

use super::run_view::has_downtime;
use crate::codes;

const STYLE: &str = "body{font:15px/1.45 system-ui,sans-serif;max-width:52em;margin:2em auto;padding:0 1em;color:#1a1a1a}\
table{border-collapse:collapse;width:100%}th,td{text-align:left;vertical-align:top;padding:.3em .8em .3em 0;\
border-bottom:1px solid #ccc;overflow-wrap:anywhere}th{white-space:nowrap;width:1%}h2,h3{break-after:avoid}\
section,tr,footer{break-inside:avoid}img{display:block;max-width:100%;max-height:20em;margin-top:.6em;border:1px solid #888}\
pre{white-space:pre-wrap;overflow-wrap:anywhere}.verdict{font-size:1.2em;padding:.5em .8em;border:2px solid}.good{color:#17602b}.bad{color:#a3140c}\
.grid{font-size:.9em}.grid th{width:auto}.grid td+td{overflow-wrap:normal}.grid td:first-child{min-width:7em}\
svg{font-size:10px;text-anchor:middle}path{stroke:currentColor;stroke-width:14}path.good{opacity:.5}line{stroke:#bbb}\
.target{stroke:#000;stroke-dasharray:5}footer p{margin-top:3.5em;border-top:1px solid}@media print{body{margin:0;max-width:none;font-size:10.5pt}}";

const FOOTER: &str = "<footer><p>Name, date and signature</p></footer>\n</html>\n";

/// The data shown in a report.
#[derive(Debug)]
pub struct Report<'a> {
    /// The site operation that the report covers.
    pub run: &'a RunStatus,
    /// The setting `recovery_target`, in seconds.
    pub target_seconds: Option<u64>,
    /// The longest downtime of a VM, in seconds.
    pub downtime_seconds: Option<u64>,
    /// The available PNG screenshots, by VM.
    pub screenshots: &'a BTreeMap<VmId, Vec<u8>>,
    /// The results of the hook scripts.
    pub steps: &'a [(Moment, &'a [StepOutcome])],
    /// The name and message of each `doctor` finding after the run.
    pub findings: &'a [(String, String)],
    /// The `doctor` findings after the previous run.
    pub previous_findings: &'a [(String, String)],
}

/// Escapes text for HTML. Some of it comes from guests and other sites.
fn escape_html(text: impl Display) -> String {
    text.to_string().replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

fn render_head(title: &str) -> String {
    let title = escape_html(title);
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n<meta name=\"viewport\" \
         content=\"width=device-width\">\n<meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; \
         img-src data:; style-src 'unsafe-inline'\">\n<title>{title}</title>\n<style>{STYLE}</style>\n<h1>{title}</h1>\n"
    )
}

fn format_time(time: Utc) -> String {
    format!("{:.19} UTC", time.to_string().replace('T', " "))
}

fn render_table<'a>(rows: impl IntoIterator<Item = (&'a str, Option<String>)>) -> String {
    let row = |(name, value): (&str, Option<String>)| Some(format!("<tr><th>{name}<td>{}\n", escape_html(value?)));
    format!("<table>\n{}</table>\n", rows.into_iter().filter_map(row).collect::<String>())
}

fn render_list(title: &str, items: impl IntoIterator<Item = String>) -> String {
    let items: String = items.into_iter().map(|item| format!("<li>{}\n", escape_html(item))).collect();
    format!(
        "<h2>{title}</h2>\n{}",
        if items.is_empty() { "<p>None.</p>\n".to_owned() } else { format!("<ul>\n{items}</ul>\n") }
    )
}

impl Report<'_> {
    /// Renders the report as an HTML document.
    pub fn html(&self) -> String {
        let run = self.run;
        let title = format!("Landfall {} {}: {}", run.goal.word(), run.id.unwrap_or_default(), run.from);
        let (taking_part, left_out): (Vec<_>, Vec<_>) =
            run.vms.iter().partition(|vm| vm.step != landfall_proto::model::RunStep::LeftOut);
        let left_out = left_out.iter().map(|vm| format!("{}: {}", vm.name, vm.words));
        let finding = |(name, message): &(String, String)| format!("{name}: {message}");
        let closed_findings =
            self.previous_findings.iter().filter(|(name, _)| self.findings.iter().all(|(open, _)| open != name));
        let rows = taking_part
            .iter()
            .map(|vm| format!("<tr><td>{}<td>{}<td>{}\n", vm.order, escape_html(&vm.name), escape_html(&vm.words)));
        [
            render_head(&title),
            self.render_verdict(),
            self.render_scenario(),
            format!("<h2>Results</h2>\n<table>\n<tr><th>Order<th style=\"width:30%\">VM<th style=\"width:69%\">Result\n{}</table>\n", rows.collect::<String>()),
            render_list("Left out", left_out.chain(run.unprotected.iter().map(|name| format!("{name}: has no replica")))),
            format!("<h2>Each VM</h2>\n{}", taking_part.iter().map(|vm| self.render_vm(vm)).collect::<String>()),
            self.render_hook_scripts(),
            render_list("Open findings", self.findings.iter().map(finding)),
            render_list("Closed since the last report", closed_findings.map(finding)),
            render_list("Not tested", self.untested_items()),
            FOOTER.to_owned(),
        ]
        .concat()
    }

    fn names_with_result(&self, result: RunResult) -> Option<String> {
        let names: Vec<&str> =
            self.run.vms.iter().filter(|vm| vm.result == result).map(|vm| vm.name.as_str()).collect();
        (!names.is_empty()).then(|| names.join(", "))
    }

    fn proves_nothing(&self) -> bool {
        self.run.fault.as_ref().is_some_and(|fault| fault.code == codes::NOTHING_PROVEN)
    }

    fn render_verdict(&self) -> String {
        let (class, sentence) = match (
            self.run.state,
            self.names_with_result(RunResult::Failed),
            self.names_with_result(RunResult::Unproven),
        ) {
            (RunState::Succeeded, _, None) => ("good", "Passed: every VM that was started booted.".to_owned()),
            (RunState::Failed, None, Some(unproven)) if self.proves_nothing() => {
                ("bad", format!("No VM was confirmed to boot. Unproven: {unproven}."))
            }
            (RunState::Succeeded, _, Some(unproven)) => {
                ("", format!("No VM failed, but these are unproven: {unproven}."))
            }
            (RunState::Failed, Some(failed), _) if self.run.fault.is_none() => ("bad", format!("Failed: {failed}.")),
            _ => ("bad", self.run.summary.clone()),
        };
        format!("<p class=\"verdict {class}\">{}</p>\n", escape_html(sentence))
    }

    fn render_scenario(&self) -> String {
        let RunStatus { from, to, .. } = self.run;
        let scenario = match self.run.goal {
            Goal::Drill => {
                format!("{from} is assumed lost. Copies of its VMs start at {to}, on an isolated network.")
            }
            Goal::Failover => format!("{from} was lost. Its VMs started at {to} from their replicas."),
            Goal::Restore if from == to => {
                format!("Restart of a VM at {to} from an older recovery point stored at that site.")
            }
            Goal::Restore => format!("Restore of a VM at {to} to an older state from its replica at {from}."),
            _ => format!("The VMs moved from {from} to {to} without data loss."),
        };
        let compare_to_target = |took: u64| match self.target_seconds {
            target if self.run.state != RunState::Succeeded => {
                let missed =
                    target.map(|target| format!("; the target of {} for all VMs was missed", format_duration(target)));
                format!("{}, for the VMs that did not fail{}", format_duration(took), missed.unwrap_or_default())
            }
            Some(target) => format!(
                "{}, {} the target of {}",
                format_duration(took),
                if took <= target { "within" } else { "above" },
                format_duration(target)
            ),
            None => format!("{}; no recovery_target is set", format_duration(took)),
        };
        let time_row = match has_downtime(self.run.goal) {
            true => ("Downtime", self.downtime_seconds.map(format_duration)),
            false => ("Recovery time", self.run.recovery_seconds.map(compare_to_target)),
        };
        render_table([
            ("Scenario", Some(scenario)),
            ("Points from before", self.run.before.map(format_time)),
            ("Begun", Some(format!("{} by {}", format_time(self.run.begun_at), self.run.by))),
            ("Ended", self.run.ended_at.map(format_time)),
            time_row,
            ("Written by", Some(format!("Landfall {}", env!("CARGO_PKG_VERSION")))),
        ])
    }

    fn render_vm(&self, vm: &RunVmStatus) -> String {
        let read_back = match vm.verify_seconds {
            Some(took) => format!("read back and verified in {}", format_duration(took)),
            None => "not read back by this run".to_owned(),
        };
        let age = vm.loss_seconds.map(|age| format!(", {} old", format_duration(age))).unwrap_or_default();
        let table = render_table([
            ("Result", Some(vm.words.clone())),
            ("Started", vm.started_at.zip(vm.node.as_ref()).map(|(at, node)| format!("{} on {node}", format_time(at)))),
            ("Point", vm.point.map(|point| format!("{point}{age}; {read_back}"))),
            ("Root", vm.root.map(|root| root.to_string())),
            ("Note", vm.notes.first().cloned()),
        ]);
        let name = escape_html(&vm.name);
        let picture = self.screenshots.get(&vm.uuid).map_or_else(
            || "<p>There is no picture of its screen.</p>".to_owned(),
            |png| format!("<img alt=\"The screen of {name}\" src=\"data:image/png;base64,{}\">", BASE64.encode(png)),
        );
        format!("<section>\n<h3>{name}</h3>\n{table}{picture}\n</section>\n")
    }

    fn render_hook_scripts(&self) -> String {
        let names: BTreeMap<VmId, &str> = self.run.vms.iter().map(|vm| (vm.uuid, vm.name.as_str())).collect();
        let render_step = |moment: Moment, step: &StepOutcome| {
            let vm = if let Moment::VmReady(vm) = moment { names.get(&vm).copied() } else { None };
            let (class, code) = match step.code {
                Some(code) => (if code == 0 { "good" } else { "bad" }, format!("exit code {code}")),
                None => ("bad", "no exit code".to_owned()),
            };
            let title = escape_html(format!("{} at {} {}", step.name, moment.word(), vm.unwrap_or_default()));
            let (took, output) = (format_duration(step.millis.div_ceil(1000)), escape_html(step.output.trim()));
            format!("<p><b>{title}</b>: <span class=\"{class}\">{code}</span> after {took}</p>\n<pre>{output}</pre>\n")
        };
        let scripts_html =
            self.steps.iter().flat_map(|(moment, steps)| steps.iter().map(|step| render_step(*moment, step)));
        let scripts_html: String = scripts_html.collect();
        if scripts_html.is_empty() { scripts_html } else { format!("<h2>Steps</h2>\n{scripts_html}") }
    }

    fn untested_items(&self) -> Vec<String> {
        let drill_gaps = [
            "The production networks: routers, firewalls, DNS and user access to the VMs.",
            "Host devices, and disks that are excluded from replication.",
            "Failback to the VMs' primary site.",
        ];
        let applications = match self.steps.is_empty() {
            true => "Whether the applications work: only a port or the guest agent was checked.",
            false => "Whether the applications work, beyond what the hook scripts check.",
        };
        let mut untested = vec![applications.to_owned()];
        untested.extend(drill_gaps.iter().filter(|_| self.run.goal == Goal::Drill).map(ToString::to_string));
        untested.extend(
            self.names_with_result(RunResult::Unproven).map(|names| format!("Whether these VMs booted: {names}.")),
        );
        untested
    }
}
