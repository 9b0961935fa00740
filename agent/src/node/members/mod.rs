//! What this host knows about its site's members: liveness, levels, quarantine and removal.

pub mod exclusion;
pub mod levels;
pub mod member_view;
pub mod quarantines;
