//! The lists that the web interface shows, before, during and after an outage.

use std::fs;

use hyper::Method;
use landfall_api::client::{Client, Patience};
use landfall_kit::process::{Node, eventually};
use landfall_proto::{Class, Refusal};
use serde_json::{Value, json};

use crate::site::{protected, sites, until};
use crate::stage::{LONG, P_CAP, R_CAP};

/// Sends a GET request to the agent of `node`.
pub fn get(node: &Node, path: &str) -> Result<Value, Refusal> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let client = Client::new(node.socket());
    runtime.block_on(client.send::<()>(Method::GET, path, None, Patience::Quick))?.shape()
}

/// Waits until the list at `path` has `count` rows, all of which satisfy `is_expected`.
#[track_caller]
fn wait_for_rows(node: &Node, path: &str, count: usize, is_expected: impl Fn(&Value) -> bool) -> Value {
    eventually(LONG, &format!("{count} expected rows of {path} at {}", node.name()), || {
        let list = get(node, path).map_err(|refusal| refusal.message)?;
        let rows = list.as_array().unwrap();
        if rows.len() == count && rows.iter().all(&is_expected) { Ok(list) } else { Err(list.to_string()) }
    })
}

#[track_caller]
fn wait_for_protection(node: &Node, protection: &str) -> Value {
    wait_for_rows(node, "/v1/site/vms", 3, |vm| vm["protection"] == protection)
}

#[test]
fn api_lists_of_vms_and_site_failovers_reflect_an_outage_and_a_cancellation() {
    let (r, p) = sites(&["r1", "r2"], "minute_ms = 5000");
    let (r1, p1) = (r.first(), p.first());
    protected(&r, &p, &[]);
    let db = wait_for_protection(p1, "protected")[0].clone();
    assert_eq!((&db["name"], &db["bytes"], &db["vm_state"]), (&json!("db"), &json!(4 << 20), &json!("running")));
    assert_eq!(db["host"], db["primary_host"]);
    wait_for_protection(r1, "protected");
    wait_for_rows(r1, "/v1/site/vms", 3, |vm| vm["in_sync"].as_array().unwrap().len() == 2);
    assert_eq!(get(r1, "/v1/site/runs").unwrap(), json!([]));

    p1.lose();
    wait_for_protection(r1, "stale");
    until(r1, &["site", "status"], "Home to be unreachable", |site| site["peers"][0]["silent_since"].is_string());
    let first = r1.cli(["site", "failover", "Home", "--yes", "--except", "web"]);
    let second = r1.cli(["site", "failover", "Home", "--yes"]);
    wait_for_protection(r1, "local");
    let runs = wait_for_rows(r1, "/v1/site/runs", 2, |run| run["state"] == "succeeded" && run["cancellable"] == true);
    assert_eq!((&runs[0]["id"], &runs[1]["id"]), (&second["id"], &first["id"]));
    assert_eq!((&runs[1]["vm_count"], &runs[1]["vm_names"]), (&json!(2), &json!(["dns", "db"])));
    let first_path = format!("/v1/site/runs/{}", first["id"]);
    assert_eq!(get(r1, &first_path).unwrap()["cancellable"], true);

    // These guests have no screen, so put an image where their host would have saved it.
    let dns = &first["vms"][0];
    for folder in fs::read_dir(r.node(dns["node"].as_str().unwrap()).data_dir().join("screens")).unwrap() {
        fs::write(folder.unwrap().path().join(format!("{}.png", dns["uuid"].as_str().unwrap())), "png").unwrap();
    }
    let screenshot = get(r1, &format!("/v1/vms/dns/screenshot?run={}", first["id"])).unwrap();
    assert_eq!((&screenshot["run"], &screenshot["png"]), (&first["id"], &json!("cG5n")));
    assert_eq!(get(r1, "/v1/vms/dns/screenshot?run=99").unwrap_err().class, Class::NotFound);

    p1.start_and_wait();
    let plan = until(r1, &["site", "resolve", "--keep", R_CAP, "--dry-run"], "both versions", |plan| {
        plan["vms"][0]["activity"][1].is_object()
    });
    let [away, home] = [0, 1].map(|index| &plan["vms"][0]["activity"][index]);
    assert_eq!((&away["site"], &away["is_kept"], &away["is_running"]), (&json!(R_CAP), &json!(true), &json!(true)));
    assert_eq!((&home["site"], &home["is_kept"]), (&json!(P_CAP), &json!(false)));
    wait_for_protection(p1, "elsewhere");

    // On a slow machine the command can stop waiting before the VMs have stopped.
    drop(r1.try_cli(["site", "cancel", &first["id"].to_string(), "--yes"]));
    wait_for_rows(r1, "/v1/site/runs", 2, |run| match run["id"] == first["id"] {
        true => run["state"] == "cancelled" && run["cancellable"] == false,
        false => run["cancellable"] == true,
    });
    assert!(get(r1, &first_path).unwrap()["cancellable"].is_null());
}

#[test]
fn api_reports_disk_space_reserved_for_failover_and_setting_defaults_units_and_choices() {
    let (r, _p) = sites(&["r1", "r2"], "");
    r.first().cli(["settings", "set", "failover_reserve=1"]);
    let space = wait_for_rows(r.first(), "/v1/site/storage", 2, |location| location["reserve_bytes"] == 1_u64 << 30);
    assert_ne!(space[0]["node"], space[1]["node"]);
    assert!(space[0]["free_bytes"].as_u64() > Some(0), "{space}");

    let declarations = get(r.first(), "/v1/settings/declarations").unwrap();
    let find = |key: &str| declarations.as_array().unwrap().iter().find(|setting| setting["key"] == key).unwrap();
    assert_eq!((&find("scrub_rate")["default"], &find("scrub_rate")["unit"]), (&json!("10"), &json!("MiB/s")));
    assert_eq!(find("compression")["choices"], json!(["auto", "off"]));
    assert!(find("failover_reserve")["default"].is_null());
}
