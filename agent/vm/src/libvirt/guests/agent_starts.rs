//! Keeps backup jobs from overlapping the start of a guest agent, and detects when they did.
//!
//! If the agent connects during a job, libvirt waits 30 s for the job, then drops the event and never uses the agent.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use roxmltree::Document;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::codes;
use crate::instant::Note;
use crate::libvirt::daemon::kind::Daemon;
use crate::libvirt::daemon::monitor;
use crate::libvirt::daemon::virsh::ASK;
use crate::libvirt::domain::AGENT_CHANNEL;
use crate::libvirt::host::{DomainState, Host};
use crate::xml::child;

/// How long backup jobs are postponed after a boot, unless the guest agent connects earlier.
const AGENT_START_GRACE: Duration = Duration::from_secs(60);
/// How long backup jobs are postponed after a site operation has asked whether the guest has booted.
const BOOT_QUERY_GRACE: Duration = Duration::from_secs(20);
/// The shortest backup job that can make libvirt drop the agent's connect event.
const LONG_JOB_THRESHOLD: Duration = Duration::from_secs(29);

/// Tracks the guest agent's startup for each VM.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct AgentStarts(Mutex<BTreeMap<VmId, AgentState>>);

#[derive(Clone, Copy, Debug, Default)]
struct AgentState {
    /// libvirt's domain ID, which changes with each start.
    run: Option<u32>,
    /// When a site operation last asked whether the guest has booted.
    awaited_at: Option<Instant>,
    /// The start time of the last backup job.
    job_started_at: Option<Instant>,
    /// Whether a backup job long enough to hide the agent's start has ended since the channel was last checked.
    may_be_lost: bool,
    is_lost: bool,
}

impl AgentStarts {
    /// Records that a site operation is waiting for `vm`, which has the domain ID `run`, to boot.
    pub(in crate::libvirt) fn record_wait(&self, vm: VmId, run: Option<u32>) {
        self.update_state(vm, run, |agent| agent.awaited_at = Some(Instant::now()));
    }

    fn update_state(&self, vm: VmId, run: Option<u32>, change: impl FnOnce(&mut AgentState)) -> AgentState {
        let mut all = self.0.lock();
        let agent = all.entry(vm).or_default();
        if agent.run != run {
            *agent = AgentState { run, ..AgentState::default() };
        }
        change(agent);
        *agent
    }

    /// Fails if the guest agent is about to start. Also checks whether libvirt missed its start during the last job.
    pub(in crate::libvirt) async fn check_before_job(
        &self,
        host: &Host,
        vm_state: &DomainState,
        since_boot: Option<Duration>,
    ) -> Result<(), Refusal> {
        let (vm, run) = (vm_state.domain.id, vm_state.domain.run);
        if !vm_state.domain.has_agent || run.is_none() {
            self.0.lock().remove(&vm);
            return Ok(());
        }
        let agent = self.update_state(vm, run, |agent| agent.job_started_at = Some(Instant::now()));
        let is_lost = match (vm_state.is_agent_connected, agent.may_be_lost && host.uses_monitor) {
            (true, _) => false,
            (false, true) => was_connect_missed(host, vm).await.unwrap_or(false),
            (false, false) => agent.is_lost,
        };
        self.update_state(vm, run, |agent| *agent = AgentState { is_lost, may_be_lost: false, ..*agent });
        let is_booting = since_boot.is_some_and(|since| since < AGENT_START_GRACE);
        let is_awaited = agent.awaited_at.is_some_and(|time| time.elapsed() < BOOT_QUERY_GRACE);
        if vm_state.is_agent_connected
            || is_lost
            || !vm_state.state.starts_with("running")
            || !(is_booting || is_awaited)
        {
            return Ok(());
        }
        let message = format!("VM {} is still booting, and its guest agent has not started yet", vm_state.domain.name);
        Err(Refusal::new(Class::Failed, codes::VM_BUSY, message)
            .remedy("no action is needed; replication continues once the VM has booted"))
    }

    pub(in crate::libvirt) fn record_job_end(&self, vm: VmId) {
        if let Some(agent) = self.0.lock().get_mut(&vm) {
            agent.may_be_lost |=
                agent.job_started_at.is_some_and(|started_at| started_at.elapsed() >= LONG_JOB_THRESHOLD);
        }
    }

    /// Returns a note for each guest agent whose start libvirt has missed.
    pub(in crate::libvirt) fn notes(&self) -> Vec<Note> {
        let note = |vm: &VmId| Note {
            vm: *vm,
            code: codes::GUEST_AGENT_LOST.to_owned(),
            message: "the VM's guest agent started while a recovery point was being created, so libvirt has not \
                 noticed it"
                .to_owned(),
            remedy: format!(
                "restart qemu-guest-agent in the guest, or run `systemctl restart {}` on the host (VMs keep running)",
                Daemon::of_host()
            ),
        };
        self.0.lock().iter().filter(|(_, agent)| agent.is_lost).map(|(vm, _)| note(vm)).collect()
    }
}

/// Returns true if QEMU reports the guest agent's channel as open while libvirt reports it as disconnected.
async fn was_connect_missed(host: &Host, vm: VmId) -> Option<bool> {
    let devices = monitor::run(&host.virsh, vm, "query-chardev", json!({})).await.ok()?;
    let xml = host.virsh.run(ASK, &["dumpxml", &vm.to_string()]).await.ok()?;
    let domain = Document::parse(&xml).ok()?;
    let target = domain
        .descendants()
        .find(|node| node.has_tag_name("target") && node.attribute("name") == Some(AGENT_CHANNEL))?;
    let label = format!("char{}", child(target.parent()?, "alias")?.attribute("name")?);
    let is_open = |device: &Value| device["label"] == label && device["frontend-open"] == true;
    Some(target.attribute("state") != Some("connected") && devices.as_array()?.iter().any(is_open))
}
