//! Reads and writes the `[[adapter]]` sections of `vm.toml`: a VM's network adapters and their guest addresses.

use std::net::IpAddr;
use std::str::FromStr;

use landfall_proto::Refusal;
use landfall_proto::model::{Adapter, AdapterKind, AddressList, Addresses};
use landfall_proto::refusal::quoted;

use super::generated_files::toml_string;
use crate::config::document::Section;

/// The maximum number of adapters per VM. For comparison, Hyper-V allows 12.
const ADAPTERS_MAX: usize = 64;
/// The maximum length of an adapter name, in characters.
const ADAPTER_NAME_MAX: usize = 64;

/// Reads all `[[adapter]]` sections.
pub(super) fn read_adapters(top: &Section<'_, '_>) -> Vec<Adapter> {
    let sections = top.sections("adapter");
    if sections.len() > ADAPTERS_MAX {
        top.report_invalid("adapter", &format!("{} adapters", sections.len()), &format!("use at most {ADAPTERS_MAX}"));
        return Vec::new();
    }
    let mut adapters: Vec<Adapter> = Vec::new();
    for section in &sections {
        for (key, remedy) in [
            ("name", "set a name, such as name = \"eth0\""),
            ("kind", "use synthetic or legacy"),
            ("mac", "set the MAC address, such as 52:54:00:aa:bb:01"),
        ] {
            if !section.has_key(key) {
                section.report_missing(key, remedy);
            }
        }
        let name = section.text("name").filter(|name| {
            let length = name.chars().count();
            let is_valid = (1..=ADAPTER_NAME_MAX).contains(&length) && !name.chars().any(char::is_control);
            let is_taken = adapters.iter().any(|other| other.name == *name);
            if !is_valid || is_taken {
                let why = if is_taken { "is also used by another adapter" } else { "is not allowed" };
                let remedy = format!("give each adapter a unique name of 1 to {ADAPTER_NAME_MAX} characters");
                section.report_invalid("name", &format!("{} {why}", quoted(name)), &remedy);
            }
            is_valid && !is_taken
        });
        let kind = section.text("kind").and_then(|kind| match kind.as_str() {
            "synthetic" => Some(AdapterKind::Synthetic),
            "legacy" => Some(AdapterKind::Legacy),
            other => {
                section.report_invalid("kind", &format!("{} is not allowed", quoted(other)), "use synthetic or legacy");
                None
            }
        });
        let mac = section.text("mac").and_then(|text| {
            let mac = normalize_mac(&text);
            if mac.is_none() {
                let problem = format!("{} is not a MAC address", quoted(&text));
                section.report_invalid("mac", &problem, "use six pairs of hex digits, such as 52:54:00:aa:bb:01");
            }
            mac
        });
        let network = read_guest_addresses(section);
        // Only validate the key: the VM's command connects the adapters, not this service.
        section.boolean("connected");
        section.finish();
        if let (Some(name), Some(kind), Some(mac)) = (name, kind, mac) {
            adapters.push(Adapter { name, kind, mac, network });
        }
    }
    adapters
}

/// Reads an adapter's addresses, gateways and DNS servers. Returns empty lists if any value is invalid.
fn read_guest_addresses(section: &Section<'_, '_>) -> Addresses {
    let (addresses, gateways, dns) = (
        read_list(section, "addresses", parse_host_address),
        read_list(section, "gateways", parse_ip),
        read_list(section, "dns", parse_ip),
    );
    let (Some(addresses), Some(gateways), Some(dns)) = (addresses, gateways, dns) else { return Addresses::default() };
    let network = Addresses { addresses, gateways, dns };
    match network.check() {
        Ok(()) => network,
        Err(fault) => {
            let key = match fault.list {
                AddressList::Addresses => "addresses",
                AddressList::Gateways => "gateways",
                AddressList::Dns => "dns",
            };
            section.report_invalid(
                key,
                &format!("{} is not allowed: {}", quoted(&fault.value), fault.why),
                &fault.remedy,
            );
            Addresses::default()
        }
    }
}

fn parse_host_address<T: FromStr<Err = Refusal>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|refusal: Refusal| refusal.remedy.unwrap_or(refusal.message))
}

fn parse_ip(text: &str) -> Result<IpAddr, String> {
    text.parse().map_err(|_| "write it as 10.9.0.1 or fd00:9::1".to_owned())
}

/// Parses the list `key`. Returns an empty list if the key is absent, and `None` if an item is invalid.
fn read_list<T>(
    section: &Section<'_, '_>,
    key: &'static str,
    read: impl Fn(&str) -> Result<T, String>,
) -> Option<Vec<T>> {
    if !section.has_key(key) {
        return Some(Vec::new());
    }
    let texts = section.texts(key)?;
    let mut values = Vec::new();
    for text in &texts {
        match read(text) {
            Ok(value) => values.push(value),
            Err(remedy) => section.report_invalid(key, &format!("{} is not allowed", quoted(text)), &remedy),
        }
    }
    (values.len() == texts.len()).then_some(values)
}

/// Converts a MAC address to the lowercase, colon-separated form of Linux and cloud-init. Also accepts
/// `52-54-00-AA-BB-01`, `5254.00aa.bb01` and `525400AABB01`.
fn normalize_mac(text: &str) -> Option<String> {
    const FORMS: [(char, usize); 3] = [(':', 2), ('-', 2), ('.', 4)];
    let is_form = |(separator, length): &(char, usize)| text.split(*separator).all(|group| group.len() == *length);
    let digits: String = match FORMS.iter().find(|form| is_form(form)) {
        Some((separator, _)) => text.split(*separator).collect(),
        None => text.to_owned(),
    };
    let is_valid = digits.len() == 12 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    let pairs = || digits.as_bytes().chunks(2).map(|pair| String::from_utf8_lossy(pair).to_ascii_lowercase());
    is_valid.then(|| pairs().collect::<Vec<_>>().join(":"))
}

/// Renders an `[[adapter]]` section as TOML.
pub(super) fn render_adapter(adapter: &Adapter, is_disconnected: bool) -> String {
    let Adapter { name, kind, mac, network } = adapter;
    let kind = match kind {
        AdapterKind::Synthetic => "synthetic",
        AdapterKind::Legacy => "legacy",
    };
    let mut text =
        format!("[[adapter]]\nname = {}\nkind = \"{kind}\"\nmac = {}\n", toml_string(name), toml_string(mac));
    if is_disconnected {
        text += "connected = false\n";
    }
    let Addresses { addresses, gateways, dns } = network;
    for (key, values) in
        [("addresses", toml_strings(addresses)), ("gateways", toml_strings(gateways)), ("dns", toml_strings(dns))]
    {
        if !values.is_empty() {
            text += &format!("{key} = [{}]\n", values.join(", "));
        }
    }
    text
}

fn toml_strings<T: ToString>(values: &[T]) -> Vec<String> {
    values.iter().map(|value| toml_string(&value.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use landfall_proto::Refusal;

    use super::super::vm_file::VmFile;
    use super::*;

    const VM: &str = r#"uuid = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001"
name = "web"
[[disk]]
target = "vda"
path = "disk.raw"
[[adapter]]
name = "eth0"
kind = "synthetic"
mac = "52:54:00:aa:bb:01"
"#;

    fn parse(more: &str) -> (Vec<Adapter>, Option<Refusal>) {
        let (file, fault) = VmFile::parse(Path::new("/vms/a"), &format!("{VM}{more}"));
        (file.adapters, fault)
    }

    #[test]
    fn network_adapter_addresses_round_trip_through_vm_config_file() {
        let (adapters, fault) = parse(
            "addresses = [\"10.1.0.5/16\", \"fd00:1::5/64\"]\ngateways = [\"10.1.0.1\", \"fe80::1\"]\n\
             dns = [\"10.1.0.53\"]\n",
        );
        assert_eq!(fault, None);
        assert_eq!(adapters[0].network.addresses[1].to_string(), "fd00:1::5/64");
        let base = VM.split("[[adapter]]").next().unwrap();
        for unconnected in [false, true] {
            let text = format!("{base}{}", render_adapter(&adapters[0], unconnected));
            let (read, fault) = VmFile::parse(Path::new("/vms/a"), &text);
            assert_eq!((fault, &read.adapters), (None, &adapters), "{text}");
            assert_eq!(text.contains("connected = false"), unconnected);
        }
    }

    #[test]
    fn mac_address_is_accepted_in_all_common_notations() {
        for form in ["52:54:00:AA:bb:01", "52-54-00-AA-BB-01", "5254.00aa.bb01", "525400AABB01"] {
            let (file, fault) = VmFile::parse(Path::new("/vms/a"), &VM.replace("52:54:00:aa:bb:01", form));
            assert_eq!((fault, file.adapters[0].mac.as_str()), (None, "52:54:00:aa:bb:01"), "{form}");
        }
        for wrong in ["52-54", "52:54:00:aa:bb:0g", "52:54-00:aa-bb:01", "525400aabb011", "52.54.00.aa.bb.01x", "ää"]
        {
            assert_eq!(normalize_mac(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn invalid_adapter_addresses_are_reported_with_line_numbers() {
        for (more, told) in [
            ("addresses = [\"10.1.0.5\"]", ":10: adapter.addresses: '10.1.0.5' is not allowed"),
            ("\naddresses = [\"10.1.0.0/16\"]", ":11: adapter.addresses: '10.1.0.0/16' is not allowed"),
            ("addresses = \"10.1.0.5/16\"", ":10: adapter.addresses: found string"),
            (
                "addresses = [\"10.1.0.5/16\"]\ngateways = [\"10.2.0.1\"]",
                ":11: adapter.gateways: '10.2.0.1' is not allowed",
            ),
            ("gateways = [\"router\"]", ":10: adapter.gateways: 'router' is not allowed"),
            ("dns = [\"10.1.0.53\"]", "the adapter has no address of its family"),
            ("address = [\"10.1.0.5/16\"]", ":10: adapter.address: unknown key"),
        ] {
            let (adapters, fault) = parse(more);
            let message = fault.unwrap().message;
            assert!(message.contains(told), "{told} in\n{message}");
            assert!(adapters[0].network.is_empty());
        }
    }

    #[test]
    fn cloud_init_seed_section_in_vm_config_is_validated_and_refused_for_replicas() {
        let seed = |text: &str| VmFile::parse(Path::new("/vms/a"), text);
        let (file, fault) = seed(&format!("{VM}[seed]\npath = \"seed.img\"\n"));
        assert_eq!((fault, file.seed), (None, Some("/vms/a/seed.img".into())));
        for bad in ["[seed]\n", "[seed]\npath = \"\"\n", "[seed]\npath = \"a\"\nlabel = \"b\"\n", "seed = 1\n"] {
            let text = if bad.starts_with('[') { format!("{VM}{bad}") } else { format!("{bad}{VM}") };
            assert!(seed(&text).1.unwrap().message.contains("seed"), "{bad}");
        }
        let replica = format!("role = \"replica\"\nprimary = \"p.contoso.com\"\nepoch = 1\n{VM}[seed]\npath = \"a\"\n")
            .replace("path = \"disk.raw\"", "path = \"/srv/r\"\nbytes = 512");
        let (file, fault) = seed(&replica);
        assert!(file.seed.is_none() && fault.unwrap().message.contains("not allowed for a replica"));
    }
}
