//! The compression setting for replication traffic.

/// Whether senders compress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// Compress if a sample of the data shrinks.
    Auto,
    /// Never compress.
    Off,
}
