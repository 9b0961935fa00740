//! Asks guests to shut down, by the power button of QEMU's monitor (QMP). A signal ends QEMU as a power cut would.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::seam::Clock;

use super::group::Session;
use crate::processes::{self, Processes};
use crate::service::ASK_AGAIN;

/// How long a guest may take.
const SHUTDOWN: Duration = Duration::from_secs(120);
/// The most that is read of QEMU's answers.
const ANSWER_MAX: u64 = 64 << 10;
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Asks all guests of the VM path `path` at the same time, because their host shuts down. They start again with it.
/// Needs neither the agent nor the VM service. Blocks.
pub fn with_host(path: &Path, clock: &dyn Clock) {
    let sessions = super::ledger::sessions(path, &processes::boot().unwrap_or_default());
    std::thread::scope(|scope| {
        for session in sessions {
            scope.spawn(move || ask(session, clock));
        }
    });
}

/// Returns once the guest is off or its time is up; immediately if it cannot be asked. Blocks.
pub(super) fn ask(session: Session, clock: &dyn Clock) {
    let members = || Processes::read().map(|processes| session.members(&processes)).unwrap_or_default();
    let began = clock.now();
    let monitors = members().into_iter().filter_map(|member| {
        let process = PathBuf::from(format!("/proc/{}", member.pid));
        let socket = monitor(&std::fs::read_to_string(process.join("cmdline")).ok()?)?;
        Some((member.pid, process.join("cwd").join(socket)))
    });
    for (pid, socket) in monitors {
        if let Err(error) = power_down(&socket) {
            tracing::warn!(socket = %socket.display(), %error, "cannot send the shutdown request to a guest");
            continue;
        }
        let mut asked = clock.now();
        while members().iter().any(|member| member.pid == pid) && clock.now().since(began) < SHUTDOWN {
            if clock.now().since(asked) >= ASK_AGAIN {
                // It fails if QEMU ends at this moment.
                drop(power_down(&socket));
                asked = clock.now();
            }
            std::thread::sleep(CHECK_INTERVAL);
        }
    }
}

/// The path in `-qmp unix:PATH,...` among arguments that each end with a zero.
fn monitor(arguments: &str) -> Option<String> {
    let pairs = arguments.split('\0').zip(arguments.split('\0').skip(1));
    let mut values = pairs.filter(|(option, _)| matches!(*option, "-qmp" | "--qmp"));
    // Two commas are one of the path's own.
    let options = values.find_map(|(_, value)| value.strip_prefix("unix:"))?.replace(",,", "\0");
    Some(options.split(',').next()?.trim_start_matches("path=").replace('\0', ","))
}

fn power_down(socket: &Path) -> io::Result<()> {
    let mut stream = UnixStream::connect(socket)?;
    // A QEMU that stands still for a recovery point answers when it goes on.
    stream.set_read_timeout(Some(SHUTDOWN))?;
    stream.write_all(br#"{"execute":"qmp_capabilities"}{"execute":"system_powerdown"}"#)?;
    for line in BufReader::new(stream.take(ANSWER_MAX)).lines() {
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
    fn the_monitor_is_found_among_qemus_arguments() {
        let found = |line: &str| monitor(&line.replace(' ', "\0"));
        assert_eq!(found("qemu -qmp stdio -qmp unix:a,,b,server,wait=off").as_deref(), Some("a,b"));
        assert_eq!(found("qemu --qmp unix:path=/run/q,server=on").as_deref(), Some("/run/q"));
        assert_eq!(found("qemu -monitor unix:m,server -qmp"), None);
    }
}
