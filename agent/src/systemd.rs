//! systemd integration: readiness and watchdog messages (sd_notify(3)), and log lines with a journal priority.

use std::fmt;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use landfall_api::shapes::Operations;
use landfall_api::shapes::vm::Health;
use landfall_proto::display::format_duration;
use tokio::time::sleep;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// How often the status line in `systemctl status` is updated.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);

/// A client for systemd's notification socket.
struct Notifier {
    socket: UnixDatagram,
    address: SocketAddr,
}

impl Notifier {
    /// Returns `None` if the process does not run under systemd.
    fn open() -> Option<Self> {
        let name = std::env::var("NOTIFY_SOCKET").ok()?;
        let address = name
            .strip_prefix('@')
            .map_or_else(|| SocketAddr::from_pathname(&name), SocketAddr::from_abstract_name)
            .ok()?;
        let socket = UnixDatagram::unbound().ok()?;
        socket.set_nonblocking(true).ok()?;
        Some(Self { socket, address })
    }

    fn send(&self, text: &str) -> std::io::Result<usize> {
        self.socket.send_to_addr(text.as_bytes(), &self.address)
    }
}

/// Sends watchdog keepalives forever. Returns immediately without systemd.
pub async fn feed_watchdog() {
    let Some(systemd) = Notifier::open() else { return };
    let limit = std::env::var("WATCHDOG_USEC").ok().and_then(|micros| micros.parse().ok()).map(Duration::from_micros);
    loop {
        _ = systemd.send("WATCHDOG=1");
        sleep(limit.map_or(STATUS_INTERVAL, |limit| limit / 3)).await;
    }
}

/// Reports that the agent is ready, and then its status. Returns immediately without systemd.
pub async fn report_status(operations: Arc<dyn Operations>) {
    let Some(systemd) = Notifier::open() else { return };
    // Report readiness without waiting for a quorum, so that the host can boot while the other hosts are off.
    while systemd.send("READY=1").is_err() {
        sleep(Duration::from_millis(100)).await;
    }
    loop {
        _ = systemd.send(&format!("STATUS={}", status_line(operations.as_ref()).await.replace('\n', " ")));
        sleep(STATUS_INTERVAL).await;
    }
}

async fn status_line(operations: &dyn Operations) -> String {
    let cluster = match operations.cluster_status().await {
        Ok(cluster) => cluster,
        Err(refusal) => return refusal.message,
    };
    let owner = cluster
        .owner
        .filter(|_| cluster.quorate)
        .map_or_else(|| "no leader".to_owned(), |owner| format!("leader {owner}"));
    let vms = operations.vm_list().await.unwrap_or_default();
    let worst_rpo = match vms.iter().filter_map(|vm| Some((vm.rpo()?, &vm.name, vm.age_unknown))).max() {
        None => String::new(),
        Some((_, name, true)) => format!(", unknown RPO ({name})"),
        Some((u64::MAX, name, _)) => format!(", no recovery point of {name}"),
        Some((seconds, name, _)) => format!(", worst RPO {} ({name})", format_duration(seconds)),
    };
    let hint = if vms.iter().any(|vm| vm.health > Health::Normal) { "; see `landfall status`" } else { "" };
    format!("{}: {owner}{worst_rpo}{hint}", cluster.cluster)
}

/// Formats each log event for the journal: a single line with a priority prefix and no timestamp.
pub struct JournalFormat;

impl JournalFormat {
    /// Returns true if stderr is connected to the journal. `JOURNAL_STREAM` alone may be inherited (systemd.exec(5)).
    pub fn is_connected() -> bool {
        let stderr_id =
            rustix::fs::fstat(std::io::stderr()).map(|stderr_id| format!("{}:{}", stderr_id.st_dev, stderr_id.st_ino));
        std::env::var("JOURNAL_STREAM").is_ok_and(|stream| Ok(stream) == stderr_id)
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>, N: for<'a> FormatFields<'a> + 'static> FormatEvent<S, N>
    for JournalFormat
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let priority = match *event.metadata().level() {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            _ => 7,
        };
        let mut line = String::new();
        context.format_fields(Writer::new(&mut line), event)?;
        writeln!(writer, "<{priority}>{}", line.replace('\n', " "))
    }
}
