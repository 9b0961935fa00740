//! Finds and normalizes the image paths in a VM's start command.
//!
//! A failover runs the command with different images, by replacing each path that exactly matches the VM's definition.
//! The VM service therefore rewrites all other spellings of an image's path before the command is sent. Otherwise the
//! failed-over VM would use the primary's image, or find no image.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use landfall_proto::id::DiskTarget;
use landfall_proto::model::Launch;

/// The delimiters around a path in a command, in splitting order: JSON and shell quotes, QEMU options, option values,
/// shell words, shell variables, and protocol prefixes.
const SEPARATORS: [&[char]; 6] =
    [&['"', '\'', '`'], &[','], &['='], &[' ', '\t', '\n', ';', '|', '&', '<', '>', '(', ')'], &['='], &[':']];

/// An image file and the path that the command should use for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ImagePath {
    /// The file's device and inode numbers.
    pub file: (u64, u64),
    /// The path as written in the VM's definition.
    pub path: String,
}

/// Returns `command` with every path that resolves to one of `images` replaced by that image's defined path. Relative
/// paths are resolved against `folder`.
pub(crate) fn normalize_image_paths(command: &[String], folder: &Path, images: &[ImagePath]) -> Vec<String> {
    let find = |text: &str| {
        let metadata = fs::metadata(folder.join(text)).ok().filter(|_| !text.is_empty())?;
        let image = images.iter().find(|image| image.file == (metadata.dev(), metadata.ino()))?;
        Some(image.path.clone())
    };
    let program = command.first().cloned();
    program.into_iter().chain(command.iter().skip(1).map(|part| replace_paths(part, &SEPARATORS, &find))).collect()
}

/// Replaces `text` if `find` recognizes it. Otherwise splits `text` at the next level of separators and recurses.
fn replace_paths(text: &str, separators: &[&[char]], find: &dyn Fn(&str) -> Option<String>) -> String {
    // Within an option, QEMU reads two commas as a literal comma.
    if let Some(path) = find(text).or_else(|| find(&text.replace(",,", ",")).filter(|_| text.contains(",,"))) {
        return path;
    }
    let Some(level) = separators.iter().position(|letters| text.contains(*letters)) else { return text.to_owned() };
    let (delimiters, rest) = (separators[level], &separators[level + 1..]);
    let mut out = String::with_capacity(text.len());
    let mut begin = 0;
    let mut letters = text.char_indices().peekable();
    while let Some((at, letter)) = letters.next() {
        if !delimiters.contains(&letter) {
            continue;
        }
        if letter == ',' && letters.next_if(|(_, next)| *next == ',').is_some() {
            continue;
        }
        out += &replace_paths(&text[begin..at], rest, find);
        out.push(letter);
        begin = at + letter.len_utf8();
        if letter == '=' {
            // Split only at the first `=`, because the value may contain more.
            break;
        }
    }
    out + &replace_paths(&text[begin..], rest, find)
}

/// Replaces the format `word` with `qcow2` in the QEMU options of `command`, because a failover uses qcow2 images.
pub(crate) fn with_qcow2_format(command: &[String], word: &str) -> Vec<String> {
    const KEYS: [&str; 4] = ["format", "driver", "-f", "--format"];
    let is_path_char = |letter: char| letter.is_alphanumeric() || matches!(letter, '/' | '.' | '-' | '_');
    let mut after_key = false;
    let mut replace = |piece: &str| {
        let token = piece.trim_end_matches(|letter| !is_path_char(letter));
        let is_format = after_key && token == word;
        if !token.is_empty() {
            after_key = KEYS.contains(&token) || token.ends_with(".driver");
        }
        if is_format { piece.replacen(word, "qcow2", 1) } else { piece.to_owned() }
    };
    command
        .iter()
        .map(|part| part.split_inclusive(|letter| !is_path_char(letter)).map(&mut replace).collect())
        .collect()
}

/// Returns the disks whose image path does not appear in the command, so that a failover cannot substitute the path.
/// Empty if `launch` has no command.
pub fn unnamed(launch: &Launch) -> Vec<DiskTarget> {
    let is_in_command = |path: &str| launch.command.iter().any(|part| contains_path(part, path));
    let images = launch.images.iter().filter(|image| !launch.command.is_empty() && !is_in_command(&image.path));
    images.map(|image| image.target.clone()).collect()
}

/// Returns a warning about disks whose image path does not appear in the command, if any.
pub fn note(launch: &Launch) -> Option<String> {
    let targets: Vec<String> = unnamed(launch).iter().map(ToString::to_string).collect();
    let (disks, images) = match targets.len() {
        0 => return None,
        1 => ("disk", "that image"),
        _ => ("disks", "those images"),
    };
    Some(format!(
        "the VM's command does not name the image of {disks} {}, so a failover starts the VM without {images} \
         unless the command finds them itself; add the path of each disk to the command",
        targets.join(", ")
    ))
}

/// Returns true if `text` contains `path` as a complete path, which a failover can replace.
fn contains_path(text: &str, path: &str) -> bool {
    let is_path_char = |letter: char| letter.is_alphanumeric() || matches!(letter, '/' | '.' | '-' | '_' | '~');
    !path.is_empty()
        && text.match_indices(path).any(|(at, _)| {
            let before = text[..at].chars().next_back();
            let after = text[at + path.len()..].chars().next();
            !before.is_some_and(is_path_char) && !after.is_some_and(is_path_char)
        })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use landfall_proto::model::LaunchImage;

    use super::*;

    #[test]
    fn converting_command_to_qcow2_changes_format_options_but_not_file_names() {
        let command = |format: &str| {
            let parts =
                ["-f", "F", "file=vmdk/a.vmdk,format=F,id=vmdk", r#"{"driver": "F"}"#, "qemu-io -f F vmdk", "vmdk"];
            parts.map(|part| part.replace('F', format))
        };
        assert_eq!(with_qcow2_format(&command("vmdk"), "vmdk"), command("qcow2"));
        assert_eq!(with_qcow2_format(&command("raw"), "vmdk"), command("raw"));
    }

    fn named(folder: &Path, path: &str) -> ImagePath {
        let metadata = fs::metadata(folder.join(path)).unwrap();
        ImagePath { file: (metadata.dev(), metadata.ino()), path: path.to_owned() }
    }

    #[test]
    fn all_spellings_of_image_path_are_normalized_to_configured_path() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("my, vms");
        fs::create_dir_all(folder.join("sub")).unwrap();
        for file in ["disk.raw", "sub/data=1.qcow2", "other.raw"] {
            fs::write(folder.join(file), file).unwrap();
        }
        symlink("disk.raw", folder.join("boot")).unwrap();
        symlink(&folder, root.path().join("link")).unwrap();
        let images = [named(&folder, "disk.raw"), named(&folder, "sub/data=1.qcow2")];
        let (full, root) = (folder.to_str().unwrap(), root.path().to_str().unwrap());
        let escaped = full.replace(',', ",,");
        let data = "sub/data=1.qcow2";
        for (written, wanted) in [
            ("disk.raw".to_owned(), "disk.raw".to_owned()),
            ("./disk.raw".to_owned(), "disk.raw".to_owned()),
            ("sub/../disk.raw".to_owned(), "disk.raw".to_owned()),
            ("boot".to_owned(), "disk.raw".to_owned()),
            (format!("{full}/disk.raw"), "disk.raw".to_owned()),
            (format!("{root}/link/{data}"), data.to_owned()),
            (format!("file={escaped}/disk.raw,format=raw,if=virtio"), "file=disk.raw,format=raw,if=virtio".to_owned()),
            (format!("driver=qcow2,file.filename={root}/link/{data}"), format!("driver=qcow2,file.filename={data}")),
            (
                format!("json:{{\"file\":{{\"filename\":\"{full}/{data}\"}}}}"),
                format!("json:{{\"file\":{{\"filename\":\"{data}\"}}}}"),
            ),
            (format!("exec 3<'{full}/disk.raw'; exec sleep 9"), "exec 3<'disk.raw'; exec sleep 9".to_owned()),
            ("DISK=./disk.raw DATA=boot exec qemu".to_owned(), "DISK=disk.raw DATA=disk.raw exec qemu".to_owned()),
            ("file:./disk.raw:/dev/vda".to_owned(), "file:disk.raw:/dev/vda".to_owned()),
            // Arguments that are not disk images stay unchanged.
            (format!("{full}/other.raw"), format!("{full}/other.raw")),
            ("node-name=a,,b,,,cache.direct=on,".to_owned(), "node-name=a,,b,,,cache.direct=on,".to_owned()),
            ("-m".to_owned(), "-m".to_owned()),
            (String::new(), String::new()),
            ("=,\"' ünï=".to_owned(), "=,\"' ünï=".to_owned()),
        ] {
            let command = normalize_image_paths(&["./boot".to_owned(), written.clone()], &folder, &images);
            assert_eq!(command, ["./boot".to_owned(), wanted], "{written}");
        }
    }

    #[test]
    fn disk_missing_from_launch_command_is_reported() {
        let image = |target: &str, path: &str| LaunchImage {
            target: target.parse().unwrap(),
            path: path.to_owned(),
            raw: true,
        };
        let images = vec![image("vda", "disk.raw"), image("vdb", "/srv/data.raw")];
        let launch = |command: &[&str]| Launch {
            command: command.iter().map(|part| (*part).to_owned()).collect(),
            images: images.clone(),
        };
        assert_eq!(note(&launch(&["qemu", "file=disk.raw,format=raw", "/srv/data.raw"])), None);
        assert_eq!(note(&launch(&[])), None);
        let one = note(&launch(&["qemu", "disk.raw", "/other/srv/data.raw", "/srv/data.raw.old"])).unwrap();
        assert!(one.contains("disk vdb, so"), "{one}");
        assert!(note(&launch(&["./start"])).unwrap().contains("disks vda, vdb, so"));
    }
}
