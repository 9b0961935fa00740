//! Sample values for a site and a completed drill.

use landfall_proto::Refusal;
use landfall_proto::id::Root;
use landfall_proto::model::Frequency;

use super::{at, name, named_vm};
use crate::shapes::next::Need;
use crate::shapes::run::*;
use crate::shapes::site::*;

pub fn run_status() -> RunStatus {
    let vm = RunVmStatus {
        uuid: named_vm().uuid,
        name: named_vm().name,
        order: 1,
        step: RunStep::Done,
        since: at(),
        result: RunResult::Booted,
        is_excepted: false,
        words: "ready after 48 s (port 5432)".to_owned(),
        node: Some(name("r1")),
        memory_bytes: Some(2 << 30),
        point: Some(41),
        taken_at: Some(at()),
        root: Some(Root([0xab; 32]).into()),
        loss_seconds: Some(12),
        loss_if_died: None,
        proven_at: Some(at()),
        started_at: Some(at()),
        ready_seconds: Some(48),
        proof: Some("port 5432".to_owned()),
        verify_seconds: Some(95),
        branch: None,
        notes: Vec::new(),
        obstacle: None,
        fault: None,
    };
    RunStatus {
        downtime_seconds: None,
        cancellable: false,
        id: Some(7),
        goal: Goal::Drill,
        state: RunState::Succeeded,
        from: name("p-broker-cap.contoso.com"),
        to: name("r-broker-cap.contoso.com"),
        by: "the schedule".to_owned(),
        begun_at: at(),
        ended_at: Some(at()),
        before: None,
        start_at: None,
        recovery_seconds: Some(50),
        summary: "1 of 1 VM booted, 0 unproven, 0 failed.".to_owned(),
        title: "Drill 7".to_owned(),
        tally: "1 VM booted".to_owned(),
        counts: RunCounts { total: 1, booted: 1, ..RunCounts::default() },
        outcome: RunOutcome::Passed,
        vms: vec![vm],
        unprotected: Vec::new(),
        not_covered: Vec::new(),
        outline: None,
        memory: Vec::new(),
        warnings: Vec::new(),
        blockers: Vec::new(),
        confirm_with: None,
        fault: None,
    }
}

/// Two VMs, of which the second does not start unless this is a dry run.
pub fn site_started(dry_run: bool) -> SiteStarted {
    let vm = |name: &str, order, fault| StartedVm { uuid: named_vm().uuid, name: name.to_owned(), order, fault };
    let fault = (!dry_run).then(|| Refusal::not_found("network", "br0").into());
    SiteStarted { vms: vec![vm("db", 1, None), vm("web", 5, fault)], warnings: Vec::new() }
}

pub fn site_rule() -> SiteRule {
    SiteRule { to: name("p-broker-cap.contoso.com"), frequency_seconds: Frequency::FiveMinutes, recovery_points: 12 }
}

pub fn site_status() -> SiteStatus {
    let sentence = "`landfall site drill` proves that its VMs boot here".to_owned();
    let next = Some(SiteStep { need: Need::Optional, action: SiteAction::Drill, sentence, advice: None });
    let peer = SitePeer {
        cluster: name("Cluster-P"),
        cap: name("p-broker-cap.contoso.com"),
        silent_since: None,
        sent: 0,
        received: 1,
        failed_over: 0,
        unprotected: vec!["scan".to_owned()],
        memory: vec![NodeMemory { node: name("r1"), needed_bytes: 2 << 30, offered_bytes: 58 << 30 }],
        without_memory: Vec::new(),
        quota: None,
        left_off: Vec::new(),
        run: None,
        drill: None,
        drill_overdue_since: None,
        next: next.clone(),
    };
    SiteStatus {
        protection: Some(site_rule()),
        unprotected: Vec::new(),
        peers: vec![peer],
        next,
        readiness: Vec::new(),
        host_loss: None,
        headlines: Vec::new(),
        tallies: Default::default(),
        silences: Vec::new(),
    }
}
