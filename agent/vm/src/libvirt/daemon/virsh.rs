//! Runs libvirt commands through `virsh`. With a subprocess, a hung call can be killed, and a crash in libvirt's client
//! library is contained. The VM service reuses processes (see `shells`); other callers start one per call.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::pin;
use std::process::Stdio;
use std::sync::{Arc, Weak};
use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use tokio::process::Command;
use tokio::time::timeout;

use super::diagnosis;
use super::kind::Daemon;
use super::phrases::Phrase;
use super::shells::ShellPool;
use crate::codes;

/// The output of `virsh domstate --reason` for a VM that has migrated to another host.
pub(in crate::libvirt) const MIGRATED: &str = "shut off (migrated)";

/// Removes control characters from untrusted `text`, and truncates it to `max_chars`.
pub(in crate::libvirt) fn sanitize_text(text: &str, max_chars: usize) -> String {
    text.chars().filter(|letter| !letter.is_control()).take(max_chars).collect()
}

/// The timeout of a read-only query. Calls with this timeout take turns in the pool of shells.
pub const ASK: Duration = Duration::from_secs(20);
/// The timeout of a command that takes the domain's job lock. libvirt waits up to 30 s for that lock.
pub const CHANGE: Duration = Duration::from_secs(45);

/// Separates the outputs of several commands. It cannot occur in XML or in a libvirt name.
const SEPARATOR: &str = "\u{1e}";

/// The URI of this host's system libvirt daemon.
pub const URI: &str = crate::config::LIBVIRT_URI;

/// A client for one libvirt daemon.
#[derive(Clone, Debug)]
pub struct Virsh {
    program: OsString,
    uri: String,
    held_fd: Option<Arc<OwnedFd>>,
    shells: Option<Arc<ShellPool>>,
    /// One lock per VM, which serializes the commands to its guest agent.
    agent_locks: Arc<Mutex<BTreeMap<VmId, Weak<tokio::sync::Mutex<()>>>>>,
}

/// The raw result of one `virsh` call.
pub(in crate::libvirt) struct Output {
    /// The standard output of each command. Entries are missing if the call ended early.
    pub answers: Vec<String>,
    /// The combined standard error of all commands.
    pub errors: String,
    /// Whether no failure was reported. An exit code reflects only the last command.
    pub succeeded: bool,
}

/// The cause of a failed call. Causes that concern a VM are found by querying its state afterwards, so they are
/// reported only for commands that name the VM by UUID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// `virsh` is not installed.
    Missing,
    /// The call timed out, and `virsh` was killed.
    Silent,
    /// The daemon cannot be reached.
    NoDaemon,
    /// The daemon denies access to this user.
    Denied,
    /// The VM does not exist, or has just migrated away.
    NoDomain,
    /// The VM is off.
    NotRunning,
    /// The VM has no matching job to query or abort.
    NoJob,
    /// Another client holds the VM's lock or has a job running on it.
    Busy,
    /// The dirty bitmap of a checkpoint is missing or broken.
    TrackingLost,
    /// The guest agent is connected, but the command failed or timed out.
    NoGuestAgent,
    /// The guest agent is not installed or not running, so nothing was sent.
    GuestAgentAbsent,
    /// The guest agent rejects the command, because it is disabled or another client has frozen the guest.
    GuestAgentRefuses,
    /// This host's QEMU lacks the machine type. A daemon with translated messages yields `Other` instead.
    MachineType,
    /// Any other failure. Callers report it and retry.
    Other,
}

impl Trouble {
    /// Classifies a failure by its message alone. Connection errors come from `virsh`, so they are English.
    fn from_message(message: &str) -> Self {
        match Phrase::NoConnection.is_in(message) {
            true if Phrase::PermissionDenied.is_in(message) || Phrase::NotAuthenticated.is_in(message) => Self::Denied,
            true => Self::NoDaemon,
            false if Phrase::UnknownMachineType.is_in(message) => Self::MachineType,
            false => Self::Other,
        }
    }
}

/// A failed `virsh` call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The cause of the failure.
    pub trouble: Trouble,
    /// The error output of `virsh`, joined into one line.
    pub said: String,
}

impl Failure {
    /// Returns true if the command's libvirt driver is not loaded, or the socket of its daemon is missing.
    pub(in crate::libvirt) fn lacks_driver(&self) -> bool {
        let mut words = self.said.split(|letter: char| !letter.is_ascii_alphanumeric() && !"/-_.".contains(letter));
        let is_missing = |word: &str| word.starts_with('/') && word.ends_with("-sock") && !Path::new(word).exists();
        self.trouble == Trouble::Other && (Phrase::NoDriver.is_in(&self.said) || words.any(is_missing))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.said)
    }
}

impl From<Failure> for Refusal {
    fn from(Failure { trouble, said }: Failure) -> Self {
        let log_remedy = || format!("check libvirt's log with `{}`", Daemon::of_host().log_command());
        let (class, code, remedy) = match trouble {
            Trouble::Missing => (
                Class::Failed,
                codes::VIRSH_MISSING,
                "install virsh with `apt install libvirt-clients` on Debian and Ubuntu, or `dnf install \
                 libvirt-client` on RHEL"
                    .to_owned(),
            ),
            Trouble::NoDaemon => (
                Class::Unreachable,
                codes::LIBVIRT_UNREACHABLE,
                format!("start libvirt on this host with `systemctl start {}`", Daemon::of_host()),
            ),
            Trouble::Denied => (
                Class::Refused,
                codes::LIBVIRT_DENIED,
                "run the VM service as root, or add its user to the group `libvirt` and restart it".to_owned(),
            ),
            Trouble::Busy => (
                Class::Failed,
                codes::VM_BUSY,
                "Landfall retries when the other job has ended; run `virsh domjobinfo VM` to see the job".to_owned(),
            ),
            Trouble::NoDomain => {
                (Class::NotFound, codes::NOT_FOUND, "run `virsh list --all` to list the VMs on this host".to_owned())
            }
            Trouble::Silent => (Class::Unreachable, codes::LIBVIRT_SILENT, log_remedy()),
            // After a crash, libvirt restores a half-started backup job that it cannot abort.
            _ if Phrase::JobHalfBegun.is_in(&said) => (
                Class::Failed,
                codes::LIBVIRT,
                format!(
                    "if this persists, libvirt has crashed while starting a backup job. Shut the VM down, run \
                     `systemctl restart {}`, and start the VM",
                    Daemon::of_host()
                ),
            ),
            _ => (Class::Failed, codes::LIBVIRT, log_remedy()),
        };
        Self::new(class, code, said).remedy(remedy)
    }
}

impl Virsh {
    /// Creates a client for the daemon at `uri`.
    pub fn new(uri: impl Into<String>) -> Self {
        Self { program: "virsh".into(), uri: uri.into(), held_fd: None, shells: None, agent_locks: Arc::default() }
    }

    /// Creates a client that runs `program` in place of `virsh`.
    #[cfg(test)]
    pub(in crate::libvirt) fn with_program(program: &str) -> Self {
        Self { program: program.into(), ..Self::new(URI) }
    }

    /// Makes the client reuse `virsh` processes between calls.
    pub(in crate::libvirt) fn with_shells(self) -> Self {
        Self { shells: Some(Arc::default()), ..self }
    }

    /// Returns a client whose processes keep `file` open for as long as they run.
    pub(super) fn with_held_fd(&self, file: Option<OwnedFd>) -> Self {
        Self { held_fd: file.map(Arc::new), ..self.clone() }
    }

    /// Returns true if the client connects to this host's system daemon.
    pub(in crate::libvirt) fn is_system(&self) -> bool {
        self.uri == URI
    }

    /// Runs one command and returns its output.
    pub async fn run(&self, deadline: Duration, arguments: &[&str]) -> Result<String, Failure> {
        let Output { answers, errors, succeeded } = self.call(deadline, &[arguments]).await?;
        if succeeded {
            Ok(answers.concat())
        } else {
            Err(diagnosis::diagnose(self, &[arguments], parse_failure(&errors)).await)
        }
    }

    /// Runs a list command such as `net-list`. Returns an empty string if the host lacks that libvirt driver.
    pub(in crate::libvirt) async fn list(&self, arguments: &[&str]) -> Result<String, Failure> {
        match self.run(ASK, arguments).await {
            Err(failure) if failure.lacks_driver() => Ok(String::new()),
            listed => listed,
        }
    }

    /// Runs several commands in one call, continuing after errors. Fails if anything is written to standard error.
    pub async fn run_all(&self, deadline: Duration, commands: &[&[&str]]) -> Result<String, Failure> {
        let Output { answers, errors, succeeded } = self.call(deadline, commands).await?;
        if succeeded && errors.trim().is_empty() {
            Ok(answers.concat())
        } else {
            Err(diagnosis::diagnose(self, commands, parse_failure(&errors)).await)
        }
    }

    /// Runs a guest agent command with a timeout of `seconds`. By default, libvirt would block one of its few workers
    /// forever. The timeout is a per-VM setting, so commands are serialized and the default is restored afterwards.
    /// Does not query the VM to classify a failure.
    pub(in crate::libvirt) async fn run_on_agent(
        &self,
        vm: VmId,
        seconds: u32,
        command: &[&str],
    ) -> Result<(String, Option<Failure>), Failure> {
        let agent_lock = {
            let mut guests = self.agent_locks.lock();
            guests.retain(|_, agent_lock| agent_lock.strong_count() > 0);
            let agent_lock = guests.get(&vm).and_then(Weak::upgrade).unwrap_or_default();
            guests.insert(vm, Arc::downgrade(&agent_lock));
            agent_lock
        };
        let _agent_guard = agent_lock.lock().await;
        let deadline = CHANGE.max(ASK + Duration::from_secs(seconds.into()));
        let (id, seconds) = (vm.to_string(), seconds.to_string());
        let set_timeout = |seconds| ["guest-agent-timeout", &id, "--timeout", seconds];
        let (answers, failure) =
            self.each_undiagnosed(deadline, &[&set_timeout(&seconds), command, &set_timeout("-2")]).await?;
        Ok((answers.concat(), failure))
    }

    /// Runs all `commands`, continuing after errors. Returns the output of each, and the failure if any.
    pub async fn each(
        &self,
        deadline: Duration,
        commands: &[&[&str]],
    ) -> Result<(Vec<String>, Option<Failure>), Failure> {
        match self.each_undiagnosed(deadline, commands).await? {
            (answers, Some(failure)) => Ok((answers, Some(diagnosis::diagnose(self, commands, failure).await))),
            result => Ok(result),
        }
    }

    /// Like [`Virsh::each`], but does not query the VM to classify a failure.
    pub(in crate::libvirt) async fn each_undiagnosed(
        &self,
        deadline: Duration,
        commands: &[&[&str]],
    ) -> Result<(Vec<String>, Option<Failure>), Failure> {
        let Output { answers, errors, succeeded } = self.call(deadline, commands).await?;
        if answers.len() != commands.len() {
            // `virsh` exited before it had run all commands.
            return Err(parse_failure(&errors));
        }
        let is_success = succeeded && errors.trim().is_empty();
        Ok((answers, (!is_success).then(|| parse_failure(&errors))))
    }

    /// Returns a `virsh` command for a long-running subcommand, such as `event`.
    pub fn command(&self) -> Command {
        self.configure_command(Command::new(&self.program))
    }

    /// Returns a command that streams events. It forces line buffering, because `virsh` 8.0 does not flush them.
    pub(in crate::libvirt) fn event_command(&self) -> Command {
        let mut unbuffered = Command::new("stdbuf");
        unbuffered.arg("-oL").arg(&self.program).process_group(0);
        let mut command = self.configure_command(unbuffered);
        command.args(["event", "--all", "--loop"]);
        command
    }

    fn configure_command(&self, mut command: Command) -> Command {
        // The output is parsed, so it must be English.
        command.env("LC_ALL", "C").args(["-q", "-c", &self.uri]).kill_on_drop(true);
        let held = self.held_fd.as_ref().and_then(|file| file.try_clone().ok());
        command.stdin(held.map_or_else(Stdio::null, Stdio::from));
        command
    }

    async fn call(&self, deadline: Duration, commands: &[&[&str]]) -> Result<Output, Failure> {
        let call = pin!(async {
            if let Some(shells) = &self.shells
                && let Some(output) = shells.call((&self.program, &self.uri), self.held_fd.as_deref(), commands).await
            {
                return Ok(output);
            }
            self.call_once(commands).await
        });
        let call = async {
            // A guest may be frozen during a guarded call, so that must not wait either.
            match self.shells.as_ref().filter(|_| deadline == ASK && self.held_fd.is_none()) {
                Some(shells) => shells.in_turn(call).await,
                None => call.await,
            }
        };
        timeout(deadline, call).await.unwrap_or_else(|_| {
            let said = format!("no answer from libvirt within {}", format_duration(deadline.as_secs()));
            Err(Failure { trouble: Trouble::Silent, said })
        })
    }

    /// Runs `commands` in a new `virsh` process.
    async fn call_once(&self, commands: &[&[&str]]) -> Result<Output, Failure> {
        let script: Vec<String> = commands.iter().map(|command| quote_command(command)).collect();
        let mut command = self.command();
        match commands {
            [only] => command.args(*only),
            _ => command.arg(script.join(&format!("; echo {}; ", quote_word(SEPARATOR)))),
        };
        let output = command.output().await.map_err(|error| {
            let said = format!("{} cannot be run: {error}", self.program.to_string_lossy());
            Failure { trouble: Trouble::Missing, said }
        })?;
        Ok(Output {
            answers: String::from_utf8_lossy(&output.stdout).split(SEPARATOR).map(str::to_owned).collect(),
            errors: String::from_utf8_lossy(&output.stderr).into_owned(),
            succeeded: output.status.success(),
        })
    }
}

fn parse_failure(errors: &str) -> Failure {
    let lines =
        errors.lines().map(|line| line.trim().trim_start_matches("error:").trim()).filter(|line| !line.is_empty());
    let said = lines.collect::<Vec<&str>>().join(": ");
    let said = if said.is_empty() { "virsh failed without an error message".to_owned() } else { said };
    Failure { trouble: Trouble::from_message(&said), said }
}

/// Quotes and joins the words of one command, for use in a `virsh` script.
pub(in crate::libvirt) fn quote_command(words: &[&str]) -> String {
    words.iter().map(|word| quote_word(word)).collect::<Vec<String>>().join(" ")
}

/// Quotes `word` for the command parser of `virsh`.
fn quote_word(word: &str) -> String {
    format!("\"{}\"", word.replace('\\', "\\\\").replace('"', "\\\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virsh_errors_are_classified_by_message() {
        for (said, trouble) in [
            ("error: Requested operation is not valid: domain is not running", Trouble::Other),
            ("error: failed to connect to the hypervisor\nerror: Failed to connect socket", Trouble::NoDaemon),
            (
                "error: failed to connect to the hypervisor\nerror: Failed to connect socket to \
                 '/var/run/libvirt/libvirt-sock': Permission denied",
                Trouble::Denied,
            ),
            ("", Trouble::Other),
        ] {
            assert_eq!(parse_failure(said).trouble, trouble, "{said}");
        }
        assert_eq!(parse_failure("error: one\n\nerror: two\n").said, "one: two");
    }

    #[test]
    fn missing_libvirt_driver_is_distinguished_from_other_failures() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("virtnetworkd-sock");
        let lacks_driver = |said: &str| parse_failure(said).lacks_driver();
        let unreachable = format!("error: Verbindung zum Socket «{}» fehlgeschlagen", socket.display());
        assert!(lacks_driver("error: Diese Funktion wird nicht unterstützt: virConnectNumOfNetworks"));
        assert!(lacks_driver(&unreachable), "no such daemon is installed");
        std::fs::write(&socket, "").unwrap();
        assert!(!lacks_driver(&unreachable), "its daemon is down");
        assert!(!lacks_driver("error: Failed to list networks\nerror: internal error: client socket is closed"));
    }

    #[test]
    fn virsh_argument_with_special_characters_is_quoted() {
        assert_eq!(quote_word("a \"b\"; c\\d 'e'"), r#""a \"b\"; c\\d 'e'""#);
    }

    #[tokio::test]
    async fn missing_virsh_error_names_the_package_to_install() {
        let virsh = Virsh::with_program("/nowhere/virsh").with_shells();
        let failure = virsh.run(ASK, &["list"]).await.unwrap_err();
        assert_eq!(failure.trouble, Trouble::Missing);
        let refusal = Refusal::from(failure);
        assert!(refusal.code == "virsh_missing" && refusal.remedy.unwrap().contains("libvirt-clients"));
    }
}
