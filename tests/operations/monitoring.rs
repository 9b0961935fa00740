//! Checks the metrics, alert rules and dashboard with `promtool`. Also tests `check` and `cluster upgrade --check`.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use landfall_kit::process::{VmFolder, eventually};
use serde_json::{Value, json};

use crate::stage::{LONG, R_CAP, clusters};
use crate::{program, succeeds};

#[test]
fn promtool_accepts_the_metrics_alert_rules_and_dashboard_queries() {
    let Some(promtool) = program("the metrics", "promtool") else { return };
    let (r, p) = clusters(&["r1"]);
    let (p1, name) = (p.first(), "a \"b\" | c");
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    fs::write(p1.config_file(), format!("metrics = '{address}'\n{}", fs::read_to_string(p1.config_file()).unwrap()))
        .unwrap();
    p1.restart_agent();
    VmFolder::new(name).disk("vda", 1 << 20, 1).create_in(&p1.vm_path()).unwrap();
    eventually(LONG, "replication", || p1.try_cli(["vm", "enable", name, "--to", R_CAP, "--wait"]));
    let get = |path: &str| {
        let (mut stream, mut answer) = (TcpStream::connect(address).unwrap(), String::new());
        write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
        stream.read_to_string(&mut answer).unwrap();
        answer
    };
    assert!(get("/metrics").contains(r#"vm="a \"b\" | c",role="primary""#));
    assert!(get("/v1/vms").starts_with("HTTP/1.0 404"), "only the metrics are on the network");
    let checked =
        eventually(LONG, "a good check", || Some(r.first().call(["check"])).filter(|done| done.code == Some(0)));
    assert!(checked.stdout.contains(r#" | 'a "b" / c'="#), "{}", checked.stdout);

    let (metrics, file) = (p1.call(["metrics"]).stdout, p.folder().join("checked"));
    fs::write(&file, &metrics).unwrap();
    succeeds(Command::new(&promtool).args(["check", "metrics"]).stdin(File::open(&file).unwrap()));
    succeeds(Command::new(&promtool).args(["test", "rules", "tests/operations/alerts.yml"]));
    let metrics = metrics + &r.first().call(["metrics"]).stdout;
    let [rules, dashboard] = ["alerts.yml", "dashboard.json"]
        .map(|name| fs::read_to_string(format!("packaging/files/usr/share/landfall/{name}")).unwrap());
    for series in
        [&rules, &dashboard].iter().flat_map(|text| text.split(|letter: char| !letter.is_alphabetic() && letter != '_'))
    {
        assert!(
            !series.starts_with("landfall_") || metrics.contains(&format!("\n{series}")),
            "no host reports {series}"
        );
    }
    let dashboard: Value = dashboard.parse().unwrap();
    let as_rule =
        |panel: &Value| json!({"record": format!("panel{}", panel["id"]), "expr": panel["targets"][0]["expr"]});
    let panels: Vec<Value> = dashboard["panels"].as_array().unwrap().iter().map(as_rule).collect();
    fs::write(&file, json!({"groups": [{"name": "panels", "rules": panels}]}).to_string()).unwrap();
    succeeds(Command::new(&promtool).args(["check", "rules"]).arg(&file));
}

#[test]
fn health_check_and_upgrade_check_exit_codes_reflect_site_health() {
    let (r, _p) = clusters(&["r1", "r2", "r3"]);
    let exits = |words: &str, code| {
        eventually(LONG, &format!("{words} to exit with {code}"), || {
            let done = r.first().call(words.split(' '));
            if done.code == Some(code) { Ok(done.stdout) } else { Err(done.stdout + &done.stderr) }
        })
    };
    exits("check", 0);
    exits("cluster upgrade --check", 0);
    assert!(exits("check --wrong", 3).starts_with("LANDFALL UNKNOWN"));
    r.node("r3").lose();
    assert!(exits("cluster upgrade --check", 3).contains("r3 is unreachable"));
    exits("check --accept node_down", 0);
    let said = exits("check", 2);
    assert!(said.starts_with("LANDFALL CRITICAL: r3") && said.lines().count() == 2, "one cause: {said}");
    r.first().lose();
    exits("check", 3);
}
