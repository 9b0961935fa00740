//! The facts about VMs, and the commands that change them. `record` declares every fact.
//!
//! The other modules add questions to `VmRecord` and commands to `VmEditor`, by subject. They use these terms:
//!
//! - *Departure*: a planned failover, as recorded at the site that the VM leaves.
//! - *Rival*: the other site's version of a VM in a split brain.
//! - *Lineage*: the ID of the failover from which a VM's current version descends.
//! - *Right to run*: the authority to start a VM, which at most one site holds.

pub(crate) mod errors;
pub(crate) mod facts;
pub(crate) mod history;
pub(crate) mod operation;
pub(crate) mod origin;
pub(crate) mod outgoing;
pub(crate) mod phase;
pub(crate) mod record;
pub(crate) mod replica;
pub(crate) mod spec;
pub(crate) mod third_site;
pub(crate) mod values;
