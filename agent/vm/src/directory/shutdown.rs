//! Shuts guests down by pressing the virtual power button through QEMU's monitor (QMP). For the guest, a signal to QEMU
//! would be a power failure.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::seam::Clock;

use super::process_group::Session;
use crate::processes::{self, Processes};
use crate::service::SHUTDOWN_RETRY_INTERVAL;

/// How long a guest may take to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum number of bytes read from QEMU's monitor.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Shuts down all guests under `path` in parallel, during a host shutdown. The guests start again at the next boot.
/// Works without the agent and the VM service. Performs blocking I/O.
pub fn with_host(path: &Path, clock: &dyn Clock) {
    let sessions = super::ledger::read_sessions(path, &processes::read_boot_id().unwrap_or_default());
    std::thread::scope(|scope| {
        for session in sessions {
            scope.spawn(move || shut_down_guest(session, clock));
        }
    });
}

/// Asks a guest to shut down, and blocks until it is off or the timeout expires. Returns immediately if the guest has
/// no usable monitor.
pub(super) fn shut_down_guest(session: Session, clock: &dyn Clock) {
    let members = || Processes::read().map(|processes| session.members(&processes)).unwrap_or_default();
    let started_at = clock.now();
    let monitors = members().into_iter().filter_map(|member| {
        let process = PathBuf::from(format!("/proc/{}", member.pid));
        let socket = find_qmp_socket(&std::fs::read_to_string(process.join("cmdline")).ok()?)?;
        Some((member.pid, process.join("cwd").join(socket)))
    });
    for (pid, socket) in monitors {
        if let Err(error) = power_down(&socket) {
            tracing::warn!(socket = %socket.display(), %error, "cannot send the shutdown request to a guest");
            continue;
        }
        let mut last_request = clock.now();
        while members().iter().any(|member| member.pid == pid) && clock.now().since(started_at) < SHUTDOWN_TIMEOUT {
            if clock.now().since(last_request) >= SHUTDOWN_RETRY_INTERVAL {
                // Ignore errors: QEMU may be exiting.
                drop(power_down(&socket));
                last_request = clock.now();
            }
            std::thread::sleep(CHECK_INTERVAL);
        }
    }
}

/// Extracts the path of `-qmp unix:PATH,...` from a NUL-separated command line.
fn find_qmp_socket(arguments: &str) -> Option<String> {
    let pairs = arguments.split('\0').zip(arguments.split('\0').skip(1));
    let mut values = pairs.filter(|(option, _)| matches!(*option, "-qmp" | "--qmp"));
    // QEMU escapes a literal comma as two commas.
    let options = values.find_map(|(_, value)| value.strip_prefix("unix:"))?.replace(",,", "\0");
    Some(options.split(',').next()?.trim_start_matches("path=").replace('\0', ","))
}

fn power_down(socket: &Path) -> io::Result<()> {
    let mut stream = UnixStream::connect(socket)?;
    // A QEMU that is paused for a recovery point responds only after it resumes.
    stream.set_read_timeout(Some(SHUTDOWN_TIMEOUT))?;
    stream.write_all(br#"{"execute":"qmp_capabilities"}{"execute":"system_powerdown"}"#)?;
    for line in BufReader::new(stream.take(RESPONSE_BYTES_MAX)).lines() {
        if line?.contains("\"POWERDOWN\"") {
            return Ok(());
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn qmp_socket_is_found_in_qemu_arguments() {
        let found = |line: &str| find_qmp_socket(&line.replace(' ', "\0"));
        assert_eq!(found("qemu -qmp stdio -qmp unix:a,,b,server,wait=off").as_deref(), Some("a,b"));
        assert_eq!(found("qemu --qmp unix:path=/run/q,server=on").as_deref(), Some("/run/q"));
        assert_eq!(found("qemu -monitor unix:m,server -qmp"), None);
    }
}
