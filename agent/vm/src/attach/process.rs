//! The process of a node's VM service: `landfall vm-service --config FILE`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};

use super::following::Following;
use super::link::Link;
use super::serve::{listen, serve_with};
use crate::codes;
use crate::config::{NodeConfig, NodeFile, VmServiceKind};
use crate::directory::{self, Directory, Ficlone, Launcher, SCAN_EVERY, service_socket};
use crate::libvirt::{self, Libvirt};
use crate::service::VmService;
use crate::steps::Steps;

/// Serves the node's VMs until `stop`: over the socket in the VM path, and attached to the node's agent whenever that is
/// there.
///
/// The process leaves the session of whoever started it, so that it outlives an agent. VMs go on when it ends. It ends
/// by itself where it has to begin anew; the agent then starts it again.
pub async fn run(
    config: &NodeConfig,
    clock: Arc<dyn Clock>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Refusal> {
    run_kind(config, None, clock, stop).await
}

/// As [`run`], with the `config` that was read from `file`. It ends, too, once an agent may have read another one.
pub async fn run_from(
    file: &Path,
    config: &NodeConfig,
    clock: Arc<dyn Clock>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Refusal> {
    run_kind(config, Some(file.to_owned()), clock, stop).await
}

/// What this host lacks for the VM service of `config`, found without changing anything.
pub async fn missing(config: &NodeConfig) -> Vec<Refusal> {
    match config.vm_service.as_ref().map(|service| &service.kind) {
        Some(VmServiceKind::Libvirt(of_libvirt)) => libvirt::missing(of_libvirt).await,
        Some(VmServiceKind::Directory) | None => Vec::new(),
    }
}

/// Asks the guests to shut down, because their host does. libvirt has a unit of its own for that. Blocks.
pub fn shut_down_guests(config: &NodeConfig, clock: &dyn Clock) {
    if let Some(service) = config.vm_service.as_ref().filter(|service| service.kind == VmServiceKind::Directory) {
        directory::shutdown::with_host(&service.path, clock);
    }
}

async fn run_kind(
    config: &NodeConfig,
    file: Option<PathBuf>,
    clock: Arc<dyn Clock>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Refusal> {
    let Some(vm_service) = &config.vm_service else {
        return Err(Refusal::new(
            Class::Usage,
            codes::NO_VM_SERVICE,
            format!("the configuration file of host {} has no [vm_service] section", config.node),
        )
        .field("vm_service")
        .remedy("run the VM service on another host, because a witness cannot run VMs"));
    };
    let (node, path, storage) = (config.node.clone(), vm_service.path.clone(), config.storage.clone());
    match &vm_service.kind {
        VmServiceKind::Directory => {
            let (reflink, launcher) = (Arc::new(Ficlone), Launcher::default());
            let options = directory::Options { node, path, storage, scan_every: SCAN_EVERY, clock, reflink, launcher };
            run_with(config, file, options, stop).await
        }
        VmServiceKind::Libvirt(of_libvirt) => {
            let options = libvirt::Options::new(node, path.clone(), storage, of_libvirt, clock);
            leave_session();
            let whole = file.as_deref().and_then(|file| NodeFile::load(file).ok());
            let service = Arc::new(Libvirt::open_with(options, whole.is_none_or(|whole| whole.qemu_monitor)).await?);
            let displaced = service.clone();
            attached(config, file, &path, service, async move { displaced.displaced().await }, stop).await
        }
    }
}

/// As [`run_from`], with a `directory` service made as `options` say.
pub(super) async fn run_with(
    config: &NodeConfig,
    file: Option<PathBuf>,
    options: directory::Options,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Refusal> {
    leave_session();
    let path = options.path.clone();
    let directory = Arc::new(Directory::open(options).await?);
    let displaced = directory.clone();
    attached(config, file, &path, directory, async move { displaced.displaced().await }, stop).await
}

/// A job of a terminal leads its group already and stays where it is: there it is meant to be seen.
fn leave_session() {
    _ = rustix::process::setsid();
}

/// Serves `service` and keeps it attached, until `stop`, or until it has to begin anew.
async fn attached(
    config: &NodeConfig,
    file: Option<PathBuf>,
    path: &Path,
    service: Arc<dyn VmService>,
    displaced: impl Future<Output = ()> + Send,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Refusal> {
    let listener = listen(&service_socket(path))?;
    let steps = file.as_deref().and_then(Steps::of);
    let agent = Arc::new(Following::new(config, file));
    let link = Link::new(service.clone(), agent.clone());
    tracing::info!(node = %config.node, path = %path.display(), "VM service started");
    tokio::select! {
        served = serve_with(service, steps, listener, std::future::pending()) => return served,
        () = link.run() => {}
        () = stop => {}
        () = displaced => {
            tracing::warn!(path = %path.display(), "vm_service.path now points to a different directory; restarting the VM service");
        }
        () = agent.changed() => {
            tracing::warn!("the configuration file changed; the VM service is stopping, and the agent will restart it");
        }
    }
    Ok(())
}
