//! Chooses how long a point-in-time view of a VM's disks is held open. The timeout doubles after each expiry, to
//! accommodate slow storage.

use std::time::Duration;

use landfall_proto::model::DiskSpec;
use landfall_proto::{Class, Refusal};
use landfall_vm::standstill::hold_for;

use crate::codes;
use crate::operations::causes::span;

/// Maximum timeout. The VM's other jobs wait for the view, and a dead agent's view lasts this long.
const HOLD_MOST: Duration = Duration::from_secs(3600);

/// The minimum timeout that one sender has learned from earlier expiries.
#[derive(Clone, Copy, Debug, Default)]
pub struct Patience(Duration);

impl Patience {
    /// Returns how long to hold a point-in-time view of `disks`.
    pub fn hold(self, disks: &[DiskSpec]) -> Duration {
        hold_for(disks).max(self.0)
    }

    /// Returns the error to report for a read that failed after `took`. If `hold` had expired, doubles the timeout and
    /// reports the expiry as the cause.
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

/// Returns true if `hold` had expired after `took`. Allows 10%, because the VM service's timer started earlier.
pub fn has_expired(hold: Duration, took: Duration) -> bool {
    took >= hold - hold / 10
}

/// Rewrites the remedy of a normally transient error that has blocked recovery points for several intervals.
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
