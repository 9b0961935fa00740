//! The entry points of the VM service process, `landfall vm-service --config FILE`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};

use super::config_watch::ConfigWatchLink;
use super::link::Link;
use super::serve::{listen, serve_with_hooks};
use crate::codes;
use crate::config::{NodeConfig, NodeFile, VmServiceKind};
use crate::directory::{self, Directory, Ficlone, Launcher, SCAN_EVERY, service_socket};
use crate::libvirt::{self, Libvirt};
use crate::service::VmService;
use crate::steps::HookRunner;

/// Runs the VM service until `stop` completes. The service listens on its socket under `vm_service.path`, and attaches
/// to the host's agent whenever the agent is running.
///
/// The process calls `setsid` so that it outlives the agent. VMs keep running when the process exits. Returns early if
/// the service needs a restart, which the agent then performs.
pub async fn run(
    config: &NodeConfig,
    clock: Arc<dyn Clock>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Refusal> {
    run_configured_service(config, None, clock, stop).await
}

/// Like [`run`], for a `config` that was read from `file`. Also returns if, on reconnecting to the agent, the service
/// finds that its settings in `file` have changed.
pub async fn run_from(
    file: &Path,
    config: &NodeConfig,
    clock: Arc<dyn Clock>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Refusal> {
    run_configured_service(config, Some(file.to_owned()), clock, stop).await
}

/// Returns an error for each prerequisite of the configured VM service that this host lacks. Changes nothing.
pub async fn missing(config: &NodeConfig) -> Vec<Refusal> {
    match config.vm_service.as_ref().map(|service| &service.kind) {
        Some(VmServiceKind::Libvirt(libvirt_config)) => libvirt::missing(libvirt_config).await,
        Some(VmServiceKind::Directory) | None => Vec::new(),
    }
}

/// Asks the guests of a `directory` service to shut down with the host. libvirt has its own systemd unit for this.
/// Performs blocking I/O.
pub fn shut_down_guests(config: &NodeConfig, clock: &dyn Clock) {
    if let Some(service) = config.vm_service.as_ref().filter(|service| service.kind == VmServiceKind::Directory) {
        directory::shutdown::with_host(&service.path, clock);
    }
}

/// Blocks the start of `vm` for the `libvirt` service at `vm_path`, without needing that service or libvirt to run.
/// Performs blocking I/O.
pub fn add_libvirt_bar(vm_path: &Path, vm: VmId) -> Result<(), Refusal> {
    libvirt::replicas::add_lock(crate::bars::locks_folder(vm_path), vm)
}

async fn run_configured_service(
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
            run_directory_service(config, file, options, stop).await
        }
        VmServiceKind::Libvirt(libvirt_config) => {
            let mut options = libvirt::Options::new(node, path.clone(), storage, libvirt_config, clock);
            leave_session();
            let node_file = file.as_deref().and_then(|file| NodeFile::load(file).ok());
            if node_file.as_ref().is_none_or(|node_file| node_file.write_map) {
                options.write_map = std::env::current_exe().ok();
            }
            let service =
                Arc::new(Libvirt::open_with(options, node_file.is_none_or(|node_file| node_file.qemu_monitor)).await?);
            serve_attached(config, file, &path, service.clone(), service.wait_until_displaced(), stop).await
        }
    }
}

/// Like [`run_from`], for a `directory` service with the given `options`.
pub(super) async fn run_directory_service(
    config: &NodeConfig,
    file: Option<PathBuf>,
    options: directory::Options,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Refusal> {
    leave_session();
    let path = options.path.clone();
    let directory = Arc::new(Directory::open(options).await?);
    serve_attached(config, file, &path, directory.clone(), directory.wait_until_replaced(), stop).await
}

/// Detaches from the parent's Unix session. `setsid` fails for a process group leader, such as a shell job. The error
/// is ignored, because such a job should stay on its terminal.
fn leave_session() {
    _ = rustix::process::setsid();
}

/// Serves `service` and keeps it attached to the agent, until `stop` completes or the service needs a restart.
async fn serve_attached(
    config: &NodeConfig,
    file: Option<PathBuf>,
    path: &Path,
    service: Arc<dyn VmService>,
    path_replaced: impl Future<Output = ()> + Send,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Refusal> {
    let listener = listen(&service_socket(path))?;
    let hooks = file.as_deref().and_then(HookRunner::from_config_file);
    let agent = Arc::new(ConfigWatchLink::new(config, file));
    let link = Link::new(service.clone(), agent.clone());
    tracing::info!(node = %config.node, path = %path.display(), "VM service started");
    tokio::select! {
        result = serve_with_hooks(service, hooks, listener, std::future::pending()) => return result,
        () = link.run() => {}
        () = stop => {}
        () = path_replaced => {
            tracing::warn!(path = %path.display(), "vm_service.path now points to a different directory; restarting the VM service");
        }
        () = agent.changed() => {
            tracing::warn!("the configuration file changed; the VM service is stopping, and the agent will restart it");
        }
    }
    Ok(())
}
