//! `vm restore --as` on real hosts, at both sites.

use landfall_kit::process::{Node, eventually};

use crate::image_pool::{POOL, in_pool};
use crate::machine::{Disk, Machine, path, uuid};
use crate::site;
use crate::site::Host;
use crate::stage::{
    DISK_BYTES, LONG, MAC, MAIL, R_CAP, clusters, enable_replication, random_image, wait_for_new_points,
};

/// Returns the bytes that `host` has received from other hosts.
fn received_bytes(host: &Host) -> u64 {
    let counters = host.run("cat", &["/proc/net/dev"]);
    let links = counters.lines().filter_map(|line| line.split_once(':')).filter(|(name, _)| name.trim() != "lo");
    links.map(|(_, counts)| counts.split_whitespace().next().unwrap().parse::<u64>().unwrap()).sum()
}

#[track_caller]
fn assert_refused(node: &Node, line: &str, words: &str) {
    let answer = node.call_within(LONG, line.split(' '));
    assert!(answer.code != Some(0) && answer.to_string().contains(words), "{answer}");
}

/// Checks that `name` is an ordinary, isolated VM whose only file is a private image with the `expected` content.
#[track_caller]
fn assert_new_vm(host: &Host, name: &str, folder: &str, expected: &str) {
    let (xml, image) = (host.virsh(&["dumpxml", name]), format!("{folder}/vda.qcow2"));
    for original in [uuid(MAIL).as_str(), MAC, "'br0'", "urn:landfall:role"] {
        assert!(!xml.contains(original), "{original} in {xml}");
    }
    assert!(xml.contains(&image) && xml.contains("<link state='down'/>"), "{xml}");
    assert_eq!(host.virsh(&["domstate", name]).trim(), "shut off");
    assert_eq!(host.run("ls", &["-A", folder]).trim(), "vda.qcow2");
    assert_eq!(host.run("stat", &["-c", "%a %u", &image]).trim(), format!("600 {}", host.qemu_uid()));
    assert!(!host.run("qemu-img", &["info", &image]).contains("backing file"));
    host.run("qemu-img", &["compare", "-f", "qcow2", "-F", "raw", &image, expected]);
    host.virsh(&["start", name, "--paused"]);
}

#[test]
fn point_becomes_a_new_vm_at_either_site_while_the_original_keeps_replicating() {
    let Some(site) = site("a point becomes a new VM", &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = clusters(&site);
    let (r1, p1, machine) = (r.first(), p.first(), Machine::at(&site, home, MAIL));
    let original = random_image(&machine, "vda");
    let adapter = format!(
        "<interface type='bridge'><mac address='{MAC}'/><source bridge='br0'/><model type='virtio'/></interface>"
    );
    machine.define(&[Disk::of("vda", &original)], &adapter);
    machine.start();
    enable_replication(&r, &p);
    p1.cli(["site", "protect", "--to", R_CAP]);
    machine.write("vda", 7, "16M 1M");
    let point = p1.cli(["point", "create", MAIL, "--label", "before the mistake"])["point"].to_string();
    let exported = site.shared("exported");
    r1.cli(["point", "export", MAIL, "--point", &point, path(&exported)]);
    let expected = exported.join("vda.raw");
    // One write replaces the point's data, and one fills what is a hole in the point.
    machine.write("vda", 8, "16M 1M");
    machine.write("vda", 9, "1M 1M");
    machine.io("vda", "flush");
    let definition = || {
        let xml = home.virsh(&["dumpxml", "--inactive", MAIL]);
        // Each recovery point changes the marks in the metadata.
        let lines = xml.lines().filter(|line| !line.contains("landfall-marks")).map(str::to_owned);
        (Vec::from_iter(lines), home.virsh(&["domid", MAIL]))
    };
    let before = definition();

    let restore = format!("vm restore {MAIL} --point {point} --as");
    let folder = machine.folder.join("mail-old");
    in_pool(home, "mkdir small taken taken/mail-old; mount -t tmpfs -o size=16M none small; touch taken/mail-old/a");
    assert_refused(p1, &format!("{restore} {MAIL}"), "already has a VM named");
    assert_refused(p1, &format!("{restore} mail-old --image-dir {POOL}/taken"), "already exists");
    assert_refused(p1, &format!("{restore} mail-old --image-dir {POOL}/small"), "the new VM's images");
    assert_refused(p1, &format!("{restore} mail-old --no-undo"), "--no-undo");
    assert_eq!(in_pool(home, "find small taken -mindepth 1").trim(), "taken/mail-old\ntaken/mail-old/a");
    let plan = p1.cli(format!("{restore} mail-old --dry-run").split(' '));
    assert!(plan["uuid"].is_null() && plan["dir"] == path(&folder) && !folder.exists(), "{plan}");

    // A killed agent leaves this behind.
    std::fs::create_dir_all(folder.join(format!("incomplete-{}", plan["node"].as_str().unwrap()))).unwrap();
    std::fs::write(folder.join("vda.qcow2"), "half an image").unwrap();
    let received = received_bytes(home);
    let made = p1.call_within(LONG, format!("{restore} mail-old").split(' '));
    assert_eq!(made.code, Some(0), "{made}");
    let fetched = received_bytes(home) - received;
    assert!((1..DISK_BYTES / 8).contains(&fetched), "{fetched} bytes crossed the link");
    assert_new_vm(home, "mail-old", path(&folder), path(&expected));

    in_pool(away, "true");
    let made = r1.call_within(LONG, format!("{restore} mail-there").split(' '));
    assert_eq!(made.code, Some(0), "{made}");
    assert_new_vm(away, "mail-there", &format!("{POOL}/mail-there"), path(&expected));

    assert_eq!(definition(), before);
    home.run("qemu-io", &["-r", "-U", "-c", "read -P 8 16M 1M", "-c", "read -P 9 1M 1M", path(&original)]);
    wait_for_new_points(r1);
    eventually(LONG, "the new VM to be exempt from the protection rule", || {
        let status = p1.cli(["site", "status"]);
        status["unprotected"].as_array().unwrap().iter().any(|vm| vm["name"] == "mail-old" && vm["is_exempt"] == true)
    });
    p1.cli(["vm", "enable", "mail-old", "--to", R_CAP, "--frequency", "30", "--timeout", "2m"]);
}
