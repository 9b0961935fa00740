//! Resolves a VM's program in the same way as the launcher, and checks that the program may and can run.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use landfall_proto::id::NodeName;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use rustix::fs::{Access, access};
use rustix::io::Errno;

use crate::codes;
use crate::launching;
use crate::launching::Starter;
use crate::service::Terms;

/// The search path that execvp(3) uses if `PATH` is unset.
const DEFAULT_SEARCH_PATH: &str = "/bin:/usr/bin";

/// Resolves `program` relative to `folder` if it contains a slash. Otherwise returns the name for a `PATH` lookup.
pub(super) fn resolve_path(folder: &Path, program: &str) -> PathBuf {
    // Normalize the path, so that messages do not contain `/./`.
    if program.contains('/') { folder.join(program).components().collect() } else { PathBuf::from(program) }
}

/// Fails if `command` is a program that an untrusted site has supplied. It would run with this service's privileges.
pub(super) fn check_trusted(command: &[String], terms: &Terms) -> Result<(), Refusal> {
    if terms.trusted || !matches!(Starter::of(command), Starter::Program(_)) {
        return Ok(());
    }
    let primary = terms.primary.as_ref().map_or("PRIMARY", |primary| primary.as_str());
    let message = format!("the VM is started by a command from {primary}, which is not trusted to run programs here");
    Err(Refusal::new(Class::Refused, codes::NOT_TRUSTED, message).field("command").remedy(format!(
        "if its administrators may have root access to this site's hosts, run `landfall authorization add {primary} \
         --trusted`; a third site must also trust the site that forwards the VM"
    )))
}

/// Checks that `command` of the VM in `folder` can be executed on `node`. `search_path` is the service's `PATH`.
pub(super) fn check_executable(
    node: &NodeName,
    folder: &Path,
    command: &[String],
    search_path: Option<&OsStr>,
) -> Result<(), Refusal> {
    let program = match Starter::of(command) {
        Starter::Program([program, ..]) => program,
        Starter::Libvirt => return Err(launching::needs_libvirt_error(node)),
        _ => return Ok(()),
    };
    let has_slash = program.contains('/');
    let candidates: Vec<PathBuf> = match has_slash {
        true => vec![resolve_path(folder, program)],
        // An empty `PATH` entry means the command's working directory.
        false => std::env::split_paths(search_path.unwrap_or(OsStr::new(DEFAULT_SEARCH_PATH)))
            .map(|part| folder.join(part).join(program))
            .collect(),
    };
    let mut first_unusable = None;
    for path in candidates {
        match access(&path, Access::EXEC_OK) {
            Ok(()) if path.is_file() => return Ok(()),
            // Remember the first unusable candidate, and keep searching.
            Ok(()) => _ = first_unusable.get_or_insert((path, "is not a file".to_owned())),
            Err(Errno::NOENT | Errno::NOTDIR) => {}
            Err(error) => _ = first_unusable.get_or_insert((path, format!("cannot be executed: {error}"))),
        }
    }
    let program_error = |why: String| Refusal::new(Class::Refused, codes::PROGRAM_MISSING, why).field("command");
    Err(match first_unusable {
        Some((path, why)) => {
            program_error(format!("the VM's program {} on host {node} {why}", quoted(&path.to_string_lossy())))
                .remedy(format!("run `chmod a+x {}` so that the VM service can execute it", path.display()))
        }
        None if !has_slash => {
            program_error(format!("the VM's program {} is not in the PATH of host {node}", quoted(program)))
                .remedy("install it on this host, or give its full path in the VM's vm.toml")
        }
        None if program.starts_with('/') => {
            program_error(format!("the VM's program {} does not exist on host {node}", quoted(program))).remedy(
                "install it on this host, or change command in the VM's vm.toml to a program that both sites have",
            )
        }
        None => {
            let path = resolve_path(folder, program);
            program_error(format!(
                "the VM's program {} is not on host {node} (there is no {})",
                quoted(program),
                path.display()
            ))
            .remedy(format!(
                "copy the program to {} on this host, or set command in vm.toml to the full path of a program \
                 that both sites have",
                folder.display()
            ))
        }
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn executable_check_resolves_programs_like_the_launcher() {
        let root = tempfile::tempdir().unwrap();
        let (folder, tools) = (root.path().join("vm"), root.path().join("tools"));
        for folder in [folder.join("bin"), folder.join("here"), tools.clone()] {
            fs::create_dir_all(folder).unwrap();
        }
        for (file, mode) in [("vm/guest", 0o755), ("vm/bin/guest", 0o755), ("tools/tool", 0o755), ("tools/data", 0o644)]
        {
            fs::write(root.path().join(file), "#!/bin/sh\n").unwrap();
            fs::set_permissions(root.path().join(file), fs::Permissions::from_mode(mode)).unwrap();
        }
        let node = "r1".parse().unwrap();
        let search = std::env::join_paths([root.path().join("none"), tools.clone()]).unwrap();
        let ask =
            |program: &str| check_executable(&node, &folder, &[program.to_owned(), "x".to_owned()], Some(&search));
        for there in ["./guest", "bin/guest", "../tools/tool", "tool", tools.join("tool").to_str().unwrap(), "/bin/sh"]
        {
            ask(there).unwrap_or_else(|refusal| panic!("{there}: {refusal}"));
        }
        for (missing, told, remedy) in [
            ("./gast", "there is no", folder.to_str().unwrap()),
            ("guest", "PATH of host r1", "full path"),
            ("/opt/none/qemu", "'/opt/none/qemu' does not exist on host r1", "install it"),
            ("data", "cannot be executed", "chmod"),
            ("./here", "is not a file", "execute"),
            ("libvirt", "runs in libvirt, but host r1", "kind = \"libvirt\""),
        ] {
            let refusal = ask(missing).unwrap_err();
            assert!(refusal.message.contains(told), "{refusal}");
            assert!(refusal.remedy.as_ref().unwrap().contains(remedy), "{refusal}");
        }
        assert_eq!(check_executable(&node, &folder, &[], None), Ok(()));
        assert_eq!(check_executable(&node, &folder, &["sh".to_owned()], None), Ok(()));
    }
}
