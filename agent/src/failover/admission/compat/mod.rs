//! Admission control with a paired site below format level 7 (before version 0.5.0), which cannot run a preflight check
//! on request. `cached_checks` exchanges the results of periodic checks instead.

pub mod cached_checks;
