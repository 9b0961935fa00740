//! Saying that a test was skipped, so that people hear it.

use std::io::Write;

/// Says that `what` (a test, or some) is skipped, and what it `needs`, on the process's own stderr: `eprintln!` writes to
/// where the test harness keeps the words of a test that passes.
pub fn say_skipped(what: &str, needs: &str) {
    // One write, so that tests that run beside it do not come between. Nobody is left to tell where stderr is closed.
    drop(std::io::stderr().write_all(format!("\n*** SKIPPED {what}: {needs}\n").as_bytes()));
    // `./test` counts these, because a test that is skipped passes.
    if let Some(list) = std::env::var_os("LANDFALL_SKIPPED") {
        let list = std::fs::File::options().append(true).create(true).open(list);
        drop(list.and_then(|mut list| list.write_all(format!("{needs}\n").as_bytes())));
    }
}
