//! A process that cleans up after a test that was killed.

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use super::family::MARK;

/// Waits for EOF on stdin, which comes however the test process exits. Then kills every process that has the mark.
const SCRIPT: &str = r#"cat >/dev/null
for round in 1 2 3; do
  marked=$(grep -lsz "^$1=$2\(/\|\$\)" /proc/[0-9]*/environ)
  [ -n "$marked" ] || break
  for process in $marked; do process="${process%/environ}"; kill -9 "${process#/proc/}" 2>/dev/null; done
done"#;

/// Kills the processes with a mark once this is dropped or its process is gone.
#[derive(Debug)]
pub(super) struct Guardian(Child);

impl Guardian {
    pub fn watch(mark: &str) -> std::io::Result<Self> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", SCRIPT, "guardian", MARK, mark]).env_remove(MARK);
        // Use a separate process group, so that Ctrl-C does not kill it before it has cleaned up.
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        Ok(Self(command.spawn()?))
    }
}

impl Drop for Guardian {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        self.0.wait().ok();
    }
}
