//! What operators and other tools do to a VM whose changes are tracked.

use landfall_kit::process::eventually;

use crate::job::Job;
use crate::machine::Machine;
use crate::site;
use crate::stage::LONG;

#[test]
fn tracked_changes_survive_resize_external_snapshot_and_blockcommit() {
    let Some(site) = site("a resize and the snapshots of others keep the changes", &["h1"]) else { return };
    let host = &site.hosts()[0];
    let machine = Machine::running(&site, host, "kept", &["vda"]);
    machine.mark(&["vda"], "m1");
    machine.begin(&Job::of(&["vda"]));
    host.refuses(&["blockresize", "kept", "vda", "384M"], "unable to execute QEMU command 'block_resize'");
    machine.end();
    host.virsh(&["blockresize", "kept", "vda", "384M"]);
    machine.write("vda", 1, "300M 64k");
    let above = format!("vda,file={}", machine.folder.join("above.qcow2").display());
    host.virsh(&["snapshot-create-as", "kept", "theirs", "--disk-only", "--diskspec", &above]);
    machine.write("vda", 1, "2M 64k");
    assert_eq!(machine.changed_since("m1", "vda"), [(2048, 64), (300 << 10, 64)]);
    // Commit in two steps, as the manual advises when a commit leaves its job active.
    host.virsh(&["blockcommit", "kept", "vda", "--active", "--wait"]);
    host.virsh(&["blockjob", "kept", "vda", "--pivot"]);
    eventually(LONG, "the old image", || !host.virsh(&["domblklist", "kept"]).contains("above.qcow2"));
    machine.write("vda", 1, "3M 64k");
    assert_eq!(machine.changed_since("m1", "vda"), [(2048, 64), (3072, 64), (300 << 10, 64)]);
}

#[test]
fn revert_to_internal_snapshot_is_refused_while_a_checkpoint_exists() {
    let Some(site) = site("an internal snapshot is reverted to only without our marks", &["h1"]) else { return };
    let host = &site.hosts()[0];
    let machine = Machine::running(&site, host, "reverted", &["vda"]);
    host.virsh(&["snapshot-create-as", "reverted", "theirs"]);
    machine.mark(&["vda"], "m1");
    host.refuses(&["snapshot-revert", "reverted", "theirs"], "active dirty bitmaps");
    assert_eq!(host.virsh(&["domstate", "reverted"]), "shut off", "the failed revert is expected to stop the VM");
    machine.start();
    host.virsh(&["checkpoint-delete", "reverted", "m1"]);
    host.virsh(&["snapshot-revert", "reverted", "theirs"]);
    assert_eq!(host.virsh(&["domstate", "reverted"]), "paused");
}

#[test]
fn chained_virsh_commands_all_run_and_the_last_sets_the_exit_code() {
    let Some(site) = site("joined commands all run and the last one decides the exit code", &["h1"]) else { return };
    let host = &site.hosts()[0];
    host.refuses(&["domstate", "nobody"], "failed to get domain");
    let told = host.virsh(&["domstate nobody; uri"]);
    assert_eq!(told, "qemu:///system");
    host.refuses(&["uri; domstate nobody"], "qemu:///system");
}
