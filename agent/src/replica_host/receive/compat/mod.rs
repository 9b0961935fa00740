//! Data sessions that only the protocols of older versions open.
//!
//! `restore_fetch` serves the restore protocol of version 0.5.0 and earlier (format level 7 and below). A primary uses
//! it for a restore that started while a host of either site ran such a version.

pub(super) mod restore_fetch;
