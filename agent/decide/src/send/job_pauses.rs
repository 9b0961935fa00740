//! Inserts pauses between the libvirt jobs of a long disk read. While a job is open, libvirt rejects many operations by
//! other programs on the VM.

use std::time::Duration;

use landfall_proto::seam::Time;

/// How long a read may run without pauses. Most reads finish within this time.
const UNTHROTTLED_TIME: Duration = Duration::from_secs(60);

/// Tracks the jobs of one read in order to limit their share of the time.
#[derive(Clone, Copy, Debug, Default)]
pub struct DutyCycle {
    started_at: Option<Time>,
    free_until: Time,
}

impl DutyCycle {
    /// Returns true if the read has run long enough to be limited to half of the time.
    pub fn is_throttled(&self, now: Time) -> bool {
        self.started_at.is_some_and(|first| now.since(first) > UNTHROTTLED_TIME)
    }

    /// Records a job that was open from `began` until `now`.
    pub fn record_job(&mut self, began: Time, now: Time) {
        self.started_at.get_or_insert(began);
        if self.is_throttled(now) {
            self.free_until = now.after(now.since(began));
        }
    }

    /// Returns how long the next job must wait. Time spent sending a batch counts towards the pause.
    pub fn remaining_pause(&self, now: Time) -> Duration {
        self.free_until.since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds that 100 jobs of 8 s take, if each is followed by `sending` seconds of transfer.
    fn seconds(sending: u64) -> u64 {
        let mut sharing = DutyCycle::default();
        let mut now = Time::default();
        for _ in 0..100 {
            let began = now.after(sharing.remaining_pause(now));
            now = began.after(Duration::from_secs(8));
            sharing.record_job(began, now);
            now = now.after(Duration::from_secs(sending));
        }
        now.0.as_secs()
    }

    #[test]
    fn qemu_backup_jobs_are_limited_to_half_the_time_after_a_minute_without_delaying_slow_links() {
        assert_eq!(seconds(0), 64 + 92 * 16);
        assert_eq!(seconds(170), 100 * 178);
    }
}
