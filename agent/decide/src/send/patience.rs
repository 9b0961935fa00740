//! For how long an instant of a VM is held. Storage that is slower than expected gets longer after each expiry.

use std::time::Duration;

use landfall_proto::model::DiskSpec;
use landfall_proto::{Class, Refusal};
use landfall_vm::standstill::hold_for;

use crate::codes;
use crate::operations::causes::span;

/// The longest hold. Other jobs of the VM wait for it, and a dead agent's instant lasts so long.
const HOLD_MOST: Duration = Duration::from_secs(3600);

/// What one sender has learnt of the VM's storage.
#[derive(Clone, Copy, Debug, Default)]
pub struct Patience(Duration);

impl Patience {
    /// The hold for an instant of `disks`.
    pub fn hold(self, disks: &[DiskSpec]) -> Duration {
        hold_for(disks).max(self.0)
    }

    /// The cause of a reading that has failed after `took`: if its `hold` had ended, the failure only follows from that.
    pub fn explain(&mut self, failure: Refusal, hold: Duration, took: Duration) -> Refusal {
        if !has_expired(hold, took) {
            return failure;
        }
        self.0 = (hold * 2).min(HOLD_MOST);
        let message = format!("reading the VM's disks timed out after {}", span(hold.as_secs()));
        Refusal::new(Class::Failed, codes::NOT_ONE_INSTANT, message).remedy(match hold < HOLD_MOST {
            true => format!("Landfall retries automatically with a timeout of {}", span(self.0.as_secs())),
            false => "move the VM to faster storage, or exclude its slowest disk".to_owned(),
        })
    }
}

/// Whether a `hold` has ended by the time that a reading `took`. The service's clock began a moment before ours.
pub fn has_expired(hold: Duration, took: Duration) -> bool {
    took >= hold - hold / 10
}

/// A fault that has kept a VM without a point for some intervals. If it should have passed, waiting is no remedy any more.
pub fn lasting(fault: Refusal) -> Refusal {
    if !codes::passes(&fault.code) {
        return fault;
    }
    let remedy = format!(
        "no recovery points are created while this lasts; {}; run `landfall doctor` and `journalctl -u landfall` \
         for details",
        fault.remedy.as_deref().unwrap_or("Landfall retries automatically")
    );
    fault.remedy(remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_that_lasts_names_what_to_look_at() {
        let remedy = |code| lasting(Refusal::new(Class::Failed, code, "why").remedy("see the job")).remedy.unwrap();
        for passing in [codes::VM_BUSY, codes::INDEX_LOST, codes::VM_FROZEN] {
            assert!(
                remedy(passing)
                    .starts_with("no recovery points are created while this lasts; see the job; run `landfall doctor`")
            );
        }
        assert_eq!(remedy(codes::DISK_FULL), "see the job");
        assert_eq!(remedy("of_a_later_version"), "see the job");
    }

    #[test]
    fn only_an_expiry_makes_the_next_hold_longer_and_names_the_time() {
        let mut patience = Patience::default();
        let closed = || Refusal::new(Class::Failed, "nbd", "the connection was closed");
        let first = patience.hold(&[]);
        assert_eq!(patience.explain(closed(), first, first / 2), closed());
        assert_eq!(patience.hold(&[]), first);
        assert_eq!(patience.explain(closed(), first, first).message, "reading the VM's disks timed out after 5 s");
        assert_eq!(patience.hold(&[]), first * 2);
        patience.explain(closed(), HOLD_MOST, HOLD_MOST);
        assert_eq!(patience.hold(&[]), HOLD_MOST);
    }
}
