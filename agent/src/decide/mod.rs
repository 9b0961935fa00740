//! Every decision of the agent, as a plain function of what is committed, what is seen, the time and a seed.
//!
//! Nothing here waits, starts, reads a clock, draws a random number, or iterates in an order that differs from run to
//! run. The folders beside this one gather what a decision needs, ask, and carry out the answer; a decision that
//! turned out wrong can be replayed from its arguments alone. The lint below makes that a build failure, with the
//! list in `clippy.toml`.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod application;
pub mod cap_address;
pub mod cap_address_findings;
pub mod capacity;
pub mod causes;
pub mod copies;
pub mod cycle;
pub mod dating;
pub mod disk_format;
pub mod disk_size;
pub mod doctor;
pub mod drain;
pub mod failover;
pub mod farewell;
pub mod flapping;
pub mod flight;
pub mod former;
pub mod health;
pub mod health_rules;
pub mod job;
pub mod kept;
pub mod lease;
pub mod leftover;
pub mod levels;
pub mod network;
pub mod next_step;
pub mod node_loss;
pub mod notice;
pub mod notice_text;
pub mod pacing;
pub mod peer_list;
pub mod placement;
pub mod points;
pub mod proposing;
pub mod reason;
pub mod recovery;
pub mod rehoming;
pub mod renewal;
pub mod report;
pub mod reserve;
pub mod resync;
pub mod rollback;
pub mod rotation;
pub mod rotation_findings;
pub mod run_view;
pub mod seed;
pub mod sender;
pub mod share;
pub mod silence;
pub mod site;
pub mod standing;
pub mod storage_name;
pub mod succession;
pub mod switch;
pub mod take_over;
pub mod twins;
#[cfg(test)]
mod two_sites_test;
pub mod typed_settings;
pub mod verb;
pub mod view;
pub mod voters;
pub mod window;
