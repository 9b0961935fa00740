//! Distinguishes image or storage damage from other causes of read errors.

use std::fs::File;
use std::io::Read;

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_proto::refusal::Class;

use super::durable::fault;
use super::file_system::hung_mounts::check_data_responds;
use super::indirect::is_indirect;
use super::{Image, ImageFormat, Source, qcow2};
use crate::codes;

/// Returns true if the storage or the image has failed, so that retrying the read is unlikely to help.
pub fn is_damage(why: &Refusal) -> bool {
    [codes::IO_ERROR, codes::BAD_IMAGE, codes::IMAGE_UNUSABLE, codes::MISSING_FILE].contains(&why.code.as_str())
}

/// Adds the `disk` name and `offset` to a read error that indicates damage. Other errors are returned unchanged.
pub(super) fn annotate_read_error(disk: &str, offset: u64, why: Refusal) -> Refusal {
    if !is_damage(&why) {
        return why;
    }
    let message = format!("disk {disk} has a read error at or after offset {offset}: {}", why.message);
    let remedy = "check `dmesg` on the VM's host for storage errors; run `landfall vm restore` to restore the disk to a \
         new image";
    Refusal { message, ..why }.field(&format!("disk.{disk}")).remedy(remedy)
}

/// Makes `source` include the name of `disk` in its read errors.
pub fn name_disk(mut source: Source, disk: &DiskTarget) -> Source {
    source.disk = Some(disk.to_string());
    source
}

/// Fails if the image is missing, unreadable or marked as corrupt. Reads only the header. Performs blocking I/O.
pub fn check_header(image: &Image) -> Result<(), Refusal> {
    let path = &image.path;
    check_data_responds(path)?;
    if is_indirect(path) {
        return Ok(());
    }
    let mut header = [0; 80];
    File::open(path).and_then(|mut file| file.read_exact(&mut header)).map_err(|error| fault("read", path, &error))?;
    let why = match image.format {
        ImageFormat::Qcow2 if !header.starts_with(&qcow2::MAGIC) => "has a damaged header",
        ImageFormat::Qcow2 if qcow2::be32(&header, 4) >= 3 && qcow2::be64(&header, 72) & qcow2::CORRUPT != 0 => {
            "is marked as corrupt"
        }
        _ => return Ok(()),
    };
    Err(Refusal::new(Class::Refused, codes::BAD_IMAGE, format!("the image {} {why}", path.display())))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use landfall_kit::power::PowerDisk;
    use landfall_kit::volume::Volume;

    use super::*;
    use crate::image::{Readable, links};

    #[test]
    fn volume_that_hangs_counts_as_damaged() {
        let test = "a volume that hangs";
        let Some(disk) = PowerDisk::mount_or_skip(test) else { return };
        let Some(volume) = Volume::new_in(test, disk.path(), 1 << 20) else { return };
        let path = volume.device.clone().into();
        let image = Image { target: "vda".parse().unwrap(), path, format: ImageFormat::Raw, bytes: 1 << 20 };
        // This leaves the header in the volume's page cache.
        check_header(&image).unwrap();
        rustix::fs::fadvise(volume.storage.as_file(), 0, None, rustix::fs::Advice::DontNeed).unwrap();

        disk.hang(true);
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            let fails = [check_header(&image).is_err_and(|why| is_damage(&why)), links::written(&image.path).is_err()];
            _ = sender.send((fails, links::is_on_volume(&image.path)));
        });
        let found = receiver.recv_timeout(Duration::from_secs(30));
        disk.hang(false);
        assert_eq!(found, Ok(([true; 2], true)));
    }

    #[test]
    fn a_read_error_names_the_disk_and_the_offset() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk.raw");
        std::fs::write(&path, vec![1; 65_536]).unwrap();
        let image = Image { target: "vdb".parse().unwrap(), path, format: ImageFormat::Raw, bytes: 65_536 };
        let source = name_disk(Source::open(&image).unwrap(), &image.target);
        // The kernel rejects this offset, which gives an I/O error without a faulty device.
        let offset = 1_u64 << 63;
        let why = source.read_at(offset, &mut [0; 512]).unwrap_err();
        assert!(is_damage(&why), "{why}");
        assert!(why.message.starts_with(&format!("disk vdb has a read error at or after offset {offset}: ")), "{why}");
        assert!(why.remedy.unwrap().contains("landfall vm restore"));
    }
}
