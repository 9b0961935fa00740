//! The holder dates the points of its replicas by this site's clock, and commits which are kept.

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::model::{PointName, Replica, SiteChange};

use super::commit;
use crate::decide::kept::Keeping;
use crate::vms::parts::Parts;

/// How often the newest points are looked at.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Never ends.
pub(super) async fn keep(parts: &Parts) {
    let (node, mut rhythm) = (&parts.node, parts.node.rhythm(CHECK_INTERVAL));
    loop {
        rhythm.tick().await;
        let state = node.state();
        let keeping = Keeping { days: state.resolved_settings().keep_days, day_ms: node.config.testing.day_ms() };
        for replica in state.replicas.values().filter(|replica| replica.holder == node.me && replica.acknowledged) {
            let vm = replica.vm.id;
            let is_concerned = keeping.days > 0 || state.site.kept_of(vm).next().is_some();
            if is_concerned && !state.vm(vm).is_pinned() && replica.seeding.is_none() {
                drop(keep_one(parts, replica, keeping).await);
            }
        }
    }
}

async fn keep_one(parts: &Parts, replica: &Replica, keeping: Keeping) -> Result<(), Refusal> {
    let (node, vm, store) = (&parts.node, replica.vm.id, parts.replicas.store(replica).await?);
    // Held until the commit: the next change set would take the place of this point.
    let Ok(store) = store.try_lock() else { return Ok(()) };
    let Some(newest) = store.points().pop() else { return Ok(()) };
    let Some(arrival) = keeping.arrival(&node.state().site, vm, &newest, node.outside.clock.wall()) else {
        return Ok(());
    };
    let point = PointName { sequence: newest.sequence, root: newest.root };
    commit(node, SiteChange::Arrived { vm, epoch: replica.epoch, point, keep: arrival.keep, drop: arrival.drop }).await
}
