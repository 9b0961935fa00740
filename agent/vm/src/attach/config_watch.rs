//! Detects changes to the configuration file, for a VM service that outlives its agent.
//!
//! An agent reads the file only at startup. The service rereads the file on each attempt to connect to the agent, so
//! that both use the same configuration. While the same agent keeps running, an edit affects neither process.

use std::path::PathBuf;

use async_trait::async_trait;
use landfall_proto::Refusal;
use landfall_proto::id::Revision;
use tokio::sync::Notify;

use super::link::{AgentLink, Feed};
use super::socket_link::SocketLink;
use super::wire::Status;
use crate::config::NodeConfig;

/// A link to the agent that checks the configuration file for changes on each connection attempt.
pub(super) struct ConfigWatchLink {
    agent: SocketLink,
    file: Option<PathBuf>,
    config: NodeConfig,
    changed: Notify,
}

impl ConfigWatchLink {
    /// Creates a link to the agent of `config`, which was read from `file`. Without a file, no change is ever reported.
    pub(super) fn new(config: &NodeConfig, file: Option<PathBuf>) -> Self {
        Self { agent: SocketLink::new(&config.socket), file, config: config.clone(), changed: Notify::new() }
    }

    /// Completes once the file's settings for the VM service differ from those that the service started with.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Rereads the configuration file and signals a relevant change. An invalid file is ignored.
    fn check_config(&self) {
        let current = self.file.as_ref().and_then(|file| NodeConfig::load(file).ok());
        if current.is_some_and(|current| service_settings(&current) != service_settings(&self.config)) {
            self.changed.notify_one();
        }
    }
}

/// Returns the parts of the configuration that affect the VM service.
fn service_settings(config: &NodeConfig) -> impl PartialEq {
    let NodeConfig { node, socket, vm_service, storage, .. } = config.clone();
    (node, socket, vm_service, storage)
}

#[async_trait]
impl AgentLink for ConfigWatchLink {
    async fn watch(&self, from: Option<Revision>) -> Result<Feed, Refusal> {
        let feed = self.agent.watch(from).await;
        self.check_config();
        feed
    }

    async fn applied(&self, revision: Revision) -> Result<(), Refusal> {
        self.agent.applied(revision).await
    }

    async fn report(&self, status: &Status) -> Result<(), Refusal> {
        self.agent.report(status).await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn config_watcher_signals_only_valid_changes_that_affect_the_vm_service() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("node.toml");
        let text = "node = \"r1\"\ndata_dir = \"/data\"\nlisten = \"127.0.0.1:7443\"\nsocket = \"/s\"\n\
                    [vm_service]\nkind = \"directory\"\npath = \"/vms\"\n";
        std::fs::write(&file, text).unwrap();
        let config = NodeConfig::load(&file).unwrap();
        let following = ConfigWatchLink::new(&config, Some(file.clone()));
        let looks = |text: &str| {
            std::fs::write(&file, text).unwrap();
            following.check_config();
            following.changed().now_or_never().is_some()
        };
        assert!(!looks(text));
        assert!(!looks(&text.replace("7443", "8443")), "the agent's own business");
        assert!(!looks(&text.replace("\"/vms\"", "5")), "no agent starts with it");
        for (from, to) in [("r1", "r2"), ("\"/s\"", "\"/t\""), ("/vms", "/disks")] {
            assert!(looks(&text.replace(from, to)), "{to}");
        }
        assert!(looks(&format!("{text}[[storage]]\nname = \"new\"\npath = \"/new\"\n")));
        std::fs::remove_file(&file).unwrap();
        following.check_config();
        assert!(following.changed().now_or_never().is_none());
    }
}
