//! Defines the domain of a test, failover or new VM from a recovery point, and installs its files next to its images.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::{User, refuse_used};
use landfall_replica::image::durable::folder_of;

use super::cpu_features;
use super::definition::host_devices::usb_products;
use super::definition::memory_demand;
use super::definition::tree::Element;
use super::definition::{Derived, Wanted, derive_with_extras};
use super::domains::Domain;
use super::guest_state;
use super::host::{Host, HostExtras, list_inactive_networks, relevant_parts};
use super::huge_pages::HugePageMounts;
use super::machine_disk::{self, Machine, under_root};
use super::role::Role;
use super::{Replicas, run_files, uefi_variables};
use crate::aside::blocking;
use crate::instant::Note;
use crate::libvirt::disks::uses::scan_file_uses;
use crate::libvirt::pacemaker;
use crate::service::{NewVm, Registration, Startup, StartupImage, Terms, VmRole};
use crate::vm_path::privacy;
use crate::{codes, launching};

impl Replicas {
    pub(super) async fn register_instance(
        &self,
        registration: &Registration,
        run: &Startup,
        terms: &Terms,
        old_domain: Option<Domain>,
    ) -> Result<(), Refusal> {
        let (id, origin) = (registration.vm.id, self.origin(registration.vm.id));
        let Some(image) = run.images.iter().find(|image| image.target.as_str() == machine_disk::TARGET) else {
            return Err(launching::no_definition_error(&run.command));
        };
        let (image, images) = (image.path.clone(), folder_of(&image.path).to_owned());
        self.admit_qemu(&images).await;
        let part = if run.test { VmRole::Test } else { VmRole::FailedOver };
        let role = Role { part, folder: images.to_string_lossy().into_owned(), autostart: false };
        let old_role = old_domain.as_ref().and_then(|domain| domain.role.as_ref());
        if old_role.is_none_or(|old_role| old_role.part != part || old_role.folder != role.folder) {
            self.domains.check_stopped(id).await?;
            // Another site may have appended the UUID to make the name unique.
            let name = registration.vm.name.as_str();
            let (name, _naming) =
                self.domains.unique_name(name.strip_suffix(&format!(" ({id})")).unwrap_or(name), id).await?;
            let (machine, wanted) = {
                let (registration, run, name, is_home) =
                    (registration.clone(), run.clone(), name.clone(), terms.retired.is_some());
                blocking(move || {
                    let machine = machine_disk::read(&image)?;
                    let role = Role { autostart: machine.autostart && !run.test, ..role };
                    let wanted = prepare_domain_files(&registration, &run, &machine, (name, role), is_home)?;
                    Ok((machine, wanted))
                })
                .await?
            };
            let (disks, user) = (wanted.disks.clone(), self.qemu_user().await?);
            let are_variables_taken = !run.test && self.are_variables_taken(id, terms).await?;
            let (derived, machine) =
                self.derive(machine, &Terms { are_variables_taken, ..terms.clone() }, wanted).await?;
            let Derived { xml, lasting, original, keeps_variables, own_variables, notes, missing, obstacles, .. } =
                derived;
            if let Some(obstacle) = obstacles.into_iter().next() {
                return Err(obstacle);
            }
            let adapted = lasting.is_some().then(|| xml.clone());
            let xml = lasting.unwrap_or(xml);
            let (root, domain_xml, origin) = (self.root.clone(), xml.clone(), origin.clone());
            let backup_dir = guest_state::backup_dir(&self.folder, id, terms).filter(|_| !run.test);
            blocking(move || {
                let dirs = guest_state::StateDirs { root, images, replaced: backup_dir };
                let flash = if keeps_variables { uefi_variables::point_flash(&machine)? } else { None };
                let own_format = uefi_variables::declared_format(&Element::domain(&original)?);
                dirs.install_variables(&domain_xml, flash.as_deref(), own_variables.map(|file| (file, own_format)))?;
                dirs.install_varstore(&domain_xml, &machine.files)?;
                run_files::chown_overlays(&disks, user)?;
                dirs.install_tpm_state(&domain_xml, &machine.tpm)?;
                origin.save_original(original, adapted)
            })
            .await?;
            if let Some(old_domain) = old_domain.filter(|old_domain| old_domain.name != name) {
                self.domains.undefine(&old_domain).await?;
            }
            // Save the notes first, because a retry skips this block once the domain is defined.
            self.set_notes(id, [missing, notes].concat()).await?;
            self.domains.define(id, xml).await?;
        }
        let baseline = self.domains.require(id).await?.xml;
        blocking(move || origin.save_baseline(baseline)).await
    }

    /// Returns true if another VM may use the file in which `vm` had its UEFI variables on this host. For example, a
    /// replacement with the same name gets the same file from libvirt.
    async fn are_variables_taken(&self, vm: VmId, terms: &Terms) -> Result<bool, Refusal> {
        let Some(retired) = terms.retired.as_deref().map(Element::domain).transpose()? else { return Ok(false) };
        let varstore = retired.child("os").and_then(|os| os.of_child("varstore", "path")).map(PathBuf::from);
        let Some(file) = varstore.or_else(|| machine_disk::variables_file(&retired)) else { return Ok(false) };
        let uses = scan_file_uses(&self.domains.virsh, &self.folder).await;
        let is_other = move |user: &User| matches!(user, User::Vm(other, _) if *other != vm);
        blocking(move || Ok(refuse_used(&file, &uses, is_other).is_err())).await
    }

    /// Implements [`VmService::define_new_vm`](crate::VmService::define_new_vm).
    pub(in crate::libvirt) async fn define_new_vm(&self, id: VmId, new: &NewVm) -> Result<Vec<Note>, Refusal> {
        let image = new.images.iter().find(|image| image.target.as_str() == machine_disk::TARGET);
        let image = image.ok_or_else(|| Refusal::not_found("disk", machine_disk::TARGET))?.path.clone();
        let (name, _naming) = self.domains.unique_name(new.name.as_str(), id).await?;
        if name != new.name.as_str() || self.domains.find(id).await?.is_some() {
            let message = format!("this host already has a VM named {}, or with UUID {id}", quoted(new.name.as_str()));
            return Err(Refusal::new(Class::Refused, codes::VM_EXISTS, message).remedy("choose another name"));
        }
        let (folder, images) = (folder_of(&image).to_owned(), new.images.clone());
        let role = Role { part: VmRole::Primary, folder: folder.to_string_lossy().into_owned(), autostart: false };
        let (wanted, machine) = blocking(move || {
            let machine = machine_disk::read(&image)?;
            Ok((unpack_domain_files(id, &images, &machine, (name, role))?, machine))
        })
        .await?;
        // The default terms trust nothing: even at the primary site, the definition has come from the other site.
        let (terms, disks) = (Terms::default(), wanted.disks.clone());
        let host = self.query_host(&machine, &terms, Duration::ZERO).await?;
        let (derived, machine) = self.derive_on(host, machine, &terms, wanted).await?;
        let Derived { xml, keeps_variables, notes, missing, obstacles, .. } = derived;
        obstacles.into_iter().next().map_or(Ok(()), Err)?;
        let (readers, user) = (self.readers().await?, self.qemu_user().await?);
        let dirs = guest_state::StateDirs { root: self.root.clone(), images: folder, replaced: None };
        let domain_xml = xml.clone();
        blocking(move || {
            let flash = if keeps_variables { uefi_variables::point_flash(&machine)? } else { None };
            dirs.install_variables(&domain_xml, flash.as_deref(), None)?;
            disks.values().flatten().try_for_each(|layer| run_files::chown_to_qemu(&layer.path, user))?;
            // A NAS may refuse these changes and let QEMU in anyway. The files are private in any case.
            _ = run_files::chown_tpm_state(&dirs.root, &dirs.images);
            _ = privacy::protect(&dirs.images, &readers);
            dirs.install_tpm_state(&domain_xml, &machine.tpm)
        })
        .await?;
        if let Err(why) = self.domains.define(id, xml.clone()).await {
            // The TPM state has the guest's keys, and is not in the directory that the caller deletes.
            if why.class != Class::Unreachable {
                let root = self.root.clone();
                _ = blocking(move || run_files::write_tpm_state(&root, &xml, &BTreeMap::new())).await;
            }
            return Err(why);
        }
        Ok([missing, notes].concat())
    }

    /// Starts a VM at its home site with the fallback XML, which omits missing resources. Returns false if it has none.
    pub(super) async fn start_adapted(&self, domain: &Domain) -> Result<bool, Refusal> {
        let (origin, current) = (self.origin(domain.id), domain.xml.clone());
        match blocking(move || origin.adapted_xml(&current)).await? {
            Some(adapted) => self.domains.create(domain.id, adapted).await.map(|()| true),
            None => Ok(false),
        }
    }

    /// Derives the domain for the host's current state, and claims its huge pages. Also returns `machine`.
    pub(super) async fn derive(
        &self,
        machine: Machine,
        terms: &Terms,
        wanted: Wanted,
    ) -> Result<(Derived, Machine), Refusal> {
        let vm = wanted.id;
        let _counting = match memory_demand(&Element::domain(&machine.xml)?, self.default_page_kib).page_kib {
            Some(_) => Some(self.huge_pages.allocation_lock.lock().await),
            None => None,
        };
        let (mut host, extras) = self.query_host(&machine, terms, Duration::ZERO).await?;
        self.huge_pages.subtract_reserved(vm, &mut host.offers.free_huge_pages);
        let (derived, machine) = self.derive_on((host, extras), machine, terms, wanted).await?;
        self.huge_pages.reserve(vm, memory_demand(&Element::domain(&derived.xml)?, self.default_page_kib));
        Ok((derived, machine))
    }

    /// Queries the host's capabilities for the VM in `machine`. Accepts a reading that is younger than `max_age`.
    pub(super) async fn query_host(
        &self,
        machine: &Machine,
        terms: &Terms,
        max_age: Duration,
    ) -> Result<(Host, HostExtras), Refusal> {
        let mut domain = Element::domain(&machine.xml)?;
        if let Some(retired) = &terms.retired {
            let retired = Element::domain(retired)?;
            domain.ensure("devices").children.extend(retired.all("devices/interface").into_iter().cloned());
        }
        // These networks must be described too, although no adapter names them.
        for name in terms.networks.mapping().map(|(_, to)| to).chain(terms.taken_networks.iter().map(String::as_str)) {
            let mut adapter = Element::new("interface");
            adapter.children.push(Element::new("source").with("network", name));
            domain.ensure("devices").children.push(adapter);
        }
        let (virsh, parts) = (&self.domains.virsh, relevant_parts(&domain));
        let read = Box::pin(async {
            let host = Host::read(virsh, &self.root, &self.networks, &parts).await?;
            Ok::<_, Refusal>((host, list_inactive_networks(virsh, &parts).await))
        });
        let (host, inactive_networks) = self.host_reads.run(parts.to_string(), max_age, read).await?;
        let trusted_xml = terms.retired.as_ref().or(terms.trusted.then_some(&machine.xml));
        let trusted = trusted_xml.map(|xml| Element::domain(xml)).transpose()?.unwrap_or_default();
        let root = self.root.clone();
        let (qcow2_flash, host) =
            blocking(move || Ok((uefi_variables::qcow2_flash_sizes(&root, &host, &trusted), host))).await?;
        let huge_page_mounts = HugePageMounts::read(&self.root);
        let default_page_kib = self.default_page_kib;
        Ok((host, HostExtras { qcow2_flash, default_page_kib, inactive_networks, huge_page_mounts }))
    }

    pub(super) async fn derive_on(
        &self,
        (host, extras): (Host, HostExtras),
        machine: Machine,
        terms: &Terms,
        wanted: Wanted,
    ) -> Result<(Derived, Machine), Refusal> {
        let root = self.root.clone();
        let terms = Terms { was_pacemakers: pacemaker::was_managed(&self.folder, wanted.id), ..terms.clone() };
        blocking(move || {
            let size = |path: &str| fs::metadata(under_root(&root, Path::new(path))).ok().map(|file| file.len());
            let terms = Terms { usb_products: Some(usb_products(&root)), ..terms };
            let mut derived = derive_with_extras(&machine, &terms, &wanted, &host, &size, &extras)?;
            derived.notes.extend(cpu_features::lost_features_note(&root, wanted.id, &machine));
            Ok((derived, machine))
        })
        .await
    }
}

/// Like `unpack_domain_files`, with the addresses that a test or failover gives the guest.
fn prepare_domain_files(
    registration: &Registration,
    run: &Startup,
    machine: &Machine,
    identity: (String, Role),
    is_home: bool,
) -> Result<Wanted, Refusal> {
    let addressed = registration.vm.adapters.iter().filter(|adapter| !adapter.network.is_empty());
    let addresses = addressed.map(|adapter| (adapter.mac.to_ascii_lowercase(), adapter.network.clone()));
    let addresses: BTreeMap<_, _> = addresses.collect();
    // At the home site, the guest's own cloud-init seed has its addresses. Landfall's seed would select DHCP instead.
    let seed = run
        .seed
        .clone()
        .filter(|_| !(is_home && addresses.is_empty() && run_files::has_own_seed(machine, &run.images)));
    Ok(Wanted { seed, addresses, ..unpack_domain_files(registration.vm.id, &run.images, machine, identity)? })
}

/// Extracts the boot files next to the images, and describes the domain to derive. Performs blocking I/O.
fn unpack_domain_files(
    id: VmId,
    images: &[StartupImage],
    machine: &Machine,
    (name, role): (String, Role),
) -> Result<Wanted, Refusal> {
    let folder = Path::new(&role.folder).to_owned();
    Ok(Wanted {
        name,
        id,
        role,
        disks: run_files::backing_chains(images)?,
        direct_io: images.iter().all(|image| run_files::has_direct_io(&image.path)),
        variables: run_files::variables_path(&folder),
        files: run_files::extract_boot_files(&folder, machine, images)?,
        seed: None,
        addresses: BTreeMap::new(),
        generation: run_files::generation_id(&folder, id),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use futures_util::future::join_all;

    use super::*;
    use crate::libvirt::daemon::virsh::Virsh;

    /// Logs each command, and answers as a host that offers nothing.
    const VIRSH: &str = r#"#!/bin/sh
echo "$4" >>"$0.log"
case "$4" in
*capabilities) echo '<capabilities/>';;
*net-list*) printf '\036\036';;
esac
"#;

    #[tokio::test]
    async fn concurrent_checks_of_similar_vms_share_a_fresh_reading_of_the_host() {
        let folder = tempfile::tempdir().unwrap();
        let (root, program) = (folder.path().to_owned(), folder.path().join("virsh"));
        fs::write(&program, VIRSH).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let virsh = Virsh::with_program(program.to_str().unwrap());
        let replicas = Replicas::rooted(virsh, root.clone(), BTreeMap::new(), root);
        let query = async |number: u32, machine: &str| {
            let xml = format!("<domain><name>vm-{number}</name><os><type machine='{machine}'/></os></domain>");
            replicas
                .query_host(&Machine { xml, ..Machine::default() }, &Terms::default(), Duration::ZERO)
                .await
                .unwrap();
        };
        let readings = || fs::read_to_string(program.with_extension("log")).unwrap().matches("domcapabilities").count();

        // The first reading has started before the other VMs ask, so they share a second one.
        join_all((0..20).map(|number| query(number, "pc"))).await;
        assert_eq!(readings(), 2);
        join_all([query(0, "pc"), query(1, "q35"), query(2, "virt")]).await;
        assert_eq!(readings(), 5, "neither an earlier reading nor one for another machine type is reused");
    }
}
