//! A client for the QEMU guest agent. Every call has a timeout, and the size of its output is limited.

use std::time::Duration;

use data_encoding::BASE64;
use landfall_proto::display::format_duration;
use landfall_proto::id::VmId;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::libvirt::daemon::diagnosis::is_agent_connected;
use crate::libvirt::daemon::virsh::{ASK, Virsh};

/// The timeout of one agent command, in seconds.
const COMMAND_TIMEOUT_SECS: u32 = 5;
/// How long to wait for a program in the guest. The program is not killed when the wait times out.
const EXEC_TIMEOUT: Duration = Duration::from_secs(60);
/// The size at which output is truncated.
const MAX_OUTPUT_BYTES: usize = 256 << 10;

/// The agent of one guest.
#[derive(Clone, Copy)]
pub(in crate::libvirt) struct GuestAgent<'a> {
    pub virsh: &'a Virsh,
    pub vm: VmId,
}

/// The exit code and output of a program that ran in a guest.
pub(in crate::libvirt) struct ExecResult {
    pub code: i64,
    pub output: String,
    /// The last non-empty line of standard error, or else of standard output.
    pub last_line: String,
}

fn truncated_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_OUTPUT_BYTES)]).into_owned()
}

impl GuestAgent<'_> {
    /// Returns the output of `virsh guestinfo --os`.
    pub(in crate::libvirt) async fn os_info(self) -> Option<String> {
        self.query(&["guestinfo", &self.vm.to_string(), "--os"]).await
    }

    /// Returns the output of `virsh domifaddr`.
    pub(in crate::libvirt) async fn interfaces(self) -> Option<String> {
        self.query(&["domifaddr", &self.vm.to_string(), "--full", "--source", "agent"]).await
    }

    async fn query(self, command: &[&str]) -> Option<String> {
        // Check the channel first: libvirt logs an error for each call to a disconnected agent.
        self.virsh.run(ASK, &["dumpxml", &self.vm.to_string()]).await.ok().filter(|xml| is_agent_connected(xml))?;
        let (printed, failure) = self.virsh.run_on_agent(self.vm, COMMAND_TIMEOUT_SECS, command).await.ok()?;
        failure.is_none().then(|| truncated_text(printed.as_bytes()))
    }

    /// Sends a raw command to the agent. libvirt then flags the VM as tainted.
    async fn execute(self, command: &str, arguments: Value) -> Result<Value, String> {
        let request = json!({ "execute": command, "arguments": arguments }).to_string();
        let words =
            ["qemu-agent-command", &self.vm.to_string(), "--timeout", &COMMAND_TIMEOUT_SECS.to_string(), &request];
        let (answers, failure) = self.virsh.each_undiagnosed(ASK, &[&words]).await.map_err(|failure| failure.said)?;
        failure.map_or(Ok(()), |failure| Err(failure.said))?;
        let mut answer: Value = serde_json::from_str(&answers.concat()).map_err(|error| error.to_string())?;
        Ok(answer.get_mut("return").map(Value::take).unwrap_or_default())
    }

    /// Returns the MAC address and the exact name of each interface. The table of `virsh domifaddr` escapes letters
    /// outside ASCII.
    pub(super) async fn interface_names(self) -> Result<Vec<(String, String)>, String> {
        let answer = self.execute("guest-network-get-interfaces", json!({})).await?;
        let pair = |entry: &Value| {
            Some((entry["hardware-address"].as_str()?.to_ascii_lowercase(), entry["name"].as_str()?.to_owned()))
        };
        Ok(answer.as_array().into_iter().flatten().filter_map(pair).collect())
    }

    /// Returns whether `guest-exec` is allowed, or `None` if the agent is unresponsive or the guest is frozen.
    pub(super) async fn allows_exec(self) -> Option<bool> {
        let info = self.execute("guest-info", json!({})).await.ok()?;
        let commands = info["supported_commands"].as_array()?;
        let has = |name: &str| commands.iter().any(|command| command["name"] == name && command["enabled"] == true);
        has("guest-network-get-interfaces").then(|| has("guest-exec") && has("guest-exec-status"))
    }

    /// Runs a program in the guest with `input` on its standard input, and waits for it to exit.
    pub(in crate::libvirt) async fn run(
        self,
        path: &str,
        arguments: &[String],
        input: &str,
    ) -> Result<ExecResult, String> {
        let mut start = json!({ "path": path, "arg": arguments, "capture-output": true });
        if !input.is_empty() {
            start["input-data"] = BASE64.encode(input.as_bytes()).into();
        }
        let started = self.execute("guest-exec", start).await?;
        let (deadline, mut pause) = (Instant::now() + EXEC_TIMEOUT, Duration::from_millis(100));
        while Instant::now() < deadline {
            sleep(pause).await;
            pause = (2 * pause).min(Duration::from_secs(1));
            let status = self.execute("guest-exec-status", json!({ "pid": started["pid"].as_i64() })).await?;
            if status["exited"] != true {
                continue;
            }
            let [output, errors] = ["out-data", "err-data"].map(|stream| {
                truncated_text(
                    &BASE64.decode(status[stream].as_str().unwrap_or_default().as_bytes()).unwrap_or_default(),
                )
            });
            let last = output.lines().chain(errors.lines()).rfind(|line| !line.trim().is_empty());
            let last_line = last.unwrap_or_default().to_owned();
            return Ok(ExecResult { code: status["exitcode"].as_i64().unwrap_or(-1), output, last_line });
        }
        Err(format!("{path} did not finish within {}", format_duration(EXEC_TIMEOUT.as_secs())))
    }
}
