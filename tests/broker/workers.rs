//! Panics that are planted in the agent's workers.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_kit::process::{Cluster, NodeSpec, VmFolder, eventually, pair_and_enable};

const LONG: Duration = Duration::from_secs(120);

fn site(name: &str, mut node: NodeSpec, panics_in: &str) -> Cluster {
    node.environment.push(("LANDFALL_PLANTED_PANIC".to_owned(), panics_in.to_owned()));
    let cluster = Cluster::named(env!("CARGO_BIN_EXE_landfall"), name).spec(node).create();
    cluster.start_agents();
    cluster
}

#[test]
fn diagnostics_report_each_panicked_background_task_and_both_sites_keep_working() {
    let [p, r] = ["p", "r"].map(|name| site(name, NodeSpec::new(&format!("{name}1")), "!lease"));
    p.form();
    r.form();
    pair_and_enable(&p, &r);
    let guest = VmFolder::new("mail").command(["/bin/sleep", "3600"]).disk("vda", 1 << 20, 1);
    guest.create_in(&p.first().vm_path()).unwrap();
    eventually(LONG, "a replica", || p.first().try_cli(["vm", "enable", "mail", "--to", r.cap(), "--timeout", "60s"]));
    r.first().cli(["failover", "unplanned", "mail", "--force", "--yes"]);

    let log = r.first().log();
    let planted: BTreeSet<&str> = log.lines().filter_map(|line| line.strip_prefix("planted in ")).collect();
    assert!(planted.len() > 50 && planted.contains("failovers"), "{planted:?}");
    eventually(LONG, "a critical finding for each", || {
        let said = r.first().call(["doctor"]).stdout;
        let is_named = |name: &&&str| {
            said.lines().any(|line| line.contains("critical") && line.contains(&format!("worker '{name}'")))
        };
        planted.iter().find(|name| !is_named(name)).map_or(Ok(()), |name| Err(format!("{name}: {said}")))
    });
}

#[test]
fn panic_in_the_lease_renewal_task_exits_the_agent_process() {
    let p = site("p", NodeSpec::new("p1"), "lease");
    p.first().call(["cluster", "init", "--name", "p", "--cap", p.cap()]);
    assert_eq!(eventually(LONG, "the agent to exit", || p.first().exit_status()).code(), Some(1));
    assert!(p.first().log().contains("its lease failed"), "{}", p.first().log_tail());
}
