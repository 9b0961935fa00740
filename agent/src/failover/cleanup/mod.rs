//! Removes what ended operations have left on this host.

mod selftest_cleanup;
mod stale_bars;
