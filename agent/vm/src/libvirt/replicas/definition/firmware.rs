//! Chooses the local firmware for a VM, and the file and format of its UEFI variables. The variables work only with
//! firmware of the same flash size: on a mismatch, QEMU starts but the guest never boots.

use landfall_proto::Refusal;
use landfall_proto::refusal::quoted;
use landfall_replica::image::ImageFormat;

use super::Derivation;
use super::files::VARSTORE;
use super::tree::Element;
use crate::codes;
use crate::libvirt::replicas::host::Firmware;
use crate::libvirt::replicas::machine_disk::variables_file;
use crate::libvirt::replicas::uefi_variables::{declared_format, point_flash};

/// The first libvirt version that honors `<nvram>` when it selects the firmware automatically.
const AUTO_NVRAM_SINCE: (u32, u32) = (9, 0);
/// The first libvirt version that knows the formats of firmware files. Older ones open every file as raw.
const FORMATS_SINCE: (u32, u32) = (9, 2);

/// The variables that a VM could start with. All sizes are those of the flash, not of a file.
struct Variables {
    /// The size of the recovery point's variables, if it has readable ones.
    point_bytes: Option<u64>,
    /// The reason why the recovery point's variables cannot be read.
    damage: Option<Refusal>,
    /// The path and size of the file that the VM had at its home site, if it still exists and no other VM uses it.
    own: Option<(String, u64)>,
    /// The format of that file, or at another site, of the recovery point's variables.
    format: ImageFormat,
}

impl Derivation<'_> {
    /// Adds a note if the VM's TPM will see other hardware or firmware. It then withholds the keys sealed to it.
    pub(super) fn warn_of_recovery_key(&mut self, domain: &Element) {
        let measured = [codes::MACHINE_TYPE, codes::UEFI_VARIABLES_LEFT_OUT];
        let cause = self.result.notes.iter().find(|note| measured.contains(&note.code.as_str()));
        let Some(cause) = cause.filter(|_| !domain.all("devices/tpm").is_empty()) else { return };
        let what = if cause.code == codes::MACHINE_TYPE { "machine type changes" } else { "UEFI variables change" };
        let message = format!("the VM has a TPM and its {what}, so BitLocker may ask for its recovery key");
        let remedy =
            format!("if the guest's disks are encrypted, keep their recovery keys at this site; {}", cause.remedy);
        self.add_note(codes::RECOVERY_KEY_NEEDED, message, &remedy);
    }

    /// Returns true if the VM keeps its `<varstore>`. Otherwise replaces it with ordinary UEFI firmware.
    fn keep_varstore(&mut self, os: &mut Element) -> bool {
        let is_replicated = self.wanted.files.contains_key(VARSTORE);
        if self.is_local && (is_replicated || self.machine.variables.is_none()) {
            return true;
        }
        if self.is_local {
            let message = "the other site cannot use a <varstore>, so the VM uses its previous UEFI variables";
            let remedy = "if boot entries or keys were changed at the other site, repeat the changes in the guest";
            self.add_note(codes::UEFI_VARIABLES_LEFT_OUT, message.to_owned(), remedy);
            return true;
        }
        // libvirt selects firmware that suits the kind of variable store.
        os.set("firmware", "efi");
        os.remove(&["loader"]);
        self.loader = None;
        if is_replicated && self.host.offers.varstore {
            return true;
        }
        os.remove(&["varstore"]);
        let (why, remedy) = match is_replicated {
            true => (
                "this host cannot use the VM's <varstore>",
                "install libvirt 12.1 and QEMU 10.0 or newer on this host, with firmware for QEMU's uefi-vars device",
            ),
            false => (
                "the VM's <varstore> is not in the recovery point",
                "upgrade Landfall at the primary site, and start the VM at that site",
            ),
        };
        // A failed-over VM without a <varstore> sends ordinary variables instead.
        if self.machine.variables.is_none() {
            let message = format!(
                "{why}, so the VM starts with default UEFI variables, without its boot entries and custom keys"
            );
            self.add_note(codes::UEFI_VARIABLES_LEFT_OUT, message, remedy);
        }
        false
    }

    pub(super) fn adapt_firmware(&mut self, os: &mut Element) -> Result<(), Refusal> {
        if os.child("varstore").is_some() && self.keep_varstore(os) {
            return Ok(());
        }
        let defined_path =
            os.child("loader").map(|loader| loader.text.trim().to_owned()).filter(|path| !path.is_empty());
        let has_defined_path = defined_path.is_some();
        let loader_path = defined_path.or_else(|| self.loader.clone());
        let size = |path: &String| match has_defined_path || self.trusted {
            true => (self.file_size)(path),
            false => self.host.firmware_files.get(path).copied(),
        };
        let loader_file = loader_path.as_ref().filter(|path| self.can_open(self.format_of(path)));
        let loader_file = loader_file.and_then(|path| Some((path.clone(), self.flash_bytes(path, size(path)?))));
        if os.is("firmware", &["efi"]) || os.of_child("loader", "type") == Some("pflash") {
            let variables = self.find_variables()?;
            self.adapt_uefi(os, loader_file, has_defined_path, &variables);
            return Ok(());
        }
        match (loader_path, loader_file) {
            (_, Some((path, _))) => os.ensure("loader").text = path,
            (Some(path), None) => {
                os.remove(&["loader"]);
                let message = format!("the VM uses QEMU's default BIOS instead of {}", quoted(&path));
                self.add_note(
                    codes::BIOS_LEFT_OUT,
                    message,
                    "no action is needed unless the guest depends on that BIOS",
                );
            }
            (None, None) => {}
        }
        Ok(())
    }

    /// Returns the format of a firmware file or template on this host.
    fn format_of(&self, path: &str) -> ImageFormat {
        if self.extras.qcow2_flash.contains_key(path) { ImageFormat::Qcow2 } else { ImageFormat::Raw }
    }

    /// Returns the flash size of a firmware file or template on this host, whose length is `file_bytes`.
    fn flash_bytes(&self, path: &str, file_bytes: u64) -> u64 {
        self.extras.qcow2_flash.get(path).copied().unwrap_or(file_bytes)
    }

    fn can_open(&self, format: ImageFormat) -> bool {
        format == ImageFormat::Raw || self.host.version >= FORMATS_SINCE
    }

    /// States the format of a `loader` or `nvram`. Without it, libvirt assumes that of its preferred firmware.
    fn set_format(&self, file: &mut Element, format: Option<ImageFormat>) {
        match format.filter(|_| self.host.version >= FORMATS_SINCE) {
            Some(format) => file.set("format", format.word()),
            None => file.unset(&["format"]),
        }
    }

    /// Returns the installed firmware that libvirt can use with variables of the size `bytes`, or of any size.
    fn installed_firmware(&self, bytes: Option<u64>) -> Vec<&Firmware> {
        let is_usable = |image: &&Firmware| {
            [&image.code, &image.template].into_iter().all(|path| self.can_open(self.format_of(path)))
                && bytes.is_none_or(|bytes| self.flash_bytes(&image.template, image.variables) == bytes)
        };
        self.host.firmware.iter().filter(is_usable).collect()
    }

    fn find_variables(&self) -> Result<Variables, Refusal> {
        let (point_bytes, damage) = match point_flash(self.machine) {
            Ok(flash) => (flash.map(|flash| flash.len() as u64), None),
            Err(refusal) if refusal.code == codes::MACHINE_DAMAGED => (None, Some(refusal)),
            Err(refusal) => return Err(refusal),
        };
        // The retired definition has the VM's previous name, from which libvirt 9.0 derives the file's.
        let retired = self.terms.retired.as_ref().filter(|_| self.is_local);
        let definition = Element::domain(retired.unwrap_or(&self.machine.xml))?;
        let format = declared_format(&definition);
        let own = retired.filter(|_| !self.terms.are_variables_taken).and_then(|_| {
            let path = variables_file(&definition)?.to_string_lossy().into_owned();
            let bytes = match format {
                ImageFormat::Qcow2 => self.extras.qcow2_flash.get(&path).copied(),
                _ => (self.file_size)(&path),
            };
            Some((path, bytes?))
        });
        Ok(Variables { point_bytes, damage, own, format })
    }

    /// Configures UEFI. `loader_file` is the path and flash size of the VM's firmware file, if this host has it.
    /// `has_defined_path` means that the path is from this site's own definition, not a hint from the recovery point.
    fn adapt_uefi(
        &mut self,
        os: &mut Element,
        loader_file: Option<(String, u64)>,
        has_defined_path: bool,
        variables: &Variables,
    ) {
        let point_bytes = variables.point_bytes;
        let own_bytes = variables.own.as_ref().map(|(_, bytes)| *bytes);
        let fits_installed = |bytes| self.host.firmware.is_empty() || !self.installed_firmware(Some(bytes)).is_empty();
        let point_fits_installed = point_bytes.is_none_or(fits_installed);
        // Code and variables together fill the flash, whose size is a power of two.
        let fills_flash = |code: u64| point_bytes.is_some_and(|bytes| code.saturating_add(bytes).is_power_of_two());
        let prefers_installed = os.is("firmware", &["efi"]) && point_fits_installed;
        let usable_loader =
            loader_file.filter(|(_, code)| has_defined_path || fills_flash(*code) && !prefers_installed);
        let point_fits = match &usable_loader {
            // The other site may have given the VM firmware of another size.
            Some((_, code)) if has_defined_path => {
                let template = os.of_child("nvram", "template");
                let template_bytes = template.and_then(|path| Some(self.flash_bytes(path, (self.file_size)(path)?)));
                let expected = own_bytes.or(template_bytes);
                point_bytes.is_none() || expected.map_or(fills_flash(*code), |bytes| point_bytes == Some(bytes))
            }
            Some(_) => true,
            None => point_fits_installed,
        };
        // The size of the variables that the VM starts with, unless it gets new ones.
        let own_usable_bytes = own_bytes.filter(|bytes| usable_loader.is_some() || fits_installed(*bytes));
        let bytes = point_bytes.filter(|_| point_fits).or(own_usable_bytes);
        let own_file = variables.own.as_ref().filter(|_| own_bytes == bytes).map(|(path, _)| path);
        self.result.keeps_variables = point_fits && variables.damage.is_none();
        self.result.own_variables = own_file.map(Into::into);
        if usable_loader.is_none() && !self.host.uefi {
            let message = "the VM boots with UEFI, but this host has no UEFI firmware for VMs";
            let remedy = "run `apt install ovmf` on Debian and Ubuntu, or `dnf install edk2-ovmf` on RHEL";
            self.add_obstacle(codes::NO_UEFI, message, remedy);
        }
        if !self.result.keeps_variables {
            self.note_lost_variables(variables.damage.as_ref());
        }
        let format = match usable_loader {
            Some(_) if has_defined_path => {
                Some(if self.can_open(variables.format) { variables.format } else { ImageFormat::Raw })
            }
            Some((path, _)) => {
                set_loader(os, &path);
                self.set_format(os.ensure("loader"), Some(self.format_of(&path)));
                Some(self.format_of(&path))
            }
            None => self.select_firmware(os, bytes, variables.format),
        };
        if os.of_child("loader", "stateless") != Some("yes") && (self.machine.variables.is_some() || !self.is_local) {
            self.place_variables(os.ensure("nvram"), format, own_file.filter(|_| format == Some(variables.format)));
        }
    }

    /// Points `nvram` at the VM's `own_file` if the VM returns to its host or its disks, and otherwise at a new file.
    /// On any other host, a file of that name may belong to another VM.
    fn place_variables(&self, nvram: &mut Element, format: Option<ImageFormat>, own_file: Option<&String>) {
        self.set_format(nvram, format);
        match own_file.filter(|_| self.terms.left_from_here || !self.terms.own_disks.is_empty()) {
            Some(_) if nvram.of_child("source", "file").is_some() => {}
            own_file => {
                nvram.unset(&["type"]);
                nvram.children.clear();
                nvram.text = own_file.cloned().unwrap_or_else(|| self.wanted.variables.to_string_lossy().into_owned());
            }
        }
    }

    fn note_lost_variables(&mut self, damage: Option<&Refusal>) {
        if let Some(damage) = damage {
            let replacement = if self.result.own_variables.is_some() { "its previous" } else { "default" };
            let message = format!("{}, so the VM starts with {replacement} UEFI variables", damage.message);
            return self.add_note(
                codes::UEFI_VARIABLES_LEFT_OUT,
                message,
                damage.remedy.as_deref().unwrap_or_default(),
            );
        }
        if self.result.own_variables.is_some() {
            let message = "the other site's UEFI firmware has a different size, so the VM uses its previous UEFI \
                 variables, without any boot entries and keys that were added at the other site";
            let remedy = "if any were changed, repeat the changes in the guest";
            return self.add_note(codes::UEFI_VARIABLES_LEFT_OUT, message.to_owned(), remedy);
        }
        let message = "this host's UEFI firmware differs in size from the VM's, so the VM starts with default UEFI \
             variables, without its boot entries and custom keys";
        let remedy = "copy the firmware file (<loader> in `virsh dumpxml VM`) from the other site to the same path in \
             this host's UEFI firmware directory, or select the guest's boot loader on its console";
        self.add_note(codes::UEFI_VARIABLES_LEFT_OUT, message.to_owned(), remedy);
    }

    /// Selects firmware by its features, because firmware paths differ between distributions. `bytes` is the size of
    /// the variables, and `preferred` their format. Returns the format that they need, or `None` if there are none.
    fn select_firmware(&self, os: &mut Element, bytes: Option<u64>, preferred: ImageFormat) -> Option<ImageFormat> {
        let wants = |feature: &&Element| feature.is("name", &["secure-boot"]) && feature.is("enabled", &["yes"]);
        let secure = os.of_child("loader", "secure") == Some("yes") || os.all("firmware/feature").iter().any(wants);
        let word = if secure { "yes" } else { "no" };
        if !os.is("firmware", &["efi"]) {
            os.set("firmware", "efi");
            os.ensure("firmware").children =
                vec![Element::new("feature").with("enabled", word).with("name", "secure-boot")];
        }
        if !self.is_local || os.child("loader").is_some_and(|loader| !loader.text.is_empty()) {
            os.remove(&["loader"]);
            os.all_mut("nvram").into_iter().for_each(|variables| variables.unset(&["template", "templateFormat"]));
        }
        let rank = |image: &&Firmware| (image.secure != secure, self.format_of(&image.template) != preferred);
        let best = self.installed_firmware(bytes).into_iter().min_by_key(rank);
        if let Some(firmware) = best.filter(|image| image.secure == secure && self.host.version < AUTO_NVRAM_SINCE) {
            set_loader(os, &firmware.code);
            os.ensure("loader").set("secure", word);
            os.ensure("nvram").set("template", &firmware.template);
        }
        // libvirt cannot select firmware by size, but it can by format.
        if let Some(firmware) = best.filter(|_| bytes.is_some() && self.host.version >= FORMATS_SINCE) {
            self.set_format(os.ensure("loader"), Some(self.format_of(&firmware.code)));
        }
        bytes.map(|_| best.map_or(ImageFormat::Raw, |firmware| self.format_of(&firmware.template)))
    }
}

fn set_loader(os: &mut Element, path: &str) {
    os.unset(&["firmware"]);
    os.remove(&["firmware"]);
    let loader = os.ensure("loader");
    // All VMs on the host share this file, so the guest must not be able to write it.
    loader.set("readonly", "yes");
    loader.set("type", "pflash");
    path.clone_into(&mut loader.text);
}
