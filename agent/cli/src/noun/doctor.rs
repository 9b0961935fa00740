//! `landfall doctor`: runs the agent's health checks and prints each finding with its remedy.

use clap::Args;
use hyper::Method;

use crate::amount::{parse_timeout, wait_query};
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::table::{Table, ToText, json_name, printable};
use landfall_api::shapes::doctor::{DoctorReport, Level};
use landfall_api::shapes::values::WaitSeconds;

/// The default time limit for the checks.
const DEFAULT_TIMEOUT_SECS: u64 = 10;

#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Time limit for the checks (s, m, h). Default: 10s. Example: --timeout 30s
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    timeout: Option<WaitSeconds>,
}

pub(crate) async fn run(args: Doctor, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let wait = args.timeout.or_else(|| WaitSeconds::try_from(DEFAULT_TIMEOUT_SECS).ok());
    let path = format!("/v1/doctor{}", wait_query(wait));
    let answer = session.request(Method::GET, &path, None::<&()>, wait, "checking").await?;
    session.print::<DoctorReport>(&answer)?;
    match answer.shape::<DoctorReport>()?.level {
        Level::Ok => Ok(()),
        Level::Warning | Level::Critical => Err(EarlyExit::Exit(1)),
    }
}

impl ToText for DoctorReport {
    fn text(&self, style: &Style) -> String {
        let mut notes: Vec<String> = self
            .routes
            .iter()
            .map(|link| format!("{} reaches {} {}", link.from, link.to, link.route.phrase()))
            .collect();
        notes.dedup();
        // On a terminal, omit advice when there are critical findings, so that they stand out.
        let advice = self.advice.iter().filter(|_| !style.is_brief() || self.level != Level::Critical);
        notes.extend(advice.map(|note| format!("advice: {}; {} ({})", note.message, note.remedy, note.code)));
        format_findings(self, style)
            + &notes.iter().map(|note| style.paragraph("", &printable(note))).collect::<String>()
    }
}

fn format_findings(report: &DoctorReport, style: &Style) -> String {
    if report.findings.is_empty() {
        let noun = if style.is_terminal() { "problem" } else { "fault" };
        return format!("ok: no {noun} found from {}, after {} checks\n", report.node, report.checks);
    }
    if style.is_brief() {
        let paragraphs = report.shown().iter().map(|finding| {
            let message = format!("{}: {} ({})", finding.about, finding.message, finding.code);
            style.paragraph(&format!("{:10}", json_name(&finding.level)), &printable(&message))
                + &style.paragraph("  remedy  ", &printable(&finding.remedy))
        });
        let omitted = report.findings.len() - report.shown().len();
        let omitted = (omitted > 0)
            .then(|| format!("{omitted} more findings are caused by the problems above. Add --wide to show them.\n"));
        return paragraphs.chain(omitted).collect::<Vec<_>>().join("\n");
    }
    let mut table = Table::new(["LEVEL", "ABOUT", "FINDING", "REMEDY"]);
    for finding in &report.findings {
        table.row([
            json_name(&finding.level),
            finding.about.clone(),
            format!("{}: {}", finding.code, finding.message),
            finding.remedy.clone(),
        ]);
    }
    table.text(style)
}
