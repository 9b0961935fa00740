//! Tests the text output.

use landfall_api::shapes::samples;

use super::*;
use crate::table::ToText;

#[test]
fn vms_with_the_same_verdicts_share_their_rows_of_hops_which_show_the_longest_lag() {
    use landfall_api::shapes::third_site::{HopRole, ReplicaSiteStatus, VmHops};
    let vm = |name: &str, lag_seconds: u64, advice: &str| {
        let [near, far] = ["near.test", "far.test"].map(|site| ReplicaSiteStatus::new(site.parse().unwrap()));
        let mut hops = VmHops::new(samples::vm(), HopRole::Near, "home.test".parse().unwrap(), near, far);
        (hops.name, hops.lag_seconds, hops.advice) = (name.to_owned(), Some(lag_seconds), advice.to_owned());
        hops.summary = "Forwarding to far.test".to_owned();
        hops
    };
    let vms = [vm("db", 10, "at near.test"), vm("mail", 5, "at far.test"), vm("web", 20, "at near.test")];
    let text = crate::noun::hops::with_hops(crate::table::Facts::default(), &vms).text(&Style::default());
    assert!(text.contains("Forwarding to far.test, lag 20s (db, web)") && text.contains("lag 5s (mail)"), "{text}");
    assert_eq!(text.matches("fail over").count(), 2, "{text}");
}

#[test]
fn lists_are_printed_as_aligned_columns() {
    let agent = Agent::start();
    let vms = "\
NAME                     ROLE     STATE        HEALTH   PRIMARY         REPLICA         IN SYNC  LAG  RPO  UUID                                  PROVEN
VirtualMachine_Workload  replica  replicating  warning  p1.contoso.com  r2.contoso.com  r1, r2   14s  14s  \
         6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001  2025-11-22
";
    assert_eq!(agent.ask(&["vm", "list"]).out, vms);
    // Until a site runs drills, its scripts find the UUID in the last column.
    let unproven = vec![landfall_api::shapes::vm::VmStatus { proven_at: None, ..samples::vm_status() }];
    assert!(unproven.text(&Style::default()).ends_with("3a51d0a1c001\n"));
    let nodes = "\
NODE  ID  ROLE   STATE  VM SERVICE  SETTINGS  REPLICAS  FREE     REASON
r1    1   voter  up     degraded    12        2         5.0 GiB  storage 'default' is full
";
    assert_eq!(agent.ask(&["node", "list"]).out, nodes);
    let settings = "\
revision 12

SETTING                   VALUE
apply_disk_limit          4
default_storage_location  -
node_down_after           5s
replication_enabled       true
";
    assert_eq!(agent.ask(&["settings", "show"]).out, settings);
}

#[test]
fn single_object_is_printed_as_key_value_lines() {
    let agent = Agent::start();
    let cluster = "\
cluster            Cluster-R
cap                r-broker-cap.contoso.com
node               r1
role               voter
owner              r1
term               3
cap address        10.0.0.50/24,fd00::50/64 port 7443, on r1
quorate            yes
level              2
settings revision  12
tolerates losses   0
ca                 abababababababababababababababababababababababababababababababab
warning            two voters survive no loss: add a witness

NODE  ID  ROLE     STATE    VERSION  LEVEL  ADDRESS
r1    1   voter    up       0.1.0    2      10.0.0.11:7443
rw    9   witness  suspect  0.1.0    2      10.0.0.13:7443
";
    assert_eq!(agent.ask(&["cluster", "status"]).out, cluster);
    let vm = agent.ask(&["vm", "show", "web"]).out;
    for line in [
        "frozen for        1.500 ms",
        "testing interval  200 ms",
        "disk              vda 4.0 GiB /vms/a/disk.raw on p1",
    ] {
        assert!(vm.lines().any(|other| other == line), "{line}: {vm}");
    }
}

#[test]
fn vm_show_and_recovery_point_export_print_file_locations() {
    let agent = Agent::start();
    let vm = agent.ask(&["vm", "show", "web"]).out;
    assert!(vm.contains("/srv/replicas/6f1c2a52") && vm.contains("/vms/old/disk.raw on r1: no longer in use"), "{vm}");
    assert!(vm.lines().any(|line| line == "files unknown at  r2 (does not answer)"), "{vm}");
    let exported = agent.ask(&["point", "export", "web", "/tmp/out"]).out;
    assert!(exported.ends_with("\nThe files are on r2.\n"), "{exported}");
}

#[test]
fn secret_goes_to_stdout_and_its_explanation_to_stderr() {
    let agent = Agent::start();
    let script = agent.ask(&["token", "create"]);
    assert_eq!((script.out.as_str(), script.err.as_str()), ("lf1.secret\n", ""));
    let person = agent.ask_as(Reader::Person, &["peer", "invite"]);
    assert_eq!(person.out, "lfp1.secret\n");
    assert!(person.err.contains("The code is valid for one site until 2025-11-22T18:42:41.250Z"), "{}", person.err);
}

#[test]
fn commands_print_text_instead_of_json_by_default() {
    let agent = Agent::start();
    for line in [
        "broker status",
        "node show r1",
        "settings history",
        "authorization list",
        "peer list",
        "token list",
        "vm locate a",
        "point list a",
        "point export a /tmp/out",
        "authorization remove p.contoso.com",
        "vm disable a",
        "storage list",
        "storage remove a",
    ] {
        let done = agent.ask(&line.split(' ').collect::<Vec<_>>());
        assert_eq!((done.code, done.err.as_str()), (0, ""), "{line}");
        assert!(!done.out.is_empty() && !done.out.contains('{'), "{line}: {}", done.out);
    }
}

#[test]
fn site_start_names_the_vms_in_boot_order_and_fails_if_one_does_not_start() {
    let agent = Agent::start();
    let planned = agent.ask(&["site", "start", "--dry-run"]);
    assert_eq!((planned.code, planned.out.as_str()), (0, "Would start in boot order: db, web.\n"));
    let done = agent.ask(&["site", "start", "--except", "mail"]);
    assert!(done.code == 1 && done.out == "Started in boot order: db.\n" && done.err.contains("web: "), "{done:?}");
    let request = serde_json::json!({"peer": null, "except": ["mail"], "dry_run": false});
    assert_eq!(agent.fake.take().pop(), Some(("site_start", request)));
}
