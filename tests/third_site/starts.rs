//! The situations in which searches start, as the steps that lead there from the steady state.
//!
//! The backup is that of the steady state, unless a step takes a later one.

use crate::world::Channel::{FirstHop, Mark, ReportFrom, RowTo, SecondHop};
use crate::world::Site::{Far, Home, Near};
use crate::world::Step::{
    self, BackUp, Deliver, FailBack, FailOver, HandBack, Keep, PlannedFailover, Protect, Stop, Write,
};

pub const STEADY: &[Step] = &[];

/// Home has lost power, and Near forwards its failover.
pub const OUTAGE: &[Step] = &[Stop, FailOver(Near), Deliver(Mark), Deliver(SecondHop)];

/// Near forwards a planned failover.
pub const MOVED: &[Step] = &[PlannedFailover, Deliver(Mark), Deliver(SecondHop), BackUp];

/// Near and Far both run the VM, and Home knows of neither.
pub const BOTH_FAILED_OVER: &[Step] = &[Stop, FailOver(Near), Deliver(Mark), Deliver(SecondHop), FailOver(Far), BackUp];

/// A failback from Near is overwriting Home's disks.
pub const FAILING_BACK: &[Step] =
    &[Stop, FailOver(Near), Deliver(Mark), Deliver(SecondHop), Deliver(ReportFrom(Near)), FailBack(Near)];

/// The VM has just returned from Near, and the backups are from its stay there.
pub const BACK_FROM_NEAR: &[Step] =
    &[PlannedFailover, Deliver(Mark), Deliver(SecondHop), BackUp, FailBack(Near), HandBack(Near)];

/// The VM has just returned from Far. Near has not heard of that, and still runs its version.
pub const BACK_FROM_FAR: &[Step] = &[
    Stop,
    FailOver(Near),
    Deliver(Mark),
    Deliver(SecondHop),
    FailOver(Far),
    BackUp,
    Keep(Far),
    FailBack(Far),
    HandBack(Far),
];

/// Home sends directly to Far. Near has an old point, and a row that is still active.
pub const DIRECT: &[Step] = &[Protect(Far), Deliver(RowTo(Far)), Write(Home), Deliver(FirstHop)];
