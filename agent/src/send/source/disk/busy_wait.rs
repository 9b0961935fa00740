//! Waits for a VM that another program works on, if failing would throw away what was read of its disks.

use std::time::Duration;

use landfall_proto::message::control::SenderFigures;
use landfall_proto::{Code, Refusal};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::decide::send::patience::lasting;

/// The pause between two requests for a busy VM.
pub(in crate::send) const PAUSE: Duration = Duration::from_secs(2);
/// How many requests are made: for an hour.
const TRIES: u32 = 1800;

/// Who learns of a long wait. By default nobody does.
#[derive(Clone, Default)]
pub(in crate::send) struct BusyWait {
    /// The figures that show the wait as their fault.
    pub figures: watch::Sender<SenderFigures>,
    /// For how long they do not.
    pub quiet: Duration,
}

impl BusyWait {
    /// The first answer of `ask` that is not `vm_busy`.
    pub(in crate::send) async fn until_free<T, F>(&self, ask: impl Fn() -> F) -> Result<T, Refusal>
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
