//! Generates the cloud-init NoCloud seed that gives a failed-over guest its IP addresses.
//!
//! cloud-init applies a seed only if the instance ID is new, so each failover has its own ID. A new ID also triggers
//! first-boot actions; the user data disables those that would change anything other than the network.

use std::collections::BTreeSet;
use std::fmt::Write;

use landfall_proto::model::{Addresses, FailoverId, IpAddr};

use crate::failover::network::AdapterPlan;

/// The volume label that cloud-init looks for.
pub const VOLUME_LABEL: &str = "cidata";

/// The contents of the seed's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seed {
    /// `meta-data`, which holds the instance ID.
    pub meta_data: String,
    /// `user-data`, which disables unwanted first-boot actions.
    pub user_data: String,
    /// `network-config`, version 2.
    pub network_config: String,
}

impl Seed {
    /// Returns each file's name and content.
    pub fn files(&self) -> [(&'static str, &str); 3] {
        [("meta-data", &self.meta_data), ("user-data", &self.user_data), ("network-config", &self.network_config)]
    }
}

/// Maximum length of a Linux interface name.
const INTERFACE_NAME_MAX: usize = 15;

/// Builds the seed for the failover `id`.
pub fn build_seed(id: FailoverId, adapters: &[AdapterPlan]) -> Seed {
    Seed {
        // Omit `local-hostname`, because cloud-init applies it before it reads `preserve_hostname`.
        meta_data: format!("instance-id: \"iid-landfall-{id}\"\n"),
        user_data: USER_DATA.to_owned(),
        network_config: network_config(adapters),
    }
}

/// User data that preserves the guest's host keys, hostname, users, package sources and login methods.
const USER_DATA: &str = "#cloud-config
# Written by Landfall for one failover: only the network is to change.
ssh_deletekeys: false
preserve_hostname: true
users: []
ssh_pwauth: unchanged
apt:
  preserve_sources_list: true
";

/// Renders `network-config`. Lists every adapter, because cloud-init leaves unlisted ones unconfigured.
fn network_config(adapters: &[AdapterPlan]) -> String {
    let mut text = "version: 2\nethernets:\n".to_owned();
    if adapters.is_empty() {
        return "version: 2\n".to_owned();
    }
    for (name, plan) in interface_names(adapters).iter().zip(adapters) {
        let network = plan.for_cloud_init();
        let Addresses { addresses, gateways, dns } = &network;
        // Writing to a String cannot fail.
        let _ = write!(
            text,
            "  \"{name}\":\n    match:\n      macaddress: \"{}\"\n    dhcp4: {}\n",
            plan.adapter.mac.to_ascii_lowercase(),
            plan.needs_dhcp(),
        );
        write_yaml_list(&mut text, "    ", "addresses", addresses);
        let (ipv4, ipv6): (Vec<&IpAddr>, Vec<&IpAddr>) = gateways.iter().partition(|gateway| gateway.is_ipv4());
        if !ipv4.is_empty() {
            text.push_str("    routes:\n");
            for gateway in ipv4 {
                let _ = write!(text, "      - to: \"0.0.0.0/0\"\n        via: \"{gateway}\"\n");
            }
        }
        // Use `gateway6`, although it takes one gateway: cloud-init before 23.1 turns a route to `::/0` into `::/64`.
        if let Some(gateway) = ipv6.first() {
            let _ = writeln!(text, "    gateway6: \"{gateway}\"");
        }
        if !dns.is_empty() {
            text.push_str("    nameservers:\n");
            write_yaml_list(&mut text, "      ", "addresses", dns);
        }
    }
    text
}

fn write_yaml_list<T: std::fmt::Display>(text: &mut String, indent: &str, key: &str, values: &[T]) {
    if values.is_empty() {
        return;
    }
    let _ = writeln!(text, "{indent}{key}:");
    for value in values {
        let _ = writeln!(text, "{indent}  - \"{value}\"");
    }
}

/// Returns the adapters' names, replacing any that Linux rejects, because older programs use them as interface names.
fn interface_names(adapters: &[AdapterPlan]) -> Vec<String> {
    let is_valid = |name: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
        (1..=INTERFACE_NAME_MAX).contains(&name.len())
            && name.bytes().all(is_allowed)
            && name.as_bytes()[0].is_ascii_alphabetic()
    };
    let names = || adapters.iter().map(|plan| plan.adapter.name.as_str());
    let used_names: BTreeSet<&str> = names().filter(|name| is_valid(name)).collect();
    let mut generated = (0..).map(|number| format!("nic{number}")).filter(|name| !used_names.contains(name.as_str()));
    names().filter_map(|name| if is_valid(name) { Some(name.to_owned()) } else { generated.next() }).collect()
}

#[cfg(test)]
mod tests {
    use landfall_proto::model::{Adapter, AdapterKind};
    use proptest::prelude::*;
    use yaml_rust2::{Yaml, YamlLoader};

    use super::*;
    use crate::failover::network::plan_adapters;

    fn adapter(name: &str, addresses: &[&str], gateways: &[&str], dns: &[&str]) -> Adapter {
        let network = Addresses {
            addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
            gateways: gateways.iter().map(|text| text.parse().unwrap()).collect(),
            dns: dns.iter().map(|text| text.parse().unwrap()).collect(),
        };
        Adapter { name: name.into(), kind: AdapterKind::Synthetic, mac: "52:54:00:AA:bb:01".into(), network }
    }

    fn yaml(text: &str) -> Yaml {
        YamlLoader::load_from_str(text).unwrap_or_else(|error| panic!("{error}:\n{text}")).remove(0)
    }

    fn texts(yaml: &Yaml) -> Vec<&str> {
        yaml.as_vec().into_iter().flatten().map(|text| text.as_str().unwrap()).collect()
    }

    #[test]
    fn nic_without_failover_ip_keeps_its_guest_reported_static_ip_in_cloud_init_config() {
        let adapters = ["changed", "fixed", "leased"].map(|name| adapter(name, &[], &[], &[]));
        let set = adapter("", &["10.9.0.5/24"], &[], &[]).network;
        let mut plans = plan_adapters(&adapters, &[("changed", &set)].into(), &[], &[]);
        plans[0].reported = adapter("", &["10.1.0.5/24", "fd00:1::5/64"], &["10.1.0.1"], &[]).network;
        plans[1].reported = adapter("", &["192.168.7.5/24"], &[], &[]).network;
        let config = yaml(&build_seed(FailoverId(1), &plans).network_config);
        let of = |name: &str| &config["ethernets"][name];
        assert_eq!(texts(&of("changed")["addresses"]), ["10.9.0.5/24", "fd00:1::5/64"]);
        assert!(of("changed")["routes"].is_badvalue());
        assert_eq!(texts(&of("fixed")["addresses"]), ["192.168.7.5/24"]);
        assert_eq!(["fixed", "leased"].map(|name| of(name)["dhcp4"].as_bool()), [Some(false), Some(true)]);
    }

    #[test]
    fn cloud_init_seed_is_valid_yaml_with_adapter_addresses() {
        let adapters = [
            adapter("eth0", &["10.9.0.5/24", "fd00:9::5/64"], &["10.9.0.1", "fe80::1"], &["10.9.0.53", "fd00:9::53"]),
            adapter("a: \"b\" #1", &["fd00:9::6/64"], &[], &[]),
            adapter("nic0", &[], &[], &[]),
            adapter("eth9", &[], &[], &[]),
        ];
        let set = adapter("eth9", &["fd00:9::7/64"], &[], &[]).network;
        let plans = plan_adapters(&adapters, &[("eth9", &set)].into(), &[], &[]);
        let seed = build_seed(FailoverId(0xabc), &plans);
        let meta = yaml(&seed.meta_data);
        assert_eq!(meta["instance-id"].as_str(), Some("iid-landfall-00000000000000000000000000000abc"));
        assert!(meta["local-hostname"].is_badvalue(), "it would rename the guest for good");
        assert!(seed.user_data.starts_with("#cloud-config\n"));
        let user = yaml(&seed.user_data);
        assert_eq!((user["ssh_deletekeys"].as_bool(), user["preserve_hostname"].as_bool()), (Some(false), Some(true)));
        assert_eq!(user["users"].as_vec().map(Vec::len), Some(0));
        assert_eq!(user["ssh_pwauth"].as_str(), Some("unchanged"));
        assert_eq!(user["apt"]["preserve_sources_list"].as_bool(), Some(true));

        let config = yaml(&seed.network_config);
        assert_eq!(config["version"].as_i64(), Some(2));
        let nics = config["ethernets"].as_hash().unwrap();
        let names: Vec<_> = nics.keys().map(|name| name.as_str().unwrap()).collect();
        assert_eq!(names, ["eth0", "nic1", "nic0", "eth9"]);
        let nic = |name: &str| &config["ethernets"][name];
        let first = nic("eth0");
        assert_eq!(first["match"]["macaddress"].as_str(), Some("52:54:00:aa:bb:01"));
        assert_eq!(texts(&first["addresses"]), ["10.9.0.5/24", "fd00:9::5/64"]);
        assert_eq!(texts(&first["nameservers"]["addresses"]), ["10.9.0.53", "fd00:9::53"]);
        let routes: Vec<_> =
            first["routes"].as_vec().unwrap().iter().map(|route| (&route["to"], &route["via"])).collect();
        let text = |text: &str| Yaml::String(text.to_owned());
        assert_eq!(routes, [(&text("0.0.0.0/0"), &text("10.9.0.1"))]);
        assert_eq!(first["gateway6"].as_str(), Some("fe80::1"));
        let dhcp = ["eth0", "nic1", "nic0", "eth9"].map(|name| nic(name)["dhcp4"].as_bool().unwrap());
        assert_eq!(dhcp, [false, false, true, true], "who is not known to have a static one asks for one");
    }

    proptest! {
        #[test]
        fn cloud_init_seed_is_valid_yaml_for_any_adapter_names(
            names in prop::collection::btree_set(prop_oneof!["eth[0-9]", "nic[0-9]", ".{1,20}"], 1..6),
        ) {
            let adapters: Vec<Adapter> = names.iter().map(|name| adapter(name, &["10.9.0.5/24"], &[], &[])).collect();
            let seed = build_seed(FailoverId(7), &plan_adapters(&adapters, &Default::default(), &[], &[]));
            let config = yaml(&seed.network_config);
            let nics = config["ethernets"].as_hash().map(|nics| nics.len());
            prop_assert_eq!(nics, Some(adapters.len()), "each adapter has a name of its own");
        }
    }
}
