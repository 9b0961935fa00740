//! Implements `doctor` for a host that belongs to no site yet: checks its VM service, storage and VMs.

use std::time::Duration;

use landfall_api::shapes::doctor::{DoctorReport, Level, Problem};
use landfall_proto::Refusal;
use landfall_proto::message::reading::Note;
use tokio::time::timeout;

use crate::agent::Agent;
use crate::codes;

/// How long the VM service may take to list its findings.
const VM_SERVICE_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks the host. `no_site` becomes the last finding, because a host that has lost its `data_dir` must not look healthy.
pub(super) async fn check_host(agent: &Agent, no_site: Refusal) -> DoctorReport {
    let host = &agent.config().node;
    let service = agent.vms();
    let mut findings = Vec::new();
    let mut add = |level, code: &str, about: &str, message, remedy: &str| {
        findings.push(Problem::new(level, code, about, message, remedy));
    };
    if let Some(why) = service.state().problem().filter(|_| !agent.config().witness) {
        let remedy = "check that libvirt is running, and read the log with `journalctl -u 'landfall*'`";
        add(Level::Critical, codes::VM_SERVICE, host.as_str(), format!("the VM service {why}"), remedy);
    }
    for (storage, why) in service.storage_errors() {
        add(
            Level::Critical,
            codes::STORAGE_FAULT,
            &format!("{host}:{storage}"),
            why,
            "check that the disk works and is mounted",
        );
    }
    let vms = service.vms().unwrap_or_default();
    for (vm, fault) in vms.iter().filter_map(|report| Some((&report.vm, report.fault.as_ref()?))) {
        add(
            Level::Warning,
            &fault.code,
            vm.name.as_str(),
            fault.message.clone(),
            fault.remedy.as_deref().unwrap_or_default(),
        );
    }
    for note in timeout(VM_SERVICE_TIMEOUT, service.notes(None)).await.unwrap_or_default() {
        if note.vm == Note::HOST {
            add(Level::Warning, &note.code, host.as_str(), note.message, &note.remedy);
        }
    }
    add(Level::Warning, &no_site.code, host.as_str(), no_site.message, &no_site.remedy.unwrap_or_default());
    DoctorReport {
        node: host.clone(),
        at: agent.wall_time().into(),
        level: findings.first().map_or(Level::Ok, |worst| worst.level),
        checks: (1 + service.storage().len() + vms.len()) as u32,
        causes: findings.clone(),
        summary: findings.clone(),
        headlines: Vec::new(),
        findings,
        routes: Vec::new(),
        advice: Vec::new(),
    }
}
