//! A VM's third site. Each of the three sites has a row, and fills the part for its role.
//!
//! `proto/src/extension.rs` explains the roles, and `tests/third_site/rules.rs` has the specification.

pub(crate) mod cascade;
pub(crate) mod home;
pub(crate) mod replica_sites;

#[cfg(test)]
mod choices_tests;
#[cfg(test)]
mod forwarding_tests;
#[cfg(test)]
mod home_tests;
#[cfg(test)]
mod overrule_tests;
#[cfg(test)]
mod property_tests;
#[cfg(test)]
pub(crate) mod sites_tests;
