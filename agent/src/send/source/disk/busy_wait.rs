//! Waits for a VM that another program is using, in cases where failing would discard data that was already read.

use std::time::Duration;

use landfall_proto::message::control::SenderFigures;
use landfall_proto::{Code, Refusal};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::decide::send::view_timeout::persistent_error;
use crate::send::source::SourceReader;

/// The pause between two requests for a busy VM.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The maximum number of retries, which add up to an hour.
const MAX_RETRIES: u32 = 1800;

/// The number of replication intervals for which a busy VM is not reported as an error.
const GRACE_INTERVALS: u32 = 2;

/// The minimum grace period. Migrations, backups and boots take just as long at a short replication interval.
const MIN_GRACE_PERIOD: Duration = Duration::from_secs(90);

/// Retries requests while a VM is busy, and reports a long wait. The default value reports to nobody.
#[derive(Clone, Default)]
pub(crate) struct BusyWait {
    /// The sender status in which a long wait appears as an error.
    pub status: watch::Sender<SenderFigures>,
    /// How long to wait before reporting an error.
    pub grace_period: Duration,
    gives_up_at_once: bool,
}

impl BusyWait {
    pub(super) fn never() -> Self {
        Self { gives_up_at_once: true, ..Self::default() }
    }

    /// Repeats `request` until its result is not `vm_busy`, for up to an hour.
    pub(crate) async fn retry_while_busy<T, F>(&self, request: impl Fn() -> F) -> Result<T, Refusal>
    where
        F: Future<Output = Result<T, Refusal>>,
    {
        let is_busy = |refusal: &Refusal| Code::of(refusal) == Some(Code::VmBusy);
        for pauses in (0..MAX_RETRIES).filter(|_| !self.gives_up_at_once) {
            match request().await {
                Err(refusal) if is_busy(&refusal) && RETRY_PAUSE * pauses < self.grace_period => {}
                Err(refusal) if is_busy(&refusal) => {
                    self.status.send_modify(|status| status.fault = Some(persistent_error(refusal)))
                }
                result => {
                    self.status.send_if_modified(|status| status.fault.take_if(|fault| is_busy(fault)).is_some());
                    return result;
                }
            }
            sleep(RETRY_PAUSE).await;
        }
        request().await
    }
}

impl SourceReader {
    /// Returns how long the VM may be busy before that is reported as an error.
    pub(crate) fn busy_grace_period(&self) -> Duration {
        let minimum = if self.node.config.testing.interval.is_some() { Duration::ZERO } else { MIN_GRACE_PERIOD };
        (self.interval * GRACE_INTERVALS).max(minimum)
    }

    pub(crate) fn busy_wait(&self) -> BusyWait {
        BusyWait {
            status: self.reporter.status.clone(),
            grace_period: self.busy_grace_period(),
            gives_up_at_once: false,
        }
    }
}
