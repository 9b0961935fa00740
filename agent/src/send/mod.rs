//! The sending end of replication.
//!
//! Each replicated VM has one sender, which is a pipeline. The sender keeps an *index* of the hashes of the data on the
//! *replica host*. In each cycle it reads the blocks that differ from the index, writes them to a spool
//! file as a *change set*, and sends that file to the replica host.
//!
//! ```text
//!   schedule:    VM --> source --> spool --> transport --> replica host
//! ```
//!
//! Each module imports only those below it in this table, which `tests/tidy` checks. `source` is above `transport`
//! because a resync asks the replica host for its hashes.
//!
//! | module | main type | responsibility |
//! |---|---|---|
//! | `senders` | `Senders` | starts and stops this host's senders, and is their interface to the rest of the agent |
//! | `seed` | `Seed` | exports and imports disks for an initial replication without the network |
//! | `schedule` | `Sender` | decides when a cycle runs, drives the other stages, and retries |
//! | `source` | `SourceReader` | finds the changed blocks and reads them into the spool |
//! | `transport` | `Transport` | locates the replica host, and sends the spool within the bandwidth limits |
//! | `spool` | `Spool` | stores the change set in flight, the backlog, the indexes and the acknowledged points |
//! | `statistics` | `Reporter` | publishes status, progress and counters |
//! | `context` | `SenderContext` | the fixed parameters from which the stages are built |
//! | `destination` | `Destination` | another site, a VM's third site, or the local replica of a failed-over VM |
//!
//! A failed attempt leaves its change set in the spool, and the next attempt resumes at the replica host's position.
//! Changes that do not fit into one spool become a *backlog*, which is sent in batches called *parts*. An *instant* is
//! a point-in-time view of a VM's disks, and a *mark* names the dirty bitmap that records the writes after an instant.

mod context;
mod destination;
pub(crate) mod schedule;
pub mod seed;
pub mod senders;
pub(crate) mod source;
pub mod spool;
mod statistics;
pub(crate) mod transport;
