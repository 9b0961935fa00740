//! Hook scripts (steps) for site-wide operations (runs), such as failovers and drills. The agent lists the scripts, and
//! the VM service runs them because it is not sandboxed.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::model::{StepFile, StepOutcome};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use rustix::process::{Pid, Signal, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::time::{Instant, sleep};

use crate::codes;
use crate::config::NodeFile;

/// The suffixes of files that editors and package managers leave behind.
const IGNORED_SUFFIXES: [&str; 10] =
    ["~", ".bak", ".orig", ".swp", ".disabled", ".dpkg-old", ".dpkg-dist", ".dpkg-new", ".rpmsave", ".rpmnew"];
const SCRIPT_SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// One invocation of a hook script.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepCall {
    /// The script's file name.
    pub name: String,
    /// The script's arguments: the phase, and the kind of run.
    pub arguments: [String; 2],
    /// The script's standard input.
    pub input: String,
    /// The timeout.
    pub limit: Duration,
}

/// Lists the hook scripts in `folder`, sorted by name. Performs blocking I/O.
pub fn list(folder: &Path) -> Vec<StepFile> {
    let folder_error = |why: String, remedy: &str| {
        let fault = Some(script_error(format!("{} {why}", quoted(&folder.to_string_lossy())), remedy));
        vec![StepFile { name: ".".to_owned(), hash: [0; 32], fault }]
    };
    let mut names: Vec<String> = match fs::read_dir(folder) {
        Ok(entries) => entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect(),
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        Err(error) => {
            return folder_error(format!("cannot be read: {error}"), "make it a directory that root can read");
        }
    };
    names.retain(|name| !name.starts_with('.') && !IGNORED_SUFFIXES.iter().any(|end| name.ends_with(end)));
    names.sort();
    let steps: Vec<StepFile> = names.into_iter().filter_map(|name| inspect_script(folder, name)).collect();
    if steps.len() > StepOutcome::STEPS_MAX {
        return folder_error(
            format!("contains {} hook scripts", steps.len()),
            &format!("keep at most {}", StepOutcome::STEPS_MAX),
        );
    }
    steps
}

fn script_error(message: String, remedy: &str) -> Refusal {
    Refusal::new(Class::Refused, codes::STEP_UNUSABLE, message).remedy(remedy)
}

/// Hashes and validates a hook script. Returns `None` for a file that is not a program, such as a README or a key.
fn inspect_script(folder: &Path, name: String) -> Option<StepFile> {
    let file = folder.join(&name);
    let quoted_path = quoted(&file.to_string_lossy());
    let metadata = fs::metadata(&file);
    if metadata.as_ref().is_ok_and(|metadata| !metadata.is_file()) {
        return None;
    }
    let is_executable = metadata.is_ok_and(|metadata| metadata.mode() & 0o100 != 0);
    let (hash, fault) = match fs::read(&file) {
        Ok(content) if !is_executable && !content.starts_with(b"#!") => return None,
        Ok(content) => {
            let first_line = content.split(|byte| *byte == b'\n').next().unwrap_or_default();
            let fault = if !is_executable {
                Some(script_error(format!("{quoted_path} is not executable"), &format!("run `chmod +x {quoted_path}`")))
            } else if first_line.starts_with(b"#!") && first_line.ends_with(b"\r") {
                Some(script_error(
                    format!("{quoted_path} has Windows (CRLF) line endings"),
                    &format!("run `sed -i 's/\\r$//' {quoted_path}`"),
                ))
            } else {
                find_insecure_path(&file).map(|insecure| {
                    let insecure = quoted(&insecure.to_string_lossy());
                    let message = format!("{insecure} is writable by a user other than root");
                    script_error(message, &format!("run `chown root {insecure}; chmod go-w {insecure}`"))
                })
            };
            (blake3::hash(&content).into(), fault)
        }
        Err(error) => (
            [0; 32],
            Some(script_error(format!("{quoted_path} cannot be read: {error}"), "repair or remove the hook script")),
        ),
    };
    Some(StepFile { name, hash, fault })
}

/// Returns the first path that another user can modify among `file`, its symlink target, and their ancestors.
fn find_insecure_path(file: &Path) -> Option<PathBuf> {
    let own_uid = rustix::process::geteuid().as_raw();
    let is_insecure = |path: &&Path| {
        fs::metadata(path).is_ok_and(|metadata| {
            // In a sticky directory, other users can add files but cannot replace existing ones.
            let is_guarded = metadata.is_dir() && metadata.mode() & 0o1000 != 0 && file.parent() != Some(path);
            ![0, own_uid].contains(&metadata.uid()) || (metadata.mode() & 0o022 != 0 && !is_guarded)
        })
    };
    let real_path = crate::site::canonical_path(file);
    file.ancestors().chain(real_path.ancestors()).find(is_insecure).map(Path::to_owned)
}

/// Runs the host's hook scripts, and passes them the path of the agent's socket.
#[derive(Clone, Debug)]
pub(crate) struct HookRunner {
    node_file: PathBuf,
    folder: PathBuf,
    socket: PathBuf,
}

/// Kills a hook's process group on drop, unless the hook has exited by itself.
#[derive(Debug)]
pub struct ProcessGroupGuard(Option<Pid>);

impl ProcessGroupGuard {
    /// Guards the group of `leader`, which must have been started with `process_group(0)`.
    pub fn new(leader: &tokio::process::Child) -> Self {
        Self(leader.id().and_then(|id| Pid::from_raw(id.cast_signed())))
    }

    /// Lets the processes that the hook has left in the background continue.
    pub fn release(mut self) {
        self.0 = None;
    }
}

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        self.0.into_iter().for_each(|group| _ = kill_process_group(group, Signal::KILL));
    }
}

impl HookRunner {
    /// Reads the script directory and the agent's socket path from the configuration file.
    pub(crate) fn from_config_file(node_file: &Path) -> Option<Self> {
        let NodeFile { steps, config, .. } = NodeFile::load(node_file).ok()?;
        Some(Self { node_file: node_file.to_owned(), folder: steps?, socket: config.socket })
    }

    /// Runs a hook script until it exits or times out.
    pub(crate) async fn run(self, call: &StepCall) -> StepOutcome {
        let started_at = Instant::now();
        let mut output = Vec::new();
        // Reread the configuration, because the agent may have started with a newer file than this service.
        let exit_code = Self::from_config_file(&self.node_file).unwrap_or(self).start_and_wait(call, &mut output).await;
        let mut output = String::from_utf8_lossy(&output).into_owned();
        if let Err(why) = &exit_code {
            output += &format!("\n{why}");
        }
        let millis = started_at.elapsed().as_millis() as u64;
        let mut outcome = StepOutcome { name: call.name.clone(), code: exit_code.ok(), millis, output };
        outcome.shorten(StepOutcome::OUTPUT_MAX);
        outcome
    }

    async fn start_and_wait(&self, call: &StepCall, output: &mut Vec<u8>) -> Result<i32, String> {
        let folder = self.folder.clone();
        let steps = crate::aside::aside(move || list(&folder)).await.unwrap_or_default();
        let step = steps.into_iter().find(|step| step.name == call.name).ok_or("the script no longer exists")?;
        if let Some(Refusal { message, remedy, .. }) = step.fault {
            return Err(format!("{message}: {}", remedy.unwrap_or_default()));
        }
        let run_error = |error: std::io::Error| format!("the script cannot be run: {error}");
        let (mut child, mut output_reader) = self.spawn_script(call).map_err(run_error)?;
        let group = ProcessGroupGuard::new(&child);
        let input = child.stdin.take();
        let mut append_output = |bytes: &[u8]| {
            output.extend(bytes);
            output.drain(..output.len().saturating_sub(StepOutcome::OUTPUT_MAX));
        };
        let mut buffer = vec![0; 1 << 16];
        let pump_io = async {
            let write = async { input?.write_all(call.input.as_bytes()).await.ok() };
            let read = async {
                while let Ok(length @ 1..) = output_reader.read(&mut buffer).await {
                    append_output(&buffer[..length]);
                }
            };
            tokio::join!(write, read);
            std::future::pending().await
        };
        let status = tokio::select! {
            status = child.wait() => status.map_err(run_error)?,
            () = sleep(call.limit) => return Err(format!("the script timed out after {}", format_duration(call.limit.as_secs()))),
            never = pump_io => never,
        };
        group.release();
        // Do not read to end of file: a background process of the script may keep the pipe open.
        if let Ok(length) = rustix::io::read(&output_reader, &mut buffer[..]) {
            append_output(&buffer[..length]);
        }
        status.code().ok_or_else(|| format!("the script was killed ({status})"))
    }

    fn spawn_script(&self, call: &StepCall) -> std::io::Result<(tokio::process::Child, pipe::Receiver)> {
        let (output_writer, output_reader) = pipe::pipe()?;
        let output_writer = output_writer.into_blocking_fd()?;
        // Let scripts find `landfall`, wherever it is installed.
        let program = std::env::current_exe()?;
        let path = format!("{}:{SCRIPT_SEARCH_PATH}", program.parent().unwrap_or(&program).display());
        let mut command = tokio::process::Command::new(self.folder.join(&call.name));
        command.args(&call.arguments).current_dir(&self.folder).process_group(0).kill_on_drop(true);
        command.env_clear().env("PATH", path).env("LANDFALL_SOCKET", &self.socket);
        command.stdin(Stdio::piped()).stdout(output_writer.try_clone()?).stderr(output_writer);
        Ok((command.spawn()?, output_reader))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn hook_script_output_is_capped_and_timeout_kills_its_children() {
        let folder = tempfile::tempdir().unwrap();
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).unwrap();
        // A link, since a file that was just written may be open in a process that another test is starting.
        std::os::unix::fs::symlink("/bin/sh", folder.path().join("shell")).unwrap();
        let steps = HookRunner { node_file: PathBuf::new(), folder: folder.path().to_owned(), socket: PathBuf::new() };
        let run = async |script: &str, seconds| {
            let (arguments, limit) = (["-c", script].map(str::to_owned), Duration::from_secs(seconds));
            steps.clone().run(&StepCall { name: "shell".to_owned(), arguments, input: "told".to_owned(), limit }).await
        };
        let chatty = run("yes | head -c 1000000; cat >&2; exit 3", 600).await;
        assert!(
            chatty.code == Some(3)
                && chatty.output.ends_with("y\ntold")
                && chatty.output.len() == StepOutcome::OUTPUT_MAX
        );
        let hung = run("sleep 600 & echo $!; wait", 1).await;
        assert!(hung.code.is_none() && hung.output.ends_with("the script timed out after 1s"), "{hung:?}");
        let state = format!("/proc/{}/stat", hung.output.lines().next().unwrap());
        while fs::read_to_string(&state).is_ok_and(|state| state.contains("(sleep) S")) {
            tokio::task::yield_now().await;
        }
    }

    #[test]
    fn hook_listing_skips_non_scripts_and_reports_unsafe_ones() {
        let folder = tempfile::tempdir().unwrap();
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let files = [
            ("20-b", "#!/bin/sh\n", 0o755, Some("")),
            ("10-a", "#!/bin/sh\n", 0o644, Some("not executable")),
            ("30-c", "#!/bin/sh\r\n", 0o755, Some("Windows")),
            ("40-d", "#!/bin/sh\n", 0o775, Some("a user other than root")),
            ("20-b~", "#!/bin/sh\n", 0o755, None),
            ("README", "Steps\n", 0o644, None),
        ];
        for (name, content, mode, _) in files {
            fs::write(folder.path().join(name), content).unwrap();
            fs::set_permissions(folder.path().join(name), fs::Permissions::from_mode(mode)).unwrap();
        }
        let steps = list(folder.path());
        assert!(steps.iter().map(|step| &step.name).eq(["10-a", "20-b", "30-c", "40-d"]), "{steps:?}");
        for step in steps {
            let (.., said) = files.iter().find(|file| file.0 == step.name).unwrap();
            let message = step.fault.map(|fault| fault.message).unwrap_or_default();
            assert!(message.contains(said.unwrap()) && message.is_empty() == (step.name == "20-b"), "{message}");
        }
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o1777)).unwrap();
        assert!(list(folder.path())[1].fault.is_some());
        assert_eq!(list(&folder.path().join("none")), []);
    }
}
