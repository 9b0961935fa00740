//! Formats failover results, statuses and plans as human-readable text.

use landfall_api::shapes::failover::{
    self, BranchStatus, FailoverAction, FailoverPlan, FailoverRequest, FailoverStatus, FailoverWord, LossIfDied,
};
use landfall_api::shapes::next::{Need, Phase};
use landfall_api::shapes::values::Step;
use landfall_proto::display::{format_duration, format_size};
use landfall_proto::model::{Action, Side};

use crate::noun::vm::brief::with_next;
use crate::style::Style;
use crate::summary::Summary;
use crate::table::{Facts, ToText, json_name, or_dash, printable};

/// Shown in place of the verification time. The point was checked against its root hash on arrival, which `vm show`
/// calls verified, but has not been read back from disk.
const UNVERIFIED: &str = "unverified: not read from disk since it was received";

/// Summarizes a failover action and the next step. `is_protected` is true if a reversal has finished its resync.
pub(super) fn summary(request: &FailoverRequest, status: &FailoverStatus, is_protected: bool) -> Summary {
    let (action, name) = (request.action, &status.name);
    let is_over = Step::of(&status.step) == Some(Step::None);
    let headline = match action {
        FailoverAction::Test if status.test && status.kind != Some(FailoverWord::Test) => {
            format!("Started a test copy of {name} alongside the VM, without a network.")
        }
        FailoverAction::StopTest if !status.test => format!("The test of {name} has ended."),
        FailoverAction::Cancel if is_over => format!("Cancelled the failover of {name}."),
        FailoverAction::Resolve if request.keep == Some(Side::Here) => format!("This site keeps {name}."),
        FailoverAction::Resolve => format!("The other site keeps {name}."),
        FailoverAction::Reverse if is_protected => {
            format!("{name} is protected again: the other site has its replica.")
        }
        FailoverAction::Reverse if is_over => format!("Reversed the replication of {name}."),
        FailoverAction::Discard if name.is_empty() => format!("Deleted the branch of VM {}.", status.uuid),
        FailoverAction::Discard => format!("Deleted the branch of {name}."),
        _ => describe_state(status),
    };
    let data_loss = describe_loss(status).filter(|_| action == FailoverAction::Unplanned);
    // Show an optional step only after a test (stop the test) or a reversal (fail back).
    let shows_optional = matches!(action, FailoverAction::Test | FailoverAction::Reverse);
    let next = status.next.as_ref().filter(|next| next.need != Need::Optional || shows_optional);
    let label = match next.map(|next| next.need) {
        Some(Need::Waiting) => "Now: ",
        Some(Need::Optional) => "Optional: ",
        Some(Need::Due) | None => "Next: ",
    };
    Summary::new(headline)
        .each("Lost: ", data_loss)
        .each("Problem: ", status.fault.iter().map(|fault| &fault.message))
        .each("Remedy: ", status.fault.iter().flat_map(|fault| &fault.remedy))
        .each(label, next.map(|next| &next.sentence))
}

/// Describes the state of the failover in one sentence. The agent supplies the next step separately.
fn describe_state(status: &FailoverStatus) -> String {
    let (name, node) = (&status.name, or_dash(status.node.as_ref()));
    let vm = if status.kind == Some(FailoverWord::Test) { format!("A test copy of {name}") } else { name.clone() };
    let Some(step) = Step::of(&status.step) else { return format!("The failover of {name} is {}.", status.step) };
    match step {
        Step::None => format!("No failover of {name} is in progress."),
        Step::Preparing | Step::Starting => format!("{vm} is starting on {node}."),
        Step::Running if status.kind == Some(FailoverWord::Test) => {
            format!("{vm} is running on {node}, without a network.")
        }
        Step::Running => format!("{vm} is running at this site, on {node}."),
        Step::Stopped => format!("{vm} is on {node}, but is not running."),
        Step::Stopping if status.phase == Some(Phase::Leaving) => format!("{name} is moving to the other site."),
        Step::Stopping => format!("{vm} is being stopped on {node}."),
        Step::Sending | Step::Held | Step::Released => format!("{name} is off here, and is moving to the other site."),
        Step::Recalling => format!("The move of {name} to the other site is being cancelled."),
        Step::Departed => format!("{name} has moved to the other site. No data was lost."),
        Step::Completed => format!("The failover of {name} to {node} is final."),
        Step::Reversing => format!("The replication of {name} is being reversed."),
        Step::Abandoning => format!("The other site keeps {name}. This site's version is being set aside."),
        Step::Returning => format!("The old disks of {name} are being converted into its replica."),
        Step::Branched => format!(
            "{name} was failed over to the other site, so each site now has its own version of the VM (split brain)."
        ),
        Step::Yielded => format!("The other site keeps {name}. The old copy here stays off."),
        Step::Unknown => format!("After `cluster recover`, Landfall does not know which site may run {name}."),
    }
}

/// Describes the data lost in an unplanned failover.
fn describe_loss(status: &FailoverStatus) -> Option<String> {
    let point = status.point.filter(|_| status.kind == Some(FailoverWord::Unplanned))?;
    let loss = format_lost_time(true, status.loss_seconds, status.loss_if_died);
    Some(format!("changes made after recovery point {point} ({loss})"))
}

/// Formats `failover status` for a terminal.
fn brief_status(status: &FailoverStatus, style: &Style) -> String {
    let start_text = status.kind.zip(status.started_at).map(|(kind, at)| format!("{}, started {at}", json_name(&kind)));
    let point = status.point.filter(|_| status.run_vm.is_some()).map(|point| match status.point_verified_at {
        Some(_) => format!("{point}, verified"),
        None => match status.verified_percent {
            Some(percent) => format!("{point}, checked on arrival; {percent} % read back from disk so far"),
            None => format!("{point}, not verified on disk"),
        },
    });
    let discard = |branch| format!("to delete it, run {}", Action::Discard.of(status.uuid).branch(branch));
    let facts = Facts::default()
        .each("failover", start_text)
        .each("from point", point)
        .each("lost", describe_loss(status))
        .each("other site", status.branch.iter().map(|branch| format!("{}, from point {}", branch.at, branch.point)))
        .each("also", (status.test && status.kind != Some(FailoverWord::Test)).then_some("a test copy exists"))
        .each("old branch", status.branches.iter().map(discard))
        .each("problem", status.fault.iter().map(|fault| &fault.message))
        .each("remedy", status.fault.iter().flat_map(|fault| &fault.remedy));
    Summary::new(describe_state(status)).text(style) + &with_next(facts, status.next.as_ref()).text(style)
}

/// Lists where each branch (a saved, diverged version of the VM's disks) is stored and when it expires.
pub(super) fn format_branches(branches: &[BranchStatus], style: &Style) -> String {
    let format_branch = |BranchStatus { branch, node, point, files, expires_at, written_at, bytes }: &BranchStatus| {
        let about = bytes.zip(*written_at).map(|(bytes, at)| format!(" ({}, last written {at})", format_size(bytes)));
        let base = point.map(|point| format!(", based on point {point}")).unwrap_or_default();
        let until = expires_at.map_or("you discard it".to_owned(), |at| at.to_string());
        let files: String = files.iter().map(|file| printable(&file.to_string_lossy()) + "\n").collect();
        let heading = format!("Branch {branch}{} is kept on {node} until {until}{base}:", about.unwrap_or_default());
        format!("\n{}{files}", style.paragraph("", &heading))
    };
    branches.iter().map(format_branch).collect()
}

/// Returns the data loss, steps and warnings to show before the user confirms a plan.
pub(super) fn consequences(plan: &FailoverPlan) -> Facts {
    let loss = plan.taken_at.filter(|_| plan.loss_bytes.is_some()).map(|at| {
        let loss = format_lost_time(true, plan.loss_seconds, plan.loss_if_died);
        format!("everything {} has written after {at}: {loss}", plan.name)
    });
    Facts::default().each("lost", loss).each("step", &plan.steps).each("warning", &plan.warnings)
}

impl ToText for FailoverStatus {
    fn text(&self, style: &Style) -> String {
        if style.is_brief() {
            return brief_status(self, style);
        }
        let verified_text =
            self.point_verified_at.map(|at| at.to_string()).or(self.point.map(|_| UNVERIFIED.to_owned()));
        Facts::default()
            .fact("uuid", self.uuid)
            .fact("name", &self.name)
            .fact("kind", or_dash(self.kind.as_ref().map(json_name)))
            .fact("step", &self.step)
            .fact("right to run here", if self.right_to_run { "yes" } else { "no" })
            .fact("point", or_dash(self.point))
            .fact("point verified", or_dash(verified_text))
            .each("read back", self.verified_percent.map(|percent| format!("{percent} %")))
            .fact("started", or_dash(self.started_at))
            .fact("loss", format_lost_time(self.loss_bytes.is_some(), self.loss_seconds, self.loss_if_died))
            .fact("lost changes", format_lost_changes(self.loss_seconds, self.loss_bytes))
            .fact("node", or_dash(self.node.as_ref()))
            .fact("runs as", or_dash(self.run_vm))
            .fact("parent", or_dash(self.parent.as_ref()))
            .each("branch there", self.branch.iter().map(|branch| format!("{} at {}", branch.id, branch.at)))
            .each("branch kept", &self.branches)
            .each("fault", self.fault.iter().map(|fault| &fault.message))
            .each("remedy", self.fault.iter().flat_map(|fault| &fault.remedy))
            .text(style)
    }
}

impl ToText for FailoverPlan {
    fn text(&self, style: &Style) -> String {
        let unverified = if style.is_brief() && self.point.is_none() { "-" } else { UNVERIFIED };
        let verified_text = self.verified_at.map_or_else(|| unverified.to_owned(), |at| at.to_string());
        let mut text = Facts::default()
            .fact("uuid", self.uuid)
            .fact("name", &self.name)
            .fact("point", or_dash(self.point))
            .fact("taken", or_dash(self.taken_at))
            .fact("verified", verified_text)
            .fact("node", or_dash(self.node.as_ref()))
            .fact("loss", format_lost_time(self.loss_bytes.is_some(), self.loss_seconds, self.loss_if_died))
            .fact("lost changes", format_lost_changes(self.loss_seconds, self.loss_bytes))
            .each("command", (!style.is_brief() || !self.command.is_empty()).then(|| self.command.join(" ")));
        for (number, step) in self.steps.iter().enumerate() {
            text = text.fact(&format!("step {}", number + 1), step);
        }
        for warning in &self.warnings {
            text = text.fact("warning", warning);
        }
        for blocker in &self.blockers {
            text = text.fact("blocked", &blocker.message).each("remedy", &blocker.remedy);
        }
        text.without_empty(style).text(style)
    }
}

/// Formats the data loss as a time. A loss without an `age` is unknown, because a clock is wrong.
fn format_lost_time(has_loss: bool, age: Option<u64>, if_died: Option<LossIfDied>) -> String {
    or_dash(age.map(|age| failover::text(age, if_died, format_duration)).or(has_loss.then(|| "unknown".to_owned())))
}

/// Formats the size of the lost changes. Only replicated changes can be counted, so zero may mean unknown.
fn format_lost_changes(seconds: Option<u64>, counted_bytes: Option<u64>) -> String {
    match counted_bytes {
        Some(0) if seconds != Some(0) => "unknown".to_owned(),
        counted_bytes => or_dash(counted_bytes.map(format_size)),
    }
}
