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
fn libvirt_daemon_detection_prefers_the_running_daemon_to_the_enabled_one() {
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
fn stopped_libvirtd_is_detected_by_its_enabled_systemd_socket() {
    let root = host_with_both();
    enable(root.path(), "sockets.target", "libvirtd.socket");
    assert_eq!(Daemon::under(root.path()), Daemon::Monolithic);
}

#[test]
fn libvirt_daemon_detection_skips_masked_systemd_unit() {
    let root = host_with_both();
    enable(root.path(), "sockets.target", "virtqemud.socket");
    symlink("/dev/null", root.path().join("etc/systemd/system/virtqemud.service")).unwrap();
    assert_eq!(Daemon::under(root.path()), Daemon::Monolithic);
}

#[test]
fn libvirt_daemon_detection_picks_the_installed_daemon_if_no_unit_is_enabled() {
    let root = host_with_both();
    assert_eq!(Daemon::under(root.path()), Daemon::Modular);
    fs::remove_file(root.path().join("usr/sbin/virtqemud")).unwrap();
    assert_eq!(Daemon::under(root.path()), Daemon::Monolithic);
}

#[test]
fn suggested_log_command_for_modular_libvirt_covers_virtqemud_and_virtnetworkd() {
    let command = Daemon::Modular.log_command();
    assert!(command.contains("-u virtqemud") && command.contains("-u virtnetworkd"), "{command}");
    assert!(!command.contains("libvirtd"), "{command}");
}
