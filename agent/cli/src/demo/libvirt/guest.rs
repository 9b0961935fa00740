//! Builds the demo's Linux guests from the local kernel and busybox.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use landfall_proto::{Class, Refusal};

use super::hosts::run;
use crate::demo::until::{io_error, step_failed};
use crate::demo::vms::{WORKLOAD, Workload};

/// The environment variable that names a directory of unpacked packages to use instead of `/`.
const SYSTEM_ROOT_VAR: &str = "LANDFALL_GUEST_SYSTEM";
/// The size of the main guest's disk. The disk holds random bytes, so redundant transfers are measurable.
pub const DISK_BYTES: u64 = 64 << 20;
/// The main guest's MAC address, followed by its IP address at each site.
pub const MAC: &str = "52:54:00:aa:bb:01";
pub const HOME_ADDRESS: &str = "10.77.0.50";
pub const RECOVERY_ADDRESS: &str = "10.77.0.60";
/// The name and IP address of a second VM, on which the main guest depends.
pub const DNS: &str = "dns";
const DNS_ADDRESS: &str = "10.77.0.53";
/// A third VM, which only the web demo starts.
pub const WIKI: &str = "wiki";
/// The name, MAC address and IP address of each guest that has a small disk and serves a page on port 80.
const SMALL_GUESTS: [(&str, &str, &str); 2] =
    [(DNS, "52:54:00:aa:bb:02", DNS_ADDRESS), (WIKI, "52:54:00:aa:bb:03", "10.77.0.54")];

/// The directory that holds the guests' files.
#[derive(Debug)]
pub struct Guest(PathBuf);

impl Guest {
    /// Creates the guests' kernel, initrd, disks and domain XML in `folder`.
    pub async fn create(folder: PathBuf) -> Result<(Self, Workload), Refusal> {
        let (guest, id) = (Self(folder), uuid::Uuid::new_v4());
        let mut disk = vec![0; DISK_BYTES as usize];
        blake3::Hasher::new().finalize_xof().fill(&mut disk[4096..]);
        let network_args = format!("{HOME_ADDRESS}/24 landfall.needs={DNS_ADDRESS}");
        let write_result = fs::create_dir_all(guest.file("root/bin"))
            .and_then(|()| fs::write(guest.file("root/init"), include_str!("init")))
            .and_then(|()| fs::write(guest.file("root/bin/writer"), include_str!("writer")))
            .and_then(|()| {
                fs::write(guest.definition(WORKLOAD), guest.domain_xml(WORKLOAD, id, "vda", MAC, &network_args))
            })
            .and_then(|()| fs::write(guest.file("vda.raw"), disk));
        write_result.map_err(|error| io_error(&guest.0, &error))?;
        let system = std::env::var(SYSTEM_ROOT_VAR).unwrap_or_else(|_| "/".to_owned());
        run(&["/bin/sh", "-c", include_str!("initrd.sh"), "initrd", &system, &guest.file("")]).await.map_err(
            |failed| {
                Refusal::new(Class::Failed, "demo_needs", format!("cannot build the demo's guest: {}", failed.message))
                    .remedy(format!(
                        "run `apt install busybox-static`; if this machine has no kernel installed, unpack that \
                     package and a kernel package with `dpkg -x FILE FOLDER`, and set {SYSTEM_ROOT_VAR}=FOLDER"
                    ))
            },
        )?;
        run(&["qemu-img", "convert", "-f", "raw", "-O", "qcow2", &guest.file("vda.raw"), &guest.file("vda.qcow2")])
            .await?;
        for (name, mac, address) in SMALL_GUESTS {
            let network_args = format!("{address}/24 landfall.page={name}");
            let xml = guest.domain_xml(name, uuid::Uuid::new_v4(), name, mac, &network_args);
            fs::write(guest.definition(name), xml).map_err(|error| io_error(&guest.0, &error))?;
            run(&["qemu-img", "create", "-f", "qcow2", &guest.file(&format!("{name}.qcow2")), "8M"]).await?;
        }
        Ok((
            guest,
            Workload {
                id: landfall_proto::id::VmId(id),
                image: "a qcow2 image with 64 MiB of random bytes".to_owned(),
            },
        ))
    }

    /// Returns the path of a file in the guests' directory.
    pub fn file(&self, name: &str) -> String {
        self.0.join(name).to_string_lossy().into_owned()
    }

    /// Returns the path of the domain XML of `vm`.
    pub fn definition(&self, vm: &str) -> String {
        self.file(&format!("{vm}.xml"))
    }

    fn domain_xml(&self, name: &str, id: uuid::Uuid, disk: &str, mac: &str, address: &str) -> String {
        let folder = self.file("").replace('&', "&amp;").replace('<', "&lt;").replace('\'', "&apos;");
        format!(
            "<domain type='qemu'><name>{name}</name><uuid>{id}</uuid><memory unit='MiB'>256</memory>
  <os><type arch='x86_64' machine='pc'>hvm</type><kernel>{folder}kernel</kernel><initrd>{folder}initrd</initrd>
    <cmdline>quiet mitigations=off landfall.address={address}</cmdline></os>
  <features><acpi/></features><cpu mode='maximum'/>
  <devices>
    <disk type='file'><driver type='qcow2'/><source file='{folder}{disk}.qcow2'/><target dev='vda' bus='virtio'/></disk>
    <interface type='bridge'><mac address='{mac}'/><source bridge='br0'/><model type='virtio'/><rom enabled='no'/></interface>
    <video><model type='vga'/></video><controller type='usb' model='none'/><memballoon model='none'/>
  </devices></domain>"
        )
    }
}

/// Returns the IP address that the guest `vm` has at Home.
pub fn home_address(vm: &str) -> &'static str {
    SMALL_GUESTS.iter().find(|(name, ..)| *name == vm).map_or(HOME_ADDRESS, |(.., address)| address)
}

/// Reads the guest's counter from a raw disk image. Returns the current value and the value at the last boot.
pub fn read_counters(image: &Path) -> Result<(u64, u64), Refusal> {
    let mut record = String::new();
    File::open(image)
        .and_then(|file| file.take(32).read_to_string(&mut record))
        .map_err(|error| io_error(image, &error))?;
    let mut numbers = record.split_whitespace().map_while(|number| number.parse().ok());
    numbers.next().zip(numbers.next()).ok_or_else(|| step_failed("the guest has not written to its disk".to_owned()))
}
