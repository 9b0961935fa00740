//! A VM's identity: where it comes from, and how it starts.

pub(crate) mod addresses;
pub(crate) mod home;
pub(crate) mod options;
pub(crate) mod selftest;

#[cfg(test)]
mod addresses_tests;
#[cfg(test)]
mod home_tests;
#[cfg(test)]
mod retained_records_tests;
#[cfg(test)]
mod selftest_tests;
