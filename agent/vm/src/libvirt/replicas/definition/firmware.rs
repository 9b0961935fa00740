//! Chooses the local firmware for a VM. UEFI variables work only with firmware of the same flash size: on a mismatch,
//! QEMU starts but the guest never boots.

use landfall_proto::refusal::quoted;

use super::Derivation;
use super::tree::Element;
use crate::codes;

/// The first libvirt version that honors `<nvram>` when it selects the firmware automatically.
const AUTO_NVRAM_SINCE: (u32, u32) = (9, 0);

impl Derivation<'_> {
    pub(super) fn adapt_firmware(&mut self, domain: &mut Element) {
        let os = domain.ensure("os");
        let defined_path =
            os.child("loader").map(|loader| loader.text.trim().to_owned()).filter(|path| !path.is_empty());
        let has_defined_path = defined_path.is_some();
        let loader_path = defined_path.or_else(|| self.loader.clone());
        let size = |path: &String| match has_defined_path || self.trusted {
            true => (self.file_size)(path),
            false => self.host.firmware_files.get(path).copied(),
        };
        let loader_file = loader_path.as_ref().and_then(|path| Some((path.clone(), size(path)?)));
        if os.is("firmware", &["efi"]) || os.of_child("loader", "type") == Some("pflash") {
            return self.adapt_uefi(os, loader_file, has_defined_path);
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
    }

    /// Configures UEFI. `loader_file` is the path and size of the VM's firmware file, if this host has it.
    /// `has_defined_path` means that the path is from this site's own definition, not a hint from the recovery point.
    fn adapt_uefi(&mut self, os: &mut Element, loader_file: Option<(String, u64)>, has_defined_path: bool) {
        let (host, is_auto) = (self.host, os.is("firmware", &["efi"]));
        let variables_bytes = self.machine.variables.as_ref().map(|variables| variables.len() as u64);
        // The size of a qcow2 file does not reveal the flash size.
        let raw_variables_bytes = variables_bytes.filter(|_| os.of_child("nvram", "format") != Some("qcow2"));
        let fits_installed_firmware = raw_variables_bytes
            .is_none_or(|bytes| host.firmware.is_empty() || host.firmware.iter().any(|image| image.variables == bytes));
        // Code and variables together fill the flash, whose size is a power of two.
        let fills_flash = |code: u64| raw_variables_bytes.is_some_and(|bytes| (code + bytes).is_power_of_two());
        let usable_loader = loader_file
            .filter(|(_, code)| has_defined_path || fills_flash(*code) && !(is_auto && fits_installed_firmware));
        let local_nvram =
            os.child("nvram").map(|file| file.of_child("source", "file").unwrap_or(file.text.trim()).to_owned());
        let local_nvram = local_nvram.filter(|file| self.is_local && !file.is_empty());
        let local_nvram_bytes = local_nvram.as_deref().and_then(self.file_size);
        let has_own_firmware = has_defined_path && usable_loader.is_some();
        self.result.keeps_variables = match &usable_loader {
            // The other site may have given the VM firmware of another size.
            Some((_, code)) if has_defined_path => {
                let expected = local_nvram_bytes.or_else(|| os.of_child("nvram", "template").and_then(self.file_size));
                raw_variables_bytes.is_none()
                    || expected.map_or(fills_flash(*code), |bytes| raw_variables_bytes == Some(bytes))
            }
            Some(_) => true,
            None => fits_installed_firmware,
        };
        let local_nvram_fits = has_own_firmware
            || self.result.keeps_variables
                && (raw_variables_bytes.is_none() || raw_variables_bytes == local_nvram_bytes);
        self.result.own_variables =
            local_nvram.filter(|_| local_nvram_bytes.is_some() && local_nvram_fits).map(Into::into);
        if usable_loader.is_none() && !host.uefi {
            let remedy = "run `apt install ovmf` on Debian and Ubuntu, or `dnf install edk2-ovmf` on RHEL";
            self.add_obstacle(
                codes::NO_UEFI,
                "the VM boots with UEFI, but this host has no UEFI firmware for VMs",
                remedy,
            );
        }
        if !self.result.keeps_variables {
            self.note_lost_variables();
        }
        match usable_loader {
            Some(_) if has_defined_path => {}
            Some((path, _)) => set_loader(os, &path),
            None => self.select_firmware(os, raw_variables_bytes.filter(|_| fits_installed_firmware)),
        }
        if os.of_child("loader", "stateless") != Some("yes") && (variables_bytes.is_some() || !self.is_local) {
            let variables = os.ensure("nvram");
            if !self.terms.own_disks.is_empty() && self.result.own_variables.is_some() {
                return;
            }
            variables.unset(&["type"]);
            (variables.text, variables.children) = (self.wanted.variables.to_string_lossy().into_owned(), Vec::new());
        }
    }

    fn note_lost_variables(&mut self) {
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

    /// Selects firmware by its features, because firmware paths differ between distributions. `variables_bytes` is the
    /// size that its variable store must have, if known.
    fn select_firmware(&self, os: &mut Element, variables_bytes: Option<u64>) {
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
        let candidates =
            self.host.firmware.iter().filter(|image| variables_bytes.is_none_or(|bytes| image.variables == bytes));
        let mut candidates = candidates.filter(|_| self.host.version < AUTO_NVRAM_SINCE);
        if let Some(firmware) = candidates.find(|image| image.secure == secure) {
            set_loader(os, &firmware.code);
            os.ensure("loader").set("secure", word);
            os.ensure("nvram").set("template", &firmware.template);
        }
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
