//! Keeps libvirt from starting a VM that another cluster may run, whoever asks: a person, autostart, another program.
//!
//! libvirt runs `/etc/libvirt/hooks/qemu.d/landfall` before it starts a VM, also one that is defined or migrated here
//! later, and starts none where the hook fails. The hook fails while a file with the VM's UUID lies in the folder of the
//! locks. libvirt finds a new hook only when its daemon starts or is reloaded, so before the first lock a domain without
//! disks has to prove that it works.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable::{fault, folder_of, remove, rename, sync, sync_folder, temporary};
use parking_lot::Mutex;

use super::host::Host;
use crate::aside::blocking;
use crate::codes;
use crate::libvirt::daemon::phrases::Phrase;
use crate::libvirt::daemon::virsh::{CHANGE, Trouble, Virsh};
use crate::site::{Bars, HALF_WRITTEN};

/// Where libvirt looks for hooks, from its daemon's root.
const HOOK: &str = "etc/libvirt/hooks/qemu.d/landfall";
/// What the hook says, by which its refusal is known.
const SAID: &str = "another site has the right to run this VM";
/// What it says to a VM that is failed over on another host.
const FAILED_OVER: &str = "this VM is failed over, and must stay on its host until it is protected again";
/// The domain that proves that the hook works. It has no disk, and is never started where the hook works.
pub(in crate::libvirt) const PROOF: VmId = VmId(uuid::uuid!("1a9dfa11-0000-4000-8000-00000000100c"));

/// How the UUID of a helper begins. The hook lets it have a reserved disk.
const HELPER: u128 = 0x1a9d_fa11_0001_4000_8000;

/// The UUID of the helper `number`.
pub(in crate::libvirt) fn helper_id(number: u64) -> VmId {
    VmId(uuid::Uuid::from_u128((HELPER << 48) | u128::from(number % (1 << 48))))
}

pub(in crate::libvirt) fn is_helper(vm: VmId) -> bool {
    vm.0.as_u128() >> 48 == HELPER
}

/// The hook of this host's libvirt, and the folder of its locks.
#[derive(Clone, Debug)]
pub(super) struct Hook {
    file: PathBuf,
    locks: PathBuf,
}

/// What a proof of the hook depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::libvirt) struct Conditions(Option<(i64, i64)>, Option<Vec<u8>>);

impl Hook {
    /// Nothing is done yet. `root` is that of libvirt's daemon, which must see `locks` by the same path.
    pub(super) fn new(root: &Path, locks: PathBuf) -> Self {
        Self { file: root.join(HOOK), locks }
    }

    /// Writes the hook where it is missing or another one; whether it did. Blocks.
    pub(super) fn install(&self) -> Result<bool, Refusal> {
        let script = script(&self.locks);
        create_folder(&self.locks)?;
        match fs::read(&self.file) {
            Ok(found) if found == script.as_bytes() => return Ok(false),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(fault("read", &self.file, &error)),
            _ => {}
        }
        let folder = folder_of(&self.file);
        fs::create_dir_all(folder).map_err(|error| fault("create", folder, &error))?;
        write(&self.file, &script, 0o755)?;
        Ok(true)
    }

    /// What changes when the hook gets another label or mode, or SELinux another policy or mode.
    pub(super) fn conditions(&self) -> Conditions {
        let changed = fs::metadata(&self.file).ok().map(|file| (file.ctime(), file.ctime_nsec()));
        Conditions(changed, fs::read("/sys/fs/selinux/status").ok())
    }

    /// Keeps a VM from being started, or gives it free. Blocks.
    pub(super) fn lock(&self, vm: VmId, locked: bool) -> Result<(), Refusal> {
        let file = self.locks.join(vm.to_string());
        if locked {
            create_folder(&self.locks)?;
            write(&file, "", 0o644)?;
        } else {
            if !self.locks.exists() {
                return Ok(());
            }
            remove(&file)?;
        }
        sync_folder(&self.locks)
    }

    /// Keeps every VM from being started whose definition has one of `sources` in a `<source>`; these are the old images
    /// of `vm`. Blocks.
    pub(super) fn reserve(&self, vm: VmId, sources: &[String]) -> Result<(), Refusal> {
        let file = self.locks.join(format!("{vm}.reserved"));
        create_folder(&self.locks)?;
        match sources.is_empty() {
            true => remove(&file).and_then(|()| sync_folder(&self.locks)),
            false => write(&file, &(sources.join("\n") + "\n"), 0o644),
        }
    }

    /// The marks that the hook heeds. Blocks.
    pub(super) fn bars(&self) -> Bars {
        let names = || {
            fs::read_dir(&self.locks).into_iter().flatten().filter_map(|file| file.ok()?.file_name().into_string().ok())
        };
        Bars {
            locked: names().filter_map(|name| name.parse().ok()).filter(|vm| *vm != PROOF).collect(),
            reserved: names().filter_map(|name| name.strip_suffix(".reserved")?.parse().ok()).collect(),
            opened: Vec::new(),
        }
    }

    /// Whether a VM must not be started here.
    pub(super) fn is_locked(&self, vm: VmId) -> bool {
        self.locks.join(vm.to_string()).exists()
    }

    /// The file that says that a VM is off only because it is locked.
    pub(super) fn stopped_file(&self, vm: VmId) -> PathBuf {
        self.locks.join(format!("{vm}.stopped"))
    }

    /// Proves that libvirt asks the hook. `folder` is for the description of the domain that it must not start.
    pub(super) async fn prove(&self, virsh: &Virsh, host: &Host, folder: &Path) -> Result<(), Refusal> {
        let (file, kind, architecture) = (folder.join("hook-proof.xml"), host.kind(), &host.architecture);
        let xml = format!(
            "<domain type='{kind}'><name>landfall-hook-proof</name><uuid>{PROOF}</uuid><memory unit='MiB'>16</memory>\
             <os><type arch='{architecture}'>hvm</type></os><devices><memballoon model='none'/></devices></domain>"
        );
        let (hook, path) = (self.clone(), file.clone());
        blocking(move || {
            write(&path, &xml, 0o600)?;
            hook.lock(PROOF, true)
        })
        .await?;
        // Version 0.2.0 could leave one behind, which would refuse this one.
        drop(virsh.run(CHANGE, &["destroy", &PROOF.to_string()]).await);
        // It ends with the connection, also if libvirt starts it only after this call has been given up.
        let started = virsh.run(CHANGE, &["create", &file.to_string_lossy(), "--paused", "--autodestroy"]).await;
        if started.is_ok() {
            drop(virsh.run(CHANGE, &["destroy", &PROOF.to_string()]).await);
        }
        let (hook, path) = (self.clone(), file.clone());
        blocking(move || {
            hook.lock(PROOF, false)?;
            remove(&path)
        })
        .await?;
        let unproven = |why: String| {
            Refusal::new(Class::Refused, codes::LOCK_WITHOUT_EFFECT, why)
                .field("vm_service.kind")
                .remedy("run `systemctl reload libvirtd` (or `virtqemud`) on this host; running VMs are not affected")
        };
        match started {
            Err(failure) if failure.said.contains(SAID) => Ok(()),
            Err(failure) if failure.said.contains(HOOK) && Phrase::NotExecutable.is_in(&failure.said) => {
                let file = self.file.clone();
                blocking(move || remove(&file).and_then(|()| sync_folder(folder_of(&file)))).await?;
                Err(forbidden())
            }
            Err(failure) if failure.trouble == Trouble::Silent => {
                let why = format!(
                    "timed out while checking that libvirt runs Landfall's hook {}: {failure}",
                    self.file.display()
                );
                Err(unproven(why)
                    .remedy("no action is needed if this host is only busy; Landfall retries automatically"))
            }
            Err(failure) => {
                let why = format!("cannot verify that libvirt runs Landfall's hook {}: {failure}", self.file.display());
                Err(unproven(why).remedy(
                    "run `journalctl -u libvirtd` (or `virtqemud`) to see why the empty VM that tests the hook \
                     does not start",
                ))
            }
            Ok(_) if has_selinux() => {
                let why = format!(
                    "libvirt does not run Landfall's hook {}, or the hook cannot access {}",
                    self.file.display(),
                    self.locks.display()
                );
                Err(unproven(why).remedy(
                    "run `/usr/share/landfall/label` to set the SELinux labels on Landfall's files, then \
                     `systemctl reload libvirtd` (or `virtqemud`)",
                ))
            }
            Ok(_) => Err(unproven(format!(
                "libvirt has not loaded Landfall's hook {} yet, so a VM that is running at another site could \
                 also be started on this host",
                self.file.display()
            ))),
        }
    }
}

fn has_selinux() -> bool {
    fs::read("/sys/fs/selinux/enforce").is_ok_and(|mode| mode.starts_with(b"1"))
}

/// libvirt starts no VM at all while a hook fails, so this one has been removed.
fn forbidden() -> Refusal {
    let message = format!(
        "libvirt is not permitted to run /{HOOK}, so Landfall removed the hook. A VM that is running at another \
         site could also be started on this host"
    );
    Refusal::new(Class::Refused, codes::HOOK_FORBIDDEN, message).field("vm_service.kind").remedy(
        "allow libvirt to execute files in that directory (remove `noexec`; with SELinux, run \
         `/usr/share/landfall/label`), then run `systemctl restart landfall-vms`",
    )
}

/// The hook. libvirt gives it the VM's description, in which the name alone stands before the UUID, and has no line break.
fn script(locks: &Path) -> String {
    let locks = locks.to_string_lossy().replace('\'', r"'\''");
    let helper = helper_id(0).to_string();
    let helper = helper.trim_end_matches('0');
    format!(
        r#"#!/bin/sh
# Written by Landfall. Keeps libvirt from starting a VM of which another site has the right to run it.
locks='{locks}'
[ "$2" = prepare ] || exit 0
vm=
while IFS= read -r line; do
  case $line in
  *'<uuid>'*'</uuid>'*)
    [ -z "$vm" ] || continue
    line=${{line#*<uuid>}}
    vm=${{line%%</uuid>*}}
    if [ -e "$locks/$vm" ]; then
      while IFS= read -r line; do
        case $line in *'<landfall:role '*part=?failed-over*)
          echo "{FAILED_OVER}: \`landfall status\` shows how" >&2
          exit 1
          ;;
        esac
      done
      echo "{SAID}: \`landfall failover status\` shows more" >&2
      exit 1
    fi
    case $vm in {helper}*) exit 0 ;; esac
    ;;
  *'<source '*)
    for list in "$locks"/*.reserved; do
      [ -e "$list" ] || continue
      while IFS= read -r source; do
        case $line in *"$source"*)
          echo "{HALF_WRITTEN}: \`landfall doctor\` shows what to do" >&2
          exit 1
          ;;
        esac
      done <"$list"
    done
    ;;
  esac
done
exit 0
"#
    )
}

/// QEMU's user passes through the folder of the service; what others may read there is a matter of each file.
pub(in crate::libvirt) fn create_folder(folder: &Path) -> Result<(), Refusal> {
    if folder.is_dir() {
        return Ok(());
    }
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o711)
        .create(folder)
        .map_err(|error| fault("create", folder, &error))?;
    sync_folder(folder_of(folder))
}

/// Held while a file is written: a call that its caller has given up may still write the same one.
static WRITING: Mutex<()> = Mutex::new(());

/// Writes a file whole or not at all, durably. It has its mode only once it is complete: nobody runs half a program.
pub(in crate::libvirt) fn write(path: &Path, text: &str, mode: u32) -> Result<(), Refusal> {
    let _alone = WRITING.lock();
    let fresh = temporary(path);
    remove(&fresh)?;
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&fresh);
    let mut file = file.map_err(|error| fault("create", &fresh, &error))?;
    file.write_all(text.as_bytes())
        .and_then(|()| file.set_permissions(Permissions::from_mode(mode)))
        .map_err(|error| fault("write", &fresh, &error))?;
    sync(&file, &fresh)?;
    rename(&fresh, path)?;
    sync_folder(folder_of(path))
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    const VM: &str = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0e2";
    const SOURCE: &str = "file='/vms/web.qcow2'";

    /// What the hook answers for a VM of this name.
    fn asked(hook: &Hook, name: &str, operation: &str) -> (bool, String) {
        let id = name.strip_prefix("landfall-helper-").map_or(VM.parse().unwrap(), |n| helper_id(n.parse().unwrap()));
        let xml = format!(
            "<domain type='kvm'>\n  <name>{name}</name>\n  <uuid>{id}</uuid>\n  <title>&lt;uuid&gt;</title>\n  \
             <source {SOURCE}/>\n</domain>\n"
        );
        let mut child = Command::new(&hook.file)
            .args([name, operation, "begin", "-"])
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // It may have ended without reading.
        drop(child.stdin.take().unwrap().write_all(xml.as_bytes()));
        let output = child.wait_with_output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    }

    #[test]
    fn the_hook_refuses_a_locked_vm_alone_and_only_before_it_starts() {
        let root = tempfile::tempdir().unwrap();
        let hook = Hook::new(root.path(), root.path().join("it's $(here)/locks"));
        let vm: VmId = VM.parse().unwrap();
        assert!(hook.install().unwrap() && !hook.install().unwrap());
        assert!(asked(&hook, "web", "prepare").0);
        hook.lock(vm, true).unwrap();
        assert!(hook.is_locked(vm) && !hook.is_locked(PROOF));
        for name in ["web", "&lt;uuid&gt;x&lt;/uuid&gt;", "a b $HOME `id`"] {
            let (started, said) = asked(&hook, name, "prepare");
            assert!(!started && said.contains(SAID) && said.contains("`landfall failover status`"), "{said}");
        }
        for operation in ["start", "stopped", "release", "migrate"] {
            assert!(asked(&hook, "web", operation).0, "{operation}");
        }
        hook.lock(vm, false).unwrap();
        hook.lock(vm, false).unwrap();
        assert!(asked(&hook, "web", "prepare").0);
        // What is no longer installed must not keep a host from its VMs.
        fs::remove_dir_all(&hook.locks).unwrap();
        assert!(asked(&hook, "web", "prepare").0);
        hook.lock(vm, false).unwrap();
    }

    #[test]
    fn only_a_helper_may_have_a_reserved_disk() {
        let root = tempfile::tempdir().unwrap();
        let hook = Hook::new(root.path(), root.path().join("locks"));
        hook.install().unwrap();
        hook.reserve(VM.parse().unwrap(), &[SOURCE.to_owned()]).unwrap();
        assert!(asked(&hook, "web", "prepare").1.contains(HALF_WRITTEN));
        assert!(asked(&hook, "landfall-helper-1", "prepare").0);
    }

    #[test]
    fn a_changed_hook_is_written_anew() {
        let root = tempfile::tempdir().unwrap();
        let hook = Hook::new(root.path(), root.path().join("locks"));
        hook.install().unwrap();
        fs::write(&hook.file, "#!/bin/sh\n").unwrap();
        assert!(hook.install().unwrap());
        hook.lock(VM.parse().unwrap(), true).unwrap();
        assert!(!asked(&hook, "web", "prepare").0);
        let listed = fs::read_dir(folder_of(&hook.file)).unwrap().count();
        assert_eq!(listed, 1, "libvirt runs every file in there");
    }
}
