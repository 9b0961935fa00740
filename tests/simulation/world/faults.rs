//! Fault injection for the nodes of a `World`.

use std::time::Duration;

use landfall_kit::sim::{SeededRandom, Share};

use super::{Place, UNBIND_DEADLINE, World, is_free};
use crate::disk::DiskCopy;

impl Place {
    /// Stops the agent and its link to the VM service.
    async fn clear(&mut self) {
        if let Some(link) = self.link.take() {
            link.abort();
        }
        if let Some(agent) = self.agent.take() {
            agent.stop().await;
        }
    }
}

impl World {
    /// Simulates a pause of a node: its clocks jump ahead by `time`.
    pub fn stand_still(&self, at: usize, time: Duration) {
        self.record.note(&self.places[at].name, format!("paused for {time:?}"));
        self.places[at].clock.stand_still(time);
    }

    /// Blocks or unblocks all writes to a node's disk.
    pub fn hang_disk(&self, at: usize, hangs: bool) {
        self.record.note(&self.places[at].name, if hangs { "its disk hangs" } else { "its disk works again" });
        self.places[at].disk.hang(hangs);
    }

    /// Sets the sync latency of a node's disk.
    pub fn slow_disk(&self, at: usize, sync: Duration) {
        self.record.note(&self.places[at].name, format!("a sync of its disk takes {sync:?}"));
        self.places[at].disk.slow_down(sync);
    }

    /// Fails a node's sync after the next `successes`, and then all writes until the node is killed and restarted.
    pub fn fail_disk(&self, at: usize, successes: u64) {
        self.record.note(&self.places[at].name, format!("its disk fails after {successes} more syncs"));
        self.places[at].disk.fail_sync_after(successes);
    }

    /// Offsets a node's wall clock by `millis`. Its monotonic clock is unaffected.
    pub fn set_date(&self, at: usize, millis: i64) {
        self.record.note(&self.places[at].name, format!("the date is off by {millis} ms"));
        self.places[at].clock.set_wall_offset(millis);
    }

    /// Cuts a node's power. The network fails first, so that no connection closes cleanly. The disk then keeps a random
    /// prefix of the pending writes. Finally the agent is stopped.
    pub async fn kill(&mut self, at: usize) {
        self.isolate(at);
        let place = &mut self.places[at];
        let draw = SeededRandom::named(self.seed, &format!("{} life {} power", place.name, place.lives)).bytes::<1>();
        self.audit.forget(&place.name);
        self.running.set(at, None);
        let (waited, kept) = place.disk.cut_power(usize::from(draw[0]));
        self.record
            .note(&place.name, format!("killed, with {kept} of {waited} writes that were under way on its disk"));
        // The agent must not write while it is being stopped.
        place.disk.fail_sync_after(0);
        place.clear().await;
        place.disk.cut_power(0);
    }

    /// Stops a node's agent gracefully.
    pub async fn end(&mut self, at: usize) {
        let place = &mut self.places[at];
        self.record.note(&place.name, "told to stop");
        self.audit.forget(&place.name);
        self.running.set(at, None);
        place.clear().await;
    }

    /// Restarts a killed node in isolation, once its old sockets are free.
    pub async fn restart_isolated(&mut self, at: usize) {
        let (net, address) = (self.net.clone(), self.places[at].address);
        self.until("free sockets", UNBIND_DEADLINE, |_| is_free(&net, address)).await;
        Box::pin(self.start(at)).await;
    }

    /// Returns a snapshot of a node's disk.
    pub fn copy_disk(&self, at: usize) -> DiskCopy {
        self.places[at].disk.copy()
    }

    /// Rolls the disk of a killed node back to `copy`.
    pub fn put_back(&mut self, at: usize, copy: DiskCopy) {
        self.record.note(&self.places[at].name, "its disk is restored from a copy");
        self.places[at].is_rolled_back = true;
        self.places[at].disk.put_back(copy);
    }

    /// Reconnects and restarts a killed node, once its old sockets are free.
    pub async fn restart(&mut self, at: usize) {
        let (net, address) = (self.net.clone(), self.places[at].address);
        self.until("free sockets", UNBIND_DEADLINE, |_| is_free(&net, address)).await;
        self.heal(&[at]);
        Box::pin(self.start(at)).await;
    }

    /// Repairs the links between running nodes and those in `further`. Other killed nodes stay isolated, because their
    /// leftover sockets would answer.
    pub fn heal(&self, further: &[usize]) {
        self.net.heal_all();
        let dead = (0..self.nodes()).filter(|at| self.places[*at].agent.is_none() && !further.contains(at));
        dead.for_each(|at| self.net.partition(&[self.address(at)], &self.others(at)));
    }

    /// Cuts all links of a node.
    pub fn isolate(&self, at: usize) {
        self.record.note(&self.places[at].name, "cut off");
        self.net.partition(&[self.address(at)], &self.others(at));
    }

    /// Cuts the link between two nodes.
    pub fn sever(&self, one: usize, other: usize) {
        self.record.note(&self.places[one].name, format!("cut off from {}", self.places[other].name));
        self.net.cut(self.address(one), self.address(other));
    }

    /// Drops a node's outgoing packets.
    pub fn mute(&self, at: usize) {
        self.record.note(&self.places[at].name, "muted");
        self.others(at).into_iter().for_each(|other| self.net.cut_one_way(self.address(at), other));
    }

    /// Drops a node's incoming packets.
    pub fn deafen(&self, at: usize) {
        self.record.note(&self.places[at].name, "deafened");
        self.others(at).into_iter().for_each(|other| self.net.cut_one_way(other, self.address(at)));
    }

    /// Gives a node only a share of a processor.
    pub fn throttle(&self, at: usize, share: Share) {
        self.record.note(&self.places[at].name, "is slow from here on");
        self.net.throttle(self.address(at), share);
    }
}
