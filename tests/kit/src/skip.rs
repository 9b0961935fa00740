//! Reports skipped tests visibly.

use std::io::Write;

/// Reports that `what` is skipped, and what it `needs`. Writes directly to stderr, because the test harness captures
/// `eprintln!` and hides it when a test passes.
pub fn say_skipped(what: &str, needs: &str) {
    // A single write, so that concurrent tests do not interleave. A closed stderr is ignored.
    drop(std::io::stderr().write_all(format!("\n*** SKIPPED {what}: {needs}\n").as_bytes()));
    // `./test` counts these, because a test that is skipped passes.
    if let Some(list) = std::env::var_os("LANDFALL_SKIPPED") {
        let list = std::fs::File::options().append(true).create(true).open(list);
        drop(list.and_then(|mut list| list.write_all(format!("{needs}\n").as_bytes())));
    }
}
