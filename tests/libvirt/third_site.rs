//! A third site on real libvirt (R25): a writing guest fails over at both replica sites, and returns to its original
//! images.
//!
//! All versions of the guest count through the same record numbers, so the test adds numbered writes that tell the
//! versions apart.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_kit::process::{Cluster, Node, eventually, pair_as_third_site};
use serde_json::{Value, json};

use crate::guest::{System, instant_of};
use crate::imports::{disk_of, is_locked};
use crate::machine::{Machine, image, path, uuid};
use crate::site;
use crate::site::{Host, Site};
use crate::stage::{
    DISKS, LONG, MAIL, R_CAP, boot_mail_guest, cluster_builder, number_after, wait_for_console_line, wait_for_vm_show,
};
use crate::whole_site::{column, run_cli, sites, wait_for_output};

const FAR_CAP: &str = "f-broker-cap.contoso.test";
/// Where the numbered writes begin: after the guest's records, and before the random data.
const WRITES_OFFSET: usize = 4 << 20;
const BLOCK: usize = 4096;
const LAST_WRITE: u8 = 9;

/// Starts and pairs Home, Near and Far on the hosts whose names begin with `p`, `r` and `f`.
pub fn three_sites(site: &Site, testing: &str) -> [Cluster; 3] {
    let (near, home) = sites(site, testing);
    let far = cluster_builder(site, "Far", FAR_CAP, "f").with_testing(testing).start();
    pair_as_third_site(&home, &near, &far);
    [home, near, far]
}

/// One version of the VM's disks.
#[derive(Debug, PartialEq, Eq)]
struct Version {
    /// The guest's newest record.
    record: u64,
    writes: Vec<u8>,
}

impl Version {
    /// Reads the raw images in `folder`. Panics if the guest's records are inconsistent.
    fn read(folder: &Path) -> Self {
        let images = DISKS.map(|disk| folder.join(format!("{disk}.raw")));
        let disk = fs::read(&images[0]).unwrap();
        let is_written = |number: &u8| disk[write_offset(*number)..][..BLOCK] == [*number; BLOCK];
        Self { record: instant_of(&images), writes: (1..=LAST_WRITE).filter(is_written).collect() }
    }
}

fn write_offset(number: u8) -> usize {
    WRITES_OFFSET + usize::from(number) * BLOCK
}

/// A site of one host.
#[derive(Clone, Copy)]
struct Location<'a> {
    site: &'a Site,
    host: &'a Host,
    cluster: &'a Cluster,
}

impl Location<'_> {
    fn node(&self) -> &Node {
        self.cluster.first()
    }

    fn machine(&self) -> Machine<'_> {
        Machine::at(self.site, self.host, MAIL)
    }

    fn runs_vm(&self) -> bool {
        self.host.domains(&["--name"]).iter().any(|name| name == MAIL)
    }

    fn write(&self, number: u8) {
        self.machine().write("vda", number, &format!("{} {BLOCK}", write_offset(number)));
        self.machine().io("vda", "flush");
    }

    /// Cuts the power. The write `number` reaches the VM's disk, but no recovery point.
    fn lose_after_write(&self, number: u8) {
        self.node().kill_agent();
        self.write(number);
        self.host.kill_qemu(MAIL);
        self.node().lose();
        // libvirtd finds Landfall's hook only when it starts or reloads.
        self.host.reload_daemon();
    }

    /// Returns the record from which the failed-over guest has started, and one that it has written since.
    fn guest_progress(&self) -> (u64, u64) {
        let line = wait_for_console_line(self.host, MAIL, "RECORDS begun");
        (number_after(&line, "begun at"), number_after(&line, ", now"))
    }

    /// Exports the newest point, or what `options` select.
    fn export(&self, options: &[&str]) -> Result<Version, String> {
        let folder = tempfile::tempdir_in(self.cluster.folder()).unwrap();
        let command = [&["point", "export", MAIL, path(folder.path())], options].concat();
        self.node().try_cli(command).map_err(|failure| failure.to_string())?;
        Ok(Version::read(folder.path()))
    }

    #[track_caller]
    fn wait_for_point(&self, is_expected: impl Fn(&Version) -> bool) -> Version {
        eventually(LONG, &format!("a current point at {}", self.host.name()), || {
            let version = self.export(&[])?;
            if is_expected(&version) { Ok(version) } else { Err(format!("{version:?}")) }
        })
    }

    /// Exports the site's branches until one satisfies `is_expected`.
    #[track_caller]
    fn wait_for_branch(&self, is_expected: impl Fn(&Version) -> bool) -> Version {
        eventually(LONG, &format!("a branch at {}", self.host.name()), || {
            let status = self.node().try_cli(["failover", "status", MAIL]).map_err(|failure| failure.to_string())?;
            let ids = status["branches"].as_array().into_iter().flatten().filter_map(Value::as_str);
            let mut branches = ids.map(|id| self.export(&["--branch", id])).collect::<Result<Vec<_>, _>>()?;
            let found = branches.iter().position(&is_expected);
            found.map(|at| branches.swap_remove(at)).ok_or_else(|| format!("{branches:?}"))
        })
    }

    fn original_images(&self) -> [PathBuf; 2] {
        DISKS.map(|disk| self.machine().folder.join(format!("{disk}.qcow2")))
    }

    /// Reads the VM's original images, which no guest may be writing.
    fn original_version(&self) -> Version {
        let folder = tempfile::tempdir_in(self.cluster.folder()).unwrap();
        for (disk, file) in DISKS.iter().zip(self.original_images()) {
            image(&["convert", "-U", "-O", "raw", path(&file), path(&folder.path().join(format!("{disk}.raw")))]);
        }
        Version::read(folder.path())
    }

    /// Waits until the record beside the replica has a third site that satisfies `is_expected`.
    #[track_caller]
    fn wait_for_extension(&self, what: &str, is_expected: impl Fn(&Value) -> bool) {
        eventually(LONG, what, || {
            let file = self.node().storage_path().join(uuid(MAIL)).join("record");
            let text = fs::read_to_string(file).map_err(|error| error.to_string())?;
            let record: Value = text.split_once('\n').unwrap().1.parse().unwrap();
            if is_expected(&record["extension"]) { Ok(()) } else { Err(record["extension"].to_string()) }
        });
    }
}

struct Scenario<'a> {
    home: Location<'a>,
    near: Location<'a>,
    far: Location<'a>,
}

impl Scenario<'_> {
    fn protect_and_drill(&self) {
        let Self { home, far, .. } = self;
        wait_for_output(home.node(), "site status", |site| column(&site["unprotected"], "fault") == json!([null]));
        run_cli(home.node(), &format!("site protect --to {R_CAP} --extend-to Far --recovery-points 4 --yes"));
        home.write(1);
        far.wait_for_point(|point| point.writes == [1]);

        run_cli(far.node(), "site drill");
        let drill = far.node().cli(["site", "status", "last"]);
        assert_eq!(column(&drill["vms"], "result"), json!(["booted"]), "{drill}");
        eventually(LONG, "the drill's copy to stop", || far.host.domains(&["--name"]).is_empty());
        far.node().wait_for_new_points(LONG, MAIL);
    }

    /// Returns the version that remains in Home's images.
    fn lose_home(&self) -> Version {
        let Self { home, near, far } = self;
        let replicated = near.wait_for_point(|point| point.writes == [1]);
        home.lose_after_write(2);
        run_cli(near.node(), "site failover Home --yes");
        let (first, written) = near.guest_progress();
        assert!(first >= replicated.record, "the guest started from record {first}, but Near had {replicated:?}");
        near.write(3);
        far.wait_for_point(|point| point.writes == [1, 3] && point.record >= written);
        far.wait_for_extension("the outage mark", |extension| extension["mark"].is_object());
        home.original_version()
    }

    fn lose_near(&self) {
        let Self { near, far, .. } = self;
        let forwarded = far.wait_for_point(|point| point.writes == [1, 3]);
        near.lose_after_write(4);
        let plan = far.node().cli(["site", "failover", "Home", "--dry-run"]).to_string();
        assert!(plan.contains(&format!("{R_CAP} does not answer")), "{plan}");
        run_cli(far.node(), "site failover Home --yes");
        let (first, _) = far.guest_progress();
        assert!(first >= forwarded.record, "the guest started from record {first}, but Far had {forwarded:?}");
        far.write(5);
    }

    fn restart_near(&self) {
        let Self { near, far, .. } = self;
        near.node().start_and_wait();
        // The host has not rebooted, so it does not start the VM by itself.
        eventually(LONG, "the VM to start at Near", || near.node().try_cli(["vm", "start", MAIL]));
        for location in [near, far] {
            eventually(LONG, &format!("{} to report the split brain", location.host.name()), || {
                let findings = location.node().call(["doctor"]).stdout;
                if findings.to_lowercase().contains("split brain") { Ok(()) } else { Err(findings) }
            });
        }
        assert!(near.runs_vm() && far.runs_vm(), "a claim has stopped a VM");
        near.write(6);
    }

    /// Returns the version that Near has given up.
    fn choose_far(&self) -> Version {
        let Self { home, near, far } = self;
        home.node().start_and_wait();
        wait_for_vm_show(home.node(), "Home to learn of a failover", |shown| shown["phase"] == "branched");
        eventually(LONG, "the old copy to be barred", || is_locked(home.host));
        home.host.refuses(&["start", MAIL], "another site has the right");

        let (_, written) = near.guest_progress();
        run_cli(home.node(), "site resolve --keep Far --yes");
        eventually(LONG, "the VM to stop at Near", || !near.runs_vm());
        assert!(far.runs_vm(), "the chosen version has stopped");
        home.host.refuses(&["start", MAIL], "another site has the right");
        near.wait_for_branch(|branch| branch.writes == [1, 3, 4, 6] && branch.record >= written)
    }

    fn fail_back(&self) {
        let Self { home, far, .. } = self;
        far.write(7);
        wait_for_output(far.node(), "site failback --dry-run", |plan| plan["blockers"] == json!([]));
        let (_, written) = far.guest_progress();
        run_cli(far.node(), "site failback --yes");
        assert!(home.runs_vm() && !far.runs_vm());
        // At Home, the console is the original file again.
        eventually(LONG, "the guest to continue from Far's records", || {
            let output = String::from_utf8_lossy(&fs::read(home.machine().console()).unwrap()).into_owned();
            let mut lines = output.split_inclusive('\n');
            let last = lines.rfind(|line| line.contains("RECORDS begun") && line.ends_with('\n'));
            if last.is_some_and(|line| number_after(line, "begun at") >= written) { Ok(()) } else { Err(output) }
        });
        home.write(8);
        far.wait_for_point(|point| point.writes == [1, 3, 5, 7, 8]);
        far.wait_for_extension("Far to receive from Home", |extension| {
            extension["chain"]["state"] == "inactive" && extension["mark"].is_null()
        });
    }

    fn restore_both_hops(&self) {
        let Self { home, near, far } = self;
        run_cli(home.node(), &format!("site protect --to {R_CAP} --move --extend-to Far --yes"));
        // An active cascade excludes Home as a sender, so the next write can reach Far only through Near.
        far.wait_for_extension("Far to receive from Near", |extension| extension["chain"]["state"] == "active");
        home.write(LAST_WRITE);
        assert_eq!(home.node().cli(["vm", "stop", MAIL])[0]["vm_state"], "stopped");
        let last = home.original_version();
        assert_eq!(last.writes, [1, 3, 5, 7, 8, LAST_WRITE]);
        for location in [near, far] {
            location.wait_for_point(|point| *point == last);
        }
    }
}

#[test]
fn guest_failed_over_at_both_replica_sites_returns_to_its_original_images_and_every_write_is_found() {
    let test = "a guest fails over at both replica sites";
    let Some(system) = System::made(test).filter(System::has_agent) else { return };
    let Some(site) = site(test, &["p1", "r1", "f1"]) else { return };
    let clusters = three_sites(&site, "interval_ms = 2000\nminute_ms = 30000");
    let [home, near, far] =
        [0, 1, 2].map(|at| Location { site: &site, host: &site.hosts()[at], cluster: &clusters[at] });
    boot_mail_guest(&site, home.host, &system);
    let scenario = Scenario { home, near, far };

    scenario.protect_and_drill();
    let old_copy = scenario.lose_home();
    assert_eq!(old_copy.writes, [1, 2]);
    scenario.lose_near();
    scenario.restart_near();
    let loser = scenario.choose_far();
    scenario.fail_back();
    scenario.restore_both_hops();

    assert_eq!(disk_of(home.host), path(&home.original_images()[0]));
    near.wait_for_branch(|branch| *branch == loser);
    // The failback has saved Home's old copy at Far.
    far.wait_for_branch(|branch| *branch == old_copy);
}
