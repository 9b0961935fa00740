//! Questions and programs for QEMU's agent in a guest. Each has a time limit, and what comes back is bounded text.

use std::time::Duration;

use data_encoding::BASE64;
use landfall_proto::id::VmId;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::libvirt::daemon::diagnosis::is_agent_connected;
use crate::libvirt::daemon::virsh::{ASK, Virsh};

/// How many seconds the agent may take for one answer.
const SECONDS: u32 = 5;
/// How long a program may run. One that takes longer goes on in the guest.
const PROGRAM: Duration = Duration::from_secs(60);
/// The most bytes that are taken of an answer.
const TEXT_MAX: usize = 256 << 10;

/// The agent of one guest.
#[derive(Clone, Copy)]
pub(in crate::libvirt) struct GuestAgent<'a> {
    pub virsh: &'a Virsh,
    pub vm: VmId,
}

/// What a program in a guest has done.
pub(in crate::libvirt) struct Ran {
    pub code: i64,
    pub output: String,
    /// Its last line of errors, or else of output.
    pub last_words: String,
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_MAX)]).into_owned()
}

impl GuestAgent<'_> {
    /// What `virsh guestinfo --os` prints.
    pub(in crate::libvirt) async fn system(self) -> Option<String> {
        self.ask(&["guestinfo", &self.vm.to_string(), "--os"]).await
    }

    /// What `virsh domifaddr` prints.
    pub(in crate::libvirt) async fn interfaces(self) -> Option<String> {
        self.ask(&["domifaddr", &self.vm.to_string(), "--full", "--source", "agent"]).await
    }

    async fn ask(self, command: &[&str]) -> Option<String> {
        // libvirt logs an error for each question to an agent that has not started.
        self.virsh.run(ASK, &["dumpxml", &self.vm.to_string()]).await.ok().filter(|xml| is_agent_connected(xml))?;
        let (printed, failure) = self.virsh.to_guest_undiagnosed(self.vm, SECONDS, command).await.ok()?;
        failure.is_none().then(|| text(printed.as_bytes()))
    }

    /// A command past libvirt, which then calls the VM tainted.
    async fn execute(self, command: &str, arguments: Value) -> Result<Value, String> {
        let question = json!({ "execute": command, "arguments": arguments }).to_string();
        let words = ["qemu-agent-command", &self.vm.to_string(), "--timeout", &SECONDS.to_string(), &question];
        let (answers, failure) = self.virsh.each_undiagnosed(ASK, &[&words]).await.map_err(|failure| failure.said)?;
        failure.map_or(Ok(()), |failure| Err(failure.said))?;
        let mut answer: Value = serde_json::from_str(&answers.concat()).map_err(|error| error.to_string())?;
        Ok(answer.get_mut("return").map(Value::take).unwrap_or_default())
    }

    /// Whether it runs programs; `None` if it does not answer, or is frozen, when it refuses nearly all.
    pub(super) async fn runs_programs(self) -> Option<bool> {
        let about = self.execute("guest-info", json!({})).await.ok()?;
        let commands = about["supported_commands"].as_array()?;
        let has = |name: &str| commands.iter().any(|one| one["name"] == name && one["enabled"] == true);
        has("guest-network-get-interfaces").then(|| has("guest-exec") && has("guest-exec-status"))
    }

    /// Runs a program with `input`.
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
