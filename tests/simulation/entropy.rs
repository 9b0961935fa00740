//! Replaces the process's randomness with a seeded stream on the simulation's threads.
//!
//! std (for `HashMap` keys) and every version of the getrandom crate call the C library's `getrandom`. This binary
//! overrides that symbol. Threads without a seed still get the kernel's randomness.

use std::cell::Cell;
use std::fs::File;
use std::io::Read;

thread_local! {
    /// The state of this thread's stream; `None` until it is seeded. It has no destructor, so it also works during
    /// thread exit.
    static STREAM: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Seeds this thread's stream. Call this before anything else on the thread.
pub fn pin(seed: u64) {
    STREAM.set(Some(seed));
}

/// The next word of a stream: SplitMix64, which needs one word of state.
fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut word = *state;
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

fn fill(bytes: &mut [u8]) {
    match STREAM.get() {
        Some(mut state) => {
            for chunk in bytes.chunks_mut(8) {
                let word = next(&mut state).to_le_bytes();
                chunk.copy_from_slice(&word[..chunk.len()]);
            }
            STREAM.set(Some(state));
        }
        None => File::open("/dev/urandom").and_then(|mut device| device.read_exact(bytes)).expect("/dev/urandom"),
    }
}

/// Overrides the C library's function.
///
/// # Safety
///
/// As for `getrandom(2)`, `buffer` must be valid for `length` bytes. It may dangle if `length` is zero.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    if length > 0 {
        // SAFETY: the caller's promise above; the bytes are written before anything reads them.
        let bytes = unsafe {
            buffer.write_bytes(0, length);
            std::slice::from_raw_parts_mut(buffer, length)
        };
        fill(bytes);
    }
    isize::try_from(length).unwrap_or(-1)
}

#[test]
fn seeded_thread_has_repeatable_randomness_and_unseeded_thread_does_not() {
    use std::hash::{BuildHasher, RandomState};
    let order = |seed: Option<u64>| {
        let thread = std::thread::spawn(move || {
            if let Some(seed) = seed {
                pin(seed);
            }
            RandomState::new().hash_one("a key of a map")
        });
        thread.join().unwrap()
    };
    assert_eq!(order(Some(1)), order(Some(1)));
    assert_ne!(order(Some(1)), order(Some(2)));
    assert_ne!(order(None), order(None));
}
