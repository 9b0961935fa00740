//! Waiting for a condition, with a deadline.

use std::cell::Cell;
use std::fmt;
use std::time::{Duration, Instant};

/// The shortest and longest pause between two checks. Both are short compared with every deadline.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(150);

thread_local! {
    static IS_WAITING: Cell<bool> = const { Cell::new(false) };
}

/// `LANDFALL_DAWDLE=SECONDS` delays each command and each wait, as a busy machine would. A test that depends on winning
/// a race against an agent then fails every time.
pub(super) fn dawdle() {
    if let Ok(seconds) = std::env::var("LANDFALL_DAWDLE")
        && !IS_WAITING.get()
    {
        std::thread::sleep(Duration::from_secs_f64(seconds.parse().expect("seconds in LANDFALL_DAWDLE")));
    }
}

/// The result of checking a condition: done, or the reason why not yet.
pub trait Outcome {
    /// The result once the condition holds.
    type Value;
    /// The value, or why not yet.
    fn outcome(self) -> Result<Self::Value, String>;
}

impl Outcome for bool {
    type Value = ();
    fn outcome(self) -> Result<(), String> {
        if self { Ok(()) } else { Err("not yet".to_owned()) }
    }
}

impl<T> Outcome for Option<T> {
    type Value = T;
    fn outcome(self) -> Result<T, String> {
        self.ok_or_else(|| "nothing yet".to_owned())
    }
}

impl<T, E: fmt::Display> Outcome for Result<T, E> {
    type Value = T;
    fn outcome(self) -> Result<T, String> {
        self.map_err(|fault| fault.to_string())
    }
}

/// Calls `look` until it returns true, `Some` or `Ok`, and returns the value.
///
/// # Panics
///
/// After `deadline`, with `what` and the last result. One check always follows the deadline, so that a stalled machine
/// does not fail the test.
#[track_caller]
pub fn eventually<T: Outcome>(deadline: Duration, what: &str, look: impl FnMut() -> T) -> T::Value {
    wait(deadline, what, look, pause)
}

/// As [`eventually`], but always with the shortest pause: to measure a time, or to act within a short step.
#[track_caller]
pub fn as_soon_as<T: Outcome>(deadline: Duration, what: &str, look: impl FnMut() -> T) -> T::Value {
    wait(deadline, what, look, |_, _| PAUSE)
}

/// A check that runs the CLI costs 10 ms of CPU time, so such checks back off during a long wait.
fn pause(waited: Duration, look_took: Duration) -> Duration {
    (waited / 10).min(look_took * 10).clamp(PAUSE, PAUSE_MAX)
}

#[track_caller]
fn wait<T: Outcome>(
    deadline: Duration,
    what: &str,
    mut look: impl FnMut() -> T,
    pause: fn(Duration, Duration) -> Duration,
) -> T::Value {
    dawdle();
    let (begun, was_waiting) = (Instant::now(), IS_WAITING.replace(true));
    loop {
        let waited = begun.elapsed();
        match look().outcome() {
            Ok(value) => {
                IS_WAITING.set(was_waiting);
                return value;
            }
            Err(last) if waited >= deadline => panic!("after {:?}, still waiting for {what}: {last}", begun.elapsed()),
            Err(_) => std::thread::sleep(pause(waited, begun.elapsed() - waited)),
        }
    }
}

#[test]
fn polling_backs_off_only_for_slow_checks_in_a_long_wait() {
    let millis = |(waited, took)| pause(Duration::from_millis(waited), Duration::from_millis(took)).as_millis();
    assert_eq!([(100, 15), (800, 15), (60_000, 500), (60_000, 1)].map(millis), [20, 80, 150, 20]);
}
