//! Failback restores libvirt's snapshots and other programs' checkpoints with the images that contain them.

use landfall_kit::process::{Node, eventually};

use crate::job::Job;
use crate::machine::{Disk, Machine, image, path};
use crate::site;
use crate::site_histories::files::blank;
use crate::stage::{LONG, MAIL, enable_replication, now, while_paused};
use crate::vm_lifecycle::small_vm;
use crate::whole_site::sites;

fn typed(node: &Node, line: &str) -> String {
    let answer = node.call_within(LONG, line.split(' '));
    assert_eq!(answer.code, Some(0), "{answer}");
    answer.stdout
}

#[test]
fn failback_restores_libvirt_snapshots_and_checkpoints_or_dry_run_warns_of_their_loss() {
    let Some(site) = site("snapshots and checkpoints return with their images", &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = sites(&site, "interval_ms = 1000\nminute_ms = 40000");
    let (r1, p1) = (r.first(), p.first());
    let machine = Machine::at(&site, home, MAIL);
    let [raw, file] = ["vda.raw", "vda.qcow2"].map(|name| machine.folder.join(name));
    std::fs::write(&raw, blank()).unwrap();
    image(&["convert", "-O", "qcow2", path(&raw), path(&file)]);
    machine.define(&[Disk::of("vda", &file)], "");
    // The child's name comes first in the alphabet.
    for name in ["before upgrade", "after upgrade"] {
        home.virsh(&["snapshot-create-as", MAIL, name]);
    }
    home.virsh(&["start", MAIL]);
    machine.begin(&Job::of(&["vda"]).mark("theirs"));
    machine.end();
    let snapshots =
        || [home.virsh(&["snapshot-list", MAIL, "--tree"]), home.virsh(&["snapshot-current", MAIL, "--name"])];
    let before = snapshots();
    enable_replication(&r, &p);

    typed(p1, "failover planned mail --yes --wait");
    Machine::at(&site, away, MAIL).write("vda", 7, "-f 1M 64k");
    typed(r1, "site failback --yes");
    assert_eq!(snapshots(), before);
    home.virsh(&["suspend", MAIL]);
    while_paused(p1, || {
        machine.begin(&Job::of(&["vda"]).since("theirs"));
        assert_eq!(
            machine.changed("vda"),
            [(1024, 64)],
            "the other program's next backup must include the writes made at the recovery site"
        );
        machine.end();
    });
    home.virsh(&["resume", MAIL]);

    // With the single-step commands, the VM fails back into its replica's directory.
    typed(p1, "failover planned mail --yes --wait");
    typed(r1, "failover reverse mail --wait");
    eventually(LONG, "the plan to name them", || {
        let plan = r1.call(["failover", "planned", MAIL, "--dry-run", "-o", "json"]).stdout;
        if plan.contains("snapshot 'before upgrade'") && plan.contains("checkpoint 'theirs'") {
            Ok(())
        } else {
            Err(plan)
        }
    });
    eventually(LONG, "the way home", || r1.try_cli(["failover", "planned", MAIL, "--yes", "--wait"]));
    typed(p1, "failover reverse mail --wait");
    eventually(LONG, "doctor to name them", || {
        p1.call(["doctor", "-o", "json"]).stdout.contains("snapshots_left_behind")
    });
    assert_eq!(home.virsh(&["snapshot-list", MAIL, "--name"]), "");
}

#[test]
fn restore_and_failback_dry_runs_warn_that_snapshots_taken_since_failover_will_be_lost() {
    let Some(site) = site("plans name the snapshots of a failed-over VM", &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = sites(&site, "interval_ms = 1000");
    let r1 = r.first();
    small_vm(&site, home);
    enable_replication(&r, &p);
    let restore = format!("vm restore mail --before {} --dry-run -o json", now());
    p.first().lose();
    home.kill_qemu(MAIL);
    typed(r1, "failover unplanned mail --yes --wait");
    let warning = "snapshots taken since the VM's failover will be lost";
    assert!(!typed(r1, &restore).contains(warning));

    let warns = |line: &str| {
        eventually(LONG, "the plan to name the snapshot", || {
            let plan = r1.call(line.split(' '));
            plan.stdout.contains(warning).then_some(()).ok_or(plan.to_string())
        });
    };
    eventually(LONG, "a snapshot", || away.try_virsh(&["snapshot-create-as", MAIL, "away"]));
    warns(&restore);
    p.first().start();
    warns("site failback --dry-run -o json");

    for step in ["complete mail", "resolve mail --keep here --yes --wait", "reverse mail --wait"] {
        eventually(LONG, step, || r1.try_cli(format!("failover {step}").split(' ')));
    }
    warns("site failback --dry-run -o json");
    warns("failover planned mail --dry-run -o json");
}
