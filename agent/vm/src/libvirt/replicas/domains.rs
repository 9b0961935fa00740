//! The libvirt domain operations that replicas need: look up, define, create, force off and undefine.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable::{folder_of, remove, rename};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::definition::tree::Element;
use super::hook::write_private;
use super::machine_disk::{tpm_folder, under_root, variables_file};
use super::role::Role;
use crate::aside::blocking;
use crate::codes;
use crate::libvirt::daemon::guard::force_off;
use crate::libvirt::daemon::virsh::{ASK, CHANGE, MIGRATED, Trouble, Virsh};
use crate::service::VmRole;
use crate::xml::{child, parse_domain, text_content};

/// The persistent definition of a domain.
pub(super) struct Domain {
    pub(super) id: VmId,
    pub(super) name: String,
    pub(super) xml: String,
    /// `None` for a primary VM.
    pub(super) role: Option<Role>,
}

/// A client for domain operations.
#[derive(Debug)]
pub(super) struct Domains {
    pub(super) virsh: Virsh,
    /// The directory for the XML files that are passed to `virsh`.
    pub(super) folder: PathBuf,
    /// A lock for each name under which a domain is about to be defined.
    name_locks: parking_lot::Mutex<BTreeMap<String, Arc<Mutex<()>>>>,
}

/// Undefines the stopped VM `vm`, keeping its images, UEFI variables and TPM state.
pub(in crate::libvirt) async fn undefine_keeping_files(virsh: &Virsh, vm: VmId) -> Result<(), Refusal> {
    let domains = Domains::new(virsh.clone(), PathBuf::new());
    domains.undefine_keeping_tpm(&domains.require(vm).await?, Path::new("/")).await
}

/// Returns the name and role in a domain's XML.
fn identify(xml: &str) -> Result<(String, Option<Role>), Refusal> {
    let document = parse_domain(xml)?;
    let root = document.root_element();
    Ok((child(root, "name").map(text_content).unwrap_or_default(), Role::of(root)))
}

impl Domains {
    pub(super) fn new(virsh: Virsh, folder: PathBuf) -> Self {
        Self { virsh, folder, name_locks: parking_lot::Mutex::default() }
    }

    pub(super) async fn find(&self, vm: VmId) -> Result<Option<Domain>, Refusal> {
        let result = self.virsh.run(ASK, &["dumpxml", "--inactive", "--security-info", &vm.to_string()]).await;
        let xml = match result {
            Err(failure) if failure.trouble == Trouble::NoDomain => return Ok(None),
            result => result?,
        };
        let (name, role) = identify(&xml)?;
        Ok(Some(Domain { id: vm, name, xml, role }))
    }

    pub(super) async fn require(&self, vm: VmId) -> Result<Domain, Refusal> {
        self.find(vm).await?.ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))
    }

    /// Returns true if the domain has a QEMU process, even a paused one.
    pub(super) async fn is_running(&self, vm: VmId) -> Result<bool, Refusal> {
        match self.virsh.run(ASK, &["domid", &vm.to_string()]).await {
            Ok(number) => Ok(number.trim() != "-"),
            Err(failure) if failure.trouble == Trouble::NoDomain => Ok(false),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Returns true if the domain is off because it has migrated to another host.
    pub(super) async fn has_migrated(&self, vm: VmId) -> Result<bool, Refusal> {
        Ok(self.virsh.run(ASK, &["domstate", &vm.to_string(), "--reason"]).await?.trim() == MIGRATED)
    }

    pub(super) async fn check_stopped(&self, vm: VmId) -> Result<(), Refusal> {
        if !self.is_running(vm).await? {
            return Ok(());
        }
        let refusal = Refusal::new(Class::Refused, codes::VM_RUNS, format!("VM {vm} is running on this host"));
        Err(refusal.field("vm").remedy(format!("run `virsh shutdown {vm}` first")))
    }

    pub(super) async fn force_off(&self, vm: VmId) -> Result<(), Refusal> {
        Ok(force_off(&self.virsh, vm).await?)
    }

    /// Returns `name`, with the UUID appended if another domain has that name. libvirt requires unique names.
    ///
    /// Hold the guard until the domain is defined, or a VM of the same name from another site would find it free too.
    pub(super) async fn unique_name(&self, name: &str, vm: VmId) -> Result<(String, OwnedMutexGuard<()>), Refusal> {
        let lock = {
            let mut locks = self.name_locks.lock();
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(locks.entry(name.to_owned()).or_default())
        };
        let guard = lock.lock_owned().await;
        let listed = self.virsh.run(ASK, &["list", "--all", "--uuid", "--name"]).await?;
        let id = vm.to_string();
        let mut others = listed.lines().filter_map(|line| line.trim_end().split_once(' '));
        let is_taken = others.any(|(other_id, other_name)| other_id != id && other_name == name);
        Ok((if is_taken { format!("{name} ({id})") } else { name.to_owned() }, guard))
    }

    /// Defines a domain.
    ///
    /// libvirt may reject a definition from another host for unforeseen reasons. For a test or failover, the XML file
    /// then remains, so that an operator can correct it, and the next attempt uses that file, unless another domain
    /// has taken its name.
    pub(super) async fn define(&self, vm: VmId, xml: String) -> Result<(), Refusal> {
        let file = self.folder.join(format!("{vm}.xml"));
        let (path, path_text) = (file.clone(), file.to_string_lossy().into_owned());
        let is_runnable = blocking(move || {
            let (name, role) = identify(&xml)?;
            let is_runnable = role.as_ref().is_some_and(|role| role.part != VmRole::Replica);
            let existing = std::fs::read_to_string(&path).ok().filter(|_| is_runnable);
            // Keep an unparsable file too: an operator may be in the middle of saving it.
            let is_same = |existing: &String| {
                identify(existing)
                    .map_or(true, |(old_name, old_role)| old_role == role && name != format!("{old_name} ({vm})"))
            };
            if !existing.as_ref().is_some_and(is_same) {
                write_private(&path, &xml)?;
            }
            Ok(is_runnable)
        })
        .await?;
        let defined = self.virsh.run(CHANGE, &["define", &path_text]).await;
        if defined.is_ok() || !is_runnable {
            blocking(move || remove(&file)).await?;
        }
        defined.map(drop).map_err(|failure| {
            let may_be_xml_error = failure.trouble == Trouble::Other || failure.trouble == Trouble::MachineType;
            let refusal = Refusal::from(failure).field("vm");
            if !is_runnable || !may_be_xml_error {
                return refusal;
            }
            refusal.remedy(format!(
                "correct the VM's XML definition in {} on this host; Landfall retries automatically",
                quoted(&path_text)
            ))
        })
    }

    /// Starts a defined VM with different XML, without changing its persistent definition.
    pub(super) async fn create(&self, vm: VmId, xml: String) -> Result<(), Refusal> {
        let file = self.folder.join(format!("{vm}.once.xml"));
        let path = file.clone();
        blocking(move || write_private(&path, &xml)).await?;
        let created = self.virsh.run(CHANGE, &["create", &file.to_string_lossy()]).await;
        blocking(move || remove(&file)).await?;
        created.map(drop).map_err(|failure| Refusal::from(failure).field("vm"))
    }

    /// Undefines a stopped VM, which deletes its TPM state. Its images and UEFI variables remain.
    pub(super) async fn undefine(&self, domain: &Domain) -> Result<(), Refusal> {
        self.undefine_with(domain, None).await
    }

    /// Undefines a stopped VM, but keeps its TPM state. `root` is the libvirt daemon's file system root.
    pub(super) async fn undefine_keeping_tpm(&self, domain: &Domain, root: &Path) -> Result<(), Refusal> {
        let definition = Element::domain(&domain.xml)?;
        if definition.all("devices/tpm").is_empty() {
            return self.undefine(domain).await;
        }
        let result = self.undefine_with(domain, Some("--keep-tpm")).await;
        let Some(state) = tpm_folder(&definition).filter(|_| result.is_err()) else { return result };
        // libvirt 8.0 lacks `--keep-tpm` and deletes the VM's TPM directory, so rename that temporarily.
        let folder = under_root(root, folder_of(&state));
        if !folder.ends_with(domain.id.to_string()) {
            return result;
        }
        let temp_dir = folder.with_extension("kept");
        let move_dir =
            |from: PathBuf, to: PathBuf| blocking(move || if from.exists() { rename(&from, &to) } else { Ok(()) });
        move_dir(folder.clone(), temp_dir.clone()).await?;
        let undefined = self.undefine(domain).await;
        move_dir(temp_dir, folder).await.and(undefined)
    }

    async fn undefine_with(&self, domain: &Domain, flag: Option<&str>) -> Result<(), Refusal> {
        let id = domain.id.to_string();
        let mut args = vec!["undefine", &id, "--managed-save", "--snapshots-metadata", "--checkpoints-metadata"];
        let definition = Element::domain(&domain.xml)?;
        let has_variables = variables_file(&definition).is_some() || !definition.all("os/varstore").is_empty();
        args.extend(has_variables.then_some("--keep-nvram"));
        args.extend(flag);
        match self.virsh.run(CHANGE, &args).await {
            Err(failure) if failure.trouble != Trouble::NoDomain => Err(failure.into()),
            _ => Ok(()),
        }
    }
}
