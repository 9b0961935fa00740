//! A VM's replica at this site.

pub(crate) mod folder_record;
pub(crate) mod hosts;
pub(crate) mod imports;
pub(crate) mod networks;
pub(crate) mod placement;

#[cfg(test)]
mod imports_tests;
#[cfg(test)]
mod networks_tests;
#[cfg(test)]
mod placement_tests;
#[cfg(test)]
mod rebuild_tests;
#[cfg(test)]
mod storage_moves_tests;
