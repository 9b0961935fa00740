//! The types of the committed state, as used in the log, in snapshots and in messages.
//!
//! Changing a field changes the stored format. The golden files in `proto/tests/golden` guard against that.

mod address;
mod advice;
mod authorization;
mod bandwidth;
mod branch;
mod cap_address;
mod command;
mod disks;
mod external;
mod failback;
mod failover;
mod history;
mod hold;
mod member;
mod network;
pub mod notified;
mod plan;
mod primary_limits;
mod recovery;
mod relationship;
mod site;
mod vm;

pub use address::{AddressFault, AddressList, Addresses, Family, HostAddress, IpAddr, Subnet, unusable};
pub use advice::{Action, Advice};
pub use authorization::{Amendment, AuthorizationEntry, Ticket, TicketKind};
pub use bandwidth::{Bandwidth, Rate};
pub use branch::{Divergence, FailoverTime, Return, Right, Rival, SecondVersion, Side, UnknownRight, VersionActivity};
pub use cap_address::CapAddress;
pub use command::{Answer, Command, Outcome, Proposal};
pub use disks::{DiskId, ExcludedDisk, Exclusions, ImageName, KnownDisk, Overlap, SameDisk, SeenDisk, TakenIn};
pub use external::{External, HOST_MAX, HostPort};
pub use failback::{FailbackStep, HOME_DEFINITION_MAX, HomeContent, HomeDefinition, HomeStep, Round};
pub use failover::{
    Departure, DepartureState, Failover, FailoverId, FailoverKind, FailoverState, FailoverStep, HandOff, Loss,
    LossIfDied, PointName, TestFailover,
};
pub use history::{Dating, HistoryStep, Label, OldCopy, Provenance, Rewind, StayChange, StayStep};
pub use hold::{HeldPoint, Hold, HoldReason};
pub use member::{CaLine, Found, LogMark, Member, MemberList, Peer, Succession, Timing};
pub use network::{GuestAdapter, GuestNetwork, NetworkChange, NetworkRule, Readdressing, RuleServers};
pub use plan::{Attachment, Boot, KeptPoint, Profile, Protection, Proven, VmPlan};
pub use primary_limits::{Allowance, Networks, Quota};
pub use recovery::{BehindReport, RecoveryStep, ReportedRestore};
pub use relationship::{Compression, Frequency, Handover, Joiner, Primary, Replica, Stop, StorageStep};
pub use site::{
    Consent, Goal, Moment, Progress, RunChoices, RunOptions, RunStep, RunVm, SiteChange, SiteRun, StepFile, StepOutcome,
};
pub use vm::{Adapter, AdapterKind, DiskSpec, Launch, LaunchImage, VmSpec};
