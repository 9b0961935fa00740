//! Serves a network or encrypted disk of a stopped VM over NBD, through a *helper*: a paused domain that has only that
//! disk. This way the disk's secrets never leave libvirt.
//!
//! A read-only helper does not lock its disk, so the VM can still be started on any host.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable;
use landfall_replica::image::indirect::network_name;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::image;
use crate::codes;
use crate::instant::View;
use crate::libvirt::capture::sockets::domain_socket;
use crate::libvirt::daemon::guard::{self, Cleanup};
use crate::libvirt::daemon::monitor;
use crate::libvirt::daemon::virsh::{ASK, CHANGE};
use crate::libvirt::domain::Domain;
use crate::libvirt::host::Host;
use crate::libvirt::machine::Definitions;
use crate::libvirt::replicas::definition::tree::Element;
use crate::libvirt::replicas::hook::{helper_id, is_helper};
use crate::libvirt::replicas::preflight_domain;
use crate::site::Opening;

/// The name of the block node that QEMU opens without a lock.
const UNLOCKED_NODE: &str = "unlocked";

/// How a helper domain opens its disk.
#[derive(Clone, Copy, Debug)]
struct Access {
    is_writable: bool,
    is_remote: bool,
    is_qcow2: bool,
}

impl Access {
    /// Returns true if the image must be opened a second time. QEMU locks a qcow2 image against writers even when only
    /// reading, and libvirt cannot disable that. So libvirt's block node is left inactive, which takes no lock.
    fn needs_own_node(self) -> bool {
        !self.is_writable && !self.is_remote && self.is_qcow2
    }
}

/// The numeric name suffixes of the running helpers. They are reused, because libvirt keeps a log file per name.
#[derive(Clone, Debug, Default)]
pub(in crate::libvirt) struct HelperNames(Arc<Mutex<BTreeSet<usize>>>);

/// A reserved name suffix, which is released on drop.
#[derive(Debug)]
struct HelperName {
    all: HelperNames,
    number: usize,
}

impl HelperNames {
    fn reserve(&self) -> HelperName {
        let mut used_numbers = self.0.lock();
        let number =
            (1..=used_numbers.len()).find(|number| !used_numbers.contains(number)).unwrap_or(used_numbers.len() + 1);
        used_numbers.insert(number);
        HelperName { all: self.clone(), number }
    }
}

impl Drop for HelperName {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.number);
    }
}

/// A running helper domain. Dropping it destroys the domain in the background.
#[derive(Debug)]
pub(in crate::libvirt) struct Helper {
    /// The NBD export of the disk.
    pub view: View,
    id: VmId,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Helper {
    /// Starts a helper that serves the disk `target` of the VM with this XML `definition`.
    pub(in crate::libvirt) async fn start(
        host: &Arc<Host>,
        definition: &str,
        target: &str,
        is_writable: bool,
    ) -> Result<Self, Refusal> {
        let (vm, number) = (host.parse_domain(definition).await?, host.numbers.next()?);
        let missing = || Refusal::not_found("disk", target);
        let disk = vm.disks.iter().find(|disk| disk.target == target).ok_or_else(missing)?;
        let path = image::path(disk)?;
        let id = helper_id(number);
        let access = Access { is_writable, is_remote: network_name(&path).is_some(), is_qcow2: disk.format == "qcow2" };
        let name = host.helper_names.reserve();
        let mut helper =
            helper_definition(&Element::domain(definition)?, target, id, name.number, access).ok_or_else(missing)?;
        // SELinux denies a root QEMU its own directory. Like `qemu-nbd`, the helper runs no guest code to confine.
        if host.virsh.run(ASK, &["capabilities"]).await?.contains("<model>selinux</model>") {
            helper.children.push(Element::new("seclabel").with("type", "none").with("model", "selinux"));
        }
        let file = host.xml_file(helper.to_string()).await?;
        host.guard.arm(&Cleanup::Helper(id))?;
        let (stop, stopped) = oneshot::channel();
        let started = async {
            host.guard.guarded_virsh(&host.virsh).run(CHANGE, &["create", &file.path(), "--paused"]).await?;
            export_disk(host, number, target, access).await
        };
        let started = started.await;
        let task = tokio::spawn(destroy_when_dropped(host.clone(), id, name, stopped));
        match started {
            Ok((view, bytes)) => {
                host.sizes.record(&path, bytes);
                Ok(Self { view, id, stop, task })
            }
            Err(why) => {
                let message = format!("{} cannot be opened: {}", quoted(&path.to_string_lossy()), why.message);
                let remedy = match why.code.as_str() {
                    codes::LIBVIRT_SILENT => {
                        "check that the disk's storage is responding and that this host is not overloaded"
                    }
                    _ => {
                        "check that the disk's storage is responding and that `virsh secret-list` on this host \
                         shows the disk's secret"
                    }
                };
                Err(Refusal::new(Class::Failed, codes::IMAGE_UNUSABLE, message)
                    .field(&format!("disk.{target}"))
                    .remedy(remedy))
            }
        }
    }

    /// Destroys the helper domain, and waits up to `CHANGE` for it to exit.
    pub(in crate::libvirt) async fn destroy(self) {
        drop(self.stop);
        _ = tokio::time::timeout(CHANGE, self.task).await;
    }
}

/// Waits until the handle of the helper `id` is dropped, then destroys the domain.
async fn destroy_when_dropped(host: Arc<Host>, id: VmId, _name: HelperName, stopped: oneshot::Receiver<()>) {
    _ = stopped.await;
    destroy(host, id).await;
}

async fn destroy(host: Arc<Host>, id: VmId) {
    guard::run_cleanup(&host.virsh, &Cleanup::Helper(id)).await;
    host.guard.disarm(&Cleanup::Helper(id));
    _ = crate::aside::aside(move || remove_apparmor_profile(Path::new("/"), id)).await;
}

/// Deletes the security profile of the destroyed helper `id`. libvirt unloads it, but keeps a file for each UUID.
fn remove_apparmor_profile(root: &Path, id: VmId) {
    _ = durable::remove(&root.join(format!("etc/apparmor.d/libvirt/libvirt-{id}")));
}

/// Destroys the orphaned helpers among the `running` domains. A slow libvirt can start a helper after the call has
/// timed out, and a writable helper's image lock would keep its VM from starting.
pub(in crate::libvirt) fn destroy_orphaned_helpers(host: &Arc<Host>, running: &BTreeSet<VmId>) {
    for id in running.iter().copied().filter(|id| is_helper(*id) && *id != preflight_domain::domain_id()) {
        let helper = Cleanup::Helper(id);
        if !host.guard.is_armed(&helper) && host.guard.arm(&helper).is_ok() {
            tokio::spawn(destroy(host.clone(), id));
        }
    }
}

async fn export_disk(host: &Host, number: u64, target: &str, access: Access) -> Result<(View, u64), Refusal> {
    let id = helper_id(number);
    let running = Domain::parse(&host.virsh.run(ASK, &["dumpxml", &id.to_string()]).await?)?;
    let (_, path) = domain_socket(host, &running, number)?;
    let blocks = monitor::run(&host.virsh, id, "query-block", json!({})).await?;
    let disk = &blocks[0]["inserted"];
    let mut node = disk["node-name"].as_str().unwrap_or_default();
    if access.needs_own_node() {
        open_unlocked(host, id, node).await?;
        node = UNLOCKED_NODE;
    }
    let address = json!({ "addr": { "type": "unix", "data": { "path": path } } });
    monitor::run(&host.virsh, id, "nbd-server-start", address).await?;
    let export =
        json!({ "type": "nbd", "id": "disk", "name": target, "node-name": node, "writable": access.is_writable });
    monitor::run(&host.virsh, id, "block-export-add", export).await?;
    let bytes = disk["image"]["virtual-size"].as_u64().unwrap_or_default();
    Ok((View::new(target.parse()?, path, target.to_owned()), bytes))
}

/// Reopens the encrypted qcow2 image of libvirt's block `node` without a lock, reusing its secret and files.
async fn open_unlocked(host: &Host, id: VmId, node: &str) -> Result<(), Refusal> {
    let objects = monitor::run(&host.virsh, id, "qom-list", json!({ "path": "/objects" })).await?;
    let secrets = objects.as_array().into_iter().flatten().filter(|object| object["type"] == "child<secret>");
    // libvirt names a secret after its node.
    let secret = secrets.filter_map(|secret| secret["name"].as_str()).find(|name| name.starts_with(node));
    let graph = monitor::run(&host.virsh, id, "query-blockstats", json!({})).await?;
    let options = json!({
        "driver": "qcow2",
        "node-name": UNLOCKED_NODE,
        "read-only": true,
        "force-share": true,
        "encrypt": { "format": "luks", "key-secret": secret },
        // `force-share` affects only newly opened nodes. This raw node passes it down to libvirt's node.
        "file": { "driver": "raw", "file": graph[0]["parent"]["node-name"] },
        "backing": graph[0]["backing"]["node-name"],
    });
    Ok(monitor::run(&host.virsh, id, "blockdev-add", options).await.map(drop)?)
}

/// Builds the definition of the helper `id` for the disk `target` of `vm`. `number` is the suffix of its name.
fn helper_definition(vm: &Element, target: &str, id: VmId, number: usize, access: Access) -> Option<Element> {
    let vm_disk = vm.all("devices/disk").into_iter().find(|disk| disk.of_child("target", "dev") == Some(target))?;
    let format = vm_disk.of_child("driver", "type").unwrap_or("raw");
    let mut driver = Element::new("driver").with("name", "qemu").with("type", format);
    vm_disk.of_child("driver", "discard").into_iter().for_each(|discard| driver.set("discard", discard));
    if access.is_remote {
        // Bypass the cache, so that data read back after a write comes from the storage.
        driver.set("cache", "none");
    }
    let mut disk = Element::new("disk").with("type", vm_disk.get("type")?).with("device", "disk").with_child(driver);
    let is_source_element =
        |part: &&Element| ["source", "backingStore", "auth", "encryption"].contains(&part.name.as_str());
    disk.children.extend(vm_disk.children.iter().filter(is_source_element).cloned());
    remove_labels(&mut disk);
    disk.children.push(Element::new("target").with("dev", "vda").with("bus", "virtio"));
    disk.children.extend((!access.is_writable).then(|| Element::new("readonly")));
    let devices = Element::new("devices")
        .with_child(disk)
        .with_child(Element::new("controller").with("type", "usb").with("model", "none"))
        .with_child(Element::new("memballoon").with("model", "none"));
    // Run as root without relabeling: libvirt would not restore the owner of a read-only file.
    let root = Element::new("seclabel").with("type", "static").with("model", "dac").with("relabel", "no");
    // Without this, the idle virtio device would deny the NBD server write access.
    let mut arguments = vec!["-global", "virtio-blk-device.share-rw=on"];
    if access.needs_own_node() {
        // A QEMU that waits for a migration leaves its nodes inactive.
        arguments.extend(["-incoming", "defer"]);
    }
    let mut command_line = Element::new("commandline").with("xmlns", "http://libvirt.org/schemas/domain/qemu/1.0");
    command_line.children.extend(arguments.into_iter().map(|word| Element::new("arg").with("value", word)));
    let mut helper = Element::new("domain").with("type", vm.get("type")?);
    helper.children = vec![
        Element::new("name").with_text(&format!("landfall-helper-{number}")),
        Element::new("uuid").with_text(&id.to_string()),
        Element::new("memory").with("unit", "MiB").with_text("16"),
        Element::new("os").with_child(vm.child("os")?.child("type")?.clone()),
        devices,
        root.with_child(Element::new("label").with_text("+0:+0")),
        command_line,
    ];
    Some(helper)
}

/// Removes all `seclabel` elements. libvirt rejects per-disk labels in a domain that has relabeling disabled.
fn remove_labels(element: &mut Element) {
    element.remove(&["seclabel"]);
    element.children.iter_mut().for_each(remove_labels);
}

/// The helpers that were started on the agent's request, keyed by VM, image path and writability.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct OpenImages(Mutex<BTreeMap<(VmId, PathBuf, bool), Helper>>);

impl OpenImages {
    /// Implements [`VmService::open_image`](crate::VmService::open_image).
    pub(in crate::libvirt) async fn open(
        &self,
        host: &Arc<Host>,
        vm: VmId,
        opening: &Opening,
    ) -> Result<View, Refusal> {
        let key = (vm, opening.image.path.clone(), opening.retired.is_some() || opening.in_place);
        let existing = self.0.lock().get(&key).map(|helper| (helper.id, helper.view.clone()));
        if let Some((id, view)) = existing
            && host.virsh.run(ASK, &["domid", &id.to_string()]).await.is_ok()
        {
            return Ok(view);
        }
        let definition = match opening.retired.clone() {
            Some(retired) => retired,
            None => host.virsh.run(ASK, &Definitions::dump_command(&vm.to_string())).await?,
        };
        let (target, disks) = (opening.image.target.as_str(), host.parse_domain(&definition).await?.disks);
        if !disks.iter().any(|disk| disk.target == target && image::path(disk).is_ok_and(|path| path == key.1)) {
            return Err(Refusal::not_found("disk", &key.1.to_string_lossy()));
        }
        // Spawn a task, so that a cancelled caller cannot leave a half-started helper.
        let (host, target, is_writable) = (host.clone(), target.to_owned(), key.2);
        let started = tokio::spawn(async move { Helper::start(&host, &definition, &target, is_writable).await });
        let helper =
            started.await.map_err(|error| Refusal::new(Class::Failed, codes::INTERNAL, error.to_string()))??;
        let view = helper.view.clone();
        self.0.lock().insert(key, helper);
        Ok(view)
    }

    /// Stops the helpers of `vm`, or all helpers if it is `None`.
    pub(in crate::libvirt) async fn close(&self, vm: Option<VmId>) {
        let closing: Vec<Helper> = {
            let mut all = self.0.lock();
            let (closing, remaining): (BTreeMap<_, _>, _) = std::mem::take(&mut *all)
                .into_iter()
                .partition(|((helper_vm, ..), _)| vm.is_none_or(|vm| vm == *helper_vm));
            *all = remaining;
            closing.into_values().collect()
        };
        futures_util::future::join_all(closing.into_iter().map(Helper::destroy)).await;
    }

    /// Returns the VMs that have an open image.
    pub(in crate::libvirt) fn vms(&self) -> Vec<VmId> {
        self.0.lock().keys().map(|(vm, ..)| *vm).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_export_helper_vm_gets_first_free_name_and_no_disk_seclabels() {
        let names = HelperNames::default();
        let [first, second] = [names.reserve(), names.reserve()];
        drop(first);
        assert_eq!([second.number, names.reserve().number], [2, 1]);

        let label = "<seclabel model='dac' relabel='no'/>";
        let vm = format!(
            "<domain type='kvm'><os><type>hvm</type></os><devices><disk type='file'><source file='/a'>{label}</source>\
             <backingStore type='file'><source file='/b'>{label}</source></backingStore><target dev='vdb'/></disk>\
             </devices></domain>"
        );
        let access = Access { is_writable: false, is_remote: false, is_qcow2: false };
        let helper = helper_definition(&Element::domain(&vm).unwrap(), "vdb", helper_id(77), 1, access).unwrap();
        let devices = helper.child("devices").unwrap().to_string();
        assert!(devices.contains("/b") && !devices.contains("seclabel"), "{devices}");
    }

    #[test]
    fn only_the_apparmor_profile_of_the_destroyed_helper_vm_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("etc/apparmor.d/libvirt");
        std::fs::create_dir_all(&folder).unwrap();
        let profiles = [1, 2].map(|number| folder.join(format!("libvirt-{}", helper_id(number))));
        for profile in &profiles {
            std::fs::write(profile, "").unwrap();
        }
        remove_apparmor_profile(root.path(), helper_id(1));
        assert_eq!(profiles.map(|profile| profile.exists()), [false, true]);
    }
}
