//! Decisions on the sending side of replication: when to send, how fast, and how to recover from failures.

pub mod application;
pub mod behind;
pub mod cycle;
pub mod disk_choice;
pub mod disk_format;
pub mod disk_size;
pub mod exclusions;
pub mod in_flight;
pub mod job_pauses;
pub mod monitoring_window;
pub mod other_hosts;
pub mod pacing;
pub mod read_throttle;
pub mod resync;
pub mod rounds;
pub mod sender;
pub mod view_timeout;
pub mod write_maps;
