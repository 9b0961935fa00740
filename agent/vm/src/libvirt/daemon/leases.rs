//! The guard process's main loop, which tracks armed cleanups and their deadlines.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use futures_util::StreamExt;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::guard::Armed;
use crate::codes;

/// Reads the service's `lines` and calls `end` for each expired lease. Returns the cleanups still armed at EOF.
pub(super) async fn left_open(mut lines: mpsc::Receiver<String>, end: impl AsyncFn(Armed)) -> BTreeSet<Armed> {
    let expire = async |open: Armed| {
        let Some(lease) = open.lease() else { return };
        sleep(lease).await;
        _ = writeln!(std::io::stderr(), "the VM service did not release {open} in time; cleaning it up");
        end(open).await;
    };
    let mut all = BTreeMap::<Armed, AbortHandle>::new();
    let mut leases = FuturesUnordered::new();
    loop {
        let line = tokio::select! {
            biased;
            line = lines.recv() => line,
            Some(_) = leases.next() => continue,
        };
        let Some(line) = line else { return all.into_keys().collect() };
        let Some((verb, open)) = line.split_once(' ') else { continue };
        let replaced = match (verb, Armed::parse(open)) {
            ("open", Some(open)) => {
                let (lease, handle) = abortable(expire(open.clone()));
                leases.push(lease);
                all.insert(open, handle)
            }
            (codes::ENDED, Some(open)) => all.remove(&open),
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
    async fn a_freeze_and_a_job_end_with_their_leases_unless_they_are_renewed_or_over() {
        let [vm, other] = [1, 2].map(|number| VmId(uuid::Uuid::from_u128(number)));
        let job = Armed::Job(vm, "lf-1".to_owned());
        let (sender, lines) = mpsc::channel(8);
        let service = async {
            for open in [&job, &Armed::Frozen(vm), &Armed::Frozen(other), &Armed::Helper(vm)] {
                sender.send(format!("open {open}")).await.unwrap();
            }
            sleep(Duration::from_secs(30)).await;
            sender.send(format!("ended {}", Armed::Frozen(other))).await.unwrap();
            sender.send(format!("open {job}")).await.unwrap();
            sleep(Duration::from_secs(3600)).await;
            drop(sender);
        };
        let begun = Instant::now();
        let ended = RefCell::new(Vec::new());
        tokio::join!(
            service,
            left_open(lines, async |open| ended.borrow_mut().push((begun.elapsed().as_secs(), open)))
        );
        assert_eq!(ended.take(), [(45, Armed::Frozen(vm)), (120, job)]);
    }
}
