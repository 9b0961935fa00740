//! A sample failover status and plan.

use super::*;
use landfall_proto::model::Action;

pub fn failover_status() -> FailoverStatus {
    FailoverStatus {
        uuid: vm(),
        name: "VirtualMachine_Workload".to_owned(),
        kind: Some(FailoverWord::Unplanned),
        step: "running".to_owned(),
        right_to_run: false,
        id: Some("0f".repeat(16)),
        point: Some(41),
        point_verified_at: Some(at()),
        verified_percent: None,
        started_at: Some(at()),
        loss_seconds: Some(12),
        loss_if_died: None,
        loss_bytes: Some(4096),
        node: Some(name("r1")),
        run_vm: Some(vm()),
        parent: None,
        branch: Some(FailoverBranch {
            id: "0e".repeat(16),
            at: name("r-broker-cap.contoso.com"),
            point: 40,
            since: at(),
            keep: None,
        }),
        branches: vec!["0d".repeat(16)],
        test: false,
        fault: None,
        phase: Some(Phase::FailedOver),
        next: Some(NextStep {
            need: Need::Due,
            sentence: "once you have seen that it works, make that final at this site (r-broker-cap.contoso.com): \
                       `landfall failover complete VirtualMachine_Workload`"
                .to_owned(),
            site: landfall_proto::model::Side::Here,
            action: Some(Action::Complete),
            alternatives: vec![Action::Cancel],
        }),
    }
}

pub fn failover_plan() -> FailoverPlan {
    FailoverPlan {
        uuid: vm(),
        name: "VirtualMachine_Workload".to_owned(),
        action: FailoverAction::Unplanned,
        point: Some(41),
        taken_at: Some(at()),
        verified_at: None,
        node: Some(name("r1")),
        loss_seconds: Some(12),
        loss_if_died: None,
        loss_bytes: Some(4096),
        command: vec!["./guest".to_owned(), "disk.raw".to_owned()],
        steps: vec!["start the VM".to_owned()],
        warnings: vec!["p-broker-cap.contoso.com does not answer".to_owned()],
        blockers: vec![Refusal::new(Class::Refused, "primary_runs", "it runs").into()],
    }
}
