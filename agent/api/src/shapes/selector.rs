//! Which VM a request means.

use std::fmt;
use std::str::FromStr;

use landfall_proto::id::VmId;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};

use crate::codes;

/// How a request names a VM: by UUID, or by its name where no other VM has the same.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct VmSelector(String);

/// The code of the refusal of a name that several VMs have.
pub const AMBIGUOUS_NAME: &str = codes::AMBIGUOUS_NAME;

/// The most bytes of a selector: a name has at most 100 characters of four bytes.
const SELECTOR_MAX: usize = 400;
/// How much of a UUID stands for it: less could be a mistyped name.
const PREFIX_LEAST: usize = 8;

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
    /// The VM meant, out of all `(id, name)`. A UUID is tried first, so that a VM whose name is another one's UUID
    /// cannot hide it. Refused where several VMs have the name: the refusal lists their UUIDs.
    pub fn resolve<'a>(&self, vms: impl IntoIterator<Item = (VmId, &'a str)>) -> Result<VmId, Refusal> {
        let vms: Vec<(VmId, &str)> = vms.into_iter().collect();
        let id = self.0.parse::<VmId>().ok();
        let mut named = Vec::new();
        for &(vm, name) in &vms {
            if Some(vm) == id {
                return Ok(vm);
            }
            if name == self.0 {
                named.push(vm);
            }
        }
        if named.is_empty() && self.0.len() >= PREFIX_LEAST {
            named.extend(vms.iter().map(|(vm, _)| *vm).filter(|vm| self.begins(*vm)));
        }
        named.sort_unstable();
        named.dedup();
        match named.as_slice() {
            [] => Err(self.unknown(&vms)),
            [only] => Ok(*only),
            several => Err(self.ambiguous(several)),
        }
    }

    fn begins(&self, vm: VmId) -> bool {
        vm.to_string().starts_with(&self.0.to_ascii_lowercase())
    }

    /// The nearest VM is only named: a command never acts on a guess.
    fn unknown(&self, vms: &[(VmId, &str)]) -> Refusal {
        let typed = self.0.to_lowercase();
        let distance = |(vm, name): &(VmId, &str)| {
            let name = name.to_lowercase();
            let edits = strsim::osa_distance(&typed, &name);
            let is_part = typed.len() >= 3 && (name.contains(&typed) || self.begins(*vm));
            (is_part || edits <= typed.len().div_ceil(3)).then_some(edits)
        };
        let nearest = vms.iter().filter_map(|vm| Some((distance(vm)?, vm))).min();
        let guess = nearest
            .map(|(_, (vm, name))| format!("did you mean {} ({:.PREFIX_LEAST$})? ", quoted(name), vm.to_string()));
        let remedy = guess.unwrap_or_default() + "run `landfall vm list` to see the VMs at this site";
        Refusal::not_found("vm", &self.0).remedy(remedy)
    }

    fn ambiguous(&self, several: &[VmId]) -> Refusal {
        /// Keeps the message readable; `vm list` shows all of them.
        const LISTED: usize = 16;
        let mut uuids = several.iter().take(LISTED).map(ToString::to_string).collect::<Vec<_>>().join(", ");
        if several.len() > LISTED {
            uuids.push_str(", ...");
        }
        let message = format!("{} VMs have the name {}: {uuids}", several.len(), quoted(&self.0));
        Refusal::new(Class::Usage, AMBIGUOUS_NAME, message)
            .field("vm")
            .remedy("specify the VM's UUID instead of its name")
    }
}
