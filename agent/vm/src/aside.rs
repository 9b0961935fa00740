//! Runs blocking work outside the async runtime's thread.

use std::pin::{Pin, pin};
use std::sync::OnceLock;

use landfall_proto::{Class, Refusal};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use crate::codes;

/// The blocking work produced no result, because it panicked or the runtime is shutting down. See the log.
#[derive(Clone, Copy, Debug)]
pub struct BrokeOff;

/// A replacement for the runtime's blocking pool. The simulator runs one job at a time, to stay deterministic.
pub trait Threads: Send + Sync {
    /// Starts `work`.
    fn begin(&self, work: Box<dyn FnOnce() + Send>);
    /// Blocks the calling job until `future` completes.
    fn wait(&self, future: Pin<&mut dyn Future<Output = ()>>);
}

static THREADS: OnceLock<Box<dyn Threads>> = OnceLock::new();

/// Makes all later blocking work of this process run on `threads`. Only the first call has an effect.
pub fn replace_threads(threads: Box<dyn Threads>) {
    drop(THREADS.set(threads));
}

/// Starts `work` on a blocking thread. The work runs to completion even if the returned future is dropped.
///
/// The closure is boxed, because each instantiation of `spawn_blocking` adds several kilobytes to the binary.
pub fn aside<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, BrokeOff>> {
    let (done, result) = oneshot::channel();
    let work: Box<dyn FnOnce() + Send> = Box::new(move || drop(done.send(work())));
    match THREADS.get() {
        Some(threads) => threads.begin(work),
        None => drop(spawn_blocking(work)),
    }
    async { result.await.map_err(|_| BrokeOff) }
}

/// Blocks on `future` inside a closure passed to [`aside`]. Such closures must use this function for every wait on the
/// network, a timer or a task.
pub fn wait<F: Future>(future: F) -> F::Output {
    let Some(threads) = THREADS.get() else { return Handle::current().block_on(future) };
    let mut output = None;
    threads.wait(pin!(async { output = Some(future.await) }));
    output.unwrap_or_else(|| unreachable!("the future is done"))
}

/// Runs `work` with [`aside`], and converts a panic into an error that points to the VM service's log.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Refusal> + Send + 'static,
) -> Result<T, Refusal> {
    aside(work).await.unwrap_or_else(|BrokeOff| {
        Err(Refusal::new(Class::Failed, codes::INTERNAL, "the VM service failed with an internal error").remedy(
            "for details, read .landfall/vm-service.log under the directory that is configured as \
                 vm_service.path",
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn panic_in_blocking_work_is_returned_as_error() {
        assert_eq!(aside(|| 7).await.unwrap(), 7);
        assert!(aside(|| -> u8 { panic!("on purpose") }).await.is_err());
    }
}
