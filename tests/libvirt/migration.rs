//! Live migration preserves the bitmaps in the images, but not libvirt's checkpoint metadata.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::job::{Job, changed};
use crate::machine::{Machine, path};
use crate::site;

const MARKS: &str = "urn:landfall:marks";

#[test]
fn checkpoint_can_be_redefined_on_the_destination_after_live_migration() {
    let Some(site) = site("a mark is found again at the host to which the VM moved", &["h1", "h2"]) else { return };
    let [from, to] = site.hosts() else { panic!("two hosts") };
    let machine = Machine::running(&site, from, "moved", &["vda"]);
    machine.mark(&["vda"], "m1");
    machine.write("vda", 1, "1M 64k");
    let marks = "<marks><mark checkpoint='m1'/></marks>";
    from.virsh(&["metadata", "moved", MARKS, "--key", "landfall", "--set", marks, "--live", "--config"]);
    // QEMU 7.2 loads the bitmaps of a VM that was migrated while paused only when it resumes.
    from.virsh(&["resume", "moved"]);
    from.virsh(&["migrate", "--live", "--persistent", "--undefinesource", "--unsafe", "moved", &to.uri()]);
    from.refuses(&["domstate", "moved"], "failed to get domain");

    assert!(to.virsh(&["metadata", "moved", MARKS]).contains("checkpoint=\"m1\""));
    assert_eq!(to.virsh(&["checkpoint-list", "moved", "--name"]), "");
    let domain = to.virsh(&["dumpxml", "moved", "--inactive"]);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let redefine = |mark: &str| {
        let disks = format!("<disks><disk name='vda' checkpoint='bitmap' bitmap='{mark}'/></disks>");
        let xml = format!(
            "<domaincheckpoint><name>{mark}</name><creationTime>{now}</creationTime>{disks}{domain}</domaincheckpoint>"
        );
        let xml = machine.file("again.xml", &xml);
        to.try_virsh(&["checkpoint-create", "moved", path(&xml), "--redefine", "--redefine-validate"])
    };
    let said = redefine("m9").unwrap_err();
    assert!(said.contains("missing or broken bitmap"), "{said}");
    redefine("m1").unwrap();
    machine.begin_at(to, &Job::of(&["vda"]).since("m1")).unwrap();
    assert_eq!(changed(&machine.socket(), "vda", "changed"), [(1024, 64)]);
    machine.end_at(to);
}
