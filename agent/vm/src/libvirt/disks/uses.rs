//! Finds the files that this host's domains refer to. Queries libvirt, because the catalog can be seconds behind.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::evidence::{FileUse, User, Uses};
use landfall_replica::image::file_system::hung_mounts::{inspect_concurrently, start_probes};
use landfall_replica::image::indirect::of_network;

use crate::aside::blocking;
use crate::libvirt::daemon::virsh::{ASK, Trouble, Virsh};
use crate::libvirt::domain::Domain;
use crate::libvirt::replicas::definition::tree::Element;
use crate::libvirt::replicas::hook::is_helper;
use crate::libvirt::replicas::machine_disk::variables_file;
use crate::retired;
use crate::service::VmRole;
use crate::xml::child;

/// Lists the files of all domains and retired definitions. `replicas` is the service's replica directory.
pub(in crate::libvirt) async fn scan_file_uses(virsh: &Virsh, replicas: &Path) -> Uses {
    let running = virsh.run(ASK, &["list", "--uuid"]).await?;
    let (mut definitions, mut primaries) = (Vec::new(), BTreeSet::<VmId>::new());
    for id in virsh.run(ASK, &["list", "--all", "--uuid"]).await?.split_whitespace() {
        // A disk can be in only the live or only the persistent definition.
        let forms: [&[&str]; 2] = [&["dumpxml", "--inactive", id], &["dumpxml", id]];
        for words in &forms[..if running.contains(id) { 2 } else { 1 }] {
            let xml = match virsh.run(ASK, words).await {
                Err(failure) if failure.trouble == Trouble::NoDomain => continue,
                xml => xml?,
            };
            let domain = Domain::parse(&xml)?;
            if is_helper(domain.id) {
                continue;
            }
            primaries.extend((domain.role == VmRole::Primary).then_some(domain.id));
            definitions.push((User::Vm(domain.id, domain.name), xml));
        }
    }
    let folder = replicas.to_owned();
    for xml in blocking(move || retired::newest_definitions(&folder)).await? {
        let domain = Domain::parse(&xml)?;
        if !primaries.contains(&domain.id) {
            definitions.push((User::SetAside(domain.id, domain.name), xml));
        }
    }
    let mut files = Vec::new();
    for (user, xml) in definitions {
        let referenced = referenced_files(virsh, &Element::domain(&xml)?).await?;
        files.extend(referenced.into_iter().map(|(path, is_qcow2)| (user.clone(), path, is_qcow2)));
    }
    blocking(move || {
        // Raw images are not opened here. Probing them now shortens the wait of a later check in this process.
        start_probes(files.iter().map(|(_, path, _)| path.as_path()));
        let uses = inspect_concurrently(&files, |(user, path, is_qcow2)| {
            if *is_qcow2 { FileUse::of_image(path, user) } else { Ok(vec![FileUse::named(path.clone(), user)]) }
        });
        uses.into_iter().collect::<Result<Vec<_>, _>>().map(|uses| uses.concat())
    })
    .await
}

/// Returns every path in a domain definition, each with whether it is a qcow2 image.
async fn referenced_files(virsh: &Virsh, domain: &Element) -> Result<Vec<(PathBuf, bool)>, Refusal> {
    // The definition does not always name the file of its UEFI variables.
    let mut paths = Vec::from_iter(variables_file(domain).map(|path| (path, false)));
    let mut stack = vec![(domain, false)];
    while let Some((element, is_qcow2)) = stack.pop() {
        let values = element.attributes.iter().map(|(_, value)| value.as_str()).chain([element.text.trim()]);
        paths.extend(values.filter(|value| value.starts_with('/')).map(|path| (PathBuf::from(path), is_qcow2)));
        let network = element.get("protocol").zip(element.get("name"));
        paths.extend(network.map(|(protocol, name)| (of_network(protocol, name), false)));
        if let Some((pool, volume)) = element.get("pool").zip(element.get("volume")) {
            match virsh.run(ASK, &["vol-path", "--pool", pool, "--vol", volume]).await {
                Ok(path) => paths.push((PathBuf::from(path.trim()), is_qcow2)),
                // Treat the volume as missing, provided that libvirt can list its pools.
                Err(_) => _ = list_pools(virsh).await?,
            }
        }
        let has_qcow2 = ["driver", "format"].iter().any(|part| element.of_child(part, "type") == Some("qcow2"));
        stack.extend(element.children.iter().map(|child| (child, has_qcow2)));
    }
    Ok(paths)
}

async fn list_pools(virsh: &Virsh) -> Result<String, Refusal> {
    Ok(virsh.list(&["pool-list", "--all", "--name"]).await?)
}

/// Returns the directory of the storage pool `default`, or its conventional path if the pool is not defined.
pub(in crate::libvirt) async fn default_pool_dir(virsh: &Virsh) -> Result<Option<PathBuf>, Refusal> {
    let is_defined = list_pools(virsh).await?.lines().any(|name| name.trim() == "default");
    let pool = if is_defined { virsh.run(ASK, &["pool-dumpxml", "default"]).await? } else { String::new() };
    let Ok(pool) = roxmltree::Document::parse(&pool) else { return Ok(Some("/var/lib/libvirt/images".into())) };
    let pool = pool.root_element();
    let folder = child(pool, "target").and_then(|target| child(target, "path")?.text());
    Ok(folder.filter(|_| matches!(pool.attribute("type"), Some("dir" | "fs" | "netfs"))).map(PathBuf::from))
}
