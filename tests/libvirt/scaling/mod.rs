//! R20: cost is proportional to the change. The site has two VMs, each several times larger than the disk space that
//! Landfall may use there, and limited bandwidth. The scenario is repeated with four times the data and the same
//! changes.
//!
//! Prints the cost of each operation. `LANDFALL_MEASURED=PATH` measures another binary.

mod costs;
mod forwarding;
mod guests;
mod huge;
mod requests;

use costs::{Metered, Spent};
use guests::Guest;
use landfall_kit::process::{Cluster, eventually, pair};
use landfall_kit::volume::Volume;
use landfall_replica::image::space::STATE_BYTES;

use crate::machine::{Machine, path};
use crate::site::{Host, Site};
use crate::stage::{LANDFALL, LONG, P_CAP, R_CAP, allow_return, node};

const TEST: &str = "cost follows the change";
const VMS: [&str; 2] = ["volume", "image"];

/// In MiB: the home site's disk space beyond that for its state, the data of each VM, and each VM's burst of writes.
const SPACE: u64 = 20;
const DATA: u64 = 60;
const NIGHT: u64 = 32;
/// What the cycles of an idle VM, the logs and the agents' state add to a flow, in MiB.
const NOISE: u64 = 24;

const FIRST_ROUND: &str = "failback, first round";
const LAST_ROUND: &str = "failback, VMs off";

/// What one flow has cost, in MiB.
#[derive(Debug)]
struct Cost {
    flow: &'static str,
    /// The data that had to be sent to the other site, and the additional data that had to be read to find it.
    changed: u64,
    compared: u64,
    home: Spent,
    away: Spent,
    sent: u64,
}

struct Scenario<'a> {
    home: Metered<'a>,
    away: Metered<'a>,
    guests: [Guest<'a>; 2],
    costs: Vec<Cost>,
}

/// A site of `host` alone, whose `data_dir` and storage have file systems of these sizes.
pub fn one_host(site: &Site, host: &Host, cap: &str, sizes: [u64; 2]) -> Cluster {
    let program = std::env::var("LANDFALL_MEASURED").unwrap_or_else(|_| LANDFALL.to_owned());
    let cluster = Cluster::of(program, host.name(), cap).spec(node(site, host)).create();
    for (folder, size) in [cluster.first().data_dir(), cluster.first().storage_path()].iter().zip(sizes) {
        host.mount_over(folder, &["-t", "tmpfs", "-o", &format!("size={size}"), "none"]);
    }
    cluster.start_and_form();
    cluster
}

impl Scenario<'_> {
    fn sent(&self) -> u64 {
        let of = |vm| self.away.node.try_cli(["vm", "show", vm]).ok()?["sent_bytes"].as_u64();
        VMS.into_iter().filter_map(of).sum::<u64>() >> 20
    }

    fn type_for_each(&self, line: &str) {
        for vm in VMS {
            eventually(LONG, line, || self.home.node.try_cli(line.replace("VM", vm).split(' ')));
        }
    }

    #[track_caller]
    fn until_shown(&self, vm: &str, what: &str, is_so: impl Fn(&serde_json::Value) -> bool) {
        self.home.node.wait_for(LONG, what, ["vm", "show", vm], is_so);
    }

    /// Both guests write while nothing is sent.
    fn write_unsent(&mut self, mibs: u64) {
        self.type_for_each("vm pause VM");
        VMS.into_iter().for_each(|vm| self.until_shown(vm, "a pause", |shown| shown["activity"] == "paused"));
        self.guests.iter_mut().for_each(|guest| guest.write(mibs));
    }

    fn wait_for_matching_point(&self, flow: &str) {
        let [_, storage] = self.away.folders();
        for guest in &self.guests {
            eventually(LONG, &format!("a point of {} after {flow}", guest.machine.name), guest.arrival(&storage));
        }
    }

    /// Measures from `begin` until the other site has a point with each guest's content and has merged the older
    /// points.
    fn measure(&mut self, flow: &'static str, changed: u64, compared: u64, begin: impl FnOnce(&mut Self)) {
        self.count(flow, changed, compared, |story| {
            begin(story);
            story.wait_for_matching_point(flow);
            story.outlive_points();
        });
    }

    fn count(&mut self, flow: &'static str, changed: u64, compared: u64, work: impl FnOnce(&mut Self)) {
        let Self { home: at_home, away: at_away, .. } = *self;
        let before = self.sent();
        let mut home = Spent::default();
        let away = at_away.spend(|| home = at_home.spend(|| work(self)));
        let cost = Cost { flow, changed, compared, home, away, sent: self.sent().saturating_sub(before) };
        println!("{cost:?}");
        self.costs.push(cost);
    }

    fn outlive_points(&self) {
        let newest = |vm| {
            let points = self.away.node.try_cli(["point", "list", vm]).ok()?;
            points.as_array()?.iter().filter_map(|point| point["point"].as_u64()).max()
        };
        for (vm, now) in VMS.map(|vm| (vm, eventually(LONG, "a point", || newest(vm).ok_or("none")))) {
            eventually(LONG, "later points", || newest(vm) > Some(now + 2));
        }
    }

    fn pause_amid_a_night(&mut self) {
        self.write_unsent(NIGHT);
        self.home.node.cli(["settings", "set", "bandwidth_limit=30"]);
        self.type_for_each("vm resume VM");
        self.until_shown("image", "half of a night", |shown| shown["copy"]["done_bytes"].as_u64() > Some(NIGHT << 19));
        self.type_for_each("vm pause VM");
    }

    fn at_home(&mut self, data: u64) {
        let enable = format!("vm enable VM --to {R_CAP} --recovery-points 1");
        self.measure("first copy", 2 * data, 0, |story| story.type_for_each(&enable));
        self.write_unsent(1);
        self.measure("small cycle", 2, 0, |story| story.type_for_each("vm resume VM"));
        self.measure("comparison", 0, 2 * data, |story| {
            story.type_for_each("vm resync VM");
            VMS.into_iter().for_each(|vm| story.until_shown(vm, "a comparison", |shown| shown["compared"].is_object()));
        });
        self.write_unsent(NIGHT);
        self.measure("busy night", 2 * NIGHT, 0, |story| story.type_for_each("vm resume VM"));

        self.pause_amid_a_night();
        for node in [self.home.node, self.away.node] {
            node.kill_agent();
            node.start_and_wait();
        }
        eventually(LONG, "the limit", || self.home.node.try_cli(["settings", "set", "bandwidth_limit=200"]));
        self.measure("rest of a night, after kills", NIGHT + SPACE / 2, 0, |story| story.type_for_each("vm resume VM"));

        self.measure("added disk", NIGHT, 0, |story| story.guests[1].attach(NIGHT));
        self.measure("grown disk", 0, NIGHT, |story| story.guests[1].grow("vdb", 2 * NIGHT));
    }

    /// The planned failover sends all of its data while the VMs are off.
    fn move_away(&mut self, data: u64) {
        self.write_unsent(1);
        VMS.into_iter().for_each(|vm| drop(self.home.host.virsh(&["destroy", vm, "--graceful"])));
        // A volume has no bitmap once its VM is off, and the other site verifies what it starts.
        self.measure("move, VMs off", 2, 2 * data + NIGHT, |story| {
            story.type_for_each("vm resume VM");
            story.type_for_each("failover planned VM --yes");
        });
        // The later points may all come from the home site, from before the failover.
        for vm in VMS {
            let runs = || self.away.host.try_virsh(&["domstate", vm]).is_ok_and(|state| state == "running");
            eventually(LONG, "it to run at the other site", runs);
        }
        self.guests.iter_mut().for_each(|guest| guest.machine.host = self.away.host);
        self.measure("night of an outage", 2 * NIGHT, 0, |story| {
            story.guests.iter_mut().for_each(|guest| guest.write(NIGHT))
        });
        self.measure("3 cycles of an outage", 3, 0, |story| {
            for _ in 0..3 {
                story.guests[1].write(1);
                story.wait_for_matching_point("a write");
            }
        });
    }

    /// The image's log fits into the remaining space. The volume's log fits nowhere, so the volume is written in place.
    fn fail_back(&mut self, data: u64) {
        let (home, away) = (self.home.node, self.away.node);
        self.count(FIRST_ROUND, 2 * NIGHT, 2 * data + NIGHT, |_| {
            away.cli(["site", "failback", "--yes", "--no-wait", "--in-place"]);
            eventually(LONG, "a short round", || {
                let run = away.cli(["site", "status", "last"]);
                let is_ready = run["vms"].as_array().unwrap().iter().all(|vm| vm["step"] == "stopping");
                if is_ready { Ok(()) } else { Err(run.to_string()) }
            });
        });
        // These guests ignore the shutdown request.
        self.guests.iter_mut().for_each(|guest| guest.write(1));
        self.measure(LAST_ROUND, 2, 0, |story| {
            for vm in VMS {
                eventually(LONG, "it to be off", || story.away.host.try_virsh(&["destroy", vm, "--graceful"]));
            }
            let is_sent = |vm| home.try_cli(["vm", "show", vm]).is_ok_and(|shown| shown["state"] == "replicating");
            eventually(LONG, "its end", || {
                let run = away.cli(["site", "status", "last"]);
                if run["state"] == "succeeded" && VMS.into_iter().all(is_sent) { Ok(()) } else { Err(run.to_string()) }
            });
        });
        self.guests.iter_mut().for_each(|guest| guest.machine.host = self.home.host);
        self.measure("first cycle at home", 2, 0, |story| story.guests.iter_mut().for_each(|guest| guest.write(1)));
    }
}

fn costs_of(data: u64, flows: impl FnOnce(&mut Scenario<'_>)) -> Option<Vec<Cost>> {
    let site = crate::site(TEST, &["p1", "r1"])?;
    let volume = Volume::new(TEST, data << 20)?;
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let r = one_host(&site, away, R_CAP, [STATE_BYTES + (SPACE << 20), 4 << 30]);
    let p = one_host(&site, home, P_CAP, [STATE_BYTES + (SPACE << 20), SPACE << 20]);
    pair(&p, &r);
    allow_return(&p);
    r.first().cli(["settings", "set", "replication_enabled=true", "keep_days=0"]);
    p.first().cli(["settings", "set", "bandwidth_limit=200"]);
    let guests = VMS.map(|vm| Guest::start(Machine::at(&site, home, vm), data, (vm == "volume").then_some(&volume)));
    let home = Metered { host: home, node: p.first() };
    let mut story = Scenario { home, away: Metered { host: away, node: r.first() }, guests, costs: Vec::new() };
    println!("each VM has {data} MiB");
    flows(&mut story);
    for guest in &story.guests {
        let folder = r.folder().join(&guest.machine.name);
        r.first().cli(["point", "export", &guest.machine.name, path(&folder)]);
        assert!(guest.is_exported_in(&folder), "the last point of {} has other content", guest.machine.name);
    }
    Some(story.costs)
}

/// The bounds do not depend on the VM's size, unless the operation must read the whole VM.
fn assert_proportional_cost(data: u64) {
    let costs = costs_of(data, |story| {
        story.at_home(data);
        story.move_away(data);
        story.fail_back(data);
    });
    for cost in costs.unwrap_or_default() {
        let Cost { flow, changed, compared, home, away, sent } = cost;
        let within =
            |what: &str, mibs: u64, most: u64| assert!(mibs <= most, "{flow}: {what} {mibs} MiB, more than {most}");
        within("a root holds", home.root.max(away.root), SPACE * 3 / 4);
        if [FIRST_ROUND, LAST_ROUND].contains(&flow) {
            within("home's storage holds", home.storage, SPACE / 2);
            // Each disk is read once. Differing blocks are also read to check them, to size them, to write them and to
            // verify them.
            within("home reads", home.read, (8 * changed + compared) * 9 / 8 + NOISE);
            // The log and the disk.
            within("home writes", home.written, 2 * changed * 9 / 8 + compared / 32 + NOISE);
            within("the other site's storage holds", away.storage, changed + NOISE);
            continue;
        }
        within("home's storage holds", home.storage, 0);
        within("the line carries", sent, changed + 1);
        // The disk, and the spool.
        within("home reads", home.read, (2 * changed + compared) * 9 / 8 + NOISE);
        within("home writes", home.written, changed * 9 / 8 + compared / 32 + NOISE);
        // The log, the overlay, its folds and the base.
        within("the other site writes", away.written, 6 * changed + compared / 32 + NOISE);
        within("the other site's storage holds", away.storage, 3 * changed + NOISE);
    }
}

#[test]
fn replication_io_and_disk_space_are_proportional_to_the_changed_data() {
    assert_proportional_cost(DATA);
}

#[test]
fn replicating_the_same_changes_costs_no_more_on_disks_with_four_times_the_data() {
    assert_proportional_cost(4 * DATA);
}

#[test]
fn disk_grown_during_a_batched_transfer_can_be_restored_to_an_earlier_recovery_point() {
    costs_of(DATA, |story| {
        let home = story.home.node;
        story.type_for_each(&format!("vm enable VM --to {R_CAP} --recovery-points 1"));
        story.wait_for_matching_point("the first copy");
        let point = home.cli(["point", "create", "image", "--label", "before"])["point"].to_string();
        story.pause_amid_a_night();
        story.guests[1].grow("vda", 2 * DATA);
        home.cli(["settings", "set", "bandwidth_limit=200"]);
        story.type_for_each("vm resume VM");
        story.wait_for_matching_point("the growth");
        story.outlive_points();
        let plan = home.call(["vm", "restore", "image", "--point", &point, "--dry-run"]);
        assert_eq!(plan.code, Some(0), "{plan}");
    });
}
