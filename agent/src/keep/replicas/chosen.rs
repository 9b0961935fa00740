//! Keeps the point that a failover has chosen until the failover is committed. While its primary sends, the next change
//! set would replace the newest point.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::decide::vms::verb::no_replica;
use crate::keep::replicas::Replicas;

/// How long a choice lasts after it was made or its point was read back: enough for a commit across an election.
const CHOSEN_FOR: Duration = Duration::from_secs(20);

/// By replica: the chosen point, and until when it stays.
#[derive(Clone, Debug, Default)]
pub(crate) struct Chosen(Arc<Mutex<BTreeMap<VmId, (u64, Instant)>>>);

impl Chosen {
    fn choose(&self, vm: VmId, sequence: u64, now: Instant) {
        self.0.lock().insert(vm, (sequence, now + CHOSEN_FOR));
    }

    /// Begins the time anew if `sequence` is the chosen point: reading it back may have taken hours.
    pub(super) fn renew(&self, vm: VmId, sequence: u64, now: Instant) {
        if let Some((_, until)) = self.0.lock().get_mut(&vm).filter(|(chosen, _)| *chosen == sequence) {
            *until = now + CHOSEN_FOR;
        }
    }

    pub(super) fn keeps(&self, vm: VmId, sequence: u64, now: Instant) -> bool {
        self.0.lock().get(&vm).is_some_and(|(chosen, until)| *chosen == sequence && now < *until)
    }

    /// Ends the choice: the committed failover keeps its point from now on.
    pub(crate) fn forget(&self, vm: VmId) {
        self.0.lock().remove(&vm);
    }
}

impl Replicas {
    /// Chooses the newest point, once a change set that is being applied is listed, and returns its number.
    pub(crate) async fn choose_newest(&self, vm: VmId) -> Result<u64, Refusal> {
        let state = self.node.state();
        let replica = state.replicas.get(&vm).filter(|replica| replica.holder == self.node.me);
        let store = self.store(replica.ok_or_else(|| no_replica(vm))?).await?;
        let store = store.lock().await;
        let newest = store.manifest().newest().ok_or_else(|| Refusal::not_found("point", "newest"))?.sequence;
        self.chosen.choose(vm, newest, Instant::now());
        Ok(newest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_choice_ends_by_itself_and_begins_anew_when_its_point_was_read() {
        let (chosen, vm, then) = (Chosen::default(), VmId(uuid::Uuid::nil()), Instant::now());
        let later = then + 100 * CHOSEN_FOR;
        chosen.choose(vm, 7, then);
        assert_eq!([(7, then), (6, then), (7, later)].map(|(at, now)| chosen.keeps(vm, at, now)), [true, false, false]);
        chosen.renew(vm, 6, later);
        assert!(!chosen.keeps(vm, 6, later) && !chosen.keeps(vm, 7, later));
        chosen.renew(vm, 7, later);
        assert!(chosen.keeps(vm, 7, later));
        chosen.forget(vm);
        assert!(!chosen.keeps(vm, 7, later));
    }
}
