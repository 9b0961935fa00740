//! What a `libvirt` service is made of.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use landfall_proto::id::NodeName;
use landfall_proto::seam::Clock;

use super::daemon::guard::GuardProgram;
use crate::config::{LibvirtConfig, StorageConfig};

/// Where libvirt keeps the folder of each running VM.
const DOMAINS: &str = "/var/lib/libvirt/qemu";

/// What a `libvirt` service is made of.
#[derive(Clone, Debug)]
pub struct Options {
    /// The node it serves.
    pub node: NodeName,
    /// The folder of its own files; created where it is missing.
    pub path: PathBuf,
    /// The storage locations for replicas.
    pub storage: Vec<StorageConfig>,
    /// Where libvirt's daemon answers.
    pub uri: String,
    /// The networks that have another name here than at the primary.
    pub networks: BTreeMap<String, String>,
    /// Where libvirt keeps the folder of each running VM.
    pub domains: PathBuf,
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// How this program is run as a guard.
    pub guard: GuardProgram,
}

impl Options {
    /// Those of a node.
    pub fn new(
        node: NodeName,
        path: PathBuf,
        storage: Vec<StorageConfig>,
        config: &LibvirtConfig,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let LibvirtConfig { uri, networks } = config.clone();
        Self { node, path, storage, uri, networks, domains: DOMAINS.into(), clock, guard: GuardProgram::default() }
    }
}
