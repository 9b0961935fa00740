//! A VM's replication from this site.

pub(crate) mod pause;
pub(crate) mod primary;

#[cfg(test)]
mod disable_notices_tests;
#[cfg(test)]
mod pause_tests;
#[cfg(test)]
mod primary_tests;
