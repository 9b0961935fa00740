//! Reads individual files from a guest's disks with `guestfish`, which mounts the disks in a small VM of its own. The
//! host's kernel therefore never parses a guest's file system.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;

use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable::{self, fault};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::task::JoinHandle;

use crate::codes;
use crate::site::{FilesQuestion, FoundFiles};

/// The maximum size of a directory listing, which must fit into one protocol frame.
const LISTING_BYTES_MAX: usize = 48 << 10;

/// The maximum number of bytes read from the output of `guestfish`.
const OUTPUT_BYTES_MAX: u64 = 32 << 20;

const UNPACK_HINT: &str = "The archive includes owners, ACLs, extended attributes and SELinux labels. To restore them, run `tar -xpf \
     FILE --acls --selinux --xattrs --xattrs-include='*' --numeric-owner` as root.";
const CONTENT_ONLY_HINT: &str = "Only the file's content was copied. To keep its owner, ACL, extended attributes and SELinux label, copy its \
     directory instead.";

/// Lists or copies a guest file or directory. Dropping the future kills `guestfish`. `native_4k` names the disks that
/// have sectors of 4 KiB.
pub(crate) async fn list_or_copy(query: &FilesQuestion, native_4k: &[String]) -> Result<FoundFiles, Refusal> {
    let (drive, path) = normalize_guest_path(&query.path)?;
    let name = Path::new(&path).file_name().map_or("root".into(), |name| name.to_string_lossy());
    // Copy a directory as a tar archive, because the guest controls its names, links and owners.
    let destinations =
        query.folder.as_ref().map(|folder| (folder, [folder.join(&*name), folder.join(format!("{name}.tar"))]));
    if let Some(existing) = destinations
        .iter()
        .flat_map(|(_, destinations)| destinations)
        .find(|destination| destination.symlink_metadata().is_ok())
    {
        let message = format!("{} already exists", quoted(&existing.to_string_lossy()));
        let refusal = Refusal::new(Class::Refused, codes::FILE_EXISTS, message).field("dir");
        return Err(refusal.remedy("copy to another directory, or move the existing file away"));
    }
    let disks = disk_arguments(query, native_4k);
    if let Some(drive) = drive.filter(|drive| *drive != 'C' && query.file_system.is_none()) {
        let cause = format!("Landfall does not know which one is drive {drive}:");
        return Err(mount_error(&cause, &list_file_systems(&disks).await?));
    }
    let mut guestfish = mount_guest(&disks, query.file_system.as_deref()).await?;
    let read_error = |stderr: String| not_found_error(&path, &stderr);
    let from = quote_argument(&resolve_path(&mut guestfish, &path).await.map_err(read_error)?);
    let Some((folder, destinations)) = destinations else {
        return Ok(parse_listing(&guestfish.run_commands(&format!("ll {from}")).await.map_err(read_error)?));
    };
    fs::create_dir_all(folder).map_err(|error| fault("create", folder, &error))?;
    // `guestfish` creates the copy with the umask's mode.
    let work =
        tempfile::Builder::new().prefix(".landfall-").permissions(PermissionsExt::from_mode(0o700)).tempdir_in(folder);
    let work = work.map_err(|error| fault("create a directory in", folder, &error))?;
    let copy = work.path().join("copy");
    let to = quote_argument(&copy.to_string_lossy());
    let (destination, command, note) =
        match guestfish.run_commands(&format!("is-dir {from}")).await.map_err(read_error)? == "true" {
            true => (
                &destinations[1],
                format!("tar-out {from} {to} numericowner:true xattrs:true selinux:true acls:true"),
                UNPACK_HINT,
            ),
            false => (&destinations[0], format!("download {from} {to}"), CONTENT_ONLY_HINT),
        };
    guestfish.run_commands(&command).await.map_err(read_error)?;
    Ok(FoundFiles { lines: vec![note.to_owned()], ..finish_copy(&copy, destination)? })
}

/// Resolves symlinks in `path` within the guest, because `ll` and `tar-out` would follow them out of the guest's root.
/// Falls back to a case-insensitive lookup, as on Windows.
async fn resolve_path(guestfish: &mut Guestfish, path: &str) -> Result<String, String> {
    let exact = guestfish.run_commands(&format!("-realpath {}", quote_argument(path))).await?;
    if !exact.is_empty() {
        return Ok(exact);
    }
    let actual_path = guestfish.run_commands(&format!("case-sensitive-path {}", quote_argument(path))).await?;
    guestfish.run_commands(&format!("realpath {}", quote_argument(&actual_path))).await
}

fn finish_copy(copy: &Path, destination: &Path) -> Result<FoundFiles, Refusal> {
    let file = fs::File::open(copy).map_err(|error| fault("open", copy, &error))?;
    // The guest's file may be confidential.
    file.set_permissions(PermissionsExt::from_mode(0o600)).map_err(|error| fault("change", copy, &error))?;
    durable::sync(&file, copy)?;
    durable::rename(copy, destination)?;
    let bytes = file.metadata().map_or(0, |metadata| metadata.len());
    Ok(FoundFiles { written: Some((destination.to_string_lossy().into_owned(), bytes)), ..FoundFiles::default() })
}

/// Converts a Unix or Windows path to its drive letter, if any, and the form that `guestfish` expects.
fn normalize_guest_path(text: &str) -> Result<(Option<char>, String), Refusal> {
    let (drive, path) = match text.as_bytes() {
        [letter, b':', ..] if letter.is_ascii_alphabetic() => (
            Some(char::from(letter.to_ascii_uppercase())),
            format!("/{}", text[2..].replace('\\', "/").trim_start_matches('/')),
        ),
        [b'\\', ..] => (None, text.replace('\\', "/")),
        _ => (None, text.to_owned()),
    };
    if !path.starts_with('/') || path.len() > 4096 || path.contains(char::is_control) {
        return Err(Refusal::invalid("path", text, "specify an absolute path in the guest, such as /etc/fstab"));
    }
    Ok((drive, path))
}

/// Quotes `text` as one argument of a `guestfish` command.
fn quote_argument(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

/// Converts the output of `ll` into a listing of limited size.
fn parse_listing(output: &str) -> FoundFiles {
    let entries = output.lines().filter(|line| !line.is_empty() && !line.starts_with("total "));
    let mut listing = FoundFiles::default();
    let mut bytes = 0;
    for line in entries.map(|line| line.replace(" /sysroot/", " /")) {
        bytes += line.len() + 8;
        if bytes <= LISTING_BYTES_MAX { listing.lines.push(line) } else { listing.left_out += 1 }
    }
    listing
}

fn not_found_error(path: &str, stderr: &str) -> Refusal {
    let why = stderr.lines().next_back().unwrap_or_default().rsplit(": ").next().unwrap_or_default();
    Refusal::new(
        Class::NotFound,
        codes::NO_SUCH_FILE,
        format!("cannot read {} from this recovery point: {why:.300}", quoted(path)),
    )
    .field("path")
    .remedy(
        "list the parent directory with `landfall point files VM FOLDER`, or choose another recovery point with \
         --point",
    )
}

/// Returns the arguments that add the disks to `guestfish`.
fn disk_arguments(query: &FilesQuestion, native_4k: &[String]) -> Vec<OsString> {
    let mut arguments = Vec::new();
    for (number, disk) in query.disks.iter().enumerate() {
        // A partition table counts in sectors. The option applies to all following disks.
        let is_4k = query.targets.get(number).is_some_and(|target| native_4k.contains(target));
        let option = if is_4k { "--blocksize=4096" } else { "--blocksize=512" };
        arguments.extend((!native_4k.is_empty()).then(|| option.into()));
        arguments.extend(["--add".into(), disk.into()]);
    }
    arguments
}

/// Starts `guestfish` with `file_system` mounted, or else those of the guest's operating system.
async fn mount_guest(disks: &[OsString], file_system: Option<&str>) -> Result<Guestfish, Refusal> {
    let mut guestfish = Guestfish::start(disks, file_system.is_none())?;
    let mount = file_system.map(|device| format!("run\nmount-ro {} /", quote_argument(device)));
    let Err(stderr) = guestfish.run_commands(&mount.unwrap_or_default()).await else { return Ok(guestfish) };
    Err(mount_error(&stderr, &list_file_systems(disks).await?))
}

async fn list_file_systems(disks: &[OsString]) -> Result<String, Refusal> {
    Guestfish::start(disks, false)?.run_commands("run\nlist-filesystems").await.map_err(|failure| {
        let message = format!("guestfish failed to start: {:.500}", failure.trim().replace('\n', " "));
        Refusal::new(Class::Failed, codes::GUESTFISH_FAILED, message)
            .remedy("run `libguestfs-test-tool` on the replica host to find the cause")
    })
}

fn mount_error(stderr: &str, file_systems: &str) -> Refusal {
    const EXPORT: &str = "run `landfall point export` to export the whole disks";
    let mountable: Vec<&str> =
        file_systems.lines().filter(|line| !line.ends_with(": unknown") && !line.ends_with(": swap")).collect();
    let has_ntfs = mountable.iter().any(|line| line.ends_with(": ntfs"));
    if has_ntfs && ["unsupported filesystem type", "unknown filesystem type"].iter().any(|words| stderr.contains(words))
    {
        let message = "guestfish on this host cannot read NTFS (RHEL builds it without NTFS support)";
        return Refusal::new(Class::Refused, codes::NTFS_UNSUPPORTED, message)
            .remedy(format!("{EXPORT}, then attach them to a VM"));
    }
    let remedy = match (mountable.is_empty(), has_ntfs) {
        (true, _) => format!("no readable file system was found; {EXPORT}"),
        (_, true) => {
            format!(
                "choose a file system with --file-system (found {:.1000}). On RHEL, where guestfish cannot read \
                 NTFS, {EXPORT}",
                mountable.join(", ")
            )
        }
        _ => format!("choose a file system with --file-system (found {:.1000})", mountable.join(", ")),
    };
    let message = format!("cannot mount the guest's file systems: {:.300}", stderr.lines().next().unwrap_or_default());
    Refusal::new(Class::NotFound, codes::NO_FILE_SYSTEM, message).field("file_system").remedy(remedy)
}

/// A `guestfish` process, which exits when a command fails, unless the command is prefixed with `-`.
struct Guestfish {
    _process: Child,
    input: Option<ChildStdin>,
    output: Option<BufReader<ChildStdout>>,
    errors: Option<JoinHandle<String>>,
    /// A random line that terminates each response, so that a guest cannot forge the terminator.
    terminator: String,
}

impl Guestfish {
    fn start(disks: &[OsString], auto_mount: bool) -> Result<Self, Refusal> {
        let mut command = Command::new("guestfish");
        // Specify the format, so that guest data cannot influence it. The libvirt backend would relabel the files.
        command.args(["--ro", "--format=qcow2"]).env("LIBGUESTFS_BACKEND", "direct").env("LC_ALL", "C");
        command.args(disks).args(auto_mount.then_some("--inspector"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut process = command.spawn().map_err(|error| {
            Refusal::new(Class::Failed, codes::GUESTFISH_MISSING, format!("guestfish cannot be run: {error}")).remedy(
                "install it on the host that holds the replica: `apt install guestfish` on Debian and Ubuntu, `dnf \
                 install libguestfs` on RHEL",
            )
        })?;
        let errors = process.stderr.take().map(|errors| {
            tokio::spawn(async move {
                let mut bytes = Vec::new();
                _ = errors.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await;
                String::from_utf8_lossy(&bytes).into_owned()
            })
        });
        let (input, output) = (process.stdin.take(), process.stdout.take().map(BufReader::new));
        Ok(Self { _process: process, input, output, errors, terminator: format!("{}\n", uuid::Uuid::new_v4()) })
    }

    /// Runs `commands` and returns their output. On failure, returns everything written to standard error.
    async fn run_commands(&mut self, commands: &str) -> Result<String, String> {
        let mut bytes = Vec::new();
        if let Some((input, output)) = self.input.as_mut().zip(self.output.as_mut()) {
            // Ignore write errors: if the process has exited, its standard error has the reason.
            _ = input.write_all(format!("{commands}\necho {}", self.terminator).as_bytes()).await;
            let mut output = output.take(OUTPUT_BYTES_MAX);
            while let Ok(1..) = output.read_until(b'\n', &mut bytes).await {
                if let Some(answer) = bytes.strip_suffix(self.terminator.as_bytes()) {
                    return Ok(String::from_utf8_lossy(answer.strip_suffix(b"\n").unwrap_or(answer)).into_owned());
                }
            }
        }
        (self.input, self.output) = (None, None);
        let Some(errors) = self.errors.take() else { return Err(String::new()) };
        Err(errors.await.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The words are those of the libguestfs FAQ.
    #[test]
    fn unsupported_ntfs_in_guestfish_is_reported_with_workaround() {
        let refused = mount_error("libguestfs: error: mount: unsupported filesystem type", "/dev/sda2: ntfs");
        let uninspected = mount_error("guestfish: no operating system was found on this disk", "/dev/sda2: ntfs");
        assert_eq!(refused.code, "ntfs_unsupported");
        assert!([refused, uninspected].iter().all(|one| one.remedy.as_ref().unwrap().contains("point export")));
    }

    #[test]
    fn each_disk_gets_its_own_sector_size() {
        let query = FilesQuestion {
            disks: vec!["/a".into(), "/b".into()],
            targets: vec!["vda".to_owned(), "vdb".to_owned()],
            machine: None,
            path: String::new(),
            file_system: None,
            folder: None,
        };
        assert_eq!(disk_arguments(&query, &[]), ["--add", "/a", "--add", "/b"]);
        let expected = ["--blocksize=4096", "--add", "/a", "--blocksize=512", "--add", "/b"];
        assert_eq!(disk_arguments(&query, &["vda".to_owned()]), expected);
    }

    #[test]
    fn guest_paths_are_quoted_and_windows_paths_normalized() {
        assert_eq!(quote_argument(r#"/a "b" \ | !rm"#), r#""/a \"b\" \\ | !rm""#);
        assert_eq!(normalize_guest_path(r"d:\Data\a b").unwrap(), (Some('D'), "/Data/a b".to_owned()));
        for text in ["etc/fstab", "", "/a\n!rm -rf /"] {
            assert_eq!(normalize_guest_path(text).unwrap_err().field.as_deref(), Some("path"));
        }
    }
}
