//! Which UEFI firmware of this host a VM gets. Its variables fit only firmware with a flash of the same size: with other
//! firmware QEMU starts, and the guest never does.

use std::fs;
use std::path::Path;

use landfall_proto::Refusal;

use super::machine_disk::{Machine, within};
use crate::libvirt::edits::{child, content, read};

/// The folders of the descriptions by which libvirt chooses firmware (QEMU's `docs/interop/firmware.json`).
const DESCRIPTIONS: [&str; 2] = ["usr/share/qemu/firmware", "etc/qemu/firmware"];

/// The firmware of a failed-over VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Firmware {
    /// libvirt chooses it by what it can do: its files have other paths on another distribution.
    Chosen,
    /// The file that the VM names, which this host has as well.
    Same,
    /// libvirt chooses it, and the VM's variables do not fit.
    Unfit,
}

impl Firmware {
    /// The one for `machine` on the host whose root is `root`. Blocks.
    pub(super) fn of(root: &Path, machine: &Machine) -> Result<Self, Refusal> {
        let document = read(&machine.xml)?;
        let (Some(os), Some(variables)) = (child(document.root_element(), "os"), &machine.variables) else {
            return Ok(Self::Chosen);
        };
        // The size of such a file says nothing.
        if child(os, "nvram").is_some_and(|file| file.attribute("format") == Some("qcow2")) {
            return Ok(Self::Chosen);
        }
        let (bytes, templates) = (variables.len() as u64, template_sizes(root));
        let chosen_fits = templates.is_empty() || templates.contains(&bytes);
        // Code and variables together fill the flash.
        let named = child(os, "loader").and_then(|loader| size(root, content(loader).trim()));
        let named_fits = named.is_some_and(|code| (code + bytes).is_power_of_two());
        Ok(match (named_fits, chosen_fits) {
            (true, true) if os.has_attribute("firmware") => Self::Chosen,
            (true, _) => Self::Same,
            (false, true) => Self::Chosen,
            (false, false) => Self::Unfit,
        })
    }
}

fn size(root: &Path, file: &str) -> Option<u64> {
    fs::metadata(within(root, Path::new(file))).ok().filter(fs::Metadata::is_file).map(|file| file.len())
}

/// The sizes of the variables of all firmware that libvirt can choose.
fn template_sizes(root: &Path) -> Vec<u64> {
    let files = DESCRIPTIONS.iter().flat_map(|folder| fs::read_dir(root.join(folder))).flatten().flatten();
    let template = |file: fs::DirEntry| {
        let described: serde_json::Value = serde_json::from_slice(&fs::read(file.path()).ok()?).ok()?;
        size(root, described["mapping"]["nvram-template"]["filename"].as_str()?)
    };
    files.filter_map(template).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_only_given_to_firmware_of_their_size() {
        let root = tempfile::tempdir().unwrap();
        let (small, large) = (131_072, 540_672);
        for (name, bytes) in [("code", 1_966_080), ("code-4m", 3_653_632), ("variables-4m", large)] {
            fs::write(root.path().join(name), vec![0; bytes]).unwrap();
        }
        let folder = root.path().join(DESCRIPTIONS[0]);
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("60.json"), r#"{"mapping":{"nvram-template":{"filename":"/variables-4m"}}}"#).unwrap();
        for (os, loader, bytes, expected) in [
            ("", "/code", small, Firmware::Same),
            ("", "/code-4m", large, Firmware::Same),
            ("firmware='efi'", "/code-4m", large, Firmware::Chosen),
            ("firmware='efi'", "/code", small, Firmware::Same),
            ("", "/code", large, Firmware::Chosen),
            ("", "/elsewhere", large, Firmware::Chosen),
            ("", "/elsewhere", small, Firmware::Unfit),
            ("firmware='efi'", "", small, Firmware::Unfit),
        ] {
            let xml = format!("<domain><os {os}><loader>{loader}</loader></os></domain>");
            let machine = Machine { xml, variables: Some(vec![0; bytes]), ..Machine::default() };
            assert_eq!(Firmware::of(root.path(), &machine).unwrap(), expected, "{} with {bytes}", machine.xml);
        }
    }
}
