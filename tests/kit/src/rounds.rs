//! How often a test repeats itself, and with which seed.

use std::time::UNIX_EPOCH;

/// Returns `short`, or `long` with `LANDFALL_LONG=1`. A fraction such as 0.01 scales `long`, to at least one round.
pub fn rounds(short: u64, long: u64) -> u64 {
    std::env::var("LANDFALL_LONG").map_or(short, |share| part(long, &share))
}

/// Prints and returns the test's seed: `LANDFALL_SEED` if set, otherwise 1, or a new seed for each run of the long
/// form.
pub fn seed() -> u64 {
    let given = std::env::var("LANDFALL_SEED").ok().map(|seed| seed.parse().expect("a number in LANDFALL_SEED"));
    let fresh = std::env::var_os("LANDFALL_LONG").and_then(|_| UNIX_EPOCH.elapsed().ok());
    let seed = given.or(fresh.map(|since| since.as_millis() as u64)).unwrap_or(1);
    println!("LANDFALL_SEED={seed}");
    seed
}

fn part(long: u64, share: &str) -> u64 {
    match share.parse::<f64>() {
        Ok(share) if share > 0.0 && share <= 1.0 => (long as f64 * share).ceil() as u64,
        _ => panic!("LANDFALL_LONG={share}: give 1 for the whole long form, or a share of it such as 0.01"),
    }
}

#[test]
fn scaling_a_long_test_by_a_fraction_runs_at_least_one_iteration_and_rejects_bad_fractions() {
    assert_eq!(["1", "0.5", "0.001"].map(|share| part(300, share)), [300, 150, 1]);
    for wrong in ["", "yes", "0", "-1", "2", "NaN"] {
        assert!(std::panic::catch_unwind(|| part(300, wrong)).is_err(), "{wrong}");
    }
}
