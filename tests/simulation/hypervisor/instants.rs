//! Point-in-time views (instants) of a VM on a simulated host, implemented as copies of its images.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::control::Consistency;
use landfall_vm::launching::MACHINE_DISK;
use landfall_vm::service::{FreezeId, FreezeMethod, Frozen, VmReport, VmRole};
use tokio::time::sleep;

use super::service::{CALL, Service, failed, refused};
use super::{Domain, Host, images};

/// How long a new instant waits for the VM's previous one to be released.
const TURN_TIMEOUT: Duration = Duration::from_secs(15);

/// An open point-in-time view.
#[derive(Debug)]
pub struct Held {
    pub vm: VmId,
    pub run: u64,
    pub until: Duration,
    copies: Vec<PathBuf>,
}

impl Host {
    pub(super) fn end_instant(&mut self, number: u64) -> Option<Held> {
        self.instants.remove(&number).inspect(|held| held.copies.iter().for_each(|copy| _ = fs::remove_file(copy)))
    }
}

impl Service {
    /// Waits until nobody else reads `vm`.
    pub(super) async fn await_turn(&self, vm: VmId) -> Result<(), Refusal> {
        let deadline = self.reach()?.now() + TURN_TIMEOUT;
        loop {
            sleep(CALL).await;
            let now = self.reach()?.now();
            if !self.with(|host| Ok(host.instants.values().any(|held| held.vm == vm && held.until > now)))? {
                return Ok(());
            }
            if now >= deadline {
                return Err(failed("vm_frozen", "the VM is being read"));
            }
        }
    }

    /// Creates an instant. If the VM is off here and runs on another host, QEMU's lock protects image files from being
    /// read, but volumes yield torn data. The simulated disks behave like volumes whenever the agent could have
    /// detected the other writer.
    pub(super) fn hold(&self, vm: VmId, hold: Duration) -> Result<Frozen, Refusal> {
        let mut all = self.reach()?;
        let (number, now) = (all.next_number(), all.now());
        let domain = all.hosts[self.host].domain(vm)?.clone();
        let writer = all.user_of(&domain.definition).filter(|_| !domain.is_running);
        let can_ask = |writer| all.has_answered(writer) && all.has_answered(self.host);
        if writer.is_some_and(|writer| !domain.has_migrated && !can_ask(writer)) {
            return Err(failed("vm_busy", "another QEMU writes its images".to_owned()));
        }
        let host = &mut all.hosts[self.host];
        if domain.role == VmRole::Replica {
            return Err(refused("vm_is_replica", "the VM is a replica on this host"));
        }
        let VmReport { mut images, run, fault, .. } = host.report(&domain);
        // An unreadable disk may be excluded from replication.
        let has_none = images.iter().all(|image| image.target.as_str() == MACHINE_DISK);
        fault.filter(|_| has_none).map_or(Ok(()), Err)?;
        let mut copies = Vec::new();
        for image in images.iter_mut().filter(|_| domain.is_running || writer.is_some()) {
            let copy = host.vm_path().join(format!("instant-{number}-{}", image.target));
            images::copy(&image.path, &copy, now).map_err(|why| failed("io_error", why))?;
            if writer.is_some() && image.target.as_str() != MACHINE_DISK {
                images::write(&copy, 0, images::FOREIGN, now);
            }
            *image = images::image(image.target.as_str(), copy.clone());
            copies.push(copy);
        }
        host.instants.insert(number, Held { vm, run, until: now + hold, copies });
        let (method, consistency) = match domain {
            Domain { is_running: true, .. } => (FreezeMethod::Cloned, Consistency::Crash),
            Domain { saved_with: Some(_), .. } => (FreezeMethod::Off, Consistency::Crash),
            _ => (FreezeMethod::Off, Consistency::Off),
        };
        Ok(Frozen { freeze: FreezeId(number), method, consistency, images, run })
    }
}
