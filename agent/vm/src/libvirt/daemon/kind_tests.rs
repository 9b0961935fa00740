//! Identifies the daemon from the files that hosts of both kinds have.

use std::os::unix::fs::symlink;

use tempfile::TempDir;

use super::*;

fn create(root: &Path, file: &str, content: &str) {
    let path = root.join(file);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

/// Returns the root of a host that has both daemons installed, as RHEL 9 has.
fn host_with_both() -> TempDir {
    let root = tempfile::tempdir().unwrap();
    create(root.path(), "usr/sbin/libvirtd", "");
    create(root.path(), "usr/sbin/virtqemud", "");
    root
}

/// Creates the link that `systemctl enable` creates. Its target does not exist under `root`.
fn enable(root: &Path, target: &str, unit: &str) {
    let folder = root.join(format!("etc/systemd/system/{target}.wants"));
    fs::create_dir_all(&folder).unwrap();
    symlink(format!("/nonexistent/{unit}"), folder.join(unit)).unwrap();
}

#[test]
fn a_daemon_with_a_process_is_preferred_to_an_enabled_one() {
    for (running, enabled) in [(Daemon::Monolithic, Daemon::Modular), (Daemon::Modular, Daemon::Monolithic)] {
        let root = host_with_both();
        enable(root.path(), "multi-user.target", &format!("{enabled}.service"));
        create(root.path(), &format!("run/{running}.pid"), "700");
        create(root.path(), "proc/700/comm", &format!("{running}\n"));
        assert_eq!(Daemon::under(root.path()), running);
        // The daemon has crashed, and another program has its process ID.
        create(root.path(), "proc/700/comm", "bash\n");
        assert_eq!(Daemon::under(root.path()), enabled);
    }
}

#[test]
fn a_stopped_daemon_is_found_by_its_enabled_socket() {
    let root = host_with_both();
    enable(root.path(), "sockets.target", "libvirtd.socket");
    assert_eq!(Daemon::under(root.path()), Daemon::Monolithic);
}

#[test]
fn masked_daemon_is_not_selected() {
    let root = host_with_both();
    enable(root.path(), "sockets.target", "virtqemud.socket");
    symlink("/dev/null", root.path().join("etc/systemd/system/virtqemud.service")).unwrap();
    assert_eq!(Daemon::under(root.path()), Daemon::Monolithic);
}

#[test]
fn installed_daemon_is_selected_if_no_unit_is_enabled() {
    let root = host_with_both();
    assert_eq!(Daemon::under(root.path()), Daemon::Modular);
    fs::remove_file(root.path().join("usr/sbin/virtqemud")).unwrap();
    assert_eq!(Daemon::under(root.path()), Daemon::Monolithic);
}

#[test]
fn the_log_command_of_a_modular_host_covers_its_other_daemons() {
    let command = Daemon::Modular.log_command();
    assert!(command.contains("-u virtqemud") && command.contains("-u virtnetworkd"), "{command}");
    assert!(!command.contains("libvirtd"), "{command}");
}
