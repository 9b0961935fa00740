//! Builds the seed image that gives a guest its addresses: a FAT volume labelled `cidata`, which cloud-init's NoCloud
//! data source looks for on every disk.

use std::io::{self, Cursor, Write};
use std::path::Path;

use fatfs::{Date, DateTime, FileSystem, FormatVolumeOptions, FsOptions, Time, TimeProvider, format_volume};
use landfall_proto::Refusal;

use crate::decide::failover::seed::{Seed, VOLUME_LABEL};
use landfall_replica::image::durable::{self, fault};

/// Size of the image, many times the largest possible network configuration.
const IMAGE_BYTES: usize = 1 << 20;

/// Gives every file the same timestamp, which makes images reproducible. The guest ignores timestamps.
#[derive(Debug)]
struct FixedTime;

impl TimeProvider for FixedTime {
    fn get_current_date(&self) -> Date {
        Date { year: 2000, month: 1, day: 1 }
    }

    fn get_current_date_time(&self) -> DateTime {
        DateTime { date: self.get_current_date(), time: Time { hour: 0, min: 0, sec: 0, millis: 0 } }
    }
}

/// Writes the seed image atomically.
pub(in crate::failover) fn write(path: &Path, seed: &Seed) -> Result<(), Refusal> {
    let bytes = build_image(seed).map_err(|error| fault("write", path, &error))?;
    durable::replace(path, &bytes)
}

fn build_image(seed: &Seed) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; IMAGE_BYTES];
    let mut label = [b' '; 11];
    label[..VOLUME_LABEL.len()].copy_from_slice(VOLUME_LABEL.as_bytes());
    format_volume(Cursor::new(&mut bytes[..]), FormatVolumeOptions::new().volume_label(label))?;
    {
        let volume = FileSystem::new(Cursor::new(&mut bytes[..]), FsOptions::new().time_provider(&FixedTime))?;
        for (name, content) in seed.files() {
            volume.root_dir().create_file(name)?.write_all(content.as_bytes())?;
        }
        volume.unmount()?;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::process::Command;

    use super::*;

    fn sample() -> Seed {
        Seed {
            meta_data: "instance-id: \"iid-1\"\n".to_owned(),
            user_data: "#cloud-config\n".to_owned(),
            network_config: "version: 2\n".repeat(4000),
        }
    }

    /// A tool's output; `None`, with a loud warning, if the tool is not installed.
    fn printed(tool: &str, arguments: &[&str]) -> Option<String> {
        let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
        let found = std::env::split_paths(&path).map(|folder| folder.join(tool)).find(|tool| tool.exists());
        let Some(tool) = found else {
            eprintln!("SKIPPED: {tool} is not on this machine, so a seed image is not read by it");
            return None;
        };
        let output = Command::new(tool).args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        Some(String::from_utf8(output.stdout).unwrap())
    }

    fn written(folder: &Path) -> PathBuf {
        let path = folder.join("seed.img");
        write(&path, &sample()).unwrap();
        path
    }

    #[test]
    fn cloud_init_image_label_and_files_are_readable_by_standard_tools() {
        let folder = tempfile::tempdir().unwrap();
        let path = written(folder.path());
        let image = path.to_str().unwrap();
        if let Some(found) = printed("blkid", &["-p", "-o", "export", image]) {
            assert!(found.lines().any(|line| line == "LABEL=cidata") && found.contains("TYPE=vfat"), "{found}");
        }
        for (name, content) in sample().files() {
            if let Some(read) = printed("mtype", &["-i", image, &format!("::{name}")]) {
                assert_eq!(read, content, "{name}");
            }
        }
        if let Some(listed) = printed("mdir", &["-b", "-i", image, "::"]) {
            let mut names: Vec<_> = listed.lines().map(|line| line.trim_start_matches("::/")).collect();
            names.sort_unstable();
            assert_eq!(names, ["meta-data", "network-config", "user-data"]);
        }
        if let Some(checked) = printed("fsck.fat", &["-n", image]) {
            // The label counts as one.
            assert!(checked.contains("4 files"), "{checked}");
        }
    }

    #[test]
    fn cloud_init_image_is_deterministic_and_refuses_oversize_content() {
        assert_eq!(build_image(&sample()).unwrap(), build_image(&sample()).unwrap());
        let large = Seed { user_data: "x".repeat(IMAGE_BYTES), ..sample() };
        assert!(build_image(&large).is_err());
    }
}
