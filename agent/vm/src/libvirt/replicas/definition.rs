//! A VM's one definition, and the domain that a site derives from it for a test or a failover.
//!
//! | step | what it does |
//! |---|---|
//! | `portable` | takes out what belongs to the host that the VM comes from |
//! | `allowed` | copies what is on the allow-list into a new document, unless that site is trusted |
//! | `home` | at the VM's home: applies the owner's changes to the definition that it had there |
//! | `platform`, `speed`, `clock`, `firmware`, `files`, `devices`, `adapters` | fit the result to this host |
//!
//! [`derive()`] is a plain function, so a quiet day finds what the night would find. What it adapts never travels on:
//! see `origin`.

mod adapters;
mod allowed;
pub(in crate::libvirt) mod clock;
mod devices;
pub(in crate::libvirt) mod files;
mod firmware;
mod home;
pub(in crate::libvirt) mod host_devices;
pub(super) mod merge;
mod platform;
mod portable;
pub(in crate::libvirt) mod running;
mod speed;
pub mod tree;
pub(super) mod trial;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use landfall_proto::id::VmId;
use landfall_proto::model::Addresses;
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use landfall_replica::image::ImageFormat;
use uuid::Uuid;

pub(super) use self::portable::remove_ours;
pub(super) use self::speed::demand;
use self::tree::Element;
use super::host::Host;
use super::machine_disk::Machine;
use super::role::Role;
use crate::codes;
use crate::instant::Note;
use crate::service::{Terms, VmRole};

pub use crate::domain_disks::SEED;

/// The most notes of one VM: another site decides how many devices it has.
const NOTES_MAX: usize = 64;
/// The most parts of a definition that one note names.
const NAMED_MAX: usize = 8;

/// One file of a disk, as libvirt must know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layer {
    /// The file, absolute.
    pub path: PathBuf,
    /// Its format.
    pub format: ImageFormat,
}

/// What is to be defined.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// Its name here.
    pub name: String,
    /// Its UUID here.
    pub id: VmId,
    /// Its part: a test, or a VM that is failed over.
    pub role: Role,
    /// The files of each disk by its target: first the one that the VM writes, then what that is based on.
    pub disks: BTreeMap<String, Vec<Layer>>,
    /// Whether the file system of these can bypass the page cache.
    pub direct_io: bool,
    /// The file for its UEFI variables.
    pub variables: PathBuf,
    /// The copies of the boot files that the point has, by their names in it.
    pub files: BTreeMap<String, PathBuf>,
    /// The image that gives the guest its addresses.
    pub seed: Option<PathBuf>,
    /// Those addresses, by hardware address.
    pub addresses: BTreeMap<String, Addresses>,
    /// The new generation of a VM that has one: its guest learns by it that it was set back in time.
    pub generation: Uuid,
}

/// A domain for this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Derived {
    /// Its description, for `virsh define`.
    pub xml: String,
    /// At the VM's home, if `xml` lacks what this host may have again tomorrow: the description that is to stay.
    pub lasting: Option<String>,
    /// The definition that it was derived from, which travels on.
    pub original: String,
    /// Whether the UEFI variables of the point fit its firmware.
    pub keeps_variables: bool,
    /// The VM's own file of variables at its home, if that fits the firmware.
    pub own_variables: Option<PathBuf>,
    /// What is not as it was.
    pub notes: Vec<Note>,
    /// What the VM needs and this host lacks. It starts without, but a planned failover is refused.
    pub missing: Vec<Note>,
    /// What keeps it from running here at all.
    pub obstacles: Vec<Refusal>,
}

/// The size of a file of this host; `None` if it is not there.
pub type FileSize<'a> = &'a dyn Fn(&str) -> Option<u64>;

/// The work on one definition.
struct Deriving<'a> {
    machine: &'a Machine,
    terms: &'a Terms,
    wanted: &'a Wanted,
    host: &'a Host,
    size: FileSize<'a>,
    /// Whether the paths of the point count.
    trusted: bool,
    /// Whether the definition is this site's own, with its paths, devices and programs.
    own: bool,
    /// Whether the work is on [`Derived::lasting`].
    is_lasting: bool,
    /// The hardware addresses of the adapters that the VM had here before.
    own_adapters: BTreeSet<String>,
    /// The firmware that the point names: a hint for choosing among the files of this host.
    loader: Option<String>,
    result: Derived,
}

/// The domain `wanted` on `host`, out of the `machine` disk of a recovery point.
pub fn derive(
    machine: &Machine,
    terms: &Terms,
    wanted: &Wanted,
    host: &Host,
    size: FileSize<'_>,
) -> Result<Derived, Refusal> {
    let is_test = wanted.role.part == VmRole::Test;
    let work = |is_lasting| Deriving {
        machine,
        terms,
        wanted,
        host,
        size,
        // A test runs beside the VM, and must share nothing with it or with this host.
        trusted: terms.trusted && terms.retired.is_none() && !is_test,
        own: terms.retired.is_some() && !is_test,
        is_lasting,
        own_adapters: BTreeSet::new(),
        loader: None,
        result: Derived::default(),
    };
    let mut derived = work(false).run()?;
    if terms.retired.is_some() && !is_test {
        derived.lasting = Some(work(true).run()?.xml).filter(|lasting| *lasting != derived.xml);
    }
    Ok(derived)
}

impl Deriving<'_> {
    fn run(mut self) -> Result<Derived, Refusal> {
        let mut domain = Element::domain(&self.machine.xml)?;
        if let Some(retired) = &self.terms.retired {
            domain = self.at_home(Element::domain(retired)?, domain);
        }
        self.result.original = domain.to_string();
        if self.own {
            self.own_devices(&mut domain, self.terms.left_from_here);
        } else {
            self.make_portable(&mut domain);
            if !self.trusted && !planted::is(Bug::ForeignDefinitionTaken) {
                let left_out;
                (domain, left_out) = allowed::filter(&domain);
                self.name_left_out(&left_out, self.terms);
            }
        }
        self.platform(&mut domain);
        self.speed(&mut domain);
        self.clock(&mut domain);
        self.firmware(&mut domain);
        self.check_paths(&mut domain);
        self.boot_files(&mut domain);
        self.devices(&mut domain);
        Ok(Derived { xml: domain.to_string(), ..self.result })
    }

    fn is_test(&self) -> bool {
        self.wanted.role.part == VmRole::Test
    }

    /// Whether the work is on the lasting definition at the host that the VM has left, which lacks nothing for good.
    fn keeps_own_parts(&self) -> bool {
        self.is_lasting && self.terms.left_from_here
    }

    fn note(&mut self, code: &str, message: String, remedy: &str) {
        record(&mut self.result.notes, self.wanted.id, code, message, remedy);
    }

    fn missing(&mut self, code: &str, message: String, remedy: &str) {
        record(&mut self.result.missing, self.wanted.id, code, message, remedy);
    }

    fn obstacle(&mut self, code: &str, message: &str, remedy: &str) {
        if self.result.obstacles.iter().all(|known| known.code != code) {
            self.result.obstacles.push(Refusal::new(Class::Refused, code, message).field("vm").remedy(remedy));
        }
    }

    fn name_left_out(&mut self, left_out: &BTreeSet<String>, terms: &Terms) {
        let (metadata, rest): (Vec<_>, Vec<_>) = left_out.iter().partition(|path| path.starts_with("metadata/"));
        let primary = terms.primary.as_ref().map_or("PRIMARY", |primary| primary.as_str());
        let remedy = format!(
            "to keep these parts, run `landfall authorization add {primary} --trusted`, but only if you trust \
             the administrators of {primary} with root access to this site's hosts"
        );
        if !metadata.is_empty() && !self.is_test() {
            let message = format!("other programs' metadata is left out of the VM's definition: {}", listed(metadata));
            self.note(codes::METADATA_LEFT_OUT, message, &remedy);
        }
        if rest.is_empty() {
            return;
        }
        if self.is_test() {
            let message = format!("the test VM starts without these parts of the definition: {}", listed(rest));
            self.note(
                codes::TEST_LEFT_OUT,
                message,
                "no action is needed; these parts could connect the test VM to the production VM or to the host",
            );
        } else {
            let message = format!(
                "{primary} is not trusted, so the VM starts without these parts of its definition: {}",
                listed(rest)
            );
            self.note(codes::UNTRUSTED_DEFINITION, message, &remedy);
        }
    }
}

fn record(notes: &mut Vec<Note>, vm: VmId, code: &str, message: String, remedy: &str) {
    if notes.len() < NOTES_MAX {
        notes.push(Note { vm, code: code.to_owned(), message, remedy: remedy.to_owned() });
    }
}

/// The first of these parts of a definition, and how many more there are.
fn listed<'a>(parts: impl IntoIterator<Item = &'a String>) -> String {
    let mut parts = parts.into_iter();
    let named = parts.by_ref().take(NAMED_MAX).map(|part| landfall_proto::refusal::quoted(part));
    let named = named.collect::<Vec<_>>().join(", ");
    match parts.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

#[cfg(test)]
mod foreign_tests;
#[cfg(test)]
mod home_tests;
#[cfg(test)]
mod other_host_tests;
#[cfg(test)]
mod tests;
