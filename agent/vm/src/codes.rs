//! The codes of notes and refusals on which the agent acts.

/// The code with which `can_run` refuses a VM that starts here, but without something that it needs.
pub const MISSING_AT_REPLICA: &str = "missing_at_replica";
/// The code of the refusal for a VM whose definition a host has tried in vain.
pub const TRIAL_FAILED: &str = "trial_failed";
/// The code of the note that names the files of its host that travel with a VM.
pub const BOOT_FILES: &str = "boot_files";
/// The code by which `obstacles` tells that a VM is off on this host because it has migrated.
pub const MIGRATED_AWAY: &str = "migrated_away";
/// The code of the note that names what Pacemaker stops together with a VM.
pub const PACEMAKER_GROUP: &str = "pacemaker_group";
/// The code of the note that Pacemaker runs a VM, which is gone from its host whenever that stops it.
pub const PACEMAKER: &str = "pacemaker";
