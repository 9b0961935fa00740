//! Shows VM names instead of UUIDs in messages, and in the commands that they suggest.
//!
//! The agent writes UUIDs, which are never ambiguous. On a terminal they are replaced where the name works just as well.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use hyper::Method;
use landfall_api::client::{Client, Patience};
use landfall_api::shapes::vm::VmStatus;
use landfall_proto::id::VmId;
use uuid::fmt::Hyphenated;

/// The timeout for fetching VM names, after which UUIDs are shown instead.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The names that select exactly one VM and need no shell quoting. They are fetched at most once.
#[derive(Clone, Debug, Default)]
pub(super) struct VmNames(OnceLock<BTreeMap<VmId, String>>);

/// Returns the VM UUID in `command`. Skips `storage` commands, which refer to former VMs whose names may be reused.
fn find_vm_id(command: &str) -> Option<VmId> {
    let words = command.strip_prefix("landfall ").filter(|words| !words.starts_with("storage"))?;
    words.split(' ').find_map(|word| word.parse().ok())
}

/// Returns the UUIDs that follow the word "VM" in `text`. A message that is about the UUID itself says "UUID" instead.
fn mentioned_vms(text: &str) -> impl Iterator<Item = VmId> {
    text.split("VM ").skip(1).filter_map(|rest| rest.get(..Hyphenated::LENGTH)?.parse().ok())
}

impl VmNames {
    /// Fetches the names if `text` refers to a VM by its UUID.
    pub(super) async fn fetch_for(&self, text: &str, client: &Client) {
        if self.0.get().is_some() || text.split('`').filter_map(find_vm_id).chain(mentioned_vms(text)).next().is_none()
        {
            return;
        }
        let list = async { client.send(Method::GET, "/v1/vms", None::<&()>, Patience::Quick).await?.shape() };
        let vms: Vec<VmStatus> =
            tokio::time::timeout(FETCH_TIMEOUT, list).await.ok().and_then(Result::ok).unwrap_or_default();
        self.store_names(vms.into_iter().map(|vm| (vm.uuid, vm.name, vm.site_name)));
    }

    /// Stores each VM's name, with its site's name if other VMs share it.
    fn store_names(&self, vms: impl Iterator<Item = (VmId, String, Option<String>)>) {
        let mut by_name = BTreeMap::<String, Vec<_>>::new();
        vms.for_each(|vm| by_name.entry(vm.1.to_lowercase()).or_default().push(vm));
        let unique = by_name.values().flat_map(|namesakes| {
            namesakes.iter().filter_map(move |(vm, name, site)| {
                if namesakes.len() == 1 {
                    return Some((*vm, name.clone()));
                }
                let is_unique = namesakes.iter().filter(|(_, _, other)| other == site).count() == 1;
                site.as_ref().filter(|_| is_unique).map(|site| (*vm, format!("{site}/{name}")))
            })
        });
        _ = self.0.set(unique.filter(|(_, name)| is_plain_word(name)).collect());
    }

    /// Replaces the UUIDs in the sentences of `text`, and in the commands that it quotes.
    pub(super) fn substitute(&self, text: &str) -> String {
        let known_vms = mentioned_vms(text).filter_map(|vm| self.0.get()?.get_key_value(&vm));
        let text = known_vms
            .fold(text.to_owned(), |text, (vm, name)| text.replace(&format!("VM {vm}"), &format!("VM {name}")));
        let with_vm_name = |command: &str| {
            let (vm, name) = self.0.get()?.get_key_value(&find_vm_id(command)?)?;
            Some(command.replace(&format!(" {vm}"), &format!(" {name}")))
        };
        text.split('`').map(|part| with_vm_name(part).unwrap_or_else(|| part.to_owned())).collect::<Vec<_>>().join("`")
    }
}

/// Returns true if `name` needs no shell quoting and cannot be mistaken for an option.
pub(super) fn is_plain_word(name: &str) -> bool {
    !name.starts_with('-') && name.chars().all(|letter| letter.is_alphanumeric() || "._-/".contains(letter))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vm_uuid_in_messages_is_replaced_by_vm_name_only_if_unique_and_shell_safe() {
        let id = |number| VmId(uuid::Uuid::from_u128(number));
        let names = VmNames::default();
        let vms = (1..).zip(["web", "db", "DB", "a; reboot", "--all"]);
        names.store_names(vms.map(|(number, name)| (id(number), name.to_owned(), None)));
        let advice = |number| format!("run `landfall vm start {}`", id(number));
        assert_eq!(names.substitute(&advice(1)), "run `landfall vm start web`");
        let sentence = format!("VM {0}'s disk is /images/{0}, and VM {1} is off", id(1), id(2));
        assert_eq!(names.substitute(&sentence), format!("VM web's disk is /images/{}, and VM {} is off", id(1), id(2)));
        for unchanged in (2..7).map(advice).chain([format!("`landfall storage remove {0}` or `ls {0}`", id(1))]) {
            assert_eq!(names.substitute(&unchanged), unchanged);
        }
    }

    #[test]
    fn shared_name_is_advised_with_its_site_if_that_makes_it_unique() {
        let id = |number| VmId(uuid::Uuid::from_u128(number));
        let names = VmNames::default();
        let vms = (1..).zip([("db", "Acme"), ("db", "Bakery"), ("db", "Bakery"), ("web", "Acme")]);
        names.store_names(vms.map(|(number, (name, site))| (id(number), name.to_owned(), Some(site.to_owned()))));
        let advice = |vm: &dyn std::fmt::Display| format!("run `landfall vm start {vm}`");
        assert_eq!(names.substitute(&advice(&id(1))), advice(&"Acme/db"));
        assert_eq!(names.substitute(&advice(&id(2))), advice(&id(2)));
        assert_eq!(names.substitute(&advice(&id(4))), advice(&"web"));
    }
}
