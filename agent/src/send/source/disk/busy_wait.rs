//! Waits for a VM that another program is using, in cases where failing would discard data that was already read.

use std::time::Duration;

use landfall_proto::message::control::SenderFigures;
use landfall_proto::{Code, Refusal};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::decide::send::patience::lasting;
use crate::send::source::SourceReader;

/// The pause between two requests for a busy VM.
pub(crate) const PAUSE: Duration = Duration::from_secs(2);
/// The maximum number of retries, which add up to an hour.
const TRIES: u32 = 1800;

/// The number of replication intervals for which a busy VM is not reported as an error.
const PATIENCE: u32 = 2;

/// The minimum grace period. Migrations, backups and boots take just as long at a short replication interval.
const PATIENCE_LEAST: Duration = Duration::from_secs(90);

/// Retries requests while a VM is busy, and reports a long wait. The default value reports to nobody.
#[derive(Clone, Default)]
pub(crate) struct BusyWait {
    /// The sender status in which a long wait appears as an error.
    pub figures: watch::Sender<SenderFigures>,
    /// How long to wait before reporting an error.
    pub quiet: Duration,
}

impl BusyWait {
    /// Repeats `request` until its result is not `vm_busy`, for up to an hour.
    pub(crate) async fn until_free<T, F>(&self, ask: impl Fn() -> F) -> Result<T, Refusal>
    where
        F: Future<Output = Result<T, Refusal>>,
    {
        let is_busy = |refusal: &Refusal| Code::of(refusal) == Some(Code::VmBusy);
        for pauses in 0..TRIES {
            match ask().await {
                Err(refusal) if is_busy(&refusal) && PAUSE * pauses < self.quiet => {}
                Err(refusal) if is_busy(&refusal) => {
                    self.figures.send_modify(|figures| figures.fault = Some(lasting(refusal)))
                }
                answer => {
                    self.figures.send_if_modified(|figures| figures.fault.take_if(|fault| is_busy(fault)).is_some());
                    return answer;
                }
            }
            sleep(PAUSE).await;
        }
        ask().await
    }
}

impl SourceReader {
    /// Returns how long the VM may be busy before that is reported as an error.
    pub(crate) fn quiet_while_busy(&self) -> Duration {
        let least = if self.node.config.testing.interval.is_some() { Duration::ZERO } else { PATIENCE_LEAST };
        (self.interval * PATIENCE).max(least)
    }

    pub(crate) fn busy_wait(&self) -> BusyWait {
        BusyWait { figures: self.reporter.figures.clone(), quiet: self.quiet_while_busy() }
    }
}
