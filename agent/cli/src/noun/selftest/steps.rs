//! The steps of a self-test, and what must hold after each.

use std::fs;

use hyper::Method;
use landfall_api::client::route;
use landfall_api::shapes::doctor::DoctorReport;
use landfall_api::shapes::failover::{FailoverAction, FailoverPlan, FailoverRequest, FailoverStatus};
use landfall_api::shapes::point::{PointCreate, PointStatus, VmRestore};
use landfall_api::shapes::run::{Goal, RunRequest, RunSelector, RunState, RunStatus};
use landfall_api::shapes::vm::{RecoveryPoints, VmDetail, VmEnable, VmPower};
use landfall_proto::display::format_size;
use landfall_proto::model::Frequency;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable::fault;
use landfall_vm::bars::BLOCKED_MESSAGE;

use super::domain::DISK_TARGET;
use super::guest::{DISK_BYTES, Log, wrong_data_error};
use super::host::Host;
use super::plan::Plan;
use super::removal;
use super::volume::Volume;
use super::waiting::Deadline;
use crate::amount::HOUR;
use crate::codes;
use crate::noun::site::run::run_path;
use crate::noun::site::text::to_refusal;

/// A step of the self-test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Hook,
    Create,
    Replicate,
    Restart,
    Restore,
    Failover,
    Failback,
    Remove,
}

impl Step {
    pub(super) const ALL: [Self; 8] = [
        Self::Hook,
        Self::Create,
        Self::Replicate,
        Self::Restart,
        Self::Restore,
        Self::Failover,
        Self::Failback,
        Self::Remove,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Hook => "hook",
            Self::Create => "create",
            Self::Replicate => "replicate",
            Self::Restart => "restart",
            Self::Restore => "restore",
            Self::Failover => "failover",
            Self::Failback => "failback",
            Self::Remove => "remove",
        }
    }
}

/// Runs the steps, and keeps what they find out.
pub(super) struct Tester<'a> {
    host: &'a Host,
    plan: &'a Plan,
    /// The VM's UUID.
    id: String,
    volume: Option<Volume>,
    /// The log with which the VM left this host.
    departed: Log,
    pub remote_host: Option<String>,
    pub home_hypervisor: Option<&'static str>,
    pub remote_hypervisor: Option<&'static str>,
}

impl<'a> Tester<'a> {
    pub(super) fn new(host: &'a Host, plan: &'a Plan) -> Self {
        Self {
            host,
            plan,
            id: plan.record.vm().to_string(),
            volume: None,
            departed: Log::default(),
            remote_host: None,
            home_hypervisor: None,
            remote_hypervisor: None,
        }
    }

    /// Runs `step`, and returns a description of its evidence.
    pub(super) async fn run(&mut self, step: Step, deadline: Deadline) -> Result<String, Refusal> {
        let work = Box::pin(async {
            match step {
                Step::Hook => self.check_hook(deadline).await,
                Step::Create => self.create(deadline).await,
                Step::Replicate => self.replicate(deadline).await,
                Step::Restart => self.restart(deadline).await,
                Step::Restore => self.restore(deadline).await,
                Step::Failover => self.fail_over(deadline).await,
                Step::Failback => self.fail_back(deadline).await,
                Step::Remove => removal::remove(self.host, &self.plan.record, deadline)
                    .await
                    .map(|()| "no VM, volume or replica is left".to_owned()),
            }
        });
        let result = deadline.enforce(work).await;
        match result {
            Err(error) if error.code == codes::TIMED_OUT => Err(self.with_cause(error).await),
            result => result,
        }
    }

    /// Adds the VM's current error to a timeout, because the agent retries what fails instead of giving up.
    async fn with_cause(&self, timeout: Refusal) -> Refusal {
        let Some(cause) = self.show().await.ok().and_then(|vm| vm.fault) else { return timeout };
        let message = format!("{}: {}", timeout.message, cause.message);
        Refusal { message, remedy: cause.remedy.clone().or(timeout.remedy), ..to_refusal(&cause) }
    }

    /// Checks the VM service's own test of the hook. Without the hook, a restore or failover would only wait.
    async fn check_hook(&self, deadline: Deadline) -> Result<String, Refusal> {
        let check = async || -> Result<String, Refusal> {
            let report: DoctorReport = self.host.get("/v1/doctor").await?;
            let is_about_hook = |code: &str| [codes::LOCK_WITHOUT_EFFECT, codes::HOOK_FORBIDDEN].contains(&code);
            match report.findings.into_iter().find(|finding| is_about_hook(&finding.code)) {
                Some(finding) => {
                    let message = format!("{}: {}", finding.about, finding.message);
                    Err(Refusal::new(Class::Failed, &finding.code, message).remedy(finding.remedy))
                }
                None => Ok("no host reports a problem with the libvirt hook".to_owned()),
            }
        };
        deadline.shortened().until(check).await
    }

    async fn create(&mut self, deadline: Deadline) -> Result<String, Refusal> {
        let Plan { record, storage, hardware, .. } = self.plan;
        let volume = Volume::create(self.host, record, storage, deadline).await?;
        let definition = hardware.definition(record, volume.disk.clone(), storage.format);
        self.volume = Some(volume);
        let file = self.host.state.scratch_file();
        fs::write(&file, definition.to_string()).map_err(|error| fault("write", &file, &error))?;
        self.host.virsh(&["define", &file.to_string_lossy()], deadline).await?;
        self.host.virsh(&["start", &self.id], deadline).await?;
        let log = self.wait_for_log("the guest has not booted", deadline, |log| log.starts() > 0).await?;
        self.home_hypervisor = log.hypervisor();
        Ok(format!("{} runs and writes to its disk", record.name()))
    }

    async fn replicate(&mut self, deadline: Deadline) -> Result<String, Refusal> {
        self.enable(deadline).await?;
        let first_point = async || -> Result<VmDetail, Refusal> {
            let vm = self.show().await?;
            let state = vm.status.health_reasons.first().map_or("the VM has no recovery point", String::as_str);
            if vm.status.last_point_at.is_none() { Err(deadline.pending(state)) } else { Ok(vm) }
        };
        let vm = deadline.until(first_point).await?;
        self.remote_host = vm.status.replica_host;
        let is_trackable = self.host.uses_monitor || self.plan.storage.format == "qcow2";
        let mut read_bytes = 0;
        for label in ["second cycle", "third cycle"] {
            self.wait_for_writes(1, deadline).await?;
            self.create_point(label, deadline).await?;
            if is_trackable {
                read_bytes = deadline.shortened().until(async || self.tracked_bytes().await).await?;
            }
        }
        Ok(match is_trackable {
            true => format!("3 cycles; the last read {} of {}", format_size(read_bytes), format_size(DISK_BYTES)),
            false => "3 cycles; each read the whole raw disk, because of qemu_monitor = false".to_owned(),
        })
    }

    async fn enable(&self, deadline: Deadline) -> Result<(), Refusal> {
        let request = VmEnable {
            to: self.plan.peer.clone(),
            frequency_seconds: Frequency::HalfMinute,
            recovery_points: Some(RecoveryPoints::default()),
            start_at: None,
            limit: None,
            exclude: Vec::new(),
            take_over: false,
            untracked: false,
            decrypted: false,
            wait_seconds: None,
        };
        let path = self.route(&["replication"]);
        let attempt = async || match self.host.send::<VmDetail>(Method::PUT, &path, Some(&request), deadline).await {
            // The VM service has not discovered or inspected the new VM yet.
            Err(error) if [codes::NOT_FOUND, codes::NOT_MEASURED].contains(&error.code.as_str()) => Err(error),
            result => Ok(result.map(drop)),
        };
        deadline.until(attempt).await?
    }

    /// Returns how much the last cycle read. Fails unless it read only the changes.
    async fn tracked_bytes(&self) -> Result<u64, Refusal> {
        let reading = self.show().await?.reading;
        let disk =
            reading.as_ref().and_then(|reading| reading.disks.iter().find(|disk| disk.target.as_str() == DISK_TARGET));
        if let Some(disk) = disk.filter(|disk| disk.tracked && disk.read_bytes < DISK_BYTES / 4) {
            return Ok(disk.read_bytes);
        }
        let cause = reading.and_then(|reading| reading.read_whole).map(|whole| format!(": {}", whole.message));
        let message = format!("a cycle read the whole disk instead of its changes{}", cause.unwrap_or_default());
        Err(Refusal::new(Class::Failed, codes::SELFTEST_CHECK_FAILED, message)
            .remedy("run `journalctl -u landfall-vms` to see why change tracking does not work on this storage"))
    }

    async fn restart(&self, deadline: Deadline) -> Result<String, Refusal> {
        self.set_power("stop", deadline).await?;
        let stopped = self.read_after_shutdown(deadline).await?;
        self.set_power("start", deadline).await?;
        self.wait_for_log("the guest has not booted again", deadline, |log| log.starts() > stopped.starts()).await?;
        let point = self.create_point("after a restart", deadline).await?;
        Ok(format!("point {point} arrived after a stop and a start"))
    }

    async fn restore(&self, deadline: Deadline) -> Result<String, Refusal> {
        let before = self.wait_for_writes(1, deadline).await?;
        let point = self.create_point("to restore", deadline).await?;
        // These writes are certainly not in the point, even if a cache delays what the volume shows.
        let later = self.wait_for_writes(4, deadline).await?;
        let request = VmRestore { point: Some(point), yes: true, ..VmRestore::default() };
        self.complete_run(&self.route(&["restore"]), &request, deadline).await?;
        let has_restarted = |log: &Log| log.starts() > later.starts();
        let log = self.wait_for_log("the guest has not booted after the restore", deadline, has_restarted).await?;
        let restored = log.before_last_start();
        if !restored.continues(&before) || !later.continues(&restored) || restored.count() == later.count() {
            return Err(wrong_data_error(format!(
                "the restored disk has {} writes, but the point was taken after write {} and before write {}",
                restored.count(),
                before.count(),
                later.count()
            )));
        }
        Ok(format!("the counter went back from {} to {}", later.count(), restored.count()))
    }

    async fn fail_over(&mut self, deadline: Deadline) -> Result<String, Refusal> {
        let path = self.route(&["failover"]);
        let request = FailoverRequest { yes: true, ..FailoverAction::Planned.into() };
        let dry_run = FailoverRequest { dry_run: true, ..request.clone() };
        let check = async || -> Result<(), Refusal> {
            let plan: FailoverPlan = self.host.send(Method::POST, &path, Some(&dry_run), deadline).await?;
            plan.blockers.first().map_or(Ok(()), |blocker| Err(to_refusal(blocker)))
        };
        deadline.shortened().until(check).await?;
        let request = FailoverRequest { wait_seconds: deadline.wait_seconds(), ..request };
        self.host.send::<FailoverStatus>(Method::POST, &path, Some(&request), deadline).await?;
        self.departed = self.read_after_shutdown(deadline).await?;
        // Paused, so that the old copy writes nothing if libvirt does start it.
        match self.host.virsh(&["start", &self.id, "--paused"], deadline).await {
            Err(error) if error.message.contains(BLOCKED_MESSAGE) => {
                Ok(format!("the VM runs at {}, and libvirt refuses to start it here", self.plan.peer))
            }
            Err(error) => {
                let message = format!("`virsh start` failed, but not because of Landfall's hook: {}", error.message);
                Err(Refusal { message, ..error })
            }
            Ok(_) => {
                let message = format!("libvirt started the VM on this host while it runs at {}", self.plan.peer);
                Err(Refusal::new(Class::Failed, codes::LOCK_WITHOUT_EFFECT, message)
                    .remedy("run `landfall doctor` to see why libvirt does not run Landfall's hook"))
            }
        }
    }

    async fn fail_back(&mut self, deadline: Deadline) -> Result<String, Refusal> {
        let request = RunRequest {
            goal: Some(Goal::Failback),
            peer: Some(self.plan.peer.clone()),
            vms: vec![self.id.clone()],
            yes: true,
            ..RunRequest::default()
        };
        self.complete_run("/v1/site/runs", &request, deadline).await?;
        let missing = "the original volume lacks the start at the other site, or the start after the failback";
        let log = self.wait_for_log(missing, deadline, |log| log.starts() >= self.departed.starts() + 2).await?;
        let remote = log.before_last_start();
        if !remote.continues(&self.departed) {
            return Err(wrong_data_error("the original volume has lost writes from before the failover"));
        }
        if !remote.ends_with_shutdown() {
            return Err(wrong_data_error("the original volume lacks the guest's last writes at the other site"));
        }
        self.remote_hypervisor = remote.hypervisor();
        let remote_writes = remote.count() - self.departed.count();
        Ok(format!("the original volume has all {} writes, {remote_writes} from the other site", remote.count()))
    }

    /// Starts a restore or failback, and waits until it has succeeded.
    async fn complete_run(
        &self,
        path: &str,
        request: &impl serde::Serialize,
        deadline: Deadline,
    ) -> Result<(), Refusal> {
        let start = async || self.host.send::<RunStatus>(Method::POST, path, Some(request), deadline).await;
        let path = run_path(RunSelector(deadline.shortened().until(start).await?.id), "");
        let ended = async || -> Result<RunStatus, Refusal> {
            let run: RunStatus = self.host.get(&path).await?;
            match run.vms.iter().find_map(|vm| vm.obstacle.as_ref()) {
                _ if run.state != RunState::Running => Ok(run),
                Some(obstacle) => Err(to_refusal(obstacle)),
                None => Err(deadline.pending(run.vms.first().map_or(&run.summary, |vm| &vm.words))),
            }
        };
        run_result(&deadline.until(ended).await?)
    }

    /// Takes a recovery point now instead of waiting for the next cycle, and returns its number.
    async fn create_point(&self, label: &str, deadline: Deadline) -> Result<u64, Refusal> {
        let request = PointCreate { label: label.to_owned(), keep_seconds: Some(2 * HOUR) };
        let path = self.route(&["points"]);
        let create = async || self.host.send::<PointStatus>(Method::POST, &path, Some(&request), deadline).await;
        Ok(deadline.shortened().until(create).await?.point)
    }

    async fn set_power(&self, verb: &str, deadline: Deadline) -> Result<(), Refusal> {
        let path = self.route(&[verb]);
        let set = async || self.host.send::<Vec<VmPower>>(Method::POST, &path, None::<&()>, deadline).await;
        deadline.shortened().until(set).await.map(drop)
    }

    /// Waits until the guest has made `count` more writes.
    async fn wait_for_writes(&self, count: usize, deadline: Deadline) -> Result<Log, Refusal> {
        let log = deadline.until(async || self.read_log().await).await?;
        self.wait_for_log("the guest does not write", deadline, |newer| newer.count() >= log.count() + count).await
    }

    async fn read_after_shutdown(&self, deadline: Deadline) -> Result<Log, Refusal> {
        let state = "the VM is off, but its disk lacks the guest's last write";
        self.wait_for_log(state, deadline.shortened(), Log::ends_with_shutdown).await
    }

    /// Waits until the guest's log is accepted by `is_ready`. `state` describes the situation until then.
    async fn wait_for_log(
        &self,
        state: &str,
        deadline: Deadline,
        is_ready: impl Fn(&Log) -> bool,
    ) -> Result<Log, Refusal> {
        let read = async || -> Result<Log, Refusal> {
            let log = self.read_log().await?;
            if is_ready(&log) { Ok(log) } else { Err(deadline.pending(state)) }
        };
        deadline.until(read).await
    }

    async fn read_log(&self) -> Result<Log, Refusal> {
        let volume = self.volume.as_ref().ok_or_else(|| Refusal::not_found("volume", &self.plan.record.name()))?;
        volume.read_log(self.host).await
    }

    async fn show(&self) -> Result<VmDetail, Refusal> {
        self.host.get(&self.route(&[])).await
    }

    fn route(&self, verb: &[&str]) -> String {
        route(&[&["vms", self.id.as_str()], verb].concat())
    }
}

/// Returns the error of a run that has ended, if any.
fn run_result(run: &RunStatus) -> Result<(), Refusal> {
    let cause = run.fault.as_ref().or_else(|| run.vms.iter().find_map(|vm| vm.fault.as_ref()));
    match (run.state, cause) {
        (RunState::Succeeded, _) => Ok(()),
        (RunState::Cancelled, _) => {
            let message = "it was cancelled, by a command or because a real failover, failback, drill or restore began";
            Err(Refusal::new(Class::Failed, codes::CANCELLED, message)
                .remedy("repeat the self-test when `landfall site status` shows no operation in progress"))
        }
        (_, Some(cause)) => Err(to_refusal(cause)),
        (_, None) => Err(Refusal::new(Class::Failed, codes::SELFTEST_CHECK_FAILED, run.summary.clone())
            .remedy("run `landfall event tail` at both sites to see the cause")),
    }
}
