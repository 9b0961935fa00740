//! An instant of a VM that runs: a backup job of libvirt, from whose server its disks are read while the guest goes on.
//!
//! Each job makes a checkpoint, from which QEMU records what is written. [`Job::end`] either keeps it under a mark or
//! deletes it. The marks and checkpoints change before the job ends: until then no migration can take the VM away.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use tokio::time::{Instant as Moment, sleep};

use super::edits::escaped;
use super::guard::{Armed, SOCKET, end_job, has_job};
use super::host::{DomainState, Host, XmlFile};
use super::image::DiskImage;
use super::marks::{OURS, Recorded, redefinition};
use super::virsh::{ASK, CHANGE, Trouble};
use crate::instant::{Mark, View};
use crate::service::Image;

/// The name under which a server offers what has changed.
const CHANGED: &str = "changed";
/// How long libvirt may take to remove the files of a job that has ended.
const TIDY: Duration = Duration::from_secs(10);
/// The interval at which they are looked for.
const POLL: Duration = Duration::from_millis(10);

/// A job that is open.
#[derive(Debug)]
pub(super) struct Job {
    /// The VM.
    pub vm: VmId,
    socket: String,
    /// Its checkpoint; none where QEMU can record the writes of no disk.
    own: Option<Checkpoint>,
    seen: DomainState,
    files: Vec<PathBuf>,
}

/// A checkpoint, and the disks that it is for.
#[derive(Clone, Debug)]
struct Checkpoint {
    name: String,
    disks: Vec<String>,
}

/// What a job offers.
pub(super) struct Begun {
    /// The job.
    pub job: Job,
    /// Where the disks are read.
    pub views: Vec<View>,
    /// Their images, and those of disks that are read as files.
    pub images: Vec<Image>,
}

/// What the XML of a job is made of.
struct Plan<'a> {
    number: u64,
    socket: &'a Path,
    found: &'a [DiskImage],
    since: Option<&'a Recorded>,
    own: Option<&'a Checkpoint>,
}

impl Job {
    /// Begins the job `number` of the VM that was `seen`, with what was written since the mark.
    pub(super) async fn begin(
        host: &Arc<Host>,
        number: u64,
        mut seen: DomainState,
        found: Vec<DiskImage>,
        since: Option<Mark>,
    ) -> Result<Begun, Refusal> {
        let vm = seen.domain.id;
        let folder = folder(&host.domains, &seen)?;
        let socket = socket_name(number);
        let tracked = found.iter().filter(|found| found.tracked).map(|found| found.image.target.to_string());
        let tracked: Vec<String> = tracked.collect();
        // Another node may have given the same number to a VM that has come here.
        let name = format!("{OURS}{}-{number}", host.node);
        let own = (!tracked.is_empty()).then_some(Checkpoint { name, disks: tracked });
        redefine_missing(host, &mut seen).await?;
        let mut since = seen.domain.marks.iter().find(|recorded| Some(recorded.mark) == since).cloned();
        let files: Vec<PathBuf> =
            read(&found).map(|found| host.scratch.file(number, found.image.target.as_str())).collect();
        let mut job = Self { vm, socket, own, seen, files };
        let path = folder.join(&job.socket);
        host.guard.arm(&job.armed())?;
        loop {
            let plan = Plan { number, socket: &path, found: &found, since: since.as_ref(), own: job.own.as_ref() };
            let failure = match plan.begin(host, vm).await {
                Ok(()) => break,
                Err(failure) => failure,
            };
            if let Some(lost) = since.take_if(|_| failure.code == LOST) {
                tracing::warn!(vm = %job.seen.domain.name, err = %failure, "what was written to the VM is not known");
                delete_checkpoint(host, vm, &lost.checkpoint).await;
                job.seen.checkpoints.retain(|name| *name != lost.checkpoint);
                job.seen.domain.marks.retain(|mark| mark.checkpoint != lost.checkpoint);
                continue;
            }
            job.close(host, false, &BTreeSet::new()).await;
            return Err(failure);
        }
        let views = read(&found).map(|found| {
            let target = &found.image.target;
            let mut view = View::new(target.clone(), path.clone(), target.to_string());
            let is_known = since.as_ref().is_some_and(|since| since.disks.iter().any(|disk| disk == target.as_str()));
            view.changed = (is_known && found.tracked).then(|| format!("qemu:dirty-bitmap:{CHANGED}"));
            view
        });
        let views = views.collect();
        Ok(Begun { job, views, images: found.into_iter().map(|found| found.image).collect() })
    }

    /// Whether the VM is still read through this job: then everything that was read is of one instant.
    pub(super) async fn is_held(&self, host: &Host) -> bool {
        has_job(&host.virsh, self.vm, &self.socket).await.unwrap_or_else(|failure| {
            tracing::warn!(vm = %self.vm, %failure, "libvirt does not say whether a backup job is still open");
            false
        })
    }

    /// Ends it, and keeps it under the first mark where there is one. Of the earlier marks only the second one stays.
    /// Whether the instant held until now.
    pub(super) async fn end(self, host: &Arc<Host>, marks: Option<(Mark, Option<Mark>)>) -> bool {
        let held = self.is_held(host).await;
        let mut stale = BTreeSet::new();
        if held {
            stale.extend(self.own.iter().map(|own| own.name.clone()));
            if let Some((mark, keep)) = marks
                && let Some(kept) = self.record(host, mark, keep).await
            {
                stale.extend(self.seen.checkpoints.iter().cloned());
                stale.retain(|name| kept.iter().all(|kept| kept.checkpoint != *name));
            }
        }
        self.close(host, held, &stale).await;
        held
    }

    /// Writes the marks into the VM's metadata; gives those that stay.
    async fn record(&self, host: &Host, mark: Mark, keep: Option<Mark>) -> Option<Vec<Recorded>> {
        let Checkpoint { name, disks } = self.own.clone()?;
        let own = Recorded { mark, checkpoint: name, disks };
        let before = self.seen.domain.marks.iter().filter(|old| Some(old.mark) == keep && old.mark != mark).cloned();
        let kept: Vec<Recorded> = [own].into_iter().chain(before).collect();
        match host.write_marks(self.vm, self.seen.persistent, true, &kept).await {
            Ok(()) => Some(kept),
            Err(failure) => {
                tracing::warn!(vm = %self.vm, %failure, "an instant is not remembered: the VM's disks will be compared");
                None
            }
        }
    }

    /// Deletes the checkpoints that are `stale` and ends the job, as far as it is still there.
    async fn close(self, host: &Arc<Host>, held: bool, stale: &BTreeSet<String>) {
        let is_clean = held && self.abort(host, stale).await;
        if !is_clean && let Err(failure) = end_job(&host.virsh, self.vm, &self.socket).await {
            // A job outlives libvirt's daemon. Left open, it would keep the next instant out and fill its scratch files.
            tracing::warn!(vm = %self.vm, %failure, "a backup job is ended as soon as libvirt answers");
            let host = host.clone();
            tokio::spawn(async move {
                super::guard::end(&host.virsh, &self.armed()).await;
                self.release(&host);
            });
            return;
        }
        self.release(host);
    }

    fn armed(&self) -> Armed {
        Armed::Job(self.vm, self.socket.clone())
    }

    fn release(&self, host: &Host) {
        host.guard.disarm(&self.armed());
        self.files.iter().for_each(|file| drop(std::fs::remove_file(file)));
    }

    /// Whether all went well, up to the files of the job.
    async fn abort(&self, host: &Host, stale: &BTreeSet<String>) -> bool {
        let id = self.vm.to_string();
        let delete: Vec<[&str; 3]> = stale.iter().map(|name| ["checkpoint-delete", &id, name.as_str()]).collect();
        let abort = ["domjobabort", &id];
        let commands: Vec<&[&str]> = delete.iter().map(<[&str; 3]>::as_slice).chain([abort.as_slice()]).collect();
        if let Ok((_, Some(failure))) | Err(failure) = host.virsh.each(CHANGE, &commands).await {
            tracing::warn!(vm = %self.vm, %failure, "a backup job did not end cleanly");
            // A bitmap that a killed QEMU never saved cannot be deleted, and would keep its checkpoint for ever.
            for checkpoint in stale {
                delete_checkpoint(host, self.vm, checkpoint).await;
            }
            return false;
        }
        // libvirt answers before the job is gone; its files go with it.
        let until = Moment::now() + TIDY;
        while self.files.iter().any(|file| file.exists()) {
            if Moment::now() > until {
                return false;
            }
            sleep(POLL).await;
        }
        true
    }
}

/// The code of a refusal that says that a checkpoint is broken.
const LOST: &str = "tracking_lost";

impl Plan<'_> {
    async fn begin(&self, host: &Host, vm: VmId) -> Result<(), Refusal> {
        let mut files = vec![host.xml_file(self.backup(host)).await?];
        if let Some(checkpoint) = self.checkpoint() {
            files.push(host.xml_file(checkpoint).await?);
        }
        let (id, paths) = (vm.to_string(), files.iter().map(XmlFile::path).collect::<Vec<String>>());
        let command: Vec<&str> = ["backup-begin", &id].into_iter().chain(paths.iter().map(String::as_str)).collect();
        let begun = host.guard.awaited(&host.virsh).run(CHANGE, &command).await;
        begun.map(drop).map_err(|failure| match failure.trouble {
            Trouble::TrackingLost => Refusal::new(Class::Failed, LOST, failure.said),
            _ => failure.into(),
        })
    }

    /// Whether the changes of a disk are known.
    fn is_known(&self, found: &DiskImage) -> bool {
        let target = found.image.target.as_str();
        found.tracked && self.since.is_some_and(|since| since.disks.iter().any(|disk| disk == target))
    }

    fn backup(&self, host: &Host) -> String {
        let disks: String = self.found.iter().map(|found| self.disk(host, found)).collect();
        let since = self.since.filter(|_| self.found.iter().any(|found| self.is_known(found)));
        let since = since.map(|since| format!("<incremental>{}</incremental>", escaped(&since.checkpoint)));
        let socket = escaped(&self.socket.to_string_lossy());
        format!(
            "<domainbackup mode='pull'>{}<server transport='unix' socket='{socket}'/><disks>{disks}</disks></domainbackup>",
            since.unwrap_or_default()
        )
    }

    fn disk(&self, host: &Host, found: &DiskImage) -> String {
        let target = found.image.target.as_str();
        if found.read_only {
            return format!("<disk name='{target}' backup='no'/>");
        }
        // A disk that was plugged in since the mark is read whole.
        let changes = match self.is_known(found) {
            true => format!("exportbitmap='{CHANGED}'"),
            false => "backupmode='full'".to_owned(),
        };
        let file = escaped(&host.scratch.file(self.number, target).to_string_lossy());
        format!(
            "<disk name='{target}' backup='yes' type='file' exportname='{target}' {changes}><driver type='qcow2'/>\
             <scratch file='{file}'/></disk>"
        )
    }

    fn checkpoint(&self) -> Option<String> {
        let own = self.own?;
        let disks = self.found.iter().map(|found| {
            let kind = if found.tracked { "bitmap" } else { "no" };
            format!("<disk name='{}' checkpoint='{kind}'/>", found.image.target)
        });
        let (name, disks) = (escaped(&own.name), disks.collect::<String>());
        Some(format!("<domaincheckpoint><name>{name}</name><disks>{disks}</disks></domaincheckpoint>"))
    }
}

/// The disks that are read from the job's server.
fn read(found: &[DiskImage]) -> impl Iterator<Item = &DiskImage> {
    found.iter().filter(|found| !found.read_only)
}

/// Lets libvirt know the checkpoints of the VM's marks again that it does not have: those of a VM that has come here.
/// Marks whose bitmaps are gone are dropped.
async fn redefine_missing(host: &Host, seen: &mut DomainState) -> Result<(), Refusal> {
    let known = seen.checkpoints.clone();
    let missing: Vec<Recorded> =
        seen.domain.marks.iter().filter(|mark| !known.contains(&mark.checkpoint)).cloned().collect();
    if missing.is_empty() {
        return Ok(());
    }
    let id = seen.domain.id.to_string();
    let xml = host.virsh.run(ASK, &["dumpxml", &id, "--inactive"]).await?;
    let created = host.clock.wall().0 / 1000;
    for recorded in missing {
        let file = host.xml_file(redefinition(&recorded, created, &xml)).await?;
        let command = ["checkpoint-create", &id, &file.path(), "--redefine", "--redefine-validate"];
        let redefined = host.virsh.run(CHANGE, &command).await;
        match redefined {
            Ok(_) => seen.checkpoints.push(recorded.checkpoint),
            Err(failure) => {
                tracing::warn!(vm = %seen.domain.name, %failure, "what was written since an earlier instant is not known");
                seen.domain.marks.retain(|mark| mark.checkpoint != recorded.checkpoint);
            }
        }
    }
    Ok(())
}

/// Deletes all marks and checkpoints of a VM. libvirt removes bitmaps only while it runs: the marks of a VM that is off
/// stay until then, since they name its bitmaps.
pub(super) async fn forget_marks(host: &Host, vm: VmId) -> Result<(), Refusal> {
    let mut seen = host.query(vm).await?;
    let runs = seen.domain.run.is_some();
    if runs {
        redefine_missing(host, &mut seen).await?;
    }
    for checkpoint in &seen.checkpoints {
        delete_checkpoint(host, vm, checkpoint).await;
    }
    if runs {
        host.write_marks(vm, seen.persistent, true, &[]).await?;
    }
    Ok(())
}

/// Deletes a checkpoint, with its bitmaps as far as libvirt can.
async fn delete_checkpoint(host: &Host, vm: VmId, checkpoint: &str) {
    let id = vm.to_string();
    if host.virsh.run(CHANGE, &["checkpoint-delete", &id, checkpoint]).await.is_err() {
        _ = host.virsh.run(CHANGE, &["checkpoint-delete", &id, checkpoint, "--metadata"]).await;
    }
}

/// libvirt's folder for a running VM. Its name has the beginning of the VM's, so it is found by the number of the run.
fn folder(domains: &Path, seen: &DomainState) -> Result<PathBuf, Refusal> {
    let prefix = format!("domain-{}-", seen.domain.run.unwrap_or_default());
    let entries = std::fs::read_dir(domains).into_iter().flatten().flatten();
    let found = entries
        .map(|entry| entry.path())
        .find(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix)));
    found.ok_or_else(|| {
        let message = format!("libvirt's folder of VM {} is not in {}", seen.domain.name, domains.display());
        Refusal::new(Class::Failed, "no_domain_folder", message)
            .remedy("run the VM service as root, and on the host itself if it runs in a container")
    })
}

/// The name of the socket `number`, in few characters: its path has at most 107, and libvirt leaves room for
/// `monitor.sock`.
pub(super) fn socket_name(number: u64) -> String {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    let (mut rest, mut text) = (number, Vec::new());
    while rest > 0 || text.is_empty() {
        text.push(DIGITS[(rest % 36) as usize]);
        rest /= 36;
    }
    text.reverse();
    format!("{SOCKET}{}", String::from_utf8_lossy(&text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_is_named_as_shortly_as_the_monitor() {
        assert_eq!([0, 35, 36].map(socket_name), ["lf-0", "lf-z", "lf-10"]);
        let name = socket_name(2_800_000_000_000);
        assert!(name.len() <= "monitor.sock".len(), "{name}");
    }
}
