//! The types of the committed state, as used in the log, in snapshots and in messages.
//!
//! Changing a field changes the stored format. The golden files in `proto/tests/golden` guard against that.

mod adapter_addresses;
mod address;
mod authorization;
mod bandwidth;
mod branch;
mod ca_history;
mod cap_address;
mod choices;
mod command;
mod compression;
mod disks;
mod exclusions;
mod external;
mod failback;
mod guest_network;
mod history;
mod hold;
mod home;
mod member;
mod network;
pub mod notified;
mod plan;
mod primary_limits;
mod promotion;
mod recovery;
mod relationship;
mod run_rights;
mod site;
mod steps;
mod storage_move;
mod versions;
mod vm;

pub use adapter_addresses::{AddressFault, AddressList, Addresses};
pub use address::{Family, HostAddress, IpAddr, Subnet, unusable};
pub use authorization::{Amendment, AuthorizationEntry, Ticket, TicketKind};
pub use bandwidth::{Bandwidth, Rate};
pub use branch::{Return, Rival, Side};
pub use ca_history::{CaLine, Succession};
pub use cap_address::CapAddress;
pub use choices::{Consent, RunChoices};
pub use command::{Answer, Command, Outcome, Proposal};
pub use compression::Compression;
pub use disks::{DiskId, ImageName, KnownDisk, Overlap, SameDisk, SeenDisk, TakenIn};
pub use exclusions::{ExcludedDisk, Exclusions};
pub use external::{External, HOST_MAX, HostPort};
pub use failback::{FailbackStep, HomeContent, HomeStep, Round};
pub use guest_network::{GuestAdapter, GuestNetwork, Readdressing};
pub use history::{Dating, HistoryStep, Label, OldCopy, Provenance, Rewind, StayChange, StayStep};
pub use hold::{HeldPoint, Hold, HoldReason};
pub use home::{HOME_DEFINITION_MAX, HomeDefinition};
pub use member::{Found, LogMark, Member, MemberList, Peer, Timing};
pub use network::{NetworkChange, NetworkRule, RuleServers};
pub use plan::{Attachment, Boot, KeptPoint, Profile, Protection, Proven, VmPlan};
pub use primary_limits::{Allowance, Networks, Quota};
pub use promotion::{
    Departure, DepartureState, FailoverKind, FailoverStep, HandOff, Loss, LossIfDied, PointName, Promotion,
    PromotionId, PromotionState, TestRun,
};
pub use recovery::{BehindReport, RecoveryStep, ReportedRestore};
pub use relationship::{Frequency, Handover, Joiner, Primary, Replica, Stop};
pub use run_rights::{Right, UnknownRight};
pub use site::{Goal, Progress, RunOptions, RunStep, RunVm, SiteChange, SiteRun};
pub use steps::{Moment, StepFile, StepOutcome};
pub use storage_move::StorageStep;
pub use versions::{Divergence, FailoverTime, SecondVersion, VersionActivity};
pub use vm::{Adapter, AdapterKind, DiskSpec, Launch, LaunchImage, VmSpec};
