//! Word on trouble from a site of three nodes, each with its `landfall notify`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use landfall_kit::process::{Node, eventually};

use crate::stage::{LANDFALL, LONG, R_CAP, WORK, replicated};

#[test]
#[allow(clippy::zombie_processes, reason = "they end with their hosts")]
fn a_silent_site_is_reported_once_with_its_command_and_again_when_it_is_back() {
    let (r, p, _) = replicated(&["r1", "r2", "r3"]);
    let (r1, sendmail) = (r.first(), r.folder().join("sendmail"));
    fs::write(&sendmail, "#!/bin/sh\n/bin/cat >>\"$0.box\"\n").unwrap();
    fs::set_permissions(&sendmail, fs::Permissions::from_mode(0o755)).unwrap();
    let notify = |node: &Node, hook: &str| {
        let mut command = Command::new(LANDFALL);
        command.args(["notify", "--hook", hook, "--socket"]).arg(node.socket()).stdout(Stdio::null());
        command.env("PATH", r.folder()).envs([node.family().variable()]);
        command
    };
    let mails =
        |words: &str| fs::read_to_string(r.folder().join("sendmail.box")).unwrap_or_default().matches(words).count();
    let trial = |hook| notify(r1, hook).arg("--test").status().unwrap().success();
    assert_eq!([trial("/none"), trial("/bin/false"), trial("/bin/true")], [false, false, true]);
    assert_eq!(r1.try_cli(["settings", "set", "notify_mail=-oQ/tmp"]).unwrap_err().exit, 2);
    r1.cli(["settings", "set", "notify_mail=a@example.com; b@example.com", "notify_after=2s", "--wait"]);
    assert!(
        trial("/none")
            && mails("To: a@example.com, b@example.com\nSubject: [Cluster-R] test notification from r1\n") == 1
    );

    p.first().lose();
    for node in r.nodes() {
        eventually(LONG, "each host to miss the site", || node.cli(["peer", "list"])[0]["silent_since"].is_string());
    }
    r.nodes().iter().for_each(|node| drop(notify(node, "/none").spawn().unwrap()));
    let command = format!("`landfall failover unplanned {WORK} --wait`");
    eventually(LONG, "the mail", || mails(&command) > 0 && mails(R_CAP) > 0);

    // Only the committed record can tell the next owner what is over.
    let owner = r.owner_seen_by("r1").unwrap();
    eventually(LONG, "the record", || r.node(&owner).events().iter().any(|event| event["kind"] == "notified"));
    r1.cli(["broker", "move", if owner == "r1" { "r2" } else { "r1" }]);
    p.first().start();
    eventually(LONG, "word that it is over", || mails("the alert primary_silent is resolved") > 0);
    assert_eq!(mails(&command), 1);

    ["r2", "r3"].iter().for_each(|node| r.node(node).lose());
    eventually(LONG, "the last host to speak for itself", || mails("1 of 3 voting hosts are reachable") > 0);
}
