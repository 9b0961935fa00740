//! `vm restore` with a real guest. The histories restore into each kind of disk.

use landfall_kit::process::{Node, eventually};

use crate::debian::{self, Purpose};
use crate::machine::Machine;
use crate::site;
use crate::stage::{LONG, MAIL, R_CAP, clusters, goes_on, listed, now};

/// Types a restore, and returns the command that undoes it.
#[track_caller]
pub fn restore(node: &Node, line: &str) -> String {
    let answer = node.call_within(LONG, line.split(' ').chain(["--yes"]));
    println!("$ landfall {line}\n{}{}", answer.stdout, answer.stderr);
    assert_eq!(answer.code, Some(0));
    answer
        .stdout
        .split('`')
        .find_map(|text| text.strip_prefix("landfall ").filter(|line| line.contains("restore")))
        .unwrap()
        .to_owned()
}

#[test]
fn debians_dropped_table_comes_back_and_a_second_command_undoes_that() {
    let Some(site) = site("Debian's dropped table comes back", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (r1, p1) = (r.first(), p.first());
    debian::start(&Machine::at(&site, host, MAIL), Purpose::Database, "");
    r1.cli(["settings", "set", "rewind=24h"]);
    listed(p1);
    p1.cli(["vm", "enable", MAIL, "--to", R_CAP, "--frequency", "5", "--recovery-points", "0"]);
    goes_on(r1);
    let early = debian::rows_after(host, MAIL, &[]);
    assert_eq!(p1.cli(["point", "create", MAIL, "--label", "before the update"])["consistency"], "application");

    let rows = debian::rows_after(host, MAIL, &early);
    goes_on(r1);
    let time = now();
    let tables = |before: &str| debian::run(host, MAIL, &format!("sql '{before}SELECT name FROM sqlite_schema'"));
    assert_eq!(tables("DROP TABLE entries; CREATE TABLE later (one); "), "later");
    goes_on(r1);

    let undo = restore(p1, &format!("vm restore {MAIL} --before {time}"));
    debian::rows_after(host, MAIL, &rows);
    assert_eq!(tables(""), "entries");
    eventually(LONG, "its health", || p1.cli(["vm", "show", MAIL])["health"] == "normal");
    restore(p1, &undo);
    assert_eq!(tables(""), "later");
    let has_run = site.hosts().iter().map(|host| host.folder().join("log/qemu/mail.log").exists());
    assert_eq!(Vec::from_iter(has_run), [true, false]);
}
