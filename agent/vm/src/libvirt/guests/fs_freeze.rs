//! Freezes a guest's file systems through the QEMU guest agent while a point-in-time view is created.
//!
//! A guest that stays frozen is effectively down, and a freeze that timed out can still take effect. So the thaw is
//! retried until it succeeds: by this service, by its guard process, or by the next service, which finds a marker file.

use std::fs;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::id::VmId;
use landfall_proto::seam::Time;
use tokio::time::timeout;

use crate::codes;
use crate::instant::Note;
use crate::libvirt::daemon::guard::{
    self, Cleanup, MAX_FREEZE_TIME, RENEW_INTERVAL, freeze_guest, is_thaw_unneeded, thaw_guest,
};
use crate::libvirt::daemon::virsh::Trouble;
use crate::libvirt::host::Host;

/// A guest whose file systems are frozen.
#[must_use]
pub(in crate::libvirt) struct FrozenGuest {
    host: Arc<Host>,
    vm: VmId,
    frozen_at: Time,
    /// When the guard's time limit last began.
    armed_at: Time,
}

/// Returns the directory with a marker file per possibly frozen guest. No fsync is needed: guests die with the host.
fn marker_dir(host: &Host) -> PathBuf {
    host.private_dir.join("frozen")
}

fn list_markers(host: &Host) -> impl Iterator<Item = (VmId, fs::DirEntry)> {
    let files = fs::read_dir(marker_dir(host)).into_iter().flatten().flatten();
    files.filter_map(|file| Some((file.file_name().to_str()?.parse().ok()?, file)))
}

impl FrozenGuest {
    fn new(host: &Arc<Host>, vm: VmId) -> Self {
        Self { host: host.clone(), vm, frozen_at: host.clock.now(), armed_at: host.clock.now() }
    }

    /// Freezes the file systems of `vm`. The error is a message for the user.
    pub(in crate::libvirt) async fn freeze(host: &Arc<Host>, vm: VmId) -> Result<Self, String> {
        let mut guest = Self::new(host, vm);
        let file = guest.marker_file();
        if file.exists() {
            return Err("the guest's agent has not answered since an earlier freeze".to_owned());
        }
        let written = fs::create_dir_all(marker_dir(host)).and_then(|()| fs::write(&file, ""));
        written.map_err(|error| format!("{}: {error}", file.display()))?;
        if let Err(refusal) = host.guard.arm(&Cleanup::Frozen(vm)) {
            guest.release();
            return Err(refusal.message);
        }
        let virsh = host.guard.guarded_virsh(&host.virsh);
        let mut freezing = pin!(freeze_guest(&virsh, vm));
        let result = loop {
            match timeout(RENEW_INTERVAL, &mut freezing).await {
                Ok(result) => break result,
                Err(_) => guest.renew(),
            }
        };
        let Err(failure) = result else { return Ok(guest) };
        if is_thaw_unneeded(&failure) {
            guest.release()
        } else {
            guest.thaw_in_background()
        }
        Err(match failure.trouble {
            Trouble::GuestAgentAbsent => {
                "the QEMU guest agent is not running in the VM, or the VM has no guest agent channel".to_owned()
            }
            _ => failure.said,
        })
    }

    /// Restarts the guard's time limit, unless the guard may have thawed the guest already.
    fn renew(&mut self) {
        let now = self.host.clock.now();
        if now.since(self.armed_at) < MAX_FREEZE_TIME - RENEW_INTERVAL
            && self.host.guard.arm(&Cleanup::Frozen(self.vm)).is_ok()
        {
            self.armed_at = now;
            // `doctor` judges by the marker's age.
            _ = fs::write(self.marker_file(), "");
        }
    }

    /// Thaws the guest and returns how long it was frozen. An error can mean that it thawed early, as Windows does.
    pub(in crate::libvirt) async fn thaw(self) -> Result<Duration, String> {
        let thawed = thaw_guest(&self.host.virsh, self.vm).await;
        let freeze_time = self.host.clock.now().since(self.frozen_at);
        let is_overdue = self.host.clock.now().since(self.armed_at) >= MAX_FREEZE_TIME;
        if thawed.is_ok() {
            self.release()
        } else {
            self.thaw_in_background()
        }
        thawed.map_err(|failure| failure.said)?;
        // The guard may have thawed the guest before the point-in-time view was created.
        if is_overdue {
            return Err(format!("the freeze took longer than {}", format_duration(MAX_FREEZE_TIME.as_secs())));
        }
        Ok(freeze_time)
    }

    fn thaw_in_background(self) {
        tokio::spawn(async move {
            guard::run_cleanup(&self.host.virsh, &Cleanup::Frozen(self.vm)).await;
            self.release();
        });
    }

    fn release(self) {
        self.host.guard.disarm(&Cleanup::Frozen(self.vm));
        _ = fs::remove_file(self.marker_file());
    }

    fn marker_file(&self) -> PathBuf {
        marker_dir(&self.host).join(self.vm.to_string())
    }
}

/// Thaws the guests that an earlier service may have left frozen.
pub(in crate::libvirt) fn thaw_leftovers(host: &Arc<Host>) {
    list_markers(host).for_each(|(vm, _)| FrozenGuest::new(host, vm).thaw_in_background());
}

/// Returns a note for each guest that has not confirmed its thaw in time.
pub(in crate::libvirt) fn notes(host: &Host) -> impl Iterator<Item = Note> {
    let age = |file: &fs::DirEntry| file.metadata().ok()?.modified().ok()?.elapsed().ok();
    list_markers(host).filter(move |(_, file)| age(file) > Some(MAX_FREEZE_TIME)).map(|(vm, _)| Note {
        vm,
        code: codes::GUEST_FROZEN.to_owned(),
        message: "the guest's file systems may still be frozen, because the guest agent has not confirmed the thaw"
            .to_owned(),
        remedy: format!("restart qemu-guest-agent in the guest, then run `virsh domfsthaw {vm}`"),
    })
}
