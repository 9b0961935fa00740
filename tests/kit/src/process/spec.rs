//! The configuration of a node, before it is created.

use toml::Table;

/// The replication interval of a [`quick`] node.
pub const QUICK_INTERVAL_MS: u64 = 300;

/// The description from which a node is created.
#[derive(Clone, Debug)]
pub struct NodeSpec {
    /// Its name.
    pub name: String,
    /// Whether it only votes and stores the log.
    pub witness: bool,
    /// Configuration keys that override those of the harness, including its `[testing]` table, in which every change
    /// set is a point (`point_interval_ms = 0`).
    pub config: Table,
    /// Further environment of its agent.
    pub environment: Vec<(String, String)>,
    /// The command that starts its agent, in front of the program: `ip netns exec NAME`.
    pub within: Vec<String>,
    /// Whether `config new` creates its storage location, with the owner and mode that an installed host has.
    pub has_installed_storage: bool,
}

impl NodeSpec {
    /// A node that hosts VMs.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            witness: false,
            config: Table::new(),
            environment: Vec::new(),
            within: Vec::new(),
            has_installed_storage: false,
        }
    }

    /// A witness.
    pub fn witness(name: &str) -> Self {
        Self { witness: true, ..Self::new(name) }
    }

    /// Replaces the node's `[testing]` table with the TOML text `testing`.
    #[must_use]
    #[track_caller]
    pub fn with_testing(mut self, testing: &str) -> Self {
        let testing: Table = testing.parse().expect("the testing table is valid TOML");
        self.config.insert("testing".to_owned(), testing.into());
        self
    }
}

/// A node that sends a change set every [`QUICK_INTERVAL_MS`], whatever the VM's frequency.
pub fn quick(name: &str) -> NodeSpec {
    NodeSpec::new(name).with_testing(&format!("interval_ms = {QUICK_INTERVAL_MS}"))
}
