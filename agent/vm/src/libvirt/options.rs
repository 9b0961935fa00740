//! The options of the `libvirt` VM service.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use landfall_proto::id::NodeName;
use landfall_proto::seam::Clock;

use super::daemon::guard::GuardProgram;
use crate::config::{LibvirtConfig, StorageConfig};

/// The default parent of libvirt's per-VM runtime directories.
const RUNTIME_DIR: &str = "/var/lib/libvirt/qemu";

/// The options for opening a `libvirt` VM service.
#[derive(Clone, Debug)]
pub struct Options {
    /// The name of this host.
    pub node: NodeName,
    /// The directory for the service's files. It is created if missing.
    pub path: PathBuf,
    /// The storage locations for replicas.
    pub storage: Vec<StorageConfig>,
    /// The URI of the libvirt daemon.
    pub uri: String,
    /// Maps network names at the primary site to their names on this host.
    pub networks: BTreeMap<String, String>,
    /// The parent of libvirt's per-VM runtime directories.
    pub domains: PathBuf,
    /// The source of time.
    pub clock: Arc<dyn Clock>,
    /// The command that starts the cleanup process.
    pub guard: GuardProgram,
    /// The program that libvirt's hook runs as `PROGRAM vm-hook`, or `None` to keep no write maps.
    pub write_map: Option<PathBuf>,
}

impl Options {
    /// Creates the options from a host's configuration, with defaults for `domains` and `guard`, and without write maps.
    pub fn new(
        node: NodeName,
        path: PathBuf,
        storage: Vec<StorageConfig>,
        config: &LibvirtConfig,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let LibvirtConfig { uri, networks } = config.clone();
        Self {
            node,
            path,
            storage,
            uri,
            networks,
            domains: RUNTIME_DIR.into(),
            clock,
            guard: GuardProgram::default(),
            write_map: None,
        }
    }
}
