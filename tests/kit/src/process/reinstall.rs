//! A site whose hosts have lost their system disks, and kept their replica storage.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use toml::Table;

use super::cluster::Cluster;
use super::eventually::eventually;
use super::node::Node;
use super::pairing::pair;

/// How long a restarted host may take to elect a leader, or to start its VM service.
const READY_MAX: Duration = Duration::from_secs(120);

/// Stops all processes of `site`, deletes its state, and creates it again with the same name and CAP. Only the replica
/// storage and the configuration files remain. The domains of a libvirt host are not touched.
pub fn reinstall(site: &Cluster) {
    site.nodes().iter().for_each(Node::lose);
    site.nodes().iter().for_each(|node| empty(&node.data_dir()));
    site.data_nodes().for_each(|node| empty(&vm_service_path(node)));
    site.start_and_form();
    wait_for_vm_services(site);
}

/// Waits until the VM service of each host of `site` has reported.
pub fn wait_for_vm_services(site: &Cluster) {
    eventually(READY_MAX, "the VM services to start", || {
        let hosts = site.first().try_cli(["node", "list"]).map_err(|failure| failure.to_string())?;
        let services = hosts.as_array().into_iter().flatten().filter_map(|host| host["vm_service"].as_str());
        let started = services.filter(|state| ["running", "degraded"].contains(state)).count();
        if started == site.data_nodes().count() { Ok(()) } else { Err(hosts.to_string()) }
    });
}

/// Makes `home` forget the former installation of the site `reinstalled`, and pairs it with the new one.
pub fn pair_again(home: &Cluster, reinstalled: &Cluster) {
    eventually(READY_MAX, "the old pairing to be removed", || {
        home.first().try_cli(["peer", "remove", reinstalled.cap(), "--yes"])
    });
    reinstalled.first().cli(["settings", "set", "replication_enabled=true"]);
    pair(home, reinstalled);
}

fn vm_service_path(node: &Node) -> PathBuf {
    let config = fs::read_to_string(node.config_file()).expect("the configuration file is readable");
    let config: Table = config.parse().expect("the configuration file is TOML");
    config["vm_service"]["path"].as_str().expect("the VM service has a path").into()
}

/// Deletes the content of `folder`, which keeps its mode.
fn empty(folder: &Path) {
    let permissions = fs::metadata(folder).expect("the directory exists").permissions();
    let recreated = fs::remove_dir_all(folder).and_then(|()| fs::create_dir(folder));
    recreated.and_then(|()| fs::set_permissions(folder, permissions)).expect("a temporary directory can be replaced");
}
