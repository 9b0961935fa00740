//! Access to this host: its agent, its libvirt daemon and the self-test's directory.

use std::path::{Path, PathBuf};

use hyper::Method;
use landfall_api::client::{Client, Patience};
use landfall_proto::id::NodeName;
use landfall_proto::{Class, Refusal};
use landfall_vm::config::{NodeFile, VmServiceConfig, VmServiceKind};
use landfall_vm::libvirt::replicas::definition::tree::Element;
use landfall_vm::libvirt::virsh::Virsh;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::record::StateDir;
use super::waiting::Deadline;
use crate::codes;

/// The host on which the self-test runs.
#[derive(Debug)]
pub(super) struct Host {
    pub name: NodeName,
    pub state: StateDir,
    /// The directory of the VM service.
    pub vm_path: PathBuf,
    /// Whether the VM service may use QEMU's monitor, without which it cannot track writes to a raw disk.
    pub uses_monitor: bool,
    pub libvirt: Virsh,
    client: Client,
}

impl Host {
    /// Reads the configuration file, and takes the self-test's lock.
    pub(super) fn open(config_file: &Path, client: Client) -> Result<Self, Refusal> {
        let NodeFile { config, qemu_monitor, .. } = NodeFile::load(config_file)?;
        let Some(VmServiceConfig { kind: VmServiceKind::Libvirt(libvirt), path }) = config.vm_service else {
            let message = format!("the self-test needs libvirt, which {} does not use", config.node);
            return Err(Refusal::new(Class::Usage, codes::NOT_SUPPORTED, message)
                .remedy("run the command on a host that runs VMs with libvirt"));
        };
        Ok(Self {
            name: config.node,
            state: StateDir::lock(&config.data_dir)?,
            vm_path: path,
            uses_monitor: qemu_monitor,
            libvirt: Virsh::new(libvirt.uri),
            client,
        })
    }

    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Refusal> {
        self.client.send(Method::GET, path, None::<&()>, Patience::Quick).await?.shape()
    }

    /// Sends a request that changes something.
    pub(super) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
        deadline: Deadline,
    ) -> Result<T, Refusal> {
        self.client.send(method, path, body, Patience::Waiting(deadline.remaining())).await?.shape()
    }

    pub(super) async fn virsh(&self, arguments: &[&str], deadline: Deadline) -> Result<String, Refusal> {
        let output = self.libvirt.run(deadline.remaining(), arguments).await?;
        Ok(output.trim().to_owned())
    }

    /// Runs a `virsh` command that prints XML, and returns the root element.
    pub(super) async fn virsh_xml(&self, arguments: &[&str], deadline: Deadline) -> Result<Element, Refusal> {
        // The parser accepts only a domain as the root.
        let wrapper = Element::domain(&format!("<domain>{}</domain>", self.virsh(arguments, deadline).await?))?;
        Ok(wrapper.children.into_iter().next().unwrap_or_default())
    }
}
