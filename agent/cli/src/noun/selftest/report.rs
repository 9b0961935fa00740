//! The report of a self-test, as text and as JSON.

use std::time::Duration;

use landfall_api::shapes::failure::ErrorBody;
use landfall_proto::Refusal;
use landfall_proto::display::format_duration;
use landfall_proto::id::{Fqdn, NodeName, VmId};
use landfall_proto::level::Level;
use serde::Serialize;

use super::domain::Hardware;
use super::plan::Plan;
use super::record::Place;
use crate::style::Style;
use crate::table::{Facts, ToText, printable};

/// What a self-test says nothing about.
const NOT_TESTED: [&str; 7] = ["Windows", "UEFI", "TPM", "networks", "Pacemaker", "other hosts", "unplanned failover"];

/// The result of a self-test.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    pub passed: bool,
    pub home: HomeHost,
    pub other: OtherHost,
    vm: TestVm,
    /// The steps that have ended, in order.
    pub steps: Vec<StepReport>,
    not_tested: [&'static str; 7],
}

/// The host that ran the self-test.
#[derive(Debug, Serialize)]
pub(super) struct HomeHost {
    site: Fqdn,
    host: NodeName,
    landfall: Option<String>,
    libvirt: Option<String>,
    qemu: Option<String>,
    security_module: Option<String>,
    /// What the guest saw there.
    pub hypervisor: Option<&'static str>,
}

/// The replica host. Sites tell each other their level, but not the versions of their software.
#[derive(Debug, Serialize)]
pub(super) struct OtherHost {
    site: Fqdn,
    pub host: Option<String>,
    level: Level,
    /// What the guest saw there.
    pub hypervisor: Option<&'static str>,
}

#[derive(Debug, Serialize)]
struct TestVm {
    uuid: VmId,
    name: String,
    #[serde(flatten)]
    hardware: Hardware,
    format: &'static str,
    storage: Place,
}

/// The result of one step.
#[derive(Debug, Serialize)]
pub(super) struct StepReport {
    step: &'static str,
    milliseconds: u64,
    evidence: Option<String>,
    error: Option<ErrorBody>,
}

impl StepReport {
    pub(super) fn new(step: &'static str, took: Duration, result: &Result<String, Refusal>) -> Self {
        Self {
            step,
            milliseconds: u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
            evidence: result.as_ref().ok().cloned(),
            error: result.as_ref().err().cloned().map(ErrorBody::from),
        }
    }

    /// Returns the line that is printed as soon as the step ends.
    pub(super) fn line(&self) -> String {
        let result = if self.error.is_none() { "ok" } else { "FAILED" };
        let took = format_duration(self.milliseconds.div_ceil(1000));
        let evidence = printable(self.evidence.as_deref().unwrap_or_default());
        format!("{}\n", format!("{result:6} {:9} {took:>5}  {evidence}", self.step).trim_end())
    }
}

impl Report {
    /// Creates the report of a self-test that has not started.
    pub(super) fn new(plan: &Plan) -> Self {
        let version = |label: &str| plan.versions.lines().find_map(|line| line.strip_prefix(label)).map(str::to_owned);
        let member = plan.site.members.iter().find(|member| member.node == plan.site.node);
        Self {
            passed: false,
            home: HomeHost {
                site: plan.site.cap.clone(),
                host: plan.site.node.clone(),
                landfall: member.and_then(|member| member.version.clone()),
                libvirt: version("Running against daemon: "),
                qemu: version("Running hypervisor: QEMU "),
                security_module: plan.security_module.clone(),
                hypervisor: None,
            },
            other: OtherHost { site: plan.peer.clone(), host: None, level: plan.peer_level, hypervisor: None },
            vm: TestVm {
                uuid: plan.record.vm(),
                name: plan.record.name(),
                hardware: plan.hardware.clone(),
                format: plan.storage.format,
                storage: plan.storage.place.clone(),
            },
            steps: Vec::new(),
            not_tested: NOT_TESTED,
        }
    }
}

/// Joins the values that are known, each after its label.
fn describe(values: &[(&str, Option<&str>)]) -> String {
    let known = values.iter().filter_map(|(label, value)| value.map(|value| format!("{label} {value}")));
    known.collect::<Vec<_>>().join(", ")
}

impl ToText for Report {
    /// Omits the steps, which were printed as they ended.
    fn text(&self, style: &Style) -> String {
        let Self { home, other, vm, .. } = self;
        let software = describe(&[
            ("Landfall", home.landfall.as_deref()),
            ("libvirt", home.libvirt.as_deref()),
            ("QEMU", home.qemu.as_deref()),
            ("security module", Some(home.security_module.as_deref().unwrap_or("none"))),
            ("hypervisor", home.hypervisor),
        ]);
        let level = other.level.to_string();
        let remote = describe(&[
            ("host", other.host.as_deref()),
            ("compatibility level", Some(level.as_str())),
            ("hypervisor", other.hypervisor),
        ]);
        let machine = describe(&[
            ("machine", Some(vm.hardware.machine_type.as_str())),
            ("format", Some(vm.format)),
            ("cache", vm.hardware.cache.as_deref()),
        ]);
        let storage = match &vm.storage {
            Place::Directory(folder) => folder.display().to_string(),
            Place::Pool(pool) => format!("the pool {pool}"),
        };
        let facts = Facts::default()
            .fact("from", format!("{}: host {}, {software}", home.site, home.host))
            .fact("to", format!("{}: {remote}", other.site))
            .fact("VM", format!("{machine}, in {storage}"))
            .fact("not tested", self.not_tested.join(", "));
        let took = format_duration(self.steps.iter().map(|step| step.milliseconds).sum::<u64>().div_ceil(1000));
        let verdict = if self.passed { format!("passed in {took}") } else { "did not pass".to_owned() };
        format!("\n{}\nThe self-test {verdict}.\n", facts.text(style))
    }
}

/// The result of `--clean`.
#[derive(Debug, Serialize)]
pub(super) struct Cleaned {
    /// The VM that was removed, if there was one.
    pub removed: Option<VmId>,
}

impl ToText for Cleaned {
    fn text(&self, _: &Style) -> String {
        match self.removed {
            Some(vm) => format!("Removed the self-test's VM {vm}, with its volume and replica.\n"),
            None => "No self-test has left anything on this host.\n".to_owned(),
        }
    }
}
