//! Work that blocks, beside the runtime's own thread.

use std::pin::{Pin, pin};
use std::sync::OnceLock;

use landfall_proto::{Class, Refusal};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use crate::codes;

/// The work ended without a result: it panicked, or the runtime is closing. The log has more.
#[derive(Clone, Copy, Debug)]
pub struct BrokeOff;

/// Where work runs in place of the runtime's threads. A simulator runs one piece at a time, so that a seed repeats.
pub trait Threads: Send + Sync {
    /// Begins `work`.
    fn begin(&self, work: Box<dyn FnOnce() + Send>);
    /// Holds the calling work until `future` is done.
    fn wait(&self, future: Pin<&mut dyn Future<Output = ()>>);
}

static THREADS: OnceLock<Box<dyn Threads>> = OnceLock::new();

/// Has all later work of this process run on `threads`. Only the first call counts.
pub fn replace_threads(threads: Box<dyn Threads>) {
    drop(THREADS.set(threads));
}

/// Begins `work` on a thread for such work. It runs to its end whether or not anybody still waits for it.
///
/// Each type that the runtime is handed has code of its own in the program, some kilobytes of it. So it is handed one.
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

/// Waits for `future` within work that runs [`aside`]. Such work waits for the network, a timer or a task in no other way.
pub fn wait<F: Future>(future: F) -> F::Output {
    let Some(threads) = THREADS.get() else { return Handle::current().block_on(future) };
    let mut output = None;
    threads.wait(pin!(async { output = Some(future.await) }));
    output.unwrap_or_else(|| unreachable!("the future is done"))
}

/// [`aside`] for the work of a VM service, whose log is beside its files.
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
    async fn work_that_panics_has_broken_off() {
        assert_eq!(aside(|| 7).await.unwrap(), 7);
        assert!(aside(|| -> u8 { panic!("on purpose") }).await.is_err());
    }
}
