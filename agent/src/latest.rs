//! Reads a `watch` channel without keeping it locked.
//!
//! `borrow` returns a guard of a read-write lock, and a temporary guard lives until the end of its statement. If that
//! statement reads the channel again while a sender waits for the lock, both threads block forever. The agent therefore
//! reads copies. Large values are in an `Arc`.
//!
//! The condition of `wait_for` also runs under the lock, so it must not read a channel or take another lock.

use tokio::sync::watch;

/// Either end of a `watch` channel.
pub(crate) trait Latest<T> {
    /// Returns a copy of the current value.
    fn latest(&self) -> T;
}

impl<T: Clone> Latest<T> for watch::Sender<T> {
    fn latest(&self) -> T {
        self.borrow().clone()
    }
}

impl<T: Clone> Latest<T> for watch::Receiver<T> {
    fn latest(&self) -> T {
        self.borrow().clone()
    }
}

/// The receiving end of a `watch` channel.
pub(crate) trait LatestAndUpdate<T> {
    /// Returns a copy of the current value and marks it as seen, so that `changed` waits for the next one.
    fn latest_and_update(&mut self) -> T;
}

impl<T: Clone> LatestAndUpdate<T> for watch::Receiver<T> {
    fn latest_and_update(&mut self) -> T {
        self.borrow_and_update().clone()
    }
}
