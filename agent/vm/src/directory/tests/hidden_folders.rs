//! Tests that VMs keep running, and report a fault, while their `vm.toml` is hidden.

use std::os::unix::fs::symlink;

use super::*;

fn hidden(report: &VmReport) -> bool {
    report.state == VmState::Running && report.fault.as_ref().is_some_and(|fault| fault.code == "folder_hidden")
}

/// Scans often enough to notice a removed folder and stop its VM.
async fn rescan(service: &Directory) {
    for _ in 0..5 {
        _ = service.inner.scan().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mount_over_vm_directory_stops_no_vm_starts_none_and_writes_nothing() {
    let root = tempfile::tempdir().unwrap();
    let (path, below) = (root.path().join("vms"), root.path().join("below"));
    write_vm(&path.join("one"), 1, &guest_command());
    write_vm(&path.join("off"), 2, &[]);
    let service = Directory::open(options("p1", &path)).await.unwrap();
    let before = running(&service, 1).await;
    progress(&path.join("one")).await;
    let pids = alive_in(&path.join("one"));
    // Simulate a mount or unmount: the same path shows another folder.
    fs::rename(&path, &below).unwrap();
    write_vm(&path.join("other"), 3, &guest_command());
    let shown = report(&service, 1, "the reason is told", hidden).await;
    assert_eq!((&shown.vm, &shown.images), (&before.vm, &before.images), "it is as it was last described");
    let fault = shown.fault.unwrap();
    assert!(fault.message.contains(path.to_str().unwrap()) && fault.remedy.unwrap().contains("mount"));
    rescan(&service).await;
    assert_eq!(service.probe().await.unwrap_err().code, "folder_hidden");
    assert_eq!(service.list().await.unwrap().len(), 2, "the one that is off is kept, too; the other one is not taken");
    for refused in [
        service.lock(vm_id(1), true).await,
        service.stop(vm_id(1)).await,
        service.apply_settings(&SettingsView::default()).await,
        service.unregister(vm_id(9)).await,
    ] {
        assert_eq!(refused.unwrap_err().code, "folder_hidden");
    }
    assert!(!path.join(".landfall").exists() && alive_in(&path.join("other")).is_empty());
    progress(&below.join("one")).await;
    assert_eq!(alive_in(&below.join("one")), pids);

    fs::rename(&path, root.path().join("unmounted")).unwrap();
    rescan(&service).await;
    assert_eq!(alive_in(&below.join("one")), pids, "nor does it end where there is nothing at all");
    fs::rename(&below, &path).unwrap();
    report(&service, 1, "all is well again", |vm| vm.fault.is_none() && vm.state == VmState::Running).await;
    until("the scan that has found that ends", async || service.probe().await.ok()).await;
    assert_eq!(alive_in(&path.join("one")), pids);
    fs::remove_dir_all(path.join("one")).unwrap();
    until("a folder that is removed ends its VM", async || alive_in(&path.join("one")).is_empty().then_some(())).await;
    until("and it is forgotten", async || (service.list().await.unwrap().len() == 1).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_whose_folder_became_unreachable_keeps_running_across_service_restart() {
    let root = tempfile::tempdir().unwrap();
    let (path, disk) = (root.path().join("vms"), root.path().join("disk"));
    write_vm(&disk.join("one"), 1, &guest_command());
    fs::create_dir(&path).unwrap();
    symlink(disk.join("one"), path.join("one")).unwrap();
    let service = Directory::open(options("p1", &path)).await.unwrap();
    running(&service, 1).await;
    progress(&disk.join("one")).await;
    let pids = alive_in(&disk.join("one"));
    let away = root.path().join("away");
    fs::rename(&disk, &away).unwrap();
    report(&service, 1, "the reason is told", hidden).await;
    // A different VM is now at that path.
    write_vm(&disk.join("one"), 2, &guest_command());
    rescan(&service).await;
    assert!(hidden(&report(&service, 1, "it is listed", |_| true).await));
    fs::remove_dir_all(&disk).unwrap();

    drop(service);
    let service = until("the path is free", async || Directory::open(options("p1", &path)).await.ok()).await;
    report(&service, 1, "it is taken over undescribed", hidden).await;
    rescan(&service).await;
    assert_eq!(alive_in(&away.join("one")), pids);
    fs::rename(&away, &disk).unwrap();
    let seen = report(&service, 1, "it is seen again", |vm| vm.fault.is_none()).await;
    assert_eq!((seen.state, seen.vm.name.as_str()), (VmState::Running, "vm1"));
    assert_eq!(alive_in(&disk.join("one")), pids);
    service.stop(vm_id(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_toml_lost_while_service_is_down_does_not_stop_vm() {
    let path = tempfile::tempdir().unwrap();
    let folder = path.path().join("one");
    write_vm(&folder, 1, &guest_command());
    let service = Directory::open(options("p1", path.path())).await.unwrap();
    running(&service, 1).await;
    progress(&folder).await;
    let pids = alive_in(&folder);
    drop(service);
    fs::rename(folder.join("vm.toml"), folder.join("vm.toml.bak")).unwrap();
    let service = until("the path is free", async || Directory::open(options("p1", path.path())).await.ok()).await;
    let missing = |vm: &VmReport| vm.fault.as_ref().is_some_and(|fault| fault.code == "file_missing");
    assert_eq!(report(&service, 1, "the missing file is told", missing).await.state, VmState::Running);
    assert_eq!(alive_in(&folder), pids);
    fs::rename(folder.join("vm.toml.bak"), folder.join("vm.toml")).unwrap();
    report(&service, 1, "the fault is gone", |vm| vm.fault.is_none()).await;
    drop(service);
    fs::rename(&folder, path.path().join(".gone")).unwrap();
    let service = until("the path is free", async || Directory::open(options("p1", path.path())).await.ok()).await;
    until("a folder that was removed meanwhile ends it", async || {
        alive_in(&path.path().join(".gone")).is_empty().then_some(())
    })
    .await;
    assert!(service.list().await.unwrap().is_empty());
}
