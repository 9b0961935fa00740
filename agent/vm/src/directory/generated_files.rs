//! Generates `vm.toml` for replicas, for failed-over VMs, and for VMs that have become primaries on this host.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{DiskSpec, VmSpec};

use super::adapter_file;
use super::vm_file::{VmFile, format_from_extension};
use crate::service::{ImageFormat, Registration, Startup, StartupImage};

/// Renders the `vm.toml` for a replica, or for the VM that a failover starts from the replica.
pub(super) fn render_replica(registration: &Registration) -> Result<String, Refusal> {
    let Registration { vm, primary, epoch, folder, run } = registration;
    let VmSpec { id, name, disks, adapters, launch: _ } = vm;
    let folder = folder.to_str().ok_or_else(|| {
        Refusal::invalid("folder", &folder.to_string_lossy(), "use a storage path that is valid UTF-8")
    })?;
    let (description, role) = match run {
        None => ("a replica. It is started by a failover, never by hand.", "replica"),
        Some(run) if run.test => ("a test failover. It is removed when the test ends.", "test"),
        Some(_) => ("a replica that is failed over.", "failed_over"),
    };
    let mut text = format!("# Written by Landfall: {description}\n");
    text += &format!("uuid = {}\nname = {}\n", toml_string(&id.to_string()), toml_string(name.as_str()));
    text += &format!("role = \"{role}\"\nprimary = {}\nepoch = {}\n", toml_string(primary.as_str()), epoch.number());
    match run {
        None => {
            for DiskSpec { target, bytes } in disks {
                let (target, path) = (toml_string(target.as_str()), toml_string(folder));
                text += &format!("[[disk]]\ntarget = {target}\npath = {path}\nbytes = {bytes}\n");
            }
        }
        Some(run) => text = append_startup(run, text, |image| format_from_extension(&image.path))?,
    }
    let is_test = run.as_ref().is_some_and(|run| run.test);
    adapters.iter().for_each(|adapter| text += &adapter_file::render_adapter(adapter, is_test));
    Ok(text)
}

/// Renders the `vm.toml` for a failed-over VM that becomes a primary on this host.
pub(super) fn render_primary(id: VmId, file: &VmFile) -> Result<String, Refusal> {
    let mut text =
        "# Written by Landfall: a VM that was failed over to this site and is replicated from here.\n".to_owned();
    let name = file.name.as_ref().map_or_else(|| id.to_string(), ToString::to_string);
    text += &format!("uuid = {}\nname = {}\n", toml_string(&id.to_string()), toml_string(&name));
    let images = file.disks.iter().map(|disk| StartupImage { target: disk.target.clone(), path: disk.path.clone() });
    let run = Startup { test: false, command: file.command.clone(), images: images.collect(), seed: file.seed.clone() };
    let declared_format = |image: &StartupImage| file.disks.iter().find(|disk| disk.target == image.target)?.format;
    text = append_startup(&run, text, declared_format)?;
    file.adapters.iter().for_each(|adapter| text += &adapter_file::render_adapter(adapter, false));
    Ok(text)
}

/// Appends the command, the disks and the cloud-init seed image of `run` to `head`, the start of a `vm.toml`. `format`
/// returns the format to declare for an image, if any.
fn append_startup(
    run: &Startup,
    head: String,
    format: impl Fn(&StartupImage) -> Option<ImageFormat>,
) -> Result<String, Refusal> {
    let mut text = head;
    if !run.command.is_empty() {
        let parts: Vec<String> = run.command.iter().map(|part| toml_string(part)).collect();
        text += &format!("command = [{}]\n", parts.join(", "));
    }
    for image in &run.images {
        let StartupImage { target, path } = image;
        let path = path.to_str().ok_or_else(|| {
            Refusal::invalid("path", &path.to_string_lossy(), "use a storage path that is valid UTF-8")
        })?;
        text += &format!("[[disk]]\ntarget = {}\npath = {}\n", toml_string(target.as_str()), toml_string(path));
        if let Some(format) = format(image) {
            text += &format!("format = \"{}\"\n", format.word());
        }
    }
    if let Some(seed) = &run.seed {
        let path = seed.to_str().ok_or_else(|| {
            Refusal::invalid("seed", &seed.to_string_lossy(), "use a storage path that is valid UTF-8")
        })?;
        text += &format!("[seed]\npath = {}\n", toml_string(path));
    }
    Ok(text)
}

/// Returns `text` as a quoted TOML string.
pub(super) fn toml_string(text: &str) -> String {
    toml::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::Epoch;

    use super::super::vm_file::DiskFile;
    use super::super::vm_file::tests::{EXAMPLE, parse};
    use super::*;
    use crate::service::VmRole;

    #[test]
    fn replica_vm_config_round_trips_and_unknown_role_is_treated_as_replica() {
        let (file, _) = parse(EXAMPLE);
        let vm = VmSpec {
            id: file.id.unwrap(),
            name: "quote\"d ünï".parse().unwrap(),
            disks: vec![DiskSpec { target: "vda".parse().unwrap(), bytes: 4096 }],
            adapters: file.adapters.clone(),
            launch: Default::default(),
        };
        let (primary, epoch) = ("p-cap.contoso.com".parse().unwrap(), Epoch::from_number(1 << 50));
        let text = render_replica(&Registration { vm: vm.clone(), primary, epoch, folder: "/srv/r".into(), run: None })
            .unwrap();
        let (read, fault) = parse(&text);
        assert_eq!(fault, None, "{text}");
        assert_eq!((read.role, read.name.clone().unwrap(), &read.adapters), (VmRole::Replica, vm.name, &vm.adapters));
        let (target, written) = ("vda".parse().unwrap(), "/srv/r".to_owned());
        assert_eq!(
            read.disks,
            [DiskFile {
                target,
                path: "/srv/r".into(),
                configured_path: written,
                bytes: Some(4096),
                format: None,
                readonly: false
            }]
        );
        let (doubtful, fault) = parse(&format!("role = \"replcia\"\n{EXAMPLE}"));
        assert!(doubtful.role == VmRole::Replica && doubtful.command.is_empty() && fault.is_some());
        assert!(parse(&format!("epoch = 3\n{EXAMPLE}")).1.is_some());
    }
    #[test]
    fn disk_format_comes_from_config_or_from_failover_image_extension() {
        let with = |word: &str| EXAMPLE.replace("\"disk.raw\"\n", &format!("\"disk.raw\"\nformat = \"{word}\"\n"));
        let formats = |text: &str| {
            let (file, fault) = parse(text);
            assert_eq!(fault, None, "{text}");
            file.disks.iter().map(|disk| disk.format).collect::<Vec<_>>()
        };
        assert_eq!(formats(EXAMPLE), [None, None], "a name given by a person says nothing");
        assert_eq!(formats(&with("qcow2")), [Some(ImageFormat::Qcow2), None]);
        let message = parse(&with("dmg")).1.unwrap().message;
        assert!(message.contains(":10: disk.format: 'dmg' is not allowed"), "{message}");

        let image = |target: &str, path: &str| StartupImage { target: target.parse().unwrap(), path: path.into() };
        let images = vec![image("vda", "/r/run-1/images/vda.raw"), image("vdb", "/r/run-1/images/vdb.qcow2")];
        let run = Startup { test: false, command: vec!["true".to_owned()], images, seed: None };
        let made = [Some(ImageFormat::Raw), Some(ImageFormat::Qcow2)];
        let head = "uuid = \"6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001\"\nname = \"a\"\n";
        let text = append_startup(&run, head.to_owned(), |image| format_from_extension(&image.path)).unwrap();
        assert_eq!(formats(&text), made);
        let undeclared = text.replace("format = \"raw\"\n", "").replace("format = \"qcow2\"\n", "");
        let earlier = format!("role = \"failed_over\"\nprimary = \"p.contoso.com\"\nepoch = 3\n{undeclared}");
        assert_eq!(formats(&earlier), made, "what an earlier version has registered");
        let (file, _) = parse(&earlier);
        assert_eq!(formats(&render_primary(file.id.unwrap(), &file).unwrap()), made, "and stays so once it is adopted");
    }
}
