//! Turns the reasons for a `not_ready` verdict into `doctor` findings, so that they reach `check` and the alerts.

use landfall_api::shapes::doctor::{Level, Problem};
use landfall_api::shapes::next::Phase;
use landfall_api::shapes::site::SitePeer;
use landfall_api::shapes::vm::{Health, ReplicationState, VmStatus};

use super::{ReadinessInputs, is_broken};
use crate::codes;
use crate::site::summarize_names;

impl ReadinessInputs<'_> {
    /// Returns a warning for each reason for `not_ready` whose cause is not among the `known` findings.
    pub fn findings(&self, known: &[Problem]) -> Vec<Problem> {
        let mut findings = Vec::new();
        // This site's unprotected VMs and free space are the same obstacle for every peer.
        let mut reported: Vec<(bool, String)> = Vec::new();
        for (peer, receives) in self.site.peers.iter().flat_map(|peer| [(peer, true), (peer, false)]) {
            let vms = self.vms_in_direction(peer, receives);
            if is_failed_over(peer, &vms) {
                continue;
            }
            let Some(verdict) = self.verdict(peer, receives) else { continue };
            for reason in verdict.reasons.into_iter().filter(|reason| reason.level == Level::Critical) {
                let Some(message) = self.unreported_part(&reason, &vms, receives, known) else { continue };
                let local_code = if receives { codes::ROOM_SHORT } else { codes::VM_UNPROTECTED };
                let key = (receives, reason.code.clone());
                if reason.code == local_code && reported.contains(&key) {
                    continue;
                }
                reported.push(key);
                let message = format!("{}: {message}", verdict.sentence);
                // These reasons refer to this site's `doctor`, which is what prints the finding.
                let remedy = match reason.code.as_str() {
                    codes::NO_POINT => "run `landfall vm show VM` for the cause".to_owned(),
                    codes::MISSING_HERE if receives => "add what is missing; each VM's own finding names it".to_owned(),
                    _ => reason.remedy.clone(),
                };
                findings.push(Problem { level: Level::Warning, message, remedy, ..reason });
            }
        }
        findings
    }

    /// Returns what remains to be said about `reason`, or `None` if its cause is `known` or needs no action.
    fn unreported_part(
        &self,
        reason: &Problem,
        vms: &[&VmStatus],
        receives: bool,
        known: &[Problem],
    ) -> Option<String> {
        let has_any = |words: &[&str]| known.iter().any(|finding| words.contains(&finding.code.as_str()));
        let is_late = |vm: &VmStatus| vm.health_details.iter().any(|detail| detail.code == codes::POINT_LATE);
        let is_reported = match reason.code.as_str() {
            codes::NO_POINT => {
                let names: Vec<String> =
                    vms.iter().filter(|vm| is_stuck_without_point(vm)).map(|vm| vm.name.clone()).collect();
                return (!names.is_empty())
                    .then(|| format!("there is no recovery point of {}", summarize_names(&names)));
            }
            // Each affected VM has a finding of its own.
            codes::POINT_LATE | codes::PRIMARY_REFUSES | codes::NOT_TRUSTED => true,
            codes::VM_CRITICAL => vms.iter().any(|vm| is_broken(vm) || is_late(vm)),
            codes::VM_UNPROTECTED => !receives && self.site.protection.is_some(),
            codes::ROOM_SHORT if receives => {
                has_any(&[codes::STORAGE_LOW, codes::STORAGE_FULL, codes::FAILOVER_ROOM_LOW])
            }
            codes::ROOM_SHORT => has_any(&[codes::PAUSED_FOR_ROOM]),
            _ => receives && known.iter().any(|finding| finding.code == reason.code && finding.about == reason.about),
        };
        (!is_reported).then(|| reason.message.clone())
    }
}

/// Returns true if the direction with these `vms` is failed over: they are only old disks, or were left behind when
/// the other VMs of a lost site were started here.
fn is_failed_over(peer: &SitePeer, vms: &[&VmStatus]) -> bool {
    vms.iter().all(|vm| vm.phase == Some(Phase::Returning)) || (peer.failed_over > 0 && peer.silent_since.is_some())
}

/// Returns true if `vm` has no recovery point, none is on its way, and no critical finding explains that.
fn is_stuck_without_point(vm: &VmStatus) -> bool {
    let is_under_way = vm.phase == Some(Phase::Returning)
        || matches!(
            vm.state,
            ReplicationState::ReadyForInitialReplication
                | ReplicationState::InitialReplication
                | ReplicationState::Resynchronizing
                | ReplicationState::Seeding
        );
    let has_error = vm.health_details.iter().any(|detail| detail.severity == Health::Critical);
    !vm.has_usable_point() && !is_under_way && !has_error
}
