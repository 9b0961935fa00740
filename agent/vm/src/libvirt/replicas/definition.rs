//! Derives the domain for a test, a failover or a new VM from a VM's replicated definition.
//!
//! | step | purpose |
//! |---|---|
//! | `portable` | removes everything specific to the source host |
//! | `allowed` | copies allow-listed elements into a new document, unless the source site is trusted |
//! | `home` | at the VM's home site: applies the user's changes to the VM's previous local definition |
//! | `platform`, `performance`, `clock`, `firmware`, `files`, `devices`, `adapters` | adapt the result to this host |
//!
//! [`derive()`] has no side effects, so a preflight check gets the same result as a real failover. The adaptations are
//! never replicated onward; see `origin`.

mod adapters;
mod allowed;
pub(in crate::libvirt) mod clock;
mod devices;
pub(in crate::libvirt) mod files;
mod firmware;
mod home;
pub(in crate::libvirt) mod host_devices;
pub(super) mod merge;
mod performance;
mod platform;
mod portable;
pub(super) mod preflight_domain;
pub(in crate::libvirt) mod running;
pub mod tree;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use landfall_proto::id::VmId;
use landfall_proto::model::{Action, Addresses};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use landfall_replica::image::ImageFormat;
use uuid::Uuid;

pub(super) use self::performance::memory_demand;
pub(super) use self::portable::remove_landfall_elements;
use self::tree::Element;
use super::host::{Host, HostExtras};
use super::machine_disk::Machine;
use super::role::Role;
use crate::codes;
use crate::instant::Note;
use crate::service::{Terms, VmRole};

pub use crate::xml::SEED;

/// The maximum number of notes per VM, since another site controls the number of devices.
const MAX_NOTES: usize = 64;
/// The maximum number of definition elements listed in one note.
const MAX_LISTED_PARTS: usize = 8;

/// One file in a disk's backing chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layer {
    /// The absolute path of the file.
    pub path: PathBuf,
    /// The image format.
    pub format: ImageFormat,
}

/// The identity and local files of the domain to derive.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// The domain name on this host.
    pub name: String,
    /// The domain UUID on this host.
    pub id: VmId,
    /// The role: a test VM, a failed-over VM, or `Primary` for a new VM, whose domain gets no role metadata.
    pub role: Role,
    /// The backing chain of each disk, by target, starting with the writable image.
    pub disks: BTreeMap<String, Vec<Layer>>,
    /// Whether the images' file system supports direct I/O.
    pub direct_io: bool,
    /// The path of the UEFI variable store.
    pub variables: PathBuf,
    /// The local copies of the recovery point's boot files, by their names in the point.
    pub files: BTreeMap<String, PathBuf>,
    /// The cloud-init seed image that sets the guest's IP addresses.
    pub seed: Option<PathBuf>,
    /// The guest's failover IP addresses, by MAC address.
    pub addresses: BTreeMap<String, Addresses>,
    /// The new generation ID for a VM with `<genid>`, which tells the guest that it was rolled back.
    pub generation: Uuid,
}

/// A domain definition adapted to this host, with the problems found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Derived {
    /// The XML for `virsh define`.
    pub xml: String,
    /// At the home site, the complete XML to define persistently, if `xml` omits temporarily missing resources.
    pub lasting: Option<String>,
    /// The unadapted definition, which is the one that is replicated onward.
    pub original: String,
    /// Whether the recovery point's UEFI variables are compatible with the chosen firmware.
    pub keeps_variables: bool,
    /// The VM's existing UEFI variable store at its home site, if compatible with the chosen firmware.
    pub own_variables: Option<PathBuf>,
    /// Notes on how the domain differs from the original.
    pub notes: Vec<Note>,
    /// Resources that this host lacks. The VM starts without them, but a planned failover is refused.
    pub missing: Vec<Note>,
    /// The parts of a trusted definition that neither the preflight check nor a test can include.
    pub untried: Option<Note>,
    /// Problems that prevent the VM from running on this host at all.
    pub obstacles: Vec<Refusal>,
}

/// A function that returns the size of a file on this host, or `None` if the file does not exist.
pub type FileSize<'a> = &'a dyn Fn(&str) -> Option<u64>;

/// The inputs and the accumulated result of deriving one domain.
struct Derivation<'a> {
    machine: &'a Machine,
    terms: &'a Terms,
    wanted: &'a Wanted,
    host: &'a Host,
    file_size: FileSize<'a>,
    extras: &'a HostExtras,
    /// Whether host paths in the recovery point's definition may be used.
    trusted: bool,
    /// Whether the definition comes from this site, so its paths, devices and programs are kept.
    is_local: bool,
    /// Whether this derivation produces the persistent definition, [`Derived::lasting`], not the one to start now.
    is_persistent: bool,
    /// The MAC addresses of the adapters that the VM had on this site before its failover.
    local_adapters: BTreeSet<String>,
    /// The firmware path from the recovery point. It is only a hint for choosing among this host's files.
    loader: Option<String>,
    result: Derived,
}

/// Derives the domain `wanted` for `host` from the `machine` disk of a recovery point. Assumes that the host's default
/// huge page size is 2 MiB.
pub fn derive(
    machine: &Machine,
    terms: &Terms,
    wanted: &Wanted,
    host: &Host,
    size: FileSize<'_>,
) -> Result<Derived, Refusal> {
    derive_with_extras(machine, terms, wanted, host, size, &HostExtras::default())
}

/// Like [`derive()`], with further facts about the host.
pub(super) fn derive_with_extras(
    machine: &Machine,
    terms: &Terms,
    wanted: &Wanted,
    host: &Host,
    size: FileSize<'_>,
    extras: &HostExtras,
) -> Result<Derived, Refusal> {
    let is_isolated = wanted.role.part != VmRole::FailedOver;
    let derivation = |is_persistent| Derivation {
        machine,
        terms,
        wanted,
        host,
        file_size: size,
        extras,
        // A test or new VM runs alongside the production VM, and must share nothing with that VM or with this host.
        trusted: terms.trusted && terms.retired.is_none() && !is_isolated,
        is_local: terms.retired.is_some() && !is_isolated,
        is_persistent,
        local_adapters: BTreeSet::new(),
        loader: None,
        result: Derived::default(),
    };
    let mut derived = derivation(false).run()?;
    if terms.retired.is_some() && !is_isolated {
        derived.lasting = Some(derivation(true).run()?.xml).filter(|lasting| *lasting != derived.xml);
    }
    Ok(derived)
}

impl Derivation<'_> {
    fn run(mut self) -> Result<Derived, Refusal> {
        let mut domain = Element::domain(&self.machine.xml)?;
        if let Some(retired) = &self.terms.retired {
            domain = self.merge_into_retired(Element::domain(retired)?, domain);
        }
        self.result.original = domain.to_string();
        if self.is_local {
            self.remove_absent_hostdevs(&mut domain, self.terms.left_from_here);
        } else {
            self.make_portable(&mut domain);
            if !self.trusted && !planted::is(Bug::ForeignDefinitionTaken) {
                let (allowed, left_out) = allowed::filter(&domain);
                self.note_left_out(&left_out, &domain);
                domain = allowed;
            }
        }
        self.check_qemu_arguments(&mut domain);
        if self.trusted {
            self.note_untried(&domain);
        }
        self.adapt_platform(&mut domain);
        self.adapt_performance(&mut domain);
        self.adapt_clock(&mut domain);
        self.adapt_firmware(domain.ensure("os"))?;
        self.check_paths(&mut domain);
        self.resolve_boot_files(&mut domain);
        self.adapt_devices(&mut domain);
        self.warn_of_recovery_key(&domain);
        Ok(Derived { xml: domain.to_string(), ..self.result })
    }

    /// Returns true for a test VM or a new VM, which may run alongside the production VM.
    fn is_isolated(&self) -> bool {
        self.wanted.role.part != VmRole::FailedOver
    }

    /// Returns what messages call the VM.
    fn subject(&self) -> &'static str {
        match self.wanted.role.part {
            VmRole::Primary => "the new VM",
            VmRole::Test => "the test VM",
            VmRole::FailedOver | VmRole::Replica => "the failed-over VM",
        }
    }

    /// Returns true for the persistent definition on the VM's original host, where missing resources may return.
    fn keeps_missing_parts(&self) -> bool {
        self.is_persistent && self.terms.left_from_here
    }

    fn add_note(&mut self, code: &str, message: String, remedy: &str) {
        push_note(&mut self.result.notes, self.wanted.id, code, message, remedy);
    }

    fn add_missing(&mut self, code: &str, message: String, remedy: &str) {
        push_note(&mut self.result.missing, self.wanted.id, code, message, remedy);
    }

    fn add_obstacle(&mut self, code: &str, message: &str, remedy: &str) {
        if self.result.obstacles.iter().all(|obstacle| obstacle.code != code) {
            self.result.obstacles.push(Refusal::new(Class::Refused, code, message).field("vm").remedy(remedy));
        }
    }

    fn primary_name(&self) -> &str {
        self.terms.primary.as_ref().map_or("PRIMARY", |primary| primary.as_str())
    }

    fn trust_remedy(&self) -> String {
        let primary = self.primary_name();
        format!(
            "to keep these parts, run `landfall authorization add {primary} --trusted`, but only if you trust \
             the administrators of {primary} with root access to this site's hosts"
        )
    }

    /// Notes what the trusted `domain` has beyond the allow-list, by which test VMs are isolated.
    fn note_untried(&mut self, domain: &Element) {
        let (_, mut parts) = allowed::filter(domain);
        parts.retain(|path| !path.starts_with("metadata/") && path != "memoryBacking/locked");
        self.result.untried = (!parts.is_empty()).then(|| Note {
            vm: self.wanted.id,
            code: codes::PARTS_UNTRIED.to_owned(),
            message: format!(
                "the VM may fail to start, because neither the preflight check nor a drill can include these parts \
                 of its definition: {}",
                format_list(&parts)
            ),
            remedy: format!(
                "{}remove these parts at the primary site, or try them with {}",
                files::licence_advice(domain).unwrap_or_default(),
                Action::Planned.of(self.wanted.id)
            ),
        });
    }

    /// Notes the parts that the allow-list has removed from `domain`.
    fn note_left_out(&mut self, left_out: &BTreeSet<String>, domain: &Element) {
        let (metadata, rest): (Vec<_>, Vec<_>) = left_out.iter().partition(|path| path.starts_with("metadata/"));
        let remedy = self.trust_remedy();
        if !metadata.is_empty() && !self.is_isolated() {
            let message =
                format!("other programs' metadata is left out of the VM's definition: {}", format_list(metadata));
            self.add_note(codes::METADATA_LEFT_OUT, message, &remedy);
        }
        if rest.is_empty() {
            return;
        }
        if self.is_isolated() {
            let subject = self.subject();
            let message = format!("{subject} starts without these parts of the definition: {}", format_list(rest));
            self.add_note(
                codes::TEST_LEFT_OUT,
                message,
                &format!(
                    "no action is needed; these parts could connect {subject} to the production VM or to the host"
                ),
            );
        } else {
            let message = format!(
                "{} is not trusted, so the VM starts without these parts of its definition: {}",
                self.primary_name(),
                format_list(rest)
            );
            self.add_note(
                codes::UNTRUSTED_DEFINITION,
                message,
                &(files::licence_advice(domain).unwrap_or_default() + &remedy),
            );
        }
    }
}

fn push_note(notes: &mut Vec<Note>, vm: VmId, code: &str, message: String, remedy: &str) {
    if notes.len() < MAX_NOTES {
        notes.push(Note { vm, code: code.to_owned(), message, remedy: remedy.to_owned() });
    }
}

/// Formats the first few `parts` as a quoted list, followed by the number omitted.
fn format_list<'a>(parts: impl IntoIterator<Item = &'a String>) -> String {
    let mut parts = parts.into_iter();
    let list = parts.by_ref().take(MAX_LISTED_PARTS).map(|part| landfall_proto::refusal::quoted(part));
    let list = list.collect::<Vec<_>>().join(", ");
    match parts.count() {
        0 => list,
        more => format!("{list} and {more} more"),
    }
}

#[cfg(test)]
mod access_tests;
#[cfg(test)]
mod failback_tests;
#[cfg(test)]
mod firmware_tests;
#[cfg(test)]
mod foreign_tests;
#[cfg(test)]
mod new_vm_tests;
#[cfg(test)]
mod other_host_tests;
#[cfg(test)]
mod tests;
