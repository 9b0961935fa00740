//! The guard process's main loop, which tracks armed cleanups and their deadlines.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use futures_util::StreamExt;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::guard::Cleanup;
use crate::codes;

/// Reads the service's `lines`, and calls `run_cleanup` for each cleanup that stays armed past its time limit, or
/// *lease*. Returns the cleanups still armed at EOF.
pub(super) async fn track_leases(
    mut lines: mpsc::Receiver<String>,
    run_cleanup: impl AsyncFn(Cleanup),
) -> BTreeSet<Cleanup> {
    let expire = async |cleanup: Cleanup| {
        let Some(lease) = cleanup.lease() else { return };
        sleep(lease).await;
        _ = writeln!(std::io::stderr(), "the VM service did not release {cleanup} in time; cleaning it up");
        run_cleanup(cleanup).await;
    };
    let mut armed = BTreeMap::<Cleanup, AbortHandle>::new();
    let mut leases = FuturesUnordered::new();
    loop {
        let line = tokio::select! {
            biased;
            line = lines.recv() => line,
            Some(_) = leases.next() => continue,
        };
        let Some(line) = line else { return armed.into_keys().collect() };
        let Some((verb, cleanup)) = line.split_once(' ') else { continue };
        let replaced = match (verb, Cleanup::parse(cleanup)) {
            ("open", Some(cleanup)) => {
                let (lease, handle) = abortable(expire(cleanup.clone()));
                leases.push(lease);
                armed.insert(cleanup, handle)
            }
            (codes::ENDED, Some(cleanup)) => armed.remove(&cleanup),
            _ => {
                eprintln!("the cleanup process of the VM service received an invalid line: {line:?}");
                None
            }
        };
        replaced.iter().for_each(AbortHandle::abort);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::time::Duration;

    use landfall_proto::id::VmId;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn freeze_and_backup_job_are_cleaned_up_when_their_leases_expire() {
        let [vm, other] = [1, 2].map(|number| VmId(uuid::Uuid::from_u128(number)));
        let job = Cleanup::Job(vm, "lf-1".to_owned());
        let (sender, lines) = mpsc::channel(8);
        let service = async {
            for open in [&job, &Cleanup::Frozen(vm), &Cleanup::Frozen(other), &Cleanup::Helper(vm)] {
                sender.send(format!("open {open}")).await.unwrap();
            }
            sleep(Duration::from_secs(30)).await;
            sender.send(format!("ended {}", Cleanup::Frozen(other))).await.unwrap();
            sender.send(format!("open {job}")).await.unwrap();
            sleep(Duration::from_secs(3600)).await;
            drop(sender);
        };
        let begun = Instant::now();
        let ended = RefCell::new(Vec::new());
        tokio::join!(
            service,
            track_leases(lines, async |open| ended.borrow_mut().push((begun.elapsed().as_secs(), open)))
        );
        assert_eq!(ended.take(), [(45, Cleanup::Frozen(vm)), (120, job)]);
    }
}
