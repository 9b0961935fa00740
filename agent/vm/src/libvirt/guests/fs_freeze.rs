//! Freezes a guest's file systems through the QEMU guest agent while a point-in-time view is created.
//!
//! A guest that stays frozen is effectively down, and a freeze that timed out can still take effect. So the thaw is
//! retried until it succeeds: by this service, by its guard process, or by the next service, which finds a marker file.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::seam::Time;

use crate::codes;
use crate::instant::Note;
use crate::libvirt::daemon::guard::{self, Cleanup, MAX_FREEZE_TIME, is_thaw_unneeded, run_agent_command};
use crate::libvirt::daemon::virsh::Trouble;
use crate::libvirt::host::Host;

/// A guest whose file systems are frozen.
#[must_use]
pub(in crate::libvirt) struct FrozenGuest {
    host: Arc<Host>,
    vm: VmId,
    frozen_at: Time,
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
    /// Freezes the file systems of `vm`. The error is a message for the user.
    pub(in crate::libvirt) async fn freeze(host: &Arc<Host>, vm: VmId) -> Result<Self, String> {
        let guest = Self { host: host.clone(), vm, frozen_at: host.clock.now() };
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
        let Err(failure) = run_agent_command(&host.guard.guarded_virsh(&host.virsh), vm, "domfsfreeze").await else {
            return Ok(guest);
        };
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

    /// Thaws the guest and returns how long it was frozen. An error can mean that it thawed early, as Windows does.
    pub(in crate::libvirt) async fn thaw(self) -> Result<Duration, String> {
        let thawed = run_agent_command(&self.host.virsh, self.vm, "domfsthaw").await;
        let freeze_time = self.host.clock.now().since(self.frozen_at);
        if thawed.is_ok() {
            self.release()
        } else {
            self.thaw_in_background()
        }
        thawed.map_err(|failure| failure.said)?;
        // The guard may have thawed the guest before the point-in-time view was created.
        if freeze_time >= MAX_FREEZE_TIME {
            return Err(format!("the freeze took longer than {} s", MAX_FREEZE_TIME.as_secs()));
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
    list_markers(host)
        .for_each(|(vm, _)| FrozenGuest { host: host.clone(), vm, frozen_at: host.clock.now() }.thaw_in_background());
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
