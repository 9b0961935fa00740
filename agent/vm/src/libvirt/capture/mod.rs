//! Captures *instants*: consistent point-in-time views of all disks of a running or stopped VM.

pub(super) mod direct;
pub(super) mod hung_storage;
pub(super) mod idle;
pub(super) mod incidents;
pub(super) mod instants;
pub(super) mod job;
pub(super) mod reader_locks;
pub(super) mod scratch;
pub(super) mod sockets;
pub(super) mod stopped_vm;
