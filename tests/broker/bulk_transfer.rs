//! Initial replication at full speed must not delay consensus traffic.

use landfall_kit::process::{VmFolder, pair_with_one_copy};

use crate::stage::{R_CAP, found, primaries, replicas, wait_for_new_points};
use crate::traffic::{noise, write};

/// Random data, so that every byte is sent. This saturates two cores and a disk for several seconds.
const DISK: u64 = 512 << 20;
/// The minimum number of commits during the transfer.
const DECISIONS: u64 = 3;

#[test]
fn full_speed_initial_replication_blocks_no_settings_change_and_causes_no_leader_election() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    let (p1, r1) = (p.first(), r.first());
    let owners = || [p1, r1].map(|node| node.cli(["broker", "status"])["term"].clone());
    let before = owners();
    let mut decisions = 0;
    // Replicate more VMs if one transfer ends before enough commands have run.
    for name in ["first", "second", "third"] {
        let folder = VmFolder::new(name).disk("vda", DISK, 1).create_in(&p1.vm_path()).unwrap();
        write(&folder.join("vda.raw"), &noise(DISK, 1), 0);
        found(p1, name);
        p1.cli(["vm", "enable", name, "--to", R_CAP, "--frequency", "30"]);
        while p1.cli(["vm", "show", name])["state"] != "replicating" {
            // Each change must be committed, applied by every host's VM service, and acknowledged.
            for node in [r1, p1] {
                node.cli(["settings", "set", &format!("maximum_active_transfers={}", 3 + decisions % 2), "--wait"]);
            }
            let nodes = r1.cli(["node", "list"]);
            assert!(nodes.as_array().unwrap().iter().all(|node| node["state"] != "down"), "{nodes}");
            decisions += 1;
        }
        wait_for_new_points(r1, name);
        if decisions >= DECISIONS {
            break;
        }
    }
    assert!(decisions >= DECISIONS, "only {decisions} commits: the transfers ended too soon");
    println!("{decisions} settings at each site during a transfer");
    assert_eq!(owners(), before, "a leader changed");
}
