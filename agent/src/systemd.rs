//! What systemd wants of a service: readiness and watchdog messages (sd_notify(3)), and log lines with a priority.

use std::fmt;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use landfall_api::shapes::Operations;
use landfall_api::shapes::vm::Health;
use tokio::time::sleep;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// How often the line of `systemctl status` is renewed.
const STATUS_EVERY: Duration = Duration::from_secs(10);

/// The socket on which systemd listens to this process.
struct Notifier {
    socket: UnixDatagram,
    address: SocketAddr,
}

impl Notifier {
    /// `None` without systemd.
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

/// Reports that this process is alive. Returns immediately without systemd.
pub async fn feed_watchdog() {
    let Some(systemd) = Notifier::open() else { return };
    let limit = std::env::var("WATCHDOG_USEC").ok().and_then(|micros| micros.parse().ok()).map(Duration::from_micros);
    loop {
        _ = systemd.send("WATCHDOG=1");
        sleep(limit.map_or(STATUS_EVERY, |limit| limit / 3)).await;
    }
}

/// Reports that the agent is ready, and then its status. Returns immediately without systemd.
pub async fn report(operations: Arc<dyn Operations>) {
    let Some(systemd) = Notifier::open() else { return };
    // Not only once there is a quorum: a node whose peers are off must boot.
    while systemd.send("READY=1").is_err() {
        sleep(Duration::from_millis(100)).await;
    }
    loop {
        _ = systemd.send(&format!("STATUS={}", status(operations.as_ref()).await.replace('\n', " ")));
        sleep(STATUS_EVERY).await;
    }
}

async fn status(operations: &dyn Operations) -> String {
    let cluster = match operations.cluster_status().await {
        Ok(cluster) => cluster,
        Err(refusal) => return refusal.message,
    };
    let owner = cluster
        .owner
        .filter(|_| cluster.quorate)
        .map_or_else(|| "no leader".to_owned(), |owner| format!("leader {owner}"));
    let vms = operations.vm_list().await.unwrap_or_default();
    let worst = match vms.iter().filter_map(|vm| Some((vm.exposure()?, &vm.name))).max() {
        None => String::new(),
        Some((u64::MAX, name)) => format!(", no recovery point of {name}"),
        Some((seconds, name)) => format!(", worst RPO {seconds} s ({name})"),
    };
    let unwell = if vms.iter().any(|vm| vm.health > Health::Normal) { "; see `landfall status`" } else { "" };
    format!("{}: {owner}{worst}{unwell}", cluster.cluster)
}

/// Log lines for the journal, which has the time itself: the priority in front, and one line each.
pub struct Journal;

impl Journal {
    /// Whether standard error leads there. The variable alone may be inherited (systemd.exec(5)).
    pub fn is_connected() -> bool {
        let own = rustix::fs::fstat(std::io::stderr()).map(|own| format!("{}:{}", own.st_dev, own.st_ino));
        std::env::var("JOURNAL_STREAM").is_ok_and(|stream| Ok(stream) == own)
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>, N: for<'a> FormatFields<'a> + 'static> FormatEvent<S, N> for Journal {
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
