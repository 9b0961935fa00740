//! The libvirt hook that blocks the start of a VM that another site may run, whether by a user, autostart or a program.
//!
//! libvirt runs `/etc/libvirt/hooks/qemu.d/landfall` before it starts any VM, even one defined or migrated here later,
//! and aborts the start if the hook fails. The hook fails while the lock directory has a file named after the VM's
//! UUID. libvirt discovers new hooks only on start or reload, so the hook is first verified with a diskless probe
//! domain. It also records each start and stop ([`crate::run_events`]), and opens and closes the write maps of volumes.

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
use crate::bars::BLOCKED_MESSAGE;
use crate::codes;
use crate::libvirt::daemon::kind::Daemon;
use crate::libvirt::daemon::phrases::Phrase;
use crate::libvirt::daemon::virsh::{CHANGE, Trouble, Virsh};
use crate::libvirt::tracking::write_map::MAPS_DIR;
use crate::run_events::{EVENTS_DIR, EVENTS_MAX};
use crate::site::{Bars, HALF_WRITTEN_MESSAGE};

/// The path of the hook, relative to the libvirt daemon's root.
const HOOK_PATH: &str = "etc/libvirt/hooks/qemu.d/landfall";
/// The hook's error message for a VM that is failed over on another host.
const FAILED_OVER_MESSAGE: &str = "this VM is failed over, and must stay on its host until it is protected again";
/// The UUID of the diskless domain that verifies the hook. A working hook rejects its start.
pub(in crate::libvirt) const PROBE_VM: VmId = VmId(uuid::uuid!("1a9dfa11-0000-4000-8000-00000000100c"));

/// The UUID prefix of helper domains, which the hook allows to open reserved disks.
const HELPER_UUID_PREFIX: u128 = 0x1a9d_fa11_0001_4000_8000;

/// Returns the UUID of the helper domain `number`.
pub(in crate::libvirt) fn helper_id(number: u64) -> VmId {
    VmId(uuid::Uuid::from_u128((HELPER_UUID_PREFIX << 48) | u128::from(number % (1 << 48))))
}

pub(in crate::libvirt) fn is_helper(vm: VmId) -> bool {
    vm.0.as_u128() >> 48 == HELPER_UUID_PREFIX
}

/// The paths of the libvirt hook and of its lock directory.
#[derive(Clone, Debug)]
pub(super) struct Hook {
    file: PathBuf,
    locks: PathBuf,
    /// The program that opens and closes the write maps, if they are switched on.
    pub write_map: Option<PathBuf>,
}

/// The hook's ctime and the SELinux status. If either changes, the hook must be verified again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::libvirt) struct Conditions(Option<(i64, i64)>, Option<Vec<u8>>);

impl Hook {
    /// Creates the handle without I/O. The libvirt daemon has the root `root`, and must see `locks` at the same path.
    pub(super) fn new(root: &Path, locks: PathBuf) -> Self {
        Self { file: root.join(HOOK_PATH), locks, write_map: None }
    }

    /// Writes the hook if it is missing or different, and returns true if it did. Performs blocking I/O.
    pub(super) fn install(&self) -> Result<bool, Refusal> {
        let script = hook_script(&self.locks, self.write_map.as_deref());
        create_folder(&self.locks)?;
        create_folder(&self.locks.with_file_name(EVENTS_DIR))?;
        match fs::read(&self.file) {
            Ok(installed) if installed == script.as_bytes() => return Ok(false),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(fault("read", &self.file, &error)),
            _ => {}
        }
        let folder = folder_of(&self.file);
        fs::create_dir_all(folder).map_err(|error| fault("create", folder, &error))?;
        write_atomic(&self.file, &script, 0o755)?;
        Ok(true)
    }

    /// Returns a value that changes with the hook's label or mode, and with the SELinux policy or mode.
    pub(super) fn conditions(&self) -> Conditions {
        let ctime = fs::metadata(&self.file).ok().map(|file| (file.ctime(), file.ctime_nsec()));
        Conditions(ctime, fs::read("/sys/fs/selinux/status").ok())
    }

    /// Sets or clears the start block of `vm`. Performs blocking I/O.
    pub(super) fn lock(&self, vm: VmId, locked: bool) -> Result<(), Refusal> {
        let file = self.locks.join(vm.to_string());
        if locked {
            create_folder(&self.locks)?;
            write_atomic(&file, "", 0o644)?;
        } else {
            if !self.locks.exists() {
                return Ok(());
            }
            remove(&file)?;
        }
        sync_folder(&self.locks)
    }

    /// Reserves the images of `vm`: blocks the start of any VM with a `<source>` that contains one of `sources`. An
    /// empty list clears the reservation. Performs blocking I/O.
    pub(super) fn reserve(&self, vm: VmId, sources: &[String]) -> Result<(), Refusal> {
        let file = self.locks.join(format!("{vm}.reserved"));
        create_folder(&self.locks)?;
        match sources.is_empty() {
            true => remove(&file).and_then(|()| sync_folder(&self.locks)),
            false => write_atomic(&file, &(sources.join("\n") + "\n"), 0o644),
        }
    }

    /// Returns the *bars*: the start blocks and image reservations that the hook enforces. Performs blocking I/O.
    pub(super) fn bars(&self) -> Bars {
        let names = || {
            fs::read_dir(&self.locks).into_iter().flatten().filter_map(|file| file.ok()?.file_name().into_string().ok())
        };
        Bars {
            locked: names().filter_map(|name| name.parse().ok()).filter(|vm| *vm != PROBE_VM).collect(),
            reserved: names().filter_map(|name| name.strip_suffix(".reserved")?.parse().ok()).collect(),
            opened: Vec::new(),
        }
    }

    /// Returns true if `vm` is blocked from starting on this host.
    pub(super) fn is_locked(&self, vm: VmId) -> bool {
        self.locks.join(vm.to_string()).exists()
    }

    /// Returns the path of the marker file for a VM that was stopped only because of its start block.
    pub(super) fn stopped_file(&self, vm: VmId) -> PathBuf {
        self.locks.join(format!("{vm}.stopped"))
    }

    /// Verifies that libvirt runs the hook, by trying to start a blocked probe domain. Its XML is written to `folder`.
    pub(super) async fn verify(&self, virsh: &Virsh, host: &Host, folder: &Path) -> Result<(), Refusal> {
        let file = folder.join("hook-proof.xml");
        let xml = host.minimal_domain_xml("landfall-hook-proof", PROBE_VM);
        let (hook, path) = (self.clone(), file.clone());
        blocking(move || {
            write_atomic(&path, &xml, 0o600)?;
            hook.lock(PROBE_VM, true)
        })
        .await?;
        // Version 0.2.0 could leave a probe domain running, which would conflict with the new one.
        drop(virsh.run(CHANGE, &["destroy", &PROBE_VM.to_string()]).await);
        // `--autodestroy` removes the domain on disconnect, even if libvirt starts it after this call has timed out.
        let started = virsh.run(CHANGE, &["create", &file.to_string_lossy(), "--paused", "--autodestroy"]).await;
        if started.is_ok() {
            drop(virsh.run(CHANGE, &["destroy", &PROBE_VM.to_string()]).await);
        }
        let (hook, path) = (self.clone(), file.clone());
        blocking(move || {
            hook.lock(PROBE_VM, false)?;
            remove(&path)
        })
        .await?;
        let daemon = Daemon::of_host();
        let unverified = |why: String| {
            Refusal::new(Class::Refused, codes::LOCK_WITHOUT_EFFECT, why)
                .field("vm_service.kind")
                .remedy(format!("run `systemctl reload {daemon}` on this host; running VMs are not affected"))
        };
        match started {
            Err(failure) if failure.said.contains(BLOCKED_MESSAGE) => Ok(()),
            Err(failure) if failure.said.contains(HOOK_PATH) && Phrase::NotExecutable.is_in(&failure.said) => {
                let file = self.file.clone();
                blocking(move || remove(&file).and_then(|()| sync_folder(folder_of(&file)))).await?;
                Err(hook_forbidden_error())
            }
            Err(failure) if failure.trouble == Trouble::Silent => {
                let why = format!(
                    "timed out while checking that libvirt runs Landfall's hook {}: {failure}",
                    self.file.display()
                );
                Err(unverified(why)
                    .remedy("no action is needed if this host is only busy; Landfall retries automatically"))
            }
            Err(failure) => {
                let why = format!("cannot verify that libvirt runs Landfall's hook {}: {failure}", self.file.display());
                Err(unverified(why).remedy(format!(
                    "run `{}` to see why the empty VM that tests the hook does not start",
                    daemon.log_command()
                )))
            }
            Ok(_) if is_selinux_enforcing() => {
                let why = format!(
                    "libvirt does not run Landfall's hook {}, or the hook cannot access {}",
                    self.file.display(),
                    self.locks.display()
                );
                Err(unverified(why).remedy(format!(
                    "run `/usr/share/landfall/label` to set the SELinux labels on Landfall's files, then \
                     `systemctl reload {daemon}`"
                )))
            }
            Ok(_) => Err(unverified(format!(
                "libvirt has not loaded Landfall's hook {} yet, so a VM that is running at another site could \
                 also be started on this host",
                self.file.display()
            ))),
        }
    }
}

fn is_selinux_enforcing() -> bool {
    fs::read("/sys/fs/selinux/enforce").is_ok_and(|mode| mode.starts_with(b"1"))
}

/// Builds the error for a hook that libvirt cannot execute. The caller removes the hook, as it would block every VM.
fn hook_forbidden_error() -> Refusal {
    let message = format!(
        "libvirt is not permitted to run /{HOOK_PATH}, so Landfall removed the hook. A VM that is running at another \
         site could also be started on this host"
    );
    Refusal::new(Class::Refused, codes::HOOK_FORBIDDEN, message).field("vm_service.kind").remedy(
        "allow libvirt to execute files in that directory (remove `noexec`; with SELinux, run \
         `/usr/share/landfall/label`), then run `systemctl restart landfall-vms`",
    )
}

/// Returns the hook script. It reads the domain XML, in which only the single-line name precedes the UUID.
fn hook_script(locks: &Path, write_map: Option<&Path>) -> String {
    let [locks, program] =
        [locks, write_map.unwrap_or(Path::new(""))].map(|path| path.to_string_lossy().replace('\'', r"'\''"));
    let helper = helper_id(0).to_string();
    let helper = helper.trim_end_matches('0');
    format!(
        r#"#!/bin/sh
# Written by Landfall. Keeps libvirt from starting a VM of which another site has the right to run it.
locks='{locks}'
program='{program}'
maps=${{locks%/*}}/{MAPS_DIR}
case $2 in migrate | prepare | started | stopped | release) ;; *) exit 0 ;; esac
# record OPERATION [FILE]: a failure is ignored, because libvirt would kill the VM.
record() {{
  events=${{locks%/*}}/{EVENTS_DIR} operation=$1 reference=$2
  set -- "$events"/*
  [ $# -lt {EVENTS_MAX} ] && read -r boot </proc/sys/kernel/random/boot_id && read -r uptime _ </proc/uptime &&
    touch ${{reference:+-r "$reference"}} "$events/${{boot}}_${{uptime}}_${{vm}}_$operation"
}} 2>/dev/null
disks=0 is_disk= has_volume= marks= run=
vm=
while IFS= read -r line; do
  case $line in
  *'<uuid>'*'</uuid>'*)
    [ -z "$vm" ] || continue
    line=${{line#*<uuid>}}
    vm=${{line%%</uuid>*}}
    case $vm in {helper}*) exit 0 ;; esac
    case $2 in
    migrate | release) continue ;;
    started | stopped) record "$2"; exit 0 ;;
    esac
    if [ -e "$locks/$vm" ]; then
      while IFS= read -r line; do
        case $line in *'<landfall:role '*part=?failed-over*)
          echo "{FAILED_OVER_MESSAGE}: \`landfall status\` shows how" >&2
          exit 1
          ;;
        esac
      done
      echo "{BLOCKED_MESSAGE}: \`landfall failover status\` shows more" >&2
      exit 1
    fi
    ;;
  '<domain '*" id='"*) run=${{line#*" id='"}} run=${{run%%"'"*}} ;;
  *'<landfall-marks:mark '*' map="'*)
    line=${{line#*' map="'}}
    marks="$marks${{line%%'"'*}}
"
    ;;
  *'<disk '*"device='disk'"*) is_disk=yes disks=$((disks + 1)) ;;
  *'</disk>'*) is_disk= ;;
  *'<source '*)
    case $is_disk$line in yes*" dev='"* | yes*" pool='"*) has_volume=yes ;; esac
    [ "$2" = prepare ] || continue
    case $is_disk$line in yes*" file='/"*)
      file=${{line#*" file='"}}
      record "written$disks" "${{file%%"'"*}}"
    esac
    is_disk=
    for list in "$locks"/*.reserved; do
      [ -e "$list" ] || continue
      while IFS= read -r source; do
        case $line in *"$source"*)
          echo "{HALF_WRITTEN_MESSAGE}: \`landfall doctor\` shows what to do" >&2
          exit 1
          ;;
        esac
      done <"$list"
    done
    ;;
  esac
done
# Neither a failure nor hung storage may keep libvirt waiting. The inner timeout kills the program, and the outer one stops
# waiting for its end. Without --foreground, they would kill libvirt too wherever SELinux denies them a process group.
if [ -n "$program" ] && [ -n "$vm" ] && {{ [ -n "$has_volume" ] || [ -d "$maps/$vm" ]; }}; then
  timeout --foreground -s KILL 8 timeout --foreground -s KILL 5 "$program" vm-hook "$maps" "$vm" "$2" "$run" "$marks"
fi </dev/null >/dev/null 2>&1
exit 0
"#
    )
}

/// Creates a directory that QEMU's user can traverse but not list. Each file's own mode controls read access.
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

/// Writes a file that only its owner can read, as definitions can contain passwords. Creates its directory if needed.
pub(in crate::libvirt) fn write_private(path: &Path, text: &str) -> Result<(), Refusal> {
    create_folder(folder_of(path))?;
    write_atomic(path, text, 0o600)
}

/// Serializes file writes, because a cancelled call may still be writing the same file.
static WRITE_LOCK: Mutex<()> = Mutex::new(());

/// Writes a file atomically and durably. `mode` is applied last, so a partial script is never executable.
pub(in crate::libvirt) fn write_atomic(path: &Path, text: &str, mode: u32) -> Result<(), Refusal> {
    let _guard = WRITE_LOCK.lock();
    let temp_path = temporary(path);
    remove(&temp_path)?;
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temp_path);
    let mut file = file.map_err(|error| fault("create", &temp_path, &error))?;
    file.write_all(text.as_bytes())
        .and_then(|()| file.set_permissions(Permissions::from_mode(mode)))
        .map_err(|error| fault("write", &temp_path, &error))?;
    sync(&file, &temp_path)?;
    rename(&temp_path, path)?;
    sync_folder(folder_of(path))
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;
    use crate::run_events::RunEventKind::{Started, Stopped, Written};

    const VM: &str = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0e2";
    const SOURCE: &str = "file='/vms/web.qcow2'";

    /// Runs the hook for a VM of this name. Returns whether it succeeded, and its stderr.
    fn run_hook(hook: &Hook, name: &str, operation: &str) -> (bool, String) {
        let id = name.strip_prefix("landfall-helper-").map_or(VM.parse().unwrap(), |n| helper_id(n.parse().unwrap()));
        let xml = format!(
            "<domain type='kvm'>\n  <name>{name}</name>\n  <uuid>{id}</uuid>\n  <title>&lt;uuid&gt;</title>\n  \
             <source {SOURCE}/>\n<disk type='file' device='disk'>\n<source file='/bin/sh' index='1'/>\n\
             <source file='/etc/passwd'/>\n</disk>\n</domain>\n"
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
    fn libvirt_hook_blocks_only_start_of_fenced_vms_and_only_in_prepare_phase() {
        let root = tempfile::tempdir().unwrap();
        let hook = Hook::new(root.path(), root.path().join("it's $(here)/locks"));
        let vm: VmId = VM.parse().unwrap();
        assert!(hook.install().unwrap() && !hook.install().unwrap());
        assert!(run_hook(&hook, "web", "prepare").0);
        hook.lock(vm, true).unwrap();
        assert!(hook.is_locked(vm) && !hook.is_locked(PROBE_VM));
        for name in ["web", "&lt;uuid&gt;x&lt;/uuid&gt;", "a b $HOME `id`"] {
            let (started, said) = run_hook(&hook, name, "prepare");
            assert!(
                !started && said.contains(BLOCKED_MESSAGE) && said.contains("`landfall failover status`"),
                "{said}"
            );
        }
        for operation in ["start", "stopped", "release", "migrate"] {
            assert!(run_hook(&hook, "web", operation).0, "{operation}");
        }
        hook.lock(vm, false).unwrap();
        hook.lock(vm, false).unwrap();
        assert!(run_hook(&hook, "web", "prepare").0);
        // After Landfall is uninstalled, the hook must not block any VM.
        fs::remove_dir_all(&hook.locks).unwrap();
        assert!(run_hook(&hook, "web", "prepare").0);
        hook.lock(vm, false).unwrap();
    }

    #[test]
    fn libvirt_hook_lets_only_helper_vm_start_on_disk_that_is_being_restored() {
        let root = tempfile::tempdir().unwrap();
        let hook = Hook::new(root.path(), root.path().join("locks"));
        hook.install().unwrap();
        hook.reserve(VM.parse().unwrap(), &[SOURCE.to_owned()]).unwrap();
        assert!(run_hook(&hook, "web", "prepare").1.contains(HALF_WRITTEN_MESSAGE));
        assert!(run_hook(&hook, "landfall-helper-1", "prepare").0);
    }

    #[test]
    fn libvirt_hook_records_starts_and_stops_and_succeeds_if_it_cannot() {
        let root = tempfile::tempdir().unwrap();
        let hook = Hook::new(root.path(), root.path().join("it's $(here)/locks"));
        let folder = hook.locks.with_file_name(EVENTS_DIR);
        hook.install().unwrap();
        let service = crate::attach::Remote::new("");
        let before = crate::VmService::uptime(&service) - std::time::Duration::from_millis(10);
        for operation in ["prepare", "start", "started", "stopped", "release"] {
            assert!(run_hook(&hook, "web", operation).0 && run_hook(&hook, "landfall-helper-1", operation).0);
        }
        let mut events = crate::run_events::take(&folder).unwrap();
        events.sort_by_key(|event| event.kind);
        assert_eq!(Vec::from_iter(events.iter().map(|event| event.kind)), [Stopped, Started, Written]);
        assert_eq!(events[2].at.wall.0 / 1000, fs::metadata("/bin/sh").unwrap().mtime().unsigned_abs());
        for event in events {
            assert_eq!((event.vm, event.at.boot_id), (VM.parse().unwrap(), crate::VmService::boot_id(&service)));
            assert!((before..=crate::VmService::uptime(&service)).contains(&event.at.uptime));
        }
        fs::remove_dir(&folder).unwrap();
        assert!(run_hook(&hook, "web", "started").0);
    }

    #[test]
    fn libvirt_hook_starts_the_vm_if_the_write_map_program_fails_or_hangs() {
        let root = tempfile::tempdir().unwrap();
        let (program, mut hook) = (root.path().join("program"), Hook::new(root.path(), root.path().join("locks")));
        hook.write_map = Some(program.clone());
        hook.install().unwrap();
        fs::create_dir_all(root.path().join(MAPS_DIR).join(VM)).unwrap();
        assert!(run_hook(&hook, "web", "prepare").0, "there is no program");
        write_atomic(
            &program,
            "#!/bin/sh\necho $4 >>$0.log\necho noise >&2\n[ $4 = prepare ] && exec sleep 600\n",
            0o755,
        )
        .unwrap();
        for operation in ["migrate", "prepare", "started", "release"] {
            assert_eq!(run_hook(&hook, "web", operation), (true, String::new()));
        }
        assert_eq!(fs::read_to_string(program.with_extension("log")).unwrap(), "migrate\nprepare\nrelease\n");
    }

    #[test]
    fn modified_libvirt_hook_is_reinstalled() {
        let root = tempfile::tempdir().unwrap();
        let hook = Hook::new(root.path(), root.path().join("locks"));
        hook.install().unwrap();
        fs::write(&hook.file, "#!/bin/sh\n").unwrap();
        assert!(hook.install().unwrap());
        hook.lock(VM.parse().unwrap(), true).unwrap();
        assert!(!run_hook(&hook, "web", "prepare").0);
        let listed = fs::read_dir(folder_of(&hook.file)).unwrap().count();
        assert_eq!(listed, 1, "libvirt runs every file in there");
    }
}
