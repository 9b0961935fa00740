//! Items for Landfall's other crates. They are not part of the public API, and can change in any release.

use std::fs::File;
use std::path::Path;

use landfall_proto::Refusal;

use crate::durable_sled::{OpenError, lock_folder};
pub use crate::state::behind::{behind_report, ordered_resync};
pub use crate::state::consent::has_consent;
pub use crate::state::disks::append_excluded_disks;
pub use crate::state::downtime::downtime_seconds;
pub use crate::state::exclusions::exclusions;
pub use crate::state::extension::choices::{committed_claim, is_chosen, reported_failover};
pub use crate::state::extension::forwarding::{
    check_forwarder, forwarded_ancestor, forwarding_site, forwarding_target, marked_failovers, refuse_direct,
    wanted_mark,
};
pub use crate::state::extension::home::{
    bar_of, check_chain_levels, choice_needed_error, is_moving_from, is_new_bar, is_other_replica_site, other_bars,
};
pub use crate::state::extension::{
    ChainRole, Extension, chain_role, check_extension_step, extension, extensions, live_chain, rule_extension,
    superseded_failovers,
};
pub use crate::state::imports::{
    Imported, UNKNOWN_HOME, awaits_start, imported, imported_until, is_definition_trusted, is_live, known_sites,
    mapping_rules, may_have_journal, rewind_of, site_name, untrusted_sender,
};
pub use crate::state::last_images::{LastImages, images_to_resume, last_images, serves_disks};
pub use crate::state::new_images::images_to_follow;
pub use crate::state::rebuild::{is_rebuilding, lost_points};
pub use crate::state::replica_record::replica_record;
pub use crate::state::restore::check_restore;
pub use crate::state::restore_targets::{is_relisting, pinned_points, reported_restore, restore_pins};
pub use crate::state::run_options::{choices_of, committed_choices, with_force};
pub use crate::state::second_version::{divergence, diverging_failover, failed_over_at, second_version};
pub use crate::state::selftest::{
    active_real_runs, check_selftest_run, check_selftest_size, is_selftest_run, real_runs_with, refuse_mixed_selftest,
    selftests,
};
pub use crate::state::storage_moves::{StorageMove, permit_for, storage_move};
pub use crate::state::takeover::{
    awaits_choice, choice_remedy, is_barred_by_takeover, may_be_taken_over, refuse_takeover, takeover_at_home,
    takeover_here, takeovers,
};
pub use crate::state::unusual_change::{CHANGE_HISTORY_DAYS, ChangeHistory, change_history, change_holds};

/// Returns the interval of heartbeats (the `heartbeat` setting), if enabled.
pub fn heartbeat_interval(values: &crate::settings::Values) -> Option<std::time::Duration> {
    crate::settings::value::parse_span(values.get("heartbeat")?)
}

/// Locks the store in `folder` without opening it, until the returned file is dropped. Fails only if another process has
/// the store open: a directory that is missing or unusable has no lock to take.
pub fn lock_store(folder: &Path) -> Result<Option<File>, Refusal> {
    match lock_folder(folder) {
        Err(error @ OpenError::InUse { .. }) => Err(error.refusal()),
        locked => Ok(locked.ok()),
    }
}
