//! Entry points for a node's two processes: the agent and the VM service, which the agent can start on demand.

use std::io::IsTerminal;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::NodeName;
use landfall_proto::{Class, Refusal};
use landfall_store::durable_sled::lock_store;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::cluster::membership::enrolment::{IdentityFiles, STORE_FOLDER};
use crate::codes;
use crate::node::files::work_dir;
use crate::operations;
use crate::systemd::{self, JournalFormat};
use crate::{Agent, Seams};
use landfall_api::events::Happening;
use landfall_api::server::{LocalSocket, serve};
use landfall_api::shapes::Operations;
use landfall_vm::attach::{Remote, Spawn, Spawned, run_from as run_vm_service};
use landfall_vm::config::{Faults, NodeConfig, NodeFile, VmServiceConfig, VmServiceKind};
use landfall_vm::service::VmService;

/// The log filter if `LANDFALL_LOG` is unset. Quiets consensus and gossip, which log repeatedly about dead peers.
const DEFAULT_LOG_FILTER: &str =
    "info,openraft=off,chitchat=warn,quinn=warn,quinn_proto=warn,quinn_udp=error,rustls=warn";

/// The number of async worker threads. Disk I/O, hashing and compression run on blocking threads. For the remaining
/// packet handling and decisions, a second worker costs more in handoffs than it gains, as measured with Locate
/// requests.
const WORKER_THREADS: usize = 1;

/// The maximum number of blocking threads. Each replication session occupies one, in addition to tokio's default 512.
const BLOCKING_THREADS_MAX: usize = landfall_store::limits::REPLICAS + 512;

/// The highest soft limit on open files that a process sets for itself, which is systemd's default hard limit. Child
/// processes inherit it, and some close every possible descriptor, which takes minutes at a container's limit of 2^30.
const OPEN_FILES_MAX: u64 = 1 << 19;

/// How often the agent checks whether the node's VM service answers.
const VM_SERVICE_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Runs the agent with the configuration in `file` until SIGTERM or SIGINT.
pub fn agent(file: &Path) -> Result<(), Vec<Refusal>> {
    run_agent(file, true)
}

/// Like [`agent`], but leaves starting the VM service to another program, such as systemd.
pub fn agent_alone(file: &Path) -> Result<(), Vec<Refusal>> {
    run_agent(file, false)
}

fn run_agent(file: &Path, starts_service: bool) -> Result<(), Vec<Refusal>> {
    let node_file = NodeFile::load(file).map_err(|faults| config_errors(&faults))?;
    init_logging();
    raise_open_file_limit();
    if let Some(notice) = node_file.config.testing.notice() {
        tracing::warn!("{notice}");
    }
    let file = absolute_path(file)?;
    build_runtime()?.block_on(run(node_file, file, starts_service)).map_err(|refusal| vec![refusal])
}

async fn run(node_file: NodeFile, file: PathBuf, starts_service: bool) -> Result<(), Refusal> {
    let (config, metrics) = (&node_file.config, node_file.metrics);
    let stop = shutdown_signal()?;
    let mut socket = LocalSocket::bind(&config.socket)?;
    if config.socket.starts_with("/run/landfall") && rustix::process::geteuid().is_root() {
        socket
            .share_with("landfall")
            .unwrap_or_else(|refusal| tracing::warn!(%refusal, "only root can use the socket"));
    }
    let vm_path = config.vm_service.as_ref().map(|service| service.path.clone());
    let service = config.vm_service.as_ref().map(|service| Arc::new(Remote::of(service)) as Arc<dyn VmService>);
    let agent = Agent::start_from(node_file, Seams::machine(), service).await?;
    tracing::info!(node = %agent.config().node, control = %agent.config().listen, "agent runs");
    let operations = operations::api_handler(&agent);
    let supervisor = agent.supervisor();
    tokio::spawn(supervisor.supervise("systemd", &operations, systemd::report_status));
    tokio::spawn(systemd::feed_watchdog());
    tokio::spawn(operations::run_monitors(agent.clone()));
    if let Some(address) = metrics {
        tokio::spawn(
            supervisor.supervise("metrics", &operations, move |operations| serve_metrics(address, operations)),
        );
    }
    let service_task = vm_path.filter(|_| starts_service).map(|path| {
        let worker = move |agent| supervise_vm_service(agent, Spawn::own(&file, &path));
        tokio::spawn(supervisor.supervise("vm-service", &agent, worker))
    });
    let mut fatal_error = None;
    let shutdown = async {
        tokio::select! {
            () = stop => agent.retire().await,
            refusal = agent.broken() => fatal_error = Some(refusal),
        }
    };
    serve(socket, operations, shutdown).await;
    tracing::info!("stopping");
    if let Some(service_task) = service_task {
        service_task.abort();
    }
    agent.stop().await;
    fatal_error.map_or(Ok(()), Err)
}

/// Serves metrics at `address`. Retries if binding fails, because a busy port must not stop replication.
async fn serve_metrics(address: SocketAddr, operations: Arc<dyn Operations>) {
    loop {
        match tokio::net::TcpListener::bind(address).await {
            Ok(listener) => match landfall_api::metrics::serve(listener, operations).await {},
            Err(error) => {
                tracing::error!(
                    "cannot serve metrics at {address}: {error}; free the port or correct `metrics` in the \
                     configuration file"
                )
            }
        }
        sleep(Duration::from_secs(60)).await;
    }
}

/// Starts the VM service whenever it does not respond.
async fn supervise_vm_service(agent: Agent, spawn: Spawn) {
    let mut is_failing = false;
    loop {
        match spawn.ensure().await {
            Ok(Spawned::Answers) => is_failing = false,
            Ok(Spawned::Started(pid)) => {
                is_failing = false;
                let message = format!("the host's VM service was started (process {pid})");
                agent.events().record(Happening::info("vm_service_started", message).node(&agent.config().node));
            }
            Err(refusal) if is_failing => tracing::debug!(%refusal, "the VM service failed to start again"),
            Err(refusal) => {
                is_failing = true;
                let event = Happening::warning("vm_service_not_started", refusal.to_string());
                agent.events().record(event.node(&agent.config().node));
            }
        }
        sleep(VM_SERVICE_CHECK_INTERVAL).await;
    }
}

/// Runs the VM service with the configuration in `file` until SIGTERM or SIGINT.
pub fn vm_service(file: &Path) -> Result<(), Vec<Refusal>> {
    let (config, file) = (load_config(file)?, absolute_path(file)?);
    init_logging();
    raise_open_file_limit();
    build_runtime()?
        .block_on(async move {
            let stop = shutdown_signal()?;
            tokio::spawn(systemd::feed_watchdog());
            run_vm_service(&file, &config, Arc::clone(&Seams::machine().outside.clock), stop).await
        })
        .map_err(|refusal| vec![refusal])
}

/// Bars the libvirt VMs that another site has taken, before libvirt starts at boot.
pub fn bar_guests(file: &Path) -> Result<(), Vec<Refusal>> {
    init_logging();
    let file = NodeFile::load(file).map_err(|faults| config_errors(&faults))?;
    let is_libvirt = |service: &&VmServiceConfig| matches!(service.kind, VmServiceKind::Libvirt(_));
    let Some(service) = file.config.vm_service.as_ref().filter(is_libvirt) else { return Ok(()) };
    let bar = |vm| landfall_vm::attach::add_libvirt_bar(&service.path, vm);
    let ask = async { crate::agent::ask_before_autostart(&file, &Seams::machine(), &bar).await };
    build_runtime()?.block_on(ask).map_err(|refusal| vec![refusal])
}

/// Shuts down the guests of a `directory` VM service at host shutdown. libvirt has its own systemd unit for this.
pub fn shut_down_guests(file: &Path) -> Result<(), Vec<Refusal>> {
    init_logging();
    landfall_vm::attach::shut_down_guests(&load_config(file)?, &*Seams::machine().outside.clock);
    Ok(())
}

/// Validates the configuration file, then the VM service's prerequisites. Returns all errors of the failing stage.
pub fn check_config(file: &Path) -> Result<(), Vec<Refusal>> {
    let node_file = NodeFile::load(file).map_err(|errors| config_errors(&errors))?;
    let mut problems = build_runtime()?.block_on(landfall_vm::attach::missing(&node_file.config));
    problems.extend(node_file.work_dir.and_then(|folder| work_dir::check_exists(&folder).err()));
    let errors: Vec<Refusal> = problems.into_iter().map(|fault| Refusal { class: Class::Usage, ..fault }).collect();
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

/// Implements `cluster reset`: archives the files that `cluster leave` does, without reading them. Returns the node's
/// name and the archive directory, if there were any files.
pub fn reset_state(file: &Path) -> Result<(NodeName, Option<PathBuf>), Vec<Refusal>> {
    let config = load_config(file)?;
    let archive = build_runtime()?.block_on(async { archive_state(&config) }).map_err(|refusal| vec![refusal])?;
    Ok((config.node, archive.is_dir().then_some(archive)))
}

/// Must be called within a runtime.
fn archive_state(config: &NodeConfig) -> Result<PathBuf, Refusal> {
    let explain_running = |refusal: Refusal| {
        if ![codes::SOCKET_IN_USE, codes::STORE_IN_USE].contains(&refusal.code.as_str()) {
            return refusal;
        }
        let message = format!("the agent of {} is running: {}", config.node, refusal.message);
        Refusal { class: Class::Refused, message, ..refusal }.remedy(
            "stop it with `systemctl stop landfall`, then repeat the command; to remove a working host from its site, \
             run `landfall cluster leave` instead",
        )
    };
    // Holding the socket keeps an agent from starting meanwhile. The store's lock finds one that uses another socket.
    let _socket = LocalSocket::bind(&config.socket).map_err(explain_running)?;
    let _store_lock = lock_store(&config.data_dir.join(STORE_FOLDER)).map_err(explain_running)?;
    let seams = Seams::machine();
    let archive_name = format!("reset-{}", seams.outside.clock.wall().0);
    IdentityFiles::archive_membership(&*seams.storage, &config.data_dir, &archive_name)
}

fn load_config(file: &Path) -> Result<NodeConfig, Vec<Refusal>> {
    NodeConfig::load(file).map_err(|faults| config_errors(&faults))
}

/// Converts configuration errors to refusals, prefixing each message with the file name and line.
fn config_errors(faults: &Faults) -> Vec<Refusal> {
    let with_location = |fault: &landfall_vm::config::Fault| {
        let mut refusal = fault.refusal.clone();
        refusal.message = format!("{}:{}: {}", faults.file.display(), fault.line, refusal.message);
        refusal
    };
    faults.faults.iter().map(with_location).collect()
}

fn absolute_path(file: &Path) -> Result<PathBuf, Vec<Refusal>> {
    std::path::absolute(file)
        .map_err(|error| vec![Refusal::invalid("config", &file.to_string_lossy(), &error.to_string())])
}

/// Raises the soft limit on open files, because the usual 1,024 are too few for a busy host with 20 VMs.
fn raise_open_file_limit() {
    if let Some(limit) = raised_limit(getrlimit(Resource::Nofile))
        && let Err(error) = setrlimit(Resource::Nofile, limit)
    {
        tracing::warn!(%error, "cannot raise the limit on open files; set LimitNOFILE= in the systemd unit");
    }
}

/// Returns `limit` with a higher soft limit, or `None` if it cannot or need not be raised.
fn raised_limit(limit: Rlimit) -> Option<Rlimit> {
    let soft_limit = limit.maximum.unwrap_or(u64::MAX).min(OPEN_FILES_MAX);
    (limit.current? < soft_limit).then_some(Rlimit { current: Some(soft_limit), ..limit })
}

fn build_runtime() -> Result<Runtime, Vec<Refusal>> {
    Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .enable_all()
        .build()
        .map_err(|error| {
            vec![
                Refusal::new(
                    Class::Failed,
                    codes::NO_RUNTIME,
                    format!("the process cannot start its threads: {error}"),
                )
                .remedy("check the host's free memory and the process's task limit (`TasksMax`, `ulimit -u`)"),
            ]
        })
}

fn init_logging() {
    let env_filter = std::env::var("LANDFALL_LOG").ok().and_then(|env_filter| env_filter.parse::<Targets>().ok());
    let filter = env_filter.or_else(|| DEFAULT_LOG_FILTER.parse().ok()).unwrap_or_default();
    let layer = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    if JournalFormat::is_connected() {
        return drop(
            tracing_subscriber::registry()
                .with(layer.with_ansi(false).event_format(JournalFormat))
                .with(filter)
                .try_init(),
        );
    }
    let subscriber = tracing_subscriber::registry().with(layer.with_ansi(std::io::stderr().is_terminal())).with(filter);
    // Ignore the error: an embedding program may have installed a subscriber already.
    drop(subscriber.try_init());
}

/// Completes when the process receives SIGTERM or SIGINT.
fn shutdown_signal() -> Result<impl Future<Output = ()> + Send + 'static, Refusal> {
    let listen = |kind| {
        signal(kind).map_err(|error| {
            Refusal::new(Class::Failed, codes::NO_SIGNALS, format!("the process cannot handle signals: {error}"))
                .remedy("check the limit on open files (`ulimit -n`), then try again")
        })
    };
    let (mut terminate, mut interrupt) = (listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?);
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_on_open_files_rises_to_the_hard_limit_unless_that_is_huge() {
        let limit = |soft, hard| Rlimit { current: Some(soft), maximum: Some(hard) };
        assert_eq!(raised_limit(limit(1024, 4096)), Some(limit(4096, 4096)));
        assert_eq!(raised_limit(limit(1024, 1 << 30)), Some(limit(OPEN_FILES_MAX, 1 << 30)));
        assert_eq!(raised_limit(limit(1 << 20, 1 << 30)), None, "an administrator's limit was lowered");

        // Other tests share this process, so lower its limit by only one.
        let hard = getrlimit(Resource::Nofile).maximum.unwrap();
        let wanted = hard.min(OPEN_FILES_MAX);
        setrlimit(Resource::Nofile, limit(wanted - 1, hard)).unwrap();
        raise_open_file_limit();
        assert_eq!(getrlimit(Resource::Nofile), limit(wanted, hard));
    }
}
