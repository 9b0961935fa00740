//! Raw files and block devices.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use landfall_kit::process::{Cluster, eventually, pair_and_enable};
use landfall_kit::volume::Volume;

use crate::clustering::Encrypted;
use crate::machine::{Disk, Machine, image, path, xml};
use crate::oracle::{MIB, Oracle};
use crate::site;
use crate::site::{Host, Site};
use crate::stage::{
    LANDFALL, LONG, MAIL, P_CAP, R_CAP, allow_return, cluster, clusters, enable_replication, node, reading,
    wait_for_new_points, wait_for_vm_show, wait_until_listed, wait_until_sent_by, while_paused,
};
use crate::trap::Trap;
use crate::whole_site::sites;

/// `volume` as the disk vda.
pub fn block(volume: &Volume, format: &str) -> String {
    device(&volume.device, format, "vda")
}

fn device(path: &str, format: &str, target: &str) -> String {
    let driver = format!("<driver name='qemu' type='{format}'/>");
    format!("<disk type='block'>{driver}<source dev='{path}'/><target dev='{target}' bus='virtio'/></disk>")
}

/// Creates a qcow2 image whose data file is `volume`.
fn front_of(volume: &Volume, machine: &Machine<'_>) -> PathBuf {
    let front = machine.folder.join("front.qcow2");
    let options = format!("data_file={}.none,data_file_raw=on", front.display());
    image(&["create", "-f", "qcow2", "-o", &options, path(&front), "4M"]);
    image(&["amend", "-f", "qcow2", "-o", &format!("data_file={}", volume.device), path(&front)]);
    machine.host.give_data_file_to_qemu(volume.device.as_ref());
    front
}

#[test]
fn plain_block_volumes_and_qcow2_data_file_volumes_get_change_tracking_and_fail_back() {
    let test = "volumes are replicated";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some((plain, wrapped)) = Volume::new(test, 4 << 20).zip(Volume::new(test, 4 << 20)) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (machine, mut oracle) = (Machine::at(&site, host, MAIL), Oracle::default());
    let block = format!("<disk type='block'><source dev='{}'/><target dev='vdb' bus='virtio'/></disk>", plain.device);
    machine.define(&[Disk::of("vda", &front_of(&wrapped, &machine))], &block);
    machine.start();
    ["vda", "vdb"].into_iter().for_each(|disk| oracle.resize(disk, 4 * MIB));
    enable_replication(&r, &p);
    ["vda", "vdb"].into_iter().for_each(|disk| oracle.write(&machine, disk));
    oracle.wait_for_matching_point(&r, "writes to both");
    wait_for_vm_show(p.first(), "tracking", |shown| {
        ["vda", "vdb"].map(|disk| reading(shown, disk)) == [Some((true, 0)); 2]
    });
    assert!(host.virsh(&["dominfo", MAIL]).contains("monitor"), "libvirt calls the VM tainted");

    host.virsh(&["destroy", MAIL]);
    allow_return(&p);
    eventually(LONG, "the failover", || p.first().try_cli(["failover", "planned", MAIL, "--yes", "--wait"]));
    r.first().cli(["failover", "reverse", MAIL, "--wait"]);
    wait_for_new_points(p.first());
    oracle.write(&Machine::at(&site, &site.hosts()[1], MAIL), "vda");
    oracle.wait_for_matching_point(&p, "the reversal");
}

#[test]
fn writes_to_a_shared_volume_through_another_hosts_qcow2_image_reach_the_replica() {
    const LOCAL: &str = "/var/lib/libvirt/front.qcow2";
    let test = "a front on each host";
    let Some(site) = site(test, &["p1", "p2", "r1"]) else { return };
    let Some(volume) = Volume::new(test, 4 << 20) else { return };
    let ([home, other, _], (r, p)) = (site.hosts(), clusters(&site)) else { panic!("three hosts") };
    let (mut machine, mut oracle) = (Machine::at(&site, home, MAIL), Oracle::default());
    let front = front_of(&volume, &machine);
    [home, other].into_iter().for_each(|host| _ = host.run("cp", &[path(&front), LOCAL]));
    machine.define(&[Disk::of("vda", std::path::Path::new(LOCAL))], "");
    machine.start();
    oracle.resize("vda", 4 * MIB);
    enable_replication(&r, &p);
    wait_for_new_points(r.first());
    while_paused(p.first(), || {
        machine.stay_on(other, |there| {
            oracle.write(there, "vda");
            wait_until_sent_by(p.first(), other.name());
        })
    });
    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "the return");
}

#[test]
fn failback_writes_shared_volumes_while_other_vms_are_blocked_from_them() {
    const LINK: &str = "/var/lib/libvirt/volume";
    let test = "shared volumes come home";
    let Some(site) = site(test, &["p1", "p2", "r1"]) else { return };
    let Some((plain, wrapped)) = Volume::new(test, 4 << 20).zip(Volume::new(test, 4 << 20)) else { return };
    let [home, other, away] = site.hosts() else { panic!("three hosts") };
    home.run("ln", &["-s", &plain.device, LINK]);
    // No driver has this number, so p2 cannot open the volume, as if it were the secondary of DRBD.
    other.run("mknod", &[LINK, "b", "60", "0"]);
    let (r, p) = sites(&site, "interval_ms = 1000\npoint_interval_ms = 0");
    let (machine, r1, p1) = (Machine::at(&site, home, MAIL), r.first(), p.first());
    let (front, beside) = (front_of(&wrapped, &machine), machine.image("vdb", "2M"));
    machine.define(&[Disk::of("vda", &front), Disk::of("vdb", &beside)], &device(LINK, "raw", "vdc"));
    let own_disks = home.virsh(&["domblklist", MAIL]);
    enable_replication(&r, &p);
    machine.start();
    wait_for_new_points(r1);
    eventually(LONG, "it to be off", || home.try_virsh(&["destroy", MAIL, "--graceful"]));
    eventually(LONG, "the failover", || p1.try_cli(["failover", "planned", MAIL, "--yes", "--wait"]));

    // The old copy has a write that was never sent, and that p1's cache lacks.
    fs::read(&plain.device).unwrap();
    plain.storage.as_file().write_all_at(&[0x11; 4096], 0).unwrap();
    eventually(LONG, "the reversal", || r1.try_cli(["failover", "reverse", MAIL, "--wait"]));
    let there = Machine::at(&site, away, MAIL);
    ["vda", "vdc"].into_iter().for_each(|disk| there.write(disk, 0x22, "1M 1M"));
    eventually(LONG, "a way home", || r1.try_cli(["site", "failback", "--dry-run"]));

    let intruder = machine.file("intruder.xml", &xml("intruder", &[], &block(&wrapped, "raw")));
    let trap = Trap::set(away, "shutdown");
    let done = std::thread::scope(|scope| {
        let run = scope.spawn(|| r1.call_within(2 * LONG, ["site", "failback", "--yes"]));
        let trap = trap.wait_until_hit();
        for host in [home, other] {
            host.refuses(&["create", path(&intruder), "--paused"], "half written");
        }
        eventually(LONG, "it to be off", || away.try_virsh(&["destroy", MAIL, "--graceful"]));
        drop(trap);
        run.join().unwrap()
    });
    assert_eq!(done.code, Some(0), "{done}");
    assert_eq!(home.virsh(&["domblklist", MAIL]), own_disks, "{done}");
    for volume in [&plain, &wrapped] {
        assert_eq!(fs::read(volume.storage.path()).unwrap()[1 << 20], 0x22);
    }
}

/// libvirt does so by default. The other tests turn it off, because not every machine allows it.
#[test]
fn paused_vms_volume_keeps_change_tracking_when_qemu_has_a_private_mount_namespace() {
    let test = "a paused VM on a volume";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some(volume) = Volume::new(test, 4 << 20) else { return };
    let host = &site.hosts()[0];
    let settings = host.folder().join("etc/qemu.conf");
    // Without /dev/kvm in the list: libvirt cannot both copy and move the file that hides it on these hosts.
    let own_devices = "namespaces=['mount']\ncgroup_device_acl=['/dev/null','/dev/zero','/dev/urandom']";
    fs::write(&settings, fs::read_to_string(&settings).unwrap().replace("namespaces=[]", own_devices)).unwrap();
    host.restart_daemon();
    let (r, p) = clusters(&site);
    let machine = Machine::at(&site, host, MAIL);
    machine.define(&[], &block(&volume, "raw"));
    machine.start();
    let mut oracle = Oracle::default();
    oracle.resize("vda", 4 * MIB);
    enable_replication(&r, &p);
    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "a write");
    wait_for_vm_show(p.first(), "a point of a VM that runs", |shown| shown["freeze"] == "tracked");

    // A VM that is restored in the paused state cannot start a job, so its volume is read as if the VM were off.
    oracle.write(&machine, "vda");
    eventually(LONG, "a moment without a job", || host.try_virsh(&["managedsave", MAIL]));
    host.virsh(&["start", MAIL]);
    assert_eq!(host.virsh(&["domstate", MAIL]), "paused");
    oracle.wait_for_matching_point(&r, "a restore");
    wait_for_new_points(r.first());
}

#[test]
fn volume_written_by_another_host_is_not_read_from_the_stale_page_cache() {
    let test = "a volume behind a stale cache";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some(volume) = Volume::new(test, 4 << 20) else { return };
    let (r, p) = clusters(&site);
    Machine::at(&site, &site.hosts()[0], MAIL).define(&[], &block(&volume, "raw"));
    let mut oracle = Oracle::default();
    oracle.resize("vda", 4 * MIB);
    // This read stays in the page cache, because `volume` holds the device open.
    fs::read(&volume.device).unwrap();
    oracle.write_image(path(volume.storage.path()), "vda");
    assert_eq!(fs::read(&volume.device).unwrap()[0], 0, "the cache has the old block");
    enable_replication(&r, &p);
    oracle.wait_for_matching_point(&r, "the other host's write");
}

#[test]
fn disabling_replication_of_a_stopped_vm_does_not_write_its_qcow2_volume() {
    let test = "bitmaps on a volume";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some(volume) = Volume::new(test, 16 << 20) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let machine = Machine::at(&site, host, MAIL);
    image(&["create", "-f", "qcow2", &volume.device, "4M"]);
    let file = machine.image("vdb", "2M");
    machine.define(&[Disk::of("vdb", &file)], &block(&volume, "qcow2"));
    machine.start();
    enable_replication(&r, &p);
    eventually(LONG, "it to be off", || host.try_virsh(&["destroy", MAIL, "--graceful"]));
    let has_bitmaps = |file: &str| image(&["info", "-U", file]).contains("name: landfall-");
    assert!(has_bitmaps(&volume.device) && has_bitmaps(path(&file)));
    let before = fs::read(&volume.device).unwrap();
    p.first().cli(["vm", "disable", MAIL]);
    // The marks are removed last.
    eventually(LONG, "the marks to go", || {
        !has_bitmaps(path(&file)) && !host.virsh(&["dumpxml", MAIL]).contains("landfall-")
    });
    assert!(fs::read(&volume.device).unwrap() == before, "a volume was written that another host may run");
    machine.start();
    eventually(LONG, "its next start to end the bitmaps", || !has_bitmaps(&volume.device));
}

#[test]
fn paused_encrypted_vm_restored_from_managedsave_gets_recovery_points_and_resumes() {
    let Some(site) = site("a paused encrypted VM", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (machine, mut oracle) = encrypted(&site, &site.hosts()[..1], &r, &p);
    p.first().stop_agent();
    oracle.write(&machine, "vda");
    // The next boot will use another image, which must not be replicated yet.
    let next = host.virsh(&["dumpxml", "--inactive", MAIL]).replace("vdb.luks", "next.luks");
    Encrypted::new(&site.hosts()[..1], &machine.folder, "raw", "next").io("write -P 9 0 4k");
    host.virsh(&["define", path(&machine.file("next.xml", &next))]);
    eventually(LONG, "a moment without a job", || host.try_virsh(&["managedsave", MAIL]));
    host.virsh(&["start", MAIL]);
    p.first().continue_agent();
    oracle.wait_for_matching_point(&r, "the restore");
    host.virsh(&["resume", MAIL]);
    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "the VM is resumed");
}

#[test]
fn encrypted_vm_can_start_on_another_host_while_a_helper_domain_reads_its_disks() {
    let Some(site) = site("a start beside a helper", &["p1", "p2", "r1"]) else { return };
    let [home, other, _] = site.hosts() else { panic!("three hosts") };
    let (r, p) = sites(&site, "interval_ms = 1000\npoint_interval_ms = 0");
    let (machine, mut oracle) = encrypted(&site, &site.hosts()[..2], &r, &p);
    let definition = machine.file("moved.xml", &home.virsh(&["dumpxml", "--inactive", MAIL]));
    for step in ["create", "block-export-add"] {
        let trap = Trap::set(home, step);
        oracle.write(&machine, "vda");
        eventually(LONG, "it to be off", || home.try_virsh(&["destroy", MAIL, "--graceful"]));
        let trap = trap.wait_until_hit();
        other.virsh(&["create", path(&definition), "--paused"]);
        ["vda", "vdb"].into_iter().for_each(|disk| oracle.write(&Machine::at(&site, other, MAIL), disk));
        drop(trap);
        oracle.wait_for_matching_point(&r, step);
        eventually(LONG, "it to be off", || other.try_virsh(&["destroy", MAIL, "--graceful"]));
        machine.start();
        oracle.write(&machine, "vdb");
        oracle.wait_for_matching_point(&r, "the return");
    }
}

#[test]
fn encrypted_disk_fails_back_unencrypted_only_with_consent() {
    let Some(site) = site("consent to plain text", &["p1", "r1"]) else { return };
    let ([home, away], (r, p)) = (site.hosts(), sites(&site, "interval_ms = 1000")) else { panic!("two hosts") };
    let (machine, _) = encrypted(&site, &site.hosts()[..1], &r, &p);
    let stop = |host: &Host| eventually(LONG, "the stop", || host.try_virsh(&["destroy", MAIL, "--graceful"]));
    stop(home);
    eventually(LONG, "the failover", || p.first().try_cli(["failover", "planned", MAIL, "--yes", "--wait"]));
    stop(away);
    fs::remove_file(machine.folder.join("vdb.luks")).unwrap();
    let failback = || r.first().call_within(2 * LONG, ["site", "failback", "--yes"]);
    let refused = failback();
    assert!(refused.code == Some(3) && refused.to_string().contains("--unencrypted"), "{refused}");
    let allow = ["failover", "allow", MAIL, "--unencrypted", "--yes"];
    assert_eq!(r.first().try_cli(allow).unwrap_err().exit, 3);
    p.first().cli(allow);
    let done = failback();
    assert_eq!(done.code, Some(0), "{done}");
}

#[test]
fn failback_dry_run_asks_to_wait_until_the_size_of_an_encrypted_disk_is_known() {
    let Some(site) = site("a plan before a measurement", &["p1", "r1"]) else { return };
    let ([home, _], (r, p)) = (site.hosts(), sites(&site, "interval_ms = 1000")) else { panic!("two hosts") };
    encrypted(&site, &site.hosts()[..1], &r, &p);
    eventually(LONG, "the stop", || home.try_virsh(&["destroy", MAIL, "--graceful"]));
    eventually(LONG, "the failover", || p.first().try_cli(["failover", "planned", MAIL, "--yes", "--wait"]));
    let plan_says = |text: &str| {
        let plan = r.first().call(["site", "failback", "--dry-run"]).to_string();
        assert!(!plan.contains("--unencrypted"), "{plan}");
        plan.split_whitespace().collect::<Vec<_>>().join(" ").contains(text)
    };

    // A new VM service knows no sizes, and the trap holds the helper domain that would measure the first disk.
    let trap = Trap::set(home, "create");
    assert!(p.first().kill_with_argument("vm-service") > 0);
    let trap = trap.wait_until_hit();
    eventually(LONG, "the plan to ask for a wait", || plan_says("has not read the VM's old images yet"));
    drop(trap);
    eventually(LONG, "the plan to reuse the images", || plan_says("will be written back to"));
}

/// A protected VM on the first of `hosts`, with a chain of two encrypted qcow2 images, and an encrypted raw image.
fn encrypted<'a>(site: &Site, hosts: &'a [Host], r: &Cluster, p: &Cluster) -> (Machine<'a>, Oracle) {
    let (machine, mut oracle) = (Machine::at(site, &hosts[0], MAIL), Oracle::default());
    let top = Encrypted::unwritten(hosts, &machine.folder, "qcow2", "vda");
    let [base, raw] =
        [("qcow2", "base"), ("raw", "vdb")].map(|(format, name)| Encrypted::new(hosts, &machine.folder, format, name));
    base.io("write -P 7 0 4M");
    oracle.restored([("vda".to_owned(), vec![7; 4 * MIB]), ("vdb".to_owned(), vec![0; 4 * MIB])].into());
    machine.define(&[], &(top.over(&base) + &raw.disk));
    machine.start();
    wait_until_listed(p.first());
    p.first().cli(["vm", "enable", MAIL, "--to", R_CAP, "--decrypted"]);
    wait_for_new_points(r.first());
    (machine, oracle)
}

#[test]
fn without_qemu_monitor_a_large_raw_disk_is_refused_unless_explicitly_accepted() {
    let Some(site) = site("a large raw disk", &["p1", "r1"]) else { return };
    let host = &site.hosts()[0];
    let mut spec = node(&site, host);
    spec.config.insert("qemu_monitor".to_owned(), false.into());
    let r = cluster(&site, "Cluster-R", R_CAP, "r");
    let p = Cluster::of(LANDFALL, "Cluster-P", P_CAP).spec(spec).start();
    pair_and_enable(&p, &r);
    let machine = Machine::at(&site, host, MAIL);
    let file = machine.folder.join("large.raw");
    image(&["create", "-f", "raw", path(&file), "8193M"]);
    machine.define(&[Disk { format: "raw", ..Disk::of("vda", &file) }], "");
    machine.start();
    wait_until_listed(p.first());
    let enable = |more: &[&str]| p.first().try_cli([&["vm", "enable", MAIL, "--to", R_CAP], more].concat());
    let refused = enable(&[]).unwrap_err();
    assert_eq!(refused.code, "untracked_disk");
    assert!(refused.remedy.is_some_and(|remedy| remedy.contains("virsh blockcopy") && remedy.contains("--untracked")));
    assert_eq!(enable(&["--untracked", "--frequency", "30"]).unwrap_err().exit, 2);
    assert_eq!(enable(&["--untracked"]).unwrap()["frequency_seconds"], 900);
    wait_for_vm_show(p.first(), "a point", |shown| !shown["durable_point"].is_null());
    assert!(!host.virsh(&["dominfo", MAIL]).contains("monitor"));
}
