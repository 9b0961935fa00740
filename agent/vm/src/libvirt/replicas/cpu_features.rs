//! Detects CPU features that a guest would lose on another host. The definition does not list them, and QEMU starts
//! without them, but a guest that was compiled for them does not boot.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;

use landfall_proto::id::VmId;
use roxmltree::Document;

use super::definition::tree::Element;
use super::machine_disk::Machine;
use crate::codes;
use crate::instant::Note;

/// The file in the `machine` disk that lists the guest's CPU features.
pub(in crate::libvirt) const FEATURES_FILE: &str = "cpu-features";
/// The x86 features that software commonly requires, as named in `/proc/cpuinfo`. Most others vary between hosts
/// without affecting guests. The vendors are listed too, because a guest with the host's CPU sees them.
const RELEVANT_FEATURES: &str = "ssse3 sse4_1 sse4_2 popcnt cx16 aes avx avx2 bmi1 bmi2 f16c fma abm movbe \
                            avx512f avx512bw avx512cd avx512dq avx512vl vmx svm GenuineIntel AuthenticAMD";
/// The features for nested virtualization, each with the kernel module that decides whether guests get it.
const NESTING_MODULES: [(&str, &str); 2] = [("vmx", "kvm_intel"), ("svm", "kvm_amd")];
/// The maximum inheritance depth of libvirt's CPU models.
const MAX_MODEL_DEPTH: usize = 16;

/// Returns the host's relevant CPU features, or `None` if it is not x86. Performs brief blocking I/O.
fn host_features(root: &Path) -> Option<Vec<&'static str>> {
    let lines = BufReader::new(fs::File::open(root.join("proc/cpuinfo")).ok()?).lines().map_while(Result::ok);
    let mut vendor = String::new();
    for line in lines {
        if line.starts_with("flags") {
            let words = format!("{vendor} {line}");
            return Some(filter_relevant(&words).filter(|name| !is_nesting_disabled_for(root, name)).collect());
        }
        if line.starts_with("vendor_id") {
            vendor = line;
        }
    }
    None
}

/// Returns true if `feature` needs nested virtualization, and this host has turned that off.
fn is_nesting_disabled_for(root: &Path, feature: &str) -> bool {
    NESTING_MODULES.iter().filter(|(name, _)| *name == feature).any(|(_, module)| {
        let nested = fs::read_to_string(root.join(format!("sys/module/{module}/parameters/nested")));
        nested.is_ok_and(|nested| matches!(nested.trim(), "N" | "0"))
    })
}

fn filter_relevant(words: &str) -> impl Iterator<Item = &'static str> {
    RELEVANT_FEATURES.split(' ').filter(|name| words.split_whitespace().any(|word| word == *name))
}

/// Returns the features of libvirt's CPU model `name`, including inherited ones.
fn model_features(root: &Path, name: &str, depth: usize) -> Option<BTreeSet<String>> {
    (depth < MAX_MODEL_DEPTH && !name.contains('/')).then_some(())?;
    let text = fs::read_to_string(root.join(format!("usr/share/libvirt/cpu_map/x86_{name}.xml"))).ok()?;
    let document = Document::parse(&text).ok()?;
    let mut features = BTreeSet::new();
    for part in document.root_element().first_element_child()?.children() {
        let Some(name) = part.attribute("name") else { continue };
        match part.tag_name().name() {
            "model" => features.extend(model_features(root, name, depth + 1)?),
            "feature" => _ = features.insert(name.replace('.', "_")),
            _ => {}
        }
    }
    Some(features)
}

/// Returns the content of [`FEATURES_FILE`] for a local domain. `None` for an emulated CPU, which is host-independent.
pub(in crate::libvirt) fn guest_features(root: &Path, domain: &Element) -> Option<String> {
    let processor = domain.child("cpu").filter(|_| domain.is("type", &["kvm"]))?;
    let model = match processor.get("mode") {
        None | Some("custom") => Some(model_features(root, processor.child("model")?.text.trim(), 0)?),
        Some(_) => None,
    };
    let mut features = host_features(root)?;
    features.retain(|name| {
        let has_name = |feature: &&Element| {
            feature.get("name").is_some_and(|feature_name| feature_name.replace('.', "_") == *name)
        };
        match processor.all("feature").into_iter().find(has_name) {
            Some(feature) => !feature.is("policy", &["disable", "forbid"]),
            None => model.as_ref().is_none_or(|model| model.contains(*name)),
        }
    });
    Some(features.join(" "))
}

/// Returns a note if the VM in `machine` had CPU features that this host lacks. Drills record the list at its end.
pub(super) fn lost_features_note(root: &Path, vm: VmId, machine: &Machine) -> Option<Note> {
    let original = str::from_utf8(machine.files.get(FEATURES_FILE)?).ok()?;
    let available = host_features(root)?;
    let lacking: Vec<&str> = filter_relevant(original).filter(|name| !available.contains(name)).collect();
    (!lacking.is_empty()).then(|| Note {
        vm,
        code: codes::CPU_FEATURES.to_owned(),
        message: format!("the VM loses CPU features that this host lacks: {}", lacking.join(", ")),
        remedy: format!(
            "run `landfall site drill` to check that the guest boots without them, or use `virsh edit {vm}` to set \
             a CPU model that both sites support"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(flags: &str) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("proc")).unwrap();
        fs::write(root.path().join("proc/cpuinfo"), format!("processor\t: 0\nflags\t\t: {flags}\n")).unwrap();
        std::os::unix::fs::symlink("/usr", root.path().join("usr")).unwrap();
        root
    }

    fn lost(processor: &str) -> Option<String> {
        let [home, away] = ["fpu sse4_2 avx2 avx512f md_clear", "fpu"].map(host);
        let domain = Element::domain(&format!("<domain type='kvm'>{processor}</domain>")).unwrap();
        let files = [(FEATURES_FILE.to_owned(), guest_features(home.path(), &domain)?.into_bytes())].into();
        let machine = Machine { files, ..Machine::default() };
        assert_eq!(lost_features_note(home.path(), Note::HOST, &machine), None);
        Some(lost_features_note(away.path(), Note::HOST, &machine)?.message.split_once(": ")?.1.to_owned())
    }

    #[test]
    fn only_cpu_features_that_the_guest_had_are_reported_as_lost() {
        assert_eq!(lost(""), None);
        assert_eq!(lost("<cpu mode='host-passthrough'/>").unwrap(), "sse4_2, avx2, avx512f");
        let without = "<cpu mode='host-model'><feature policy='disable' name='sse4.2'/></cpu>";
        assert_eq!(lost(without).unwrap(), "avx2, avx512f");
        for model in ["Haswell", "Haswell-v2"] {
            if Path::new(&format!("/usr/share/libvirt/cpu_map/x86_{model}.xml")).exists() {
                assert_eq!(lost(&format!("<cpu><model>{model}</model></cpu>")).unwrap(), "sse4_2, avx2");
            }
        }
    }

    #[test]
    fn lost_nested_virtualization_and_changed_cpu_vendor_are_reported() {
        let [intel, amd] = [("GenuineIntel", "vmx"), ("AuthenticAMD", "svm")].map(|(vendor, flag)| {
            let root = host("");
            let text = format!("vendor_id\t: {vendor}\nflags\t\t: avx {flag}\n");
            fs::write(root.path().join("proc/cpuinfo"), text).unwrap();
            root
        });
        let domain = Element::domain("<domain type='kvm'><cpu mode='host-passthrough'/></domain>").unwrap();
        let files = [(FEATURES_FILE.to_owned(), guest_features(intel.path(), &domain).unwrap().into_bytes())].into();
        let machine = Machine { files, ..Machine::default() };
        let message = |root: &Path| lost_features_note(root, Note::HOST, &machine).unwrap().message;
        assert!(message(amd.path()).ends_with(": vmx, GenuineIntel"));

        let parameters = intel.path().join("sys/module/kvm_intel/parameters");
        fs::create_dir_all(&parameters).unwrap();
        fs::write(parameters.join("nested"), "N\n").unwrap();
        assert!(message(intel.path()).ends_with(": vmx"));
    }
}
