//! A client for the QEMU guest agent. Every call has a timeout, and the size of its output is limited.

use std::time::Duration;

use data_encoding::BASE64;
use landfall_proto::id::VmId;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::libvirt::daemon::diagnosis::is_agent_connected;
use crate::libvirt::daemon::virsh::{ASK, Virsh};

/// The timeout of one agent command, in seconds.
const SECONDS: u32 = 5;
/// How long to wait for a program in the guest. The program is not killed when the wait times out.
const PROGRAM: Duration = Duration::from_secs(60);
/// The size at which output is truncated.
const TEXT_MAX: usize = 256 << 10;

/// The agent of one guest.
#[derive(Clone, Copy)]
pub(in crate::libvirt) struct GuestAgent<'a> {
    pub virsh: &'a Virsh,
    pub vm: VmId,
}

/// The exit code and output of a program that ran in a guest.
pub(in crate::libvirt) struct Ran {
    pub code: i64,
    pub output: String,
    /// The last non-empty line of standard error, or else of standard output.
    pub last_words: String,
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_MAX)]).into_owned()
}

impl GuestAgent<'_> {
    /// Returns the output of `virsh guestinfo --os`.
    pub(in crate::libvirt) async fn system(self) -> Option<String> {
        self.ask(&["guestinfo", &self.vm.to_string(), "--os"]).await
    }

    /// Returns the output of `virsh domifaddr`.
    pub(in crate::libvirt) async fn interfaces(self) -> Option<String> {
        self.ask(&["domifaddr", &self.vm.to_string(), "--full", "--source", "agent"]).await
    }

    async fn ask(self, command: &[&str]) -> Option<String> {
        // Check the channel first: libvirt logs an error for each call to a disconnected agent.
        self.virsh.run(ASK, &["dumpxml", &self.vm.to_string()]).await.ok().filter(|xml| is_agent_connected(xml))?;
        let (printed, failure) = self.virsh.to_guest_undiagnosed(self.vm, SECONDS, command).await.ok()?;
        failure.is_none().then(|| text(printed.as_bytes()))
    }

    /// Sends a raw command to the agent. libvirt then flags the VM as tainted.
    async fn execute(self, command: &str, arguments: Value) -> Result<Value, String> {
        let question = json!({ "execute": command, "arguments": arguments }).to_string();
        let words = ["qemu-agent-command", &self.vm.to_string(), "--timeout", &SECONDS.to_string(), &question];
        let (answers, failure) = self.virsh.each_undiagnosed(ASK, &[&words]).await.map_err(|failure| failure.said)?;
        failure.map_or(Ok(()), |failure| Err(failure.said))?;
        let mut answer: Value = serde_json::from_str(&answers.concat()).map_err(|error| error.to_string())?;
        Ok(answer.get_mut("return").map(Value::take).unwrap_or_default())
    }

    /// Returns whether `guest-exec` is allowed, or `None` if the agent is unresponsive or the guest is frozen.
    pub(super) async fn runs_programs(self) -> Option<bool> {
        let about = self.execute("guest-info", json!({})).await.ok()?;
        let commands = about["supported_commands"].as_array()?;
        let has = |name: &str| commands.iter().any(|one| one["name"] == name && one["enabled"] == true);
        has("guest-network-get-interfaces").then(|| has("guest-exec") && has("guest-exec-status"))
    }

    /// Runs a program in the guest with `input` on its standard input, and waits for it to exit.
    pub(in crate::libvirt) async fn run(self, path: &str, arguments: &[String], input: &str) -> Result<Ran, String> {
        let mut start = json!({ "path": path, "arg": arguments, "capture-output": true });
        if !input.is_empty() {
            start["input-data"] = BASE64.encode(input.as_bytes()).into();
        }
        let started = self.execute("guest-exec", start).await?;
        let (until, mut pause) = (Instant::now() + PROGRAM, Duration::from_millis(100));
        while Instant::now() < until {
            sleep(pause).await;
            pause = (2 * pause).min(Duration::from_secs(1));
            let status = self.execute("guest-exec-status", json!({ "pid": started["pid"].as_i64() })).await?;
            if status["exited"] != true {
                continue;
            }
            let [output, errors] = ["out-data", "err-data"].map(|stream| {
                text(&BASE64.decode(status[stream].as_str().unwrap_or_default().as_bytes()).unwrap_or_default())
            });
            let last = output.lines().chain(errors.lines()).rfind(|line| !line.trim().is_empty());
            let last_words = last.unwrap_or_default().to_owned();
            return Ok(Ran { code: status["exitcode"].as_i64().unwrap_or(-1), output, last_words });
        }
        Err(format!("{path} did not finish within {} s", PROGRAM.as_secs()))
    }
}
