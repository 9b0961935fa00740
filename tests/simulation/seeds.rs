//! Runs a scenario under many seeds. Each seed gets its own process, so that it can be replayed exactly on its own.

use std::fs;
use std::num::NonZero;
use std::ops::Range;
use std::path::Path;
use std::process::Stdio;
use std::sync::Mutex;

use landfall_kit::power::{rerun, role};

use crate::{entropy, threads};

/// The stack size of a run. Futures are large in a debug build.
const STACK_BYTES: usize = 16 << 20;

/// Returns the seeds to run: `0..few`, unless `LANDFALL_SEEDS` is set.
pub fn seeds(few: u64) -> Range<u64> {
    let Ok(text) = std::env::var("LANDFALL_SEEDS") else { return 0..few };
    let range = match text.split_once("..") {
        Some((from, to)) => from.parse().ok().zip(to.parse().ok()).map(|(from, to)| from..to),
        None => text.parse().ok().map(|count| 0..count),
    };
    range.unwrap_or_else(|| panic!("LANDFALL_SEEDS={text}: give a count or a range, such as 500 or 17..18"))
}

/// Runs `scenario` under each seed. `test` is the calling test's full name; what the scenario returns is its trace.
pub fn each_seed<F: Future<Output = String> + 'static>(test: &str, few: u64, scenario: fn(u64) -> F) {
    if is_child(scenario) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let (folder, seeds) = (folder.path(), Mutex::new(seeds(few)));
    let next = || seeds.lock().unwrap().next();
    // A run uses one processor.
    let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
    std::thread::scope(|scope| {
        let worker = || {
            while let Some(seed) = next() {
                let ran = std::panic::catch_unwind(|| run(test, seed, &folder.join(seed.to_string())));
                if let Err(failure) = ran {
                    // After the first failure, the other workers start no more seeds.
                    *seeds.lock().unwrap() = 0..0;
                    std::panic::resume_unwind(failure);
                }
            }
        };
        let workers: Vec<_> = (0..processors).map(|_| scope.spawn(worker)).collect();
        for worker in workers {
            worker.join().unwrap_or_else(|fault| std::panic::resume_unwind(fault));
        }
    });
}

/// In a child process, runs the scenario and returns true. A test that uses [`run`] must call this first.
pub fn is_child<F: Future<Output = String> + 'static>(scenario: fn(u64) -> F) -> bool {
    let Some(role) = role() else { return false };
    let (seed, path) = role.split_once(' ').expect("a role is a seed and a path");
    let seed: u64 = seed.parse().unwrap();
    // Use a new thread, because the test harness may have consumed randomness on this one.
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
        entropy::pin(seed);
        threads::take_turns();
        landfall_kit::sim::run(scenario(seed))
    });
    let trace = thread.unwrap().join().unwrap_or_else(|fault| std::panic::resume_unwind(fault));
    fs::write(path, trace).unwrap();
    true
}

/// Runs one seed in a child process, and returns its trace.
pub fn run(test: &str, seed: u64, path: &Path) -> String {
    let mut command = rerun(test, &format!("{seed} {}", path.display()));
    let output = command.stdin(Stdio::null()).output().unwrap();
    if !output.status.success() {
        let long = std::env::var("LANDFALL_LONG").ok();
        let is_optimized = std::env::var_os("CARGO_PROFILE_DEV_OPT_LEVEL").is_some();
        panic!(
            "seed {seed} failed; run it alone with\n  {}\n{}{}",
            replay(test, seed, long.as_deref(), is_optimized),
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
        );
    }
    fs::read_to_string(path).unwrap()
}

/// The command that repeats one seed of a test, in the same form and without a new build.
fn replay(test: &str, seed: u64, long: Option<&str>, is_optimized: bool) -> String {
    let long = long.map_or_else(String::new, |share| format!("LANDFALL_LONG={share} "));
    let optimized = if is_optimized { " --optimized" } else { "" };
    format!("{long}LANDFALL_SEEDS={seed}..{} ./test{optimized} --test simulation -- --exact {test}", seed + 1)
}

#[test]
fn command_to_reproduce_a_simulation_includes_its_seed_and_long_and_optimized_flags() {
    assert_eq!(replay("a::b", 7, None, false), "LANDFALL_SEEDS=7..8 ./test --test simulation -- --exact a::b");
    assert!(replay("a::b", 7, Some("1"), true).starts_with("LANDFALL_LONG=1 LANDFALL_SEEDS=7..8 ./test --optimized "));
}
