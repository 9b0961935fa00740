//! Identifies the temporary VM of `landfall site selftest`.
//!
//! The mark is a prefix of the UUID. It therefore needs no stored state, and a real VM cannot acquire it later.

use uuid::Uuid;

use crate::id::VmId;

/// The first 96 bits of every self-test VM's UUID.
const UUID_PREFIX: u128 = 0x1a9d_fa11_5e1f_4e57_8000_0000;

/// The total size of the disks that a replica site accepts for a self-test VM.
pub const SELFTEST_BYTES_MAX: u64 = 128 << 20;

/// A self-test VM expires after a day divided by this number, which is two hours. Tests can shorten the day.
pub const SELFTEST_DAY_DIVISOR: u64 = 12;

/// Returns the id of the self-test VM with this `number`.
pub fn selftest_id(number: u32) -> VmId {
    VmId(Uuid::from_u128(UUID_PREFIX << 32 | u128::from(number)))
}

/// Returns true if `vm` is the temporary VM of a self-test.
pub fn is_selftest(vm: VmId) -> bool {
    vm.0.as_u128() >> 32 == UUID_PREFIX
}
