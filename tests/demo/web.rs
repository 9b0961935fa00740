//! The state on which `landfall demo --web` opens, read through the API of both sites.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use hyper::Method;
use landfall_api::client::{Client, Patience};
use landfall_kit::process::eventually;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// The deadline for a warning about a slow moment of this machine to clear.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

/// A running demo. Dropping it interrupts the demo, which then stops its agents.
struct Demo(Child);

impl Drop for Demo {
    fn drop(&mut self) {
        _ = kill_process(Pid::from_child(&self.0), Signal::INT);
        _ = self.0.wait();
    }
}

/// Sends a GET request to the agent of the host with the directory `host`.
fn get(host: &Path, path: &str) -> Value {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let client = Client::new(host.join("landfall.sock"));
    runtime.block_on(client.send(Method::GET, path, None::<&()>, Patience::Quick)).unwrap().shape().unwrap()
}

fn rows(list: &Value) -> &[Value] {
    list.as_array().unwrap_or_else(|| panic!("not a list: {list}"))
}

fn check_history(away: &Path) {
    // The list may still have the drill's copies.
    let vms = eventually(SETTLE_TIMEOUT, "twelve VMs", || {
        let vms = get(away, "/v1/vms");
        if rows(&vms).len() == 12 { Ok(vms) } else { Err(vms) }
    });
    let orders: BTreeSet<u64> = rows(&vms).iter().filter_map(|vm| vm["order"].as_u64()).collect();
    assert_eq!(Vec::from_iter(orders), [1, 2, 3, 5]);
    for name in rows(&vms).iter().map(|vm| vm["name"].as_str().unwrap()) {
        let [points, journal, samples] =
            ["points", "trail", "history"].map(|part| get(away, &format!("/v1/vms/{name}/{part}")));
        assert!(rows(&points).len() >= 3, "{name}: {points}");
        assert!(journal["ticks"].as_u64() > Some(0), "{name}: {journal}");
        assert!(rows(&samples).len() > 1, "{name}: {samples}");
    }
    let holds = get(away, "/v1/vms/db/points/holds");
    assert!(
        rows(&holds).iter().flat_map(|point| rows(&point["holds"])).any(|hold| hold["reason"] == "label"),
        "{holds}"
    );
    let drill = get(away, "/v1/site/runs/last");
    assert!(drill["goal"] == "drill" && drill["ended_at"].is_string(), "{drill}");
    assert_eq!(rows(&drill["vms"]).iter().filter(|vm| vm["started_at"].is_string()).count(), 12, "{drill}");
}

/// Waits until only the missing proof of a boot keeps the site of `host` from being ready.
fn check_verdict(host: &Path) {
    eventually(SETTLE_TIMEOUT, "a site without findings that lacks only proof", || {
        let (site, doctor) = (get(host, "/v1/site"), get(host, "/v1/doctor"));
        let readiness = &site["readiness"][0];
        assert!(readiness["from"] == "home.example.com" && readiness["to"] == "away.example.com", "{site}");
        let lacks_only_proof = rows(&readiness["reasons"]).iter().all(|reason| reason["code"] == "vm_unproven");
        match readiness["verdict"] == "unproven" && lacks_only_proof && rows(&doctor["findings"]).is_empty() {
            true => Ok(()),
            false => Err(format!("{readiness}\n{}", doctor["findings"])),
        }
    });
}

#[test]
fn web_demo_starts_with_twelve_protected_vms_with_history_and_no_findings() {
    let folder = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_landfall"));
    command.args(["demo", "--web", "--fast"]).env("TMPDIR", folder.path());
    let mut demo = Demo(command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(demo.0.stdout.take().unwrap()).lines().map_while(Result::ok);
    let is_open =
        lines.by_ref().inspect(|line| println!("{line}")).any(|line| line.contains("Enter cuts the power of Home"));
    assert!(is_open, "the demo ended before it opened its pages");

    let hosts = folder.path().read_dir().unwrap().next().unwrap().unwrap().path();
    check_history(&hosts.join("r1"));
    check_verdict(&hosts.join("p1"));
    check_verdict(&hosts.join("r1"));

    drop(demo);
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    assert_eq!(crate::started_in(&folder.path().to_string_lossy()), [""; 0]);
}
