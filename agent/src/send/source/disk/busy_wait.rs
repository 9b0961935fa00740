//! Waits for a VM that another program works on, if failing would throw away what was read of its disks.

use std::time::Duration;

use landfall_proto::message::control::SenderFigures;
use landfall_proto::{Code, Refusal};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::decide::send::patience::lasting;
use crate::send::source::SourceReader;

/// The pause between two requests for a busy VM.
pub(crate) const PAUSE: Duration = Duration::from_secs(2);
/// How many requests are made: for an hour.
const TRIES: u32 = 1800;

/// For how many intervals a VM that cannot be read is no failure.
const PATIENCE: u32 = 2;

/// The same at the shortest intervals: a migration, a backup or the minute of a boot does not get quicker with them.
const PATIENCE_LEAST: Duration = Duration::from_secs(90);

/// Who learns of a long wait. By default nobody does.
#[derive(Clone, Default)]
pub(crate) struct BusyWait {
    /// The figures that show the wait as their fault.
    pub figures: watch::Sender<SenderFigures>,
    /// For how long they do not.
    pub quiet: Duration,
}

impl BusyWait {
    /// The first answer of `ask` that is not `vm_busy`.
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
    /// For how long a VM that cannot be read is no failure.
    pub(crate) fn quiet_while_busy(&self) -> Duration {
        let least = if self.node.config.testing.interval.is_some() { Duration::ZERO } else { PATIENCE_LEAST };
        (self.interval * PATIENCE).max(least)
    }

    pub(crate) fn busy_wait(&self) -> BusyWait {
        BusyWait { figures: self.reporter.figures.clone(), quiet: self.quiet_while_busy() }
    }
}
