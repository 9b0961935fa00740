//! What can be done to the nodes of a world.

use std::time::Duration;

use landfall_kit::sim::{SeededRandom, Share};

use super::{Place, UNBIND_DEADLINE, World, is_free};
use crate::disk::DiskCopy;

impl Place {
    /// Ends what runs there.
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
    /// A node stands still for `time`: nothing of it runs, and then its clocks show how late it is.
    pub fn stand_still(&self, at: usize, time: Duration) {
        self.record.note(&self.places[at].name, format!("stood still for {time:?}"));
        self.places[at].clock.stand_still(time);
    }

    /// Has the disk of a node take no write any more, or take them again.
    pub fn hang_disk(&self, at: usize, hangs: bool) {
        self.record.note(&self.places[at].name, if hangs { "its disk hangs" } else { "its disk works again" });
        self.places[at].disk.hang(hangs);
    }

    /// Has each sync of a node's disk take so long from here on.
    pub fn slow_disk(&self, at: usize, sync: Duration) {
        self.record.note(&self.places[at].name, format!("a sync of its disk takes {sync:?}"));
        self.places[at].disk.slow_down(sync);
    }

    /// Has the sync after the next `successes` fail at a node. It takes no write any more until it is killed and starts again.
    pub fn fail_disk(&self, at: usize, successes: u64) {
        self.record.note(&self.places[at].name, format!("its disk fails after {successes} more syncs"));
        self.places[at].disk.fail_sync_after(successes);
    }

    /// Sets the date of a node off by `millis` from the simulation's; its other clock does not notice.
    pub fn set_date(&self, at: usize, millis: i64) {
        self.record.note(&self.places[at].name, format!("the date is off by {millis} ms"));
        self.places[at].clock.set_wall_offset(millis);
    }

    /// Cuts the power of a node. Its network goes first, so that nobody hears a goodbye, then its disk, so that nothing which
    /// was under way is finished: a drawn part of it had reached the disk, from the first write on. Then its agent is cleared.
    pub async fn kill(&mut self, at: usize) {
        self.isolate(at);
        let place = &mut self.places[at];
        let draw = SeededRandom::named(self.seed, &format!("{} life {} power", place.name, place.lives)).bytes::<1>();
        self.audit.forget(&place.name);
        self.running.set(at, None);
        let (waited, kept) = place.disk.cut_power(usize::from(draw[0]));
        self.record
            .note(&place.name, format!("killed, with {kept} of {waited} writes that were under way on its disk"));
        // Nor does it write anything while it is cleared.
        place.disk.fail_sync_after(0);
        place.clear().await;
        place.disk.cut_power(0);
    }

    /// Stops the agent of a node in good order.
    pub async fn end(&mut self, at: usize) {
        let place = &mut self.places[at];
        self.record.note(&place.name, "told to stop");
        self.audit.forget(&place.name);
        self.running.set(at, None);
        place.clear().await;
    }

    /// Starts a node that was killed, still cut off, once the sockets of its last life are free.
    pub async fn restart_isolated(&mut self, at: usize) {
        let (net, address) = (self.net.clone(), self.places[at].address);
        self.until("free sockets", UNBIND_DEADLINE, |_| is_free(&net, address)).await;
        Box::pin(self.start(at)).await;
    }

    /// What the disk of a node has.
    pub fn copy_disk(&self, at: usize) -> DiskCopy {
        self.places[at].disk.copy()
    }

    /// Puts a copy in the place of what the disk of a node that was killed has.
    pub fn put_back(&mut self, at: usize, copy: DiskCopy) {
        self.record.note(&self.places[at].name, "its disk is put back from a copy");
        self.places[at].is_rolled_back = true;
        self.places[at].disk.put_back(copy);
    }

    /// Starts a node that was killed, once the sockets of its last life are free, with its network back.
    pub async fn restart(&mut self, at: usize) {
        let (net, address) = (self.net.clone(), self.places[at].address);
        self.until("free sockets", UNBIND_DEADLINE, |_| is_free(&net, address)).await;
        self.heal(&[at]);
        Box::pin(self.start(at)).await;
    }

    /// Mends every way between the nodes that run, and to those of `further`. A killed one stays cut off: what is left of
    /// its sockets would answer.
    pub fn heal(&self, further: &[usize]) {
        self.net.heal_all();
        let dead = (0..self.nodes()).filter(|at| self.places[*at].agent.is_none() && !further.contains(at));
        dead.for_each(|at| self.net.partition(&[self.address(at)], &self.others(at)));
    }

    /// Cuts every way between a node and the others.
    pub fn isolate(&self, at: usize) {
        self.record.note(&self.places[at].name, "cut off");
        self.net.partition(&[self.address(at)], &self.others(at));
    }

    /// Cuts the way between two nodes.
    pub fn sever(&self, one: usize, other: usize) {
        self.record.note(&self.places[one].name, format!("cut off from {}", self.places[other].name));
        self.net.cut(self.address(one), self.address(other));
    }

    /// Nobody hears a node any more; it still hears everybody.
    pub fn mute(&self, at: usize) {
        self.record.note(&self.places[at].name, "muted");
        self.others(at).into_iter().for_each(|other| self.net.cut_one_way(self.address(at), other));
    }

    /// A node hears nobody any more; everybody still hears it.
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
