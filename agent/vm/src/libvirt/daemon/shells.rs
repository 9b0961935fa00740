//! A pool of interactive `virsh` processes, because starting one costs more than most commands do.
//!
//! An interactive shell has no per-command exit code, and it echoes its input. So each command's output is delimited by
//! markers that only `echo` can print. If no shell is idle, a new one is started. Queries take turns, so that a burst
//! of them does not start a process each.

use std::ffi::OsStr;
use std::hash::{BuildHasher, RandomState};
use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::process::{Child, ChildStderr, Command};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};

use super::phrases::Phrase;
use super::virsh::{Output, quote_command};

/// The maximum number of idle shells. More concurrent calls are rare, because replication cycles are staggered.
const MAX_IDLE_SHELLS: usize = 8;
/// How many queries run at once. The other idle shells remain for calls that change a VM, which never wait.
const MAX_CONCURRENT_QUERIES: usize = 4;
/// How long a query keeps its turn, so that a hung VM does not delay the queries about others.
const TURN_LENGTH: Duration = Duration::from_millis(250);
/// How long a query waits for its turn, however many VMs hang.
const TURN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an unused shell is kept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum length of an input line. Without readline, `virsh` splits a line at 1024 bytes and runs both parts.
const MAX_LINE_BYTES: usize = 1000;
/// Prefixes of the commands that a modular libvirt daemon forwards to another daemon. After that daemon restarts, they
/// keep failing on an existing connection, so they need a new process.
const FORWARDED_PREFIXES: [&str; 5] = ["net-", "nwfilter-", "pool-", "secret-", "vol-"];
/// Suffixes of the forwarded commands that change nothing. They can try a shell first, and be repeated if that fails.
const REPEATABLE_SUFFIXES: [&str; 2] = ["-list", "-dumpxml"];
/// Starts `virsh` line-buffered. `Command` passes only three descriptors, so the guard's pipe arrives as stdout and is
/// moved to fd 3. Output goes to stdin, which is a bidirectional socket.
const LAUNCH_SCRIPT: &str = r#"exec stdbuf -oL "$@" 3>&1 1>&0"#;

/// The idle shells connected to one daemon, least recently used first.
#[derive(Debug)]
pub(in crate::libvirt) struct ShellPool {
    idle: Mutex<PoolState>,
    turns: Semaphore,
}

impl Default for ShellPool {
    fn default() -> Self {
        Self { idle: Mutex::default(), turns: Semaphore::new(MAX_CONCURRENT_QUERIES) }
    }
}

#[derive(Debug, Default)]
struct PoolState {
    shells: Vec<(Instant, Shell)>,
    /// Whether the task that closes expired shells is running.
    has_sweeper: bool,
}

/// An interactive `virsh` process. It is killed on drop, so cancelling a call kills it too.
#[derive(Debug)]
struct Shell {
    process: Child,
    socket: UnixStream,
    errors: ChildStderr,
    /// A random number in the output markers, so that text from a VM cannot forge one.
    nonce: u64,
    /// The inode of the guard's pipe, if this process keeps it open; see `Guard::guarded_virsh`.
    held_inode: Option<u64>,
}

impl Drop for Shell {
    fn drop(&mut self) {
        kill_group(&self.process);
    }
}

/// Kills the process group of `leader`. The uutils version of `stdbuf` runs its program as a child.
pub(in crate::libvirt) fn kill_group(leader: &Child) {
    if let Some(group) = leader.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        _ = kill_process_group(group, Signal::KILL);
    }
}

impl ShellPool {
    /// Runs `query` once it is its turn.
    pub(in crate::libvirt) async fn in_turn<T>(&self, mut query: impl Future<Output = T> + Unpin) -> T {
        let turn = timeout(TURN_TIMEOUT, self.turns.acquire()).await;
        if let Ok(output) = timeout(TURN_LENGTH, &mut query).await {
            return output;
        }
        drop(turn);
        query.await
    }

    /// Runs `commands` in a shell that keeps `held_fd` open. Returns `None`, having changed nothing, if none can.
    pub(in crate::libvirt) async fn call(
        self: &Arc<Self>,
        (program, uri): (&OsStr, &str),
        held_fd: Option<&OwnedFd>,
        commands: &[&[&str]],
    ) -> Option<Output> {
        // readline treats anything but printable ASCII as editing keys.
        let is_printable = commands.concat().concat().bytes().all(|byte| matches!(byte, b' '..=b'~'));
        let is_for_other_daemon = |command: &&[&str]| {
            command.first().is_some_and(|verb| FORWARDED_PREFIXES.iter().any(|kind| verb.starts_with(kind)))
        };
        let is_repeatable = |command: &&[&str]| {
            command.first().is_some_and(|verb| REPEATABLE_SUFFIXES.iter().any(|suffix| verb.ends_with(suffix)))
        };
        let is_forwarded = commands.iter().any(is_for_other_daemon);
        let needs_new_process = is_forwarded && !commands.iter().all(is_repeatable);
        if !is_printable || needs_new_process || build_script(0, commands).len() > MAX_LINE_BYTES {
            return None;
        }
        let held_inode = held_fd.map(rustix::fs::fstat).transpose().ok()?.map(|file| file.st_ino);
        let mut shell = match self.take_idle(held_inode) {
            Some(shell) => shell,
            None => Shell::start(program, uri, held_fd, held_inode).await?,
        };
        let (output, is_usable) = shell.run(commands).await;
        if is_usable {
            self.put_back(shell);
        }
        (output.succeeded || !is_forwarded).then_some(output)
    }

    /// Takes the most recently used shell, so that surplus shells expire.
    fn take_idle(&self, held_inode: Option<u64>) -> Option<Shell> {
        let shells = &mut self.idle.lock().shells;
        shells.retain_mut(|(_, shell)| shell.is_healthy());
        let index = shells.iter().rposition(|(_, shell)| shell.held_inode == held_inode)?;
        Some(shells.remove(index).1)
    }

    fn put_back(self: &Arc<Self>, shell: Shell) {
        let PoolState { shells, has_sweeper } = &mut *self.idle.lock();
        shells.push((Instant::now() + IDLE_TIMEOUT, shell));
        shells.drain(..shells.len().saturating_sub(MAX_IDLE_SHELLS));
        if !std::mem::replace(has_sweeper, true) {
            tokio::spawn(sweep_idle_shells(Arc::downgrade(self)));
        }
    }

    /// Closes the expired shells, and returns the next expiry time.
    fn close_expired(&self) -> Option<Instant> {
        let PoolState { shells, has_sweeper } = &mut *self.idle.lock();
        shells.retain(|(until, _)| *until > Instant::now());
        *has_sweeper = !shells.is_empty();
        shells.first().map(|(until, _)| *until)
    }
}

async fn sweep_idle_shells(shells: Weak<ShellPool>) {
    while let Some(next) = shells.upgrade().and_then(|shells| shells.close_expired()) {
        sleep_until(next).await;
    }
}

impl Shell {
    /// Starts a shell, and waits until it has connected and responded.
    async fn start(program: &OsStr, uri: &str, held_fd: Option<&OwnedFd>, held_inode: Option<u64>) -> Option<Self> {
        let (socket, child_socket) = std::os::unix::net::UnixStream::pair().ok()?;
        socket.set_nonblocking(true).ok()?;
        let held_fd = held_fd.map(OwnedFd::try_clone).transpose().ok()?;
        let mut process = Command::new("/bin/sh")
            .args(["-c", LAUNCH_SCRIPT, "sh"])
            .arg(program)
            .args(["-q", "-c", uri])
            // Force English output, and ignore the user's key bindings and history.
            .envs([("LC_ALL", "C"), ("TERM", "dumb"), ("INPUTRC", "/dev/null"), ("XDG_CACHE_HOME", "/dev/null")])
            .stdin(OwnedFd::from(child_socket))
            .stdout(held_fd.map_or_else(Stdio::null, Stdio::from))
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()
            .ok()?;
        let (socket, errors) = (UnixStream::from_std(socket).ok()?, process.stderr.take()?);
        let mut shell = Self { process, socket, errors, nonce: RandomState::new().hash_one(uri), held_inode };
        let (greeting, is_usable) = shell.run(&[]).await;
        (is_usable && greeting.succeeded).then_some(shell)
    }

    /// Returns true if the shell is alive and has printed no error, such as a disconnect, since its last call.
    fn is_healthy(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(None)) && rustix::io::ioctl_fionread(&self.errors) == Ok(0)
    }

    /// Runs `commands`. Returns their output, and whether the shell can be reused.
    async fn run(&mut self, commands: &[&[&str]]) -> (Output, bool) {
        // The end marker gets its own line, because one invalid option makes `virsh` skip a whole line.
        let (end, end_input) = (output_marker(self.nonce, "end"), input_marker(self.nonce, "end"));
        let input = format!("{}\necho --err {end_input}; echo {end_input}\n", build_script(self.nonce, commands));
        let (mut answer, mut errors, last_error) = (Vec::new(), Vec::new(), format!("error: {end}\n"));
        let exchange = async {
            let is_sent = self.socket.write_all(input.as_bytes()).await.is_ok();
            let (stdout_done, stderr_done) = tokio::join!(
                read_until(&mut self.socket, &end, &mut answer),
                read_until(&mut self.errors, &last_error, &mut errors)
            );
            is_sent && stdout_done && stderr_done
        };
        let is_complete = tokio::select! {
            biased;
            is_complete = exchange => is_complete,
            _ = self.process.wait() => false,
        };
        let errors = String::from_utf8_lossy(&errors).replace(&last_error, "");
        let is_usable = is_complete && !Phrase::ConnectionLost.is_in(&errors);
        let (answer, separator) = (String::from_utf8_lossy(&answer), output_marker(self.nonce, "next"));
        // The text before the first marker and after the last one is echoed input.
        let mut answers: Vec<String> = answer.split(&separator).skip(1).map(str::to_owned).collect();
        let has_run = answers.pop().is_some() && is_usable;
        let succeeded = has_run && !errors.lines().any(|line| line.starts_with("error:"));
        (Output { answers: if has_run { answers } else { Vec::new() }, errors, succeeded }, is_usable)
    }
}

/// Builds the input line that runs `commands`, with a marker before and after each.
fn build_script(nonce: u64, commands: &[&[&str]]) -> String {
    let marker = format!("echo {}", input_marker(nonce, "next"));
    commands.iter().fold(marker.clone(), |script, command| format!("{script}; {}; {marker}", quote_command(command)))
}

/// Returns a marker as an argument for `echo`. The quotes distinguish the echoed input from the real output.
fn input_marker(nonce: u64, name: &str) -> String {
    format!("{name}''{nonce:016x}")
}

fn output_marker(nonce: u64, name: &str) -> String {
    format!("{name}{nonce:016x}")
}

/// Reads into `bytes` until they contain `marker`. Returns false if the stream ends first.
async fn read_until(stream: &mut (impl AsyncRead + Unpin), marker: &str, bytes: &mut Vec<u8>) -> bool {
    loop {
        let searched = bytes.len().saturating_sub(marker.len());
        bytes.reserve(16 << 10);
        if !matches!(stream.read_buf(bytes).await, Ok(1..)) {
            return false;
        }
        if String::from_utf8_lossy(&bytes[searched..]).contains(marker) {
            return true;
        }
    }
}

/// Checks this module's assumptions against the installed `virsh`, whose test driver keeps its state in-process.
#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::future::join_all;
    use futures_util::poll;

    use super::*;

    fn shells(test: &str) -> Option<Arc<ShellPool>> {
        let has_virsh = std::process::Command::new("virsh").arg("--version").output().is_ok();
        if !has_virsh {
            assert!(std::env::var_os("LANDFALL_NEED_LIBVIRT").is_none(), "{test}: it needs virsh");
            landfall_kit::say_skipped(test, "it needs virsh");
        }
        has_virsh.then(Arc::default)
    }

    async fn call(shells: &Arc<ShellPool>, held: Option<&OwnedFd>, commands: &[&[&str]]) -> Option<Output> {
        shells.call(("virsh".as_ref(), "test:///default"), held, commands).await
    }

    async fn state(shells: &Arc<ShellPool>) -> String {
        call(shells, None, &[&["domstate", "test"]]).await.unwrap().answers.concat().trim().to_owned()
    }

    async fn suspend(shells: &Arc<ShellPool>) {
        assert!(call(shells, None, &[&["suspend", "test"]]).await.unwrap().succeeded);
        assert_eq!(state(shells).await, "paused", "the same process answers");
    }

    #[tokio::test]
    async fn killing_process_group_also_kills_forked_child() {
        let mut forking = Command::new("/bin/sh");
        forking.args(["-c", "(echo runs; exec sleep 600) & wait"]).stdout(Stdio::piped()).process_group(0);
        let mut leader = forking.spawn().unwrap();
        let mut output = leader.stdout.take().unwrap();
        output.read_exact(&mut [0; 5]).await.unwrap();
        kill_group(&leader);
        let end = timeout(Duration::from_secs(60), output.read(&mut [0])).await;
        assert_eq!(end.expect("the forked program to end").unwrap(), 0);
        leader.wait().await.unwrap();
    }

    #[tokio::test]
    async fn reused_virsh_shell_attributes_output_and_errors_to_the_right_call() {
        let Some(shells) = shells("each answer and each error belongs to its call") else { return };
        suspend(&shells).await;
        let text = (b' '..=b'~').map(char::from).collect::<String>().repeat(6) + "!! \\";
        let some = call(&shells, None, &[&["echo", &text], &["domstate", "none"], &["domid", "test"]]).await.unwrap();
        assert_eq!((some.answers, some.succeeded), (vec![text, String::new(), "1\n".to_owned()], false));
        assert!(some.errors.starts_with("error: failed to get domain 'none'"), "{}", some.errors);
        let wrong = call(&shells, None, &[&["resume", "test"], &["dumpxml", "--wrong"]]).await.unwrap();
        assert!(!wrong.succeeded && wrong.answers.is_empty() && wrong.errors.contains("--wrong"));
        let good = call(&shells, None, &[&["domstate", "test"]]).await.unwrap();
        assert_eq!((good.answers.concat().trim(), good.errors.as_str(), good.succeeded), ("paused", "", true));
        for unfit in ["a\tb", "a\nb", "grün", &"a".repeat(MAX_LINE_BYTES)] {
            assert!(call(&shells, None, &[&["echo", unfit]]).await.is_none(), "{unfit}");
        }
        assert!(call(&shells, None, &[&["domid", "test"], &["net-list"]]).await.is_none(), "it needs a new connection");
        assert!(Arc::<ShellPool>::default().call(("/nowhere".as_ref(), "test:///default"), None, &[]).await.is_none());
    }

    #[tokio::test]
    async fn forwarded_query_is_answered_by_a_shell_only_if_it_succeeds() {
        let Some(shells) = shells("a forwarded query tries a shell") else { return };
        let listed = call(&shells, None, &[&["net-list", "--name"]]).await.unwrap();
        assert_eq!(listed.answers.concat().trim(), "default");
        assert!(call(&shells, None, &[&["net-dumpxml", "none"]]).await.is_none(), "the connection may be at fault");
        assert!(call(&shells, None, &[&["net-destroy", "default"]]).await.is_none(), "it cannot be repeated");
    }

    #[tokio::test(start_paused = true)]
    async fn queries_take_turns_but_do_not_wait_long_for_hung_ones() {
        let shells = ShellPool::default();
        let waits = async |count: usize, duration: Duration| {
            let asked_at = Instant::now();
            let query = || async move {
                let waited = asked_at.elapsed();
                tokio::time::sleep(duration).await;
                waited
            };
            join_all((0..count).map(|_| shells.in_turn(Box::pin(query())))).await
        };
        let quick = waits(20, Duration::from_millis(10)).await;
        assert_eq!(quick.iter().filter(|waited| waited.is_zero()).count(), MAX_CONCURRENT_QUERIES);
        let few_hung = waits(MAX_CONCURRENT_QUERIES + 1, IDLE_TIMEOUT).await;
        assert!(few_hung.iter().all(|waited| *waited < 2 * TURN_LENGTH), "{few_hung:?}");
        let all_hung = waits(500, IDLE_TIMEOUT).await;
        assert!(all_hung.iter().all(|waited| *waited < TURN_TIMEOUT + TURN_LENGTH), "{all_hung:?}");
    }

    #[tokio::test]
    async fn virsh_shell_is_replaced_after_cancelled_call_or_unexpected_output() {
        let Some(shells) = shells("a shell is replaced") else { return };
        suspend(&shells).await;
        assert!(poll!(pin!(call(&shells, None, &[&["event", "--all", "--loop"]]))).is_pending());
        assert_eq!(state(&shells).await, "running");

        suspend(&shells).await;
        let mut shell = shells.take_idle(None).unwrap();
        shell.socket.write_all(b"echo --err unasked; echo has''spoken\n").await.unwrap();
        assert!(read_until(&mut shell.socket, "hasspoken", &mut Vec::new()).await);
        shells.put_back(shell);
        assert_eq!(state(&shells).await, "running");
    }

    #[tokio::test]
    async fn idle_virsh_shells_are_limited_in_number_and_expire() {
        let Some(shells) = shells("few shells stay and not for long") else { return };
        join_all((0..MAX_IDLE_SHELLS + 2).map(|_| state(&shells))).await;
        assert_eq!(shells.idle.lock().shells.len(), MAX_IDLE_SHELLS);
        tokio::time::pause();
        tokio::time::sleep(IDLE_TIMEOUT + Duration::from_secs(1)).await;
        assert!(shells.idle.lock().shells.is_empty());
    }

    #[tokio::test]
    async fn orphaned_virsh_shell_keeps_inherited_pipe_open_until_its_command_ends() {
        let Some(shells) = shells("a shell holds its file") else { return };
        let (mut guard, held) = std::io::pipe().map(|(read, write)| (read, OwnedFd::from(write))).unwrap();
        suspend(&shells).await;
        let answer = call(&shells, Some(&held), &[&["domstate", "test"]]).await.unwrap();
        assert_eq!(answer.answers.concat().trim(), "running", "a shell without the file is not taken");
        let (_, mut shell) = shells.idle.lock().shells.pop().unwrap();
        let began = Instant::now();
        shell.socket.write_all(b"event --all --timeout 1\n").await.unwrap();
        shell.socket.shutdown().await.unwrap();
        drop(held);
        std::io::copy(&mut guard, &mut std::io::sink()).unwrap();
        assert!(began.elapsed() >= Duration::from_secs(1));
    }
}
