//! Entry points for a node's two processes: the agent and the VM service, which the agent can start on demand.

use std::io::IsTerminal;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::{Class, Refusal};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::codes;
use crate::node::work_dir;
use crate::operations;
use crate::systemd::{self, Journal};
use crate::{Agent, Seams};
use landfall_api::events::Happening;
use landfall_api::server::{LocalSocket, serve};
use landfall_api::shapes::Operations;
use landfall_vm::attach::{Remote, Spawn, Spawned, run_from as run_vm_service};
use landfall_vm::config::{Faults, NodeConfig, NodeFile};
use landfall_vm::service::VmService;

/// The log filter if `LANDFALL_LOG` is unset. Quiets consensus and gossip, which log repeatedly about dead peers.
const LOG_DEFAULT: &str = "info,openraft=off,chitchat=warn,quinn=warn,quinn_proto=warn,quinn_udp=error,rustls=warn";

/// The number of async worker threads. Disk I/O, hashing and compression run on blocking threads. For the remaining
/// packet handling and decisions, a second worker costs more in handoffs than it gains, as measured with Locate
/// requests.
const WORKERS: usize = 1;

/// The maximum number of blocking threads. Each replication session occupies one, in addition to tokio's default 512.
const BLOCKING_MAX: usize = landfall_store::limits::REPLICAS + 512;

/// How often the agent checks whether the node's VM service answers.
const VM_SERVICE_CHECK: Duration = Duration::from_secs(3);

/// Runs the agent with the configuration in `file` until SIGTERM or SIGINT.
pub fn agent(file: &Path) -> Result<(), Vec<Refusal>> {
    run_agent(file, true)
}

/// Like [`agent`], but leaves starting the VM service to another program, such as systemd.
pub fn agent_alone(file: &Path) -> Result<(), Vec<Refusal>> {
    run_agent(file, false)
}

fn run_agent(file: &Path, starts_service: bool) -> Result<(), Vec<Refusal>> {
    let loaded = NodeFile::load(file).map_err(|faults| refusals(&faults))?;
    start_log();
    if let Some(notice) = loaded.config.testing.notice() {
        tracing::warn!("{notice}");
    }
    let file = absolute(file)?;
    runtime()?.block_on(run(loaded, file, starts_service)).map_err(|refusal| vec![refusal])
}

async fn run(loaded: NodeFile, file: PathBuf, starts_service: bool) -> Result<(), Refusal> {
    let (config, metrics) = (&loaded.config, loaded.metrics);
    let stop = stopped()?;
    let mut socket = LocalSocket::bind(&config.socket)?;
    if config.socket.starts_with("/run/landfall") && rustix::process::geteuid().is_root() {
        socket
            .share_with("landfall")
            .unwrap_or_else(|refusal| tracing::warn!(%refusal, "only root can use the socket"));
    }
    let vm_path = config.vm_service.as_ref().map(|service| service.path.clone());
    let service = config.vm_service.as_ref().map(|service| Arc::new(Remote::of(service)) as Arc<dyn VmService>);
    let agent = Agent::start_from(loaded, Seams::machine(), service).await?;
    tracing::info!(node = %agent.config().node, control = %agent.config().listen, "agent runs");
    let operations = operations::of(&agent);
    let supervisor = agent.supervisor();
    tokio::spawn(supervisor.supervise("systemd", &operations, systemd::report));
    tokio::spawn(systemd::feed_watchdog());
    tokio::spawn(operations::watch(agent.clone()));
    if let Some(address) = metrics {
        tokio::spawn(
            supervisor.supervise("metrics", &operations, move |operations| serve_metrics(address, operations)),
        );
    }
    let keeping = vm_path.filter(|_| starts_service).map(|path| {
        let keep = move |agent| keep_vm_service(agent, Spawn::own(&file, &path));
        tokio::spawn(supervisor.supervise("vm-service", &agent, keep))
    });
    let mut broken = None;
    let ended = async {
        tokio::select! {
            () = stop => agent.retire().await,
            refusal = agent.broken() => broken = Some(refusal),
        }
    };
    serve(socket, operations, ended).await;
    tracing::info!("stopping");
    if let Some(keeping) = keeping {
        keeping.abort();
    }
    agent.stop().await;
    broken.map_or(Ok(()), Err)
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
async fn keep_vm_service(agent: Agent, spawn: Spawn) {
    let mut failing = false;
    loop {
        match spawn.ensure().await {
            Ok(Spawned::Answers) => failing = false,
            Ok(Spawned::Started(pid)) => {
                failing = false;
                let message = format!("the host's VM service was started (process {pid})");
                agent.events().record(Happening::info("vm_service_started", message).node(&agent.config().node));
            }
            Err(refusal) if failing => tracing::debug!(%refusal, "the VM service failed to start again"),
            Err(refusal) => {
                failing = true;
                let happening = Happening::warning("vm_service_not_started", refusal.to_string());
                agent.events().record(happening.node(&agent.config().node));
            }
        }
        sleep(VM_SERVICE_CHECK).await;
    }
}

/// Runs the VM service with the configuration in `file` until SIGTERM or SIGINT.
pub fn vm_service(file: &Path) -> Result<(), Vec<Refusal>> {
    let (config, file) = (load(file)?, absolute(file)?);
    start_log();
    runtime()?
        .block_on(async move {
            let stop = stopped()?;
            tokio::spawn(systemd::feed_watchdog());
            run_vm_service(&file, &config, Arc::clone(&Seams::machine().outside.clock), stop).await
        })
        .map_err(|refusal| vec![refusal])
}

/// Shuts down the guests of a `directory` VM service at host shutdown. libvirt has its own systemd unit for this.
pub fn shut_down_guests(file: &Path) -> Result<(), Vec<Refusal>> {
    start_log();
    landfall_vm::attach::shut_down_guests(&load(file)?, &*Seams::machine().outside.clock);
    Ok(())
}

/// Validates the configuration file, then the VM service's prerequisites. Returns all errors of the failing stage.
pub fn check(file: &Path) -> Result<(), Vec<Refusal>> {
    let loaded = NodeFile::load(file).map_err(|faults| refusals(&faults))?;
    let mut missing = runtime()?.block_on(landfall_vm::attach::missing(&loaded.config));
    missing.extend(loaded.work_dir.and_then(|folder| work_dir::check(&folder).err()));
    let faults: Vec<Refusal> = missing.into_iter().map(|fault| Refusal { class: Class::Usage, ..fault }).collect();
    if faults.is_empty() { Ok(()) } else { Err(faults) }
}

fn load(file: &Path) -> Result<NodeConfig, Vec<Refusal>> {
    NodeConfig::load(file).map_err(|faults| refusals(&faults))
}

/// Converts configuration errors to refusals, prefixing each message with the file name and line.
fn refusals(faults: &Faults) -> Vec<Refusal> {
    let placed = |fault: &landfall_vm::config::Fault| {
        let mut refusal = fault.refusal.clone();
        refusal.message = format!("{}:{}: {}", faults.file.display(), fault.line, refusal.message);
        refusal
    };
    faults.faults.iter().map(placed).collect()
}

fn absolute(file: &Path) -> Result<PathBuf, Vec<Refusal>> {
    std::path::absolute(file)
        .map_err(|error| vec![Refusal::invalid("config", &file.to_string_lossy(), &error.to_string())])
}

fn runtime() -> Result<Runtime, Vec<Refusal>> {
    Builder::new_multi_thread().worker_threads(WORKERS).max_blocking_threads(BLOCKING_MAX).enable_all().build().map_err(
        |error| {
            vec![Refusal::new(
                Class::Failed,
                codes::NO_RUNTIME,
                format!("the process cannot start its threads: {error}"),
            )]
        },
    )
}

fn start_log() {
    let wanted = std::env::var("LANDFALL_LOG").ok().and_then(|wanted| wanted.parse::<Targets>().ok());
    let filter = wanted.or_else(|| LOG_DEFAULT.parse().ok()).unwrap_or_default();
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    if Journal::is_connected() {
        return drop(
            tracing_subscriber::registry().with(lines.with_ansi(false).event_format(Journal)).with(filter).try_init(),
        );
    }
    let log = tracing_subscriber::registry().with(lines.with_ansi(std::io::stderr().is_terminal())).with(filter);
    // Ignore the error: an embedding program may have installed a subscriber already.
    drop(log.try_init());
}

/// Completes when the process receives SIGTERM or SIGINT.
fn stopped() -> Result<impl Future<Output = ()> + Send + 'static, Refusal> {
    let listen = |kind| {
        signal(kind).map_err(|error| {
            Refusal::new(Class::Failed, codes::NO_SIGNALS, format!("the process cannot handle signals: {error}"))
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
