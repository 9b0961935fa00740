//! Chooses how long a point-in-time view of a VM's disks is held open. The timeout doubles after each expiry, to
//! accommodate slow storage.

use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::model::DiskSpec;
use landfall_proto::{Class, Refusal};
use landfall_vm::standstill::hold_for;

use crate::codes;

/// Maximum timeout. The VM's other jobs wait for the view, and a dead agent's view lasts this long.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// The minimum timeout that one sender has learned from earlier expiries.
#[derive(Clone, Copy, Debug, Default)]
pub struct ViewTimeout(Duration);

impl ViewTimeout {
    /// Returns how long to hold a point-in-time view of `disks`.
    pub fn timeout_for(self, disks: &[DiskSpec]) -> Duration {
        hold_for(disks).max(self.0)
    }

    /// Returns the error to report for a read that failed after `elapsed`. If `timeout` had expired, doubles the
    /// timeout and reports the expiry as the cause.
    pub fn handle_read_failure(&mut self, failure: Refusal, timeout: Duration, elapsed: Duration) -> Refusal {
        if !has_expired(timeout, elapsed) {
            return failure;
        }
        self.0 = (timeout * 2).min(TIMEOUT_MAX);
        let message = format!("reading the VM's disks timed out after {}", format_duration(timeout.as_secs()));
        Refusal::new(Class::Failed, codes::NOT_ONE_INSTANT, message).remedy(match timeout < TIMEOUT_MAX {
            true => format!("Landfall retries automatically with a timeout of {}", format_duration(self.0.as_secs())),
            false => "move the VM to faster storage, or exclude its slowest disk".to_owned(),
        })
    }
}

/// Returns true if `timeout` had expired after `elapsed`. Allows 10%, because the VM service's timer started earlier.
pub fn has_expired(timeout: Duration, elapsed: Duration) -> bool {
    elapsed >= timeout - timeout / 10
}

/// Rewrites the remedy of a normally transient error that has blocked recovery points for several intervals.
pub fn persistent_error(fault: Refusal) -> Refusal {
    if !codes::is_transient(&fault.code) {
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
    fn normally_transient_error_that_persists_gets_troubleshooting_advice() {
        let remedy =
            |code| persistent_error(Refusal::new(Class::Failed, code, "why").remedy("see the job")).remedy.unwrap();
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
    fn disk_read_timeout_doubles_after_a_timeout_but_not_after_other_read_errors() {
        let mut patience = ViewTimeout::default();
        let closed = || Refusal::new(Class::Failed, "nbd", "the connection was closed");
        let first = patience.timeout_for(&[]);
        assert_eq!(patience.handle_read_failure(closed(), first, first / 2), closed());
        assert_eq!(patience.timeout_for(&[]), first);
        assert_eq!(
            patience.handle_read_failure(closed(), first, first).message,
            "reading the VM's disks timed out after 5s"
        );
        assert_eq!(patience.timeout_for(&[]), first * 2);
        patience.handle_read_failure(closed(), TIMEOUT_MAX, TIMEOUT_MAX);
        assert_eq!(patience.timeout_for(&[]), TIMEOUT_MAX);
    }
}
