//! Second versions: the disks that an unplanned failover left behind are usually an old copy, but they may be in
//! production if the VM kept running there.
//!
//! The site that the VM left judges that from the records of its hosts, and the other site copies the verdict. It blocks
//! only what would replace that version, until an operator has chosen one.

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Divergence, PromotionId, SecondVersion, Side};

use super::State;

/// Returns the ID of the unplanned failover that has split `vm` into two versions, unless this site gave its own up.
pub fn diverging_failover(state: &State, vm: VmId) -> Option<PromotionId> {
    let record = state.vm(vm);
    match record.rival {
        Some(rival) => (rival.keep != Some(Side::There)).then_some(rival.id),
        None => record.promotion.filter(|own| own.order.is_none() && !own.state.is_over()).map(|own| own.id),
    }
}

/// Returns what is known about the version of `vm` that its current unplanned failover left behind.
pub fn divergence(state: &State, vm: VmId) -> Option<Divergence> {
    let id = diverging_failover(state, vm)?;
    let row = *state.site.diverged.get(&vm)?;
    match row.id == id {
        true => Some(row),
        // The other site may have failed the VM over again. That does not undo what the VM has done here.
        false => state.rivals.contains(&vm).then_some(Divergence { id, failed_over_at: None, ..row }),
    }
}

/// Returns when another site failed `vm` over, by this site's clock, even after this site has given its version up.
pub fn failed_over_at(state: &State, vm: VmId) -> Option<UnixMillis> {
    let rival = state.rivals.get(&vm)?;
    state.site.diverged.get(&vm).filter(|row| row.id == rival.id)?.failed_over_at
}

/// Returns why the version of `vm` that a failover left behind may be in production, until that version is given up.
pub fn second_version(state: &State, vm: VmId) -> Option<SecondVersion> {
    divergence(state, vm)?.second
}

impl State {
    /// Ignores a report about an earlier failover. At the site that the VM left, a report only adds knowledge, because a
    /// host with the evidence may be lost later.
    pub(super) fn record_divergence(&mut self, vm: VmId, mut report: Divergence) {
        if diverging_failover(self, vm) != Some(report.id) {
            return;
        }
        if let Some(known) = divergence(self, vm).filter(|_| self.rivals.contains(&vm)) {
            report.failed_over_at = known.failed_over_at.or(report.failed_over_at);
            report.second = match (known.second, report.second) {
                (Some(SecondVersion::Chosen), _) | (_, None) => known.second,
                // Which version has run longer can change.
                (Some(SecondVersion::RanShorter(_)), new) | (_, new @ Some(SecondVersion::RanShorter(_))) => new,
                (old, new) => old.or(new),
            };
        }
        self.site.diverged.put(vm, report);
    }
}
