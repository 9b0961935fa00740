//! Installs a recovery point's UEFI variables and TPM state for a VM. At the home site they replace files that the
//! guest has written, so those are backed up first (invariant R15 in ARCHITECTURE.md).

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::image::ImageFormat;
use landfall_replica::image::durable::{fault, open_if_there, rename, replace, sync_folder};

use super::definition::files::VARSTORE;
use super::definition::tree::Element;
use super::machine_disk::{read_folder, tpm_folder, under_root, variables_file};
use super::run_files;
use super::uefi_variables::{self, declared_format, decode, encode};
use crate::codes;
use crate::service::Terms;

/// Returns the backup directory for the previous state of `vm`, or `None` if this is not its home site.
pub(super) fn backup_dir(replicas: &Path, vm: VmId, terms: &Terms) -> Option<PathBuf> {
    let left_by = terms.left_by.as_deref().unwrap_or("0");
    terms.retired.is_some().then(|| replicas.join("replaced").join(format!("{vm}.{left_by}")))
}

/// The directories involved in one failover. All methods are idempotent and perform blocking I/O.
pub(super) struct StateDirs {
    /// The libvirt daemon's file system root.
    pub(super) root: PathBuf,
    /// The directory of the failover's images.
    pub(super) images: PathBuf,
    /// At the home site, the directory for replaced files; see [`backup_dir`].
    pub(super) replaced: Option<PathBuf>,
}

impl StateDirs {
    /// Installs the UEFI variables for the domain `xml`. `compatible` is the recovery point's flash content if it fits
    /// the firmware. Otherwise the VM uses `local`, its existing variables file at the home site.
    pub(super) fn install_variables(
        &self,
        xml: &str,
        compatible: Option<&[u8]>,
        local: Option<(PathBuf, ImageFormat)>,
    ) -> Result<(), Refusal> {
        let domain = Element::domain(xml)?;
        let beside_images = |flash: &[u8]| self.create_variables(flash, declared_format(&domain));
        let Some((local, format)) = local else { return compatible.map_or(Ok(()), beside_images) };
        let file = under_root(&self.root, &local);
        let old_file = fs::read(&file).map_err(|error| fault("read", &file, &error))?;
        if variables_file(&domain) != Some(local) {
            return compatible.map_or_else(|| beside_images(&decode(&old_file, format)?), beside_images);
        }
        let is_changed = |flash: &&[u8]| !decode(&old_file, format).is_ok_and(|old_flash| old_flash == *flash);
        let Some(changed) = compatible.filter(is_changed) else { return Ok(()) };
        // If the VM has started here before, the first backup lacks what its guest has written since.
        let first_backup = self.replaced.as_ref().and_then(|folder| fs::read(folder.join("nvram")).ok());
        let name = match first_backup {
            Some(backup) if backup != old_file => format!("nvram.{}", &blake3::hash(&old_file).to_hex()[..16]),
            _ => "nvram".to_owned(),
        };
        self.back_up(&name, &old_file)?;
        uefi_variables::overwrite(&file, changed, format)
    }

    /// At the home site, puts the recovery point's `<varstore>` variables into the VM's own file.
    pub(super) fn install_varstore(&self, xml: &str, files: &BTreeMap<String, Vec<u8>>) -> Result<(), Refusal> {
        let domain = Element::domain(xml)?;
        let path = domain.child("os").and_then(|os| os.of_child("varstore", "path")).map(Path::new);
        let own_file = path.filter(|path| self.replaced.is_some() && !path.starts_with(&self.images));
        let Some((own_file, content)) = own_file.zip(files.get(VARSTORE)) else { return Ok(()) };
        let file = under_root(&self.root, own_file);
        let Some(mut old) = open_if_there(&file)? else { return Ok(()) };
        let mut old_content = Vec::new();
        old.read_to_end(&mut old_content).map_err(|error| fault("read", &file, &error))?;
        if old_content == *content {
            return Ok(());
        }
        self.back_up(VARSTORE, &old_content)?;
        run_files::overwrite(&file, content)
    }

    /// Creates the variables file next to the images, unless a usable one exists: it may have newer guest data.
    fn create_variables(&self, flash: &[u8], format: ImageFormat) -> Result<(), Refusal> {
        let file = run_files::variables_path(&self.images);
        if file.exists() {
            match decode(&fs::read(&file).map_err(|error| fault("read", &file, &error))?, format) {
                Ok(existing) if existing.len() == flash.len() => return Ok(()),
                Err(refusal) if refusal.code != codes::MACHINE_DAMAGED => return Err(refusal),
                // An earlier attempt or release wrote the file for other firmware.
                _ => rename(&file, &file.with_extension("nvram-old"))?,
            }
        }
        replace(&file, &encode(flash, format)?)
    }

    /// Installs the recovery point's TPM state. If the point has none, the VM keeps its state at the home site.
    pub(super) fn install_tpm_state(&self, xml: &str, files: &BTreeMap<String, Vec<u8>>) -> Result<(), Refusal> {
        if let Some(replaced) = &self.replaced
            && let Some(local) = tpm_folder(&Element::domain(xml)?)
        {
            let old_files = read_folder(&under_root(&self.root, &local))?;
            old_files.iter().try_for_each(|(name, bytes)| self.back_up(name, bytes))?;
            if files.is_empty() && old_files.is_empty() {
                // libvirt deleted the state with the domain of a rolled-back failback, so use the backup.
                return run_files::write_tpm_state(&self.root, xml, &read_folder(replaced)?);
            }
            if files.is_empty() {
                return Ok(());
            }
        }
        run_files::write_tpm_state(&self.root, xml, files)
    }

    fn back_up(&self, name: &str, bytes: &[u8]) -> Result<(), Refusal> {
        let Some(folder) = &self.replaced else { return Ok(()) };
        // The files contain the guest's keys.
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(folder);
        created.map_err(|error| fault("create", folder, &error))?;
        folder.ancestors().skip(1).take(2).try_for_each(sync_folder)?;
        run_files::write_if_missing(&folder.join(name), bytes)
    }
}

#[cfg(test)]
mod tests {
    use landfall_kit::content::with_qemu_img;
    use landfall_replica::image::qemu;

    use super::*;

    const XML: &str = "<domain><os><nvram>/own</nvram></os><devices><tpm><backend type='emulator'>\
                       <source type='dir' path='/tpm'/></backend></tpm></devices></domain>";

    fn own(format: ImageFormat) -> Option<(PathBuf, ImageFormat)> {
        Some(("/own".into(), format))
    }

    #[test]
    fn failback_backs_up_a_varstore_and_puts_the_new_variables_into_it() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        let dirs = StateDirs { root: at(""), images: at("images"), replaced: Some(at("replaced/vm")) };
        fs::write(at("own.json"), "old variables").unwrap();
        let files = BTreeMap::from([(VARSTORE.to_owned(), b"new".to_vec())]);
        for _ in 0..2 {
            dirs.install_varstore("<domain><os><varstore path='/own.json'/></os></domain>", &files).unwrap();
        }
        let contents = ["own.json", "replaced/vm/varstore"].map(|name| fs::read_to_string(at(name)).unwrap());
        assert_eq!(contents, ["new", "old variables"]);
    }

    #[test]
    fn failback_keeps_internal_snapshots_of_qcow2_uefi_variables() {
        with_qemu_img("snapshots of UEFI variables", |qemu_img| {
            let folder = tempfile::tempdir().unwrap();
            let root = folder.path();
            let dirs = StateDirs { root: root.into(), images: root.into(), replaced: Some(root.join("replaced/vm")) };
            let read = |name: &str| fs::read(root.join(name)).unwrap();
            let file = root.join("own");
            fs::write(&file, encode(&[1; 4096], ImageFormat::Qcow2).unwrap()).unwrap();
            let snapshot = std::process::Command::new(qemu_img).args(["snapshot", "-c", "old"]).arg(&file).status();
            assert!(snapshot.unwrap().success());
            let before = read("own");

            let xml = XML.replace("<nvram>", "<nvram format='qcow2'>");
            dirs.install_variables(&xml, Some(&[2; 4096]), own(ImageFormat::Qcow2)).unwrap();
            assert_eq!(decode(&read("own"), ImageFormat::Qcow2).unwrap(), [2; 4096]);
            assert!(read("replaced/vm/nvram") == before);
            let extract = ["convert", "-f", "qcow2", "-l", "snapshot.name=old"];
            qemu::change(&extract, &file, root.join("snapshot").to_str().unwrap()).unwrap();
            assert_eq!(read("snapshot"), [1; 4096]);

            dirs.install_variables(&XML.replace("/own", "/machine.nvram"), None, own(ImageFormat::Qcow2)).unwrap();
            assert_eq!(read("machine.nvram"), [2; 4096]);
        });
    }

    #[test]
    fn existing_uefi_variables_are_replaced_only_if_firmware_cannot_use_them() {
        with_qemu_img("UEFI variables of an earlier attempt", |_| {
            let folder = tempfile::tempdir().unwrap();
            let dirs = StateDirs { root: folder.path().into(), images: folder.path().into(), replaced: None };
            let read = |name: &str| fs::read(folder.path().join(name)).unwrap();
            for flash in [[1; 4096], [2; 4096]] {
                dirs.create_variables(&flash, ImageFormat::Qcow2).unwrap();
            }
            dirs.create_variables(&[3; 4096], ImageFormat::Raw).unwrap();
            assert_eq!(read("machine.nvram"), [3; 4096]);
            assert_eq!(decode(&read("machine.nvram-old"), ImageFormat::Qcow2).unwrap(), [1; 4096]);
        });
    }

    #[test]
    fn failback_backs_up_uefi_variables_and_tpm_state_before_replacing_them() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let places = StateDirs { root: root.into(), images: root.into(), replaced: Some(root.join("replaced/vm")) };
        let read = |file: &str| fs::read_to_string(root.join(file)).unwrap();
        fs::create_dir(root.join("tpm")).unwrap();
        for file in ["own", "tpm/tpm2-00.permall"] {
            fs::write(root.join(file), "old").unwrap();
        }

        places.install_variables(XML, None, own(ImageFormat::Raw)).unwrap();
        places.install_variables(&XML.replace("/own", "/machine.nvram"), None, own(ImageFormat::Raw)).unwrap();
        places.install_tpm_state(XML, &BTreeMap::new()).unwrap();
        assert_eq!(["own", "machine.nvram", "tpm/tpm2-00.permall"].map(read), ["old"; 3]);

        for _ in 0..2 {
            places.install_variables(XML, Some(b"new"), own(ImageFormat::Raw)).unwrap();
            places.install_tpm_state(XML, &[("tpm2-00.permall".to_owned(), b"new".to_vec())].into()).unwrap();
        }
        assert_eq!(["own", "tpm/tpm2-00.permall"].map(read), ["new"; 2]);
        assert_eq!(["replaced/vm/nvram", "replaced/vm/tpm2-00.permall"].map(read), ["old"; 2]);

        // The VM is started from another recovery point, after its guest has written "new".
        places.install_variables(XML, Some(b"other"), own(ImageFormat::Raw)).unwrap();
        let backups = Vec::from_iter(read_folder(&root.join("replaced/vm")).unwrap().into_values());
        assert_eq!(backups, [b"old", b"new", b"old"]);

        fs::remove_dir_all(root.join("tpm")).unwrap();
        places.install_tpm_state(XML, &BTreeMap::new()).unwrap();
        assert_eq!(read("tpm/tpm2-00.permall"), "old");
    }
}
