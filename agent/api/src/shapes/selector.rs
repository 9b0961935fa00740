//! Resolves the VM name or UUID in a request to a single VM.

use std::fmt;
use std::str::FromStr;

use landfall_proto::id::VmId;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};

use crate::codes;

/// Identifies a VM by its UUID, a unique name, or a UUID prefix of at least eight characters.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct VmSelector(String);

/// The error code for a name that matches several VMs.
pub const AMBIGUOUS_NAME: &str = codes::AMBIGUOUS_NAME;

/// The maximum length of a selector in bytes. A name has at most 100 characters of up to four bytes each.
const SELECTOR_MAX: usize = 400;
/// The minimum length of a UUID prefix. A shorter string could be a mistyped name.
const UUID_PREFIX_MIN: usize = 8;

impl FromStr for VmSelector {
    type Err = Refusal;
    fn from_str(text: &str) -> Result<Self, Refusal> {
        if text.is_empty() || text.len() > SELECTOR_MAX {
            return Err(Refusal::invalid("vm", text, "specify the VM's UUID or name"));
        }
        Ok(Self(text.to_owned()))
    }
}

impl From<VmId> for VmSelector {
    fn from(vm: VmId) -> Self {
        Self(vm.to_string())
    }
}

impl fmt::Display for VmSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl VmSelector {
    /// Finds the selected VM among `(id, name)` pairs. UUIDs take precedence, so a VM named after another VM's UUID
    /// cannot shadow it. Fails if no VM or several VMs match, listing their UUIDs in the latter case.
    pub fn resolve<'a>(&self, vms: impl IntoIterator<Item = (VmId, &'a str)>) -> Result<VmId, Refusal> {
        let vms: Vec<(VmId, &str)> = vms.into_iter().collect();
        let id = self.0.parse::<VmId>().ok();
        let mut matching_vms = Vec::new();
        for &(vm, name) in &vms {
            if Some(vm) == id {
                return Ok(vm);
            }
            if name == self.0 {
                matching_vms.push(vm);
            }
        }
        if matching_vms.is_empty() && self.0.len() >= UUID_PREFIX_MIN {
            matching_vms.extend(vms.iter().map(|(vm, _)| *vm).filter(|vm| self.is_prefix_of(*vm)));
        }
        matching_vms.sort_unstable();
        matching_vms.dedup();
        match matching_vms.as_slice() {
            [] => Err(self.not_found_error(&vms)),
            [only] => Ok(*only),
            candidates => Err(self.ambiguous_error(candidates)),
        }
    }

    fn is_prefix_of(&self, vm: VmId) -> bool {
        vm.to_string().starts_with(&self.0.to_ascii_lowercase())
    }

    /// Returns a not-found error that suggests the closest match. Commands never act on such a guess.
    fn not_found_error(&self, vms: &[(VmId, &str)]) -> Refusal {
        let selector = self.0.to_lowercase();
        let distance = |(vm, name): &(VmId, &str)| {
            let name = name.to_lowercase();
            let edits = strsim::osa_distance(&selector, &name);
            let is_substring = selector.len() >= 3 && (name.contains(&selector) || self.is_prefix_of(*vm));
            (is_substring || edits <= selector.len().div_ceil(3)).then_some(edits)
        };
        let nearest = vms.iter().filter_map(|vm| Some((distance(vm)?, vm))).min();
        let guess = nearest
            .map(|(_, (vm, name))| format!("did you mean {} ({:.UUID_PREFIX_MIN$})? ", quoted(name), vm.to_string()));
        let remedy = guess.unwrap_or_default() + "run `landfall vm list` to see the VMs at this site";
        Refusal::not_found("vm", &self.0).remedy(remedy)
    }

    fn ambiguous_error(&self, candidates: &[VmId]) -> Refusal {
        /// The maximum number of UUIDs in the message. `vm list` shows them all.
        const UUIDS_SHOWN_MAX: usize = 16;
        let mut uuids = candidates.iter().take(UUIDS_SHOWN_MAX).map(ToString::to_string).collect::<Vec<_>>().join(", ");
        if candidates.len() > UUIDS_SHOWN_MAX {
            uuids.push_str(", ...");
        }
        let message = format!("{} VMs have the name {}: {uuids}", candidates.len(), quoted(&self.0));
        Refusal::new(Class::Usage, AMBIGUOUS_NAME, message)
            .field("vm")
            .remedy("specify the VM's UUID instead of its name")
    }
}
