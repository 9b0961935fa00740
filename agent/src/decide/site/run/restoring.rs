//! The owner's part in a restore. The VM's node moves it on; the owner shows what holds it up, and gives it up in time.

use landfall_proto::Refusal;
use landfall_proto::model::{Progress, RunStep, RunVm};

use super::{FAULT_MINUTES, FOR_EVER, ORDER_MINUTES, Order, SILENT_MINUTES, Situation, advance, failure, node_silent};

impl Situation<'_> {
    pub(super) fn restoring(&self, row: &RunVm) -> Option<Order> {
        let (vm, step, signs) = (self.state.vm(row.vm), row.progress.step, self.signs.get(&row.vm));
        let sender = vm.primary.and_then(|primary| self.state.members.get(&primary.sender?));
        let has_left = sender.map(|member| &member.node) != row.progress.node.as_ref() || vm.is_locked();
        if vm.primary.is_none() || (has_left && step < RunStep::Released) {
            let remedy = format!("`landfall vm show {}` names the next step", row.vm);
            return self.fail(row, failure("taken_back", "it has left its node, or was failed over", remedy));
        }
        let fault = signs.map_or(Some(node_silent(row)), |signs| signs.fault.clone());
        match (step, fault) {
            (RunStep::Booting, _) => self.booting(row),
            (RunStep::Booted, _) => advance(row, self.at(row, RunStep::Finishing), None),
            // Half written images have no way but forward.
            (RunStep::Released, Some(fault)) => self.held_up(row, &self.with_way_out(row, fault), FOR_EVER),
            (RunStep::Starting, Some(fault)) if signs.is_some() => self.lasts(row, fault, FAULT_MINUTES),
            (RunStep::Starting | RunStep::Finishing, Some(fault)) => self.lasts(row, fault, SILENT_MINUTES),
            (_, Some(fault)) => {
                let minutes = if fault.is_retryable() { ORDER_MINUTES } else { 0 };
                self.lasts(row, Refusal { message: format!("{}; nothing is written", fault.message), ..fault }, minutes)
            }
            (_, None) => {
                let is_long = matches!(step, RunStep::Stopped | RunStep::Released);
                let percent = signs?.written_percent.filter(|_| is_long).map(|percent| percent - percent % 10);
                advance(row, Progress { percent, obstacle: None, ..row.progress.clone() }, None)
            }
        }
    }

    /// As `held_up`, but one fault after another counts as one: the VM is off meanwhile.
    fn lasts(&self, row: &RunVm, fault: Refusal, minutes: u64) -> Option<Order> {
        let since = row.progress.obstacle.as_ref().map_or(self.now, |(_, since)| *since);
        if self.has_passed(since, minutes) {
            return self.fail(row, fault);
        }
        let is_new = row.progress.obstacle.as_ref().is_none_or(|(known, _)| known.code != fault.code);
        advance(row, Progress { obstacle: Some((fault, since)), ..row.progress.clone() }, None).filter(|_| is_new)
    }

    fn with_way_out(&self, row: &RunVm, fault: Refusal) -> Refusal {
        let (mend, point) = (fault.remedy.clone(), row.progress.point.map_or(0, |point| point.sequence));
        fault.remedy(format!(
            "{}, and the restore goes on; otherwise, at {}: `landfall failover unplanned {} --point {point}`",
            mend.as_deref().unwrap_or("mend that"),
            self.run.peer,
            row.vm
        ))
    }
}
