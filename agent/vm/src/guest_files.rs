//! Reads single files out of a guest's disks with `guestfish`. It mounts them in a small VM of its own, so the host's kernel
//! never parses a guest's file system.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable::{self, fault};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use crate::site::{FilesQuestion, FoundFiles};

/// The most bytes of a listing: it travels in one frame.
const LISTING_MAX: usize = 48 << 10;

/// The most bytes that are kept of what `guestfish` prints.
const OUTPUT_MAX: u64 = 32 << 20;

/// Lists or copies a file.
pub(crate) async fn read(asked: &FilesQuestion) -> Result<FoundFiles, Refusal> {
    let path = guest_path(&asked.path)?;
    let Some(folder) = &asked.folder else {
        // With the slash a link to a folder is followed, and a file is refused.
        let (within, itself) = (literal(&format!("{}/", path.trim_end_matches('/'))), literal(&path));
        let (output, said) =
            run(asked, &format!("is-dir {itself} followsymlinks:true\n-ll {within}\n-ll {itself}\n")).await?;
        return listing(&output).ok_or_else(|| not_found(&path, &said));
    };
    let name = Path::new(&path).file_name().map_or("root".into(), |name| name.to_string_lossy());
    // A folder comes as an archive: the guest decides the names, links and owners in it.
    let places = [folder.join(&*name), folder.join(format!("{name}.tar"))];
    if let Some(there) = places.iter().find(|place| place.symlink_metadata().is_ok()) {
        let message = format!("{} already exists", quoted(&there.to_string_lossy()));
        let refusal = Refusal::new(Class::Refused, "file_exists", message).field("dir");
        return Err(refusal.remedy("copy into another folder, or move the file away"));
    }
    fs::create_dir_all(folder).map_err(|error| fault("create", folder, &error))?;
    let work = tempfile::Builder::new().prefix(".landfall-").tempdir_in(folder);
    let work = work.map_err(|error| fault("create a folder in", folder, &error))?;
    let copy = work.path().join("copy");
    let (from, to) = (literal(&path), literal(&copy.to_string_lossy()));
    // Each command ends the script if it fails, so the last word says that the copy is whole.
    let (output, said) =
        run(asked, &format!("is-dir {from} followsymlinks:true\ndownload {from} {to}\necho whole\n")).await?;
    let (place, output, said) = match output.starts_with("true") {
        true => {
            let (output, said) = run(asked, &format!("tar-out {from} {to}\necho whole\n")).await?;
            (&places[1], output, said)
        }
        false => (&places[0], output, said),
    };
    if !output.ends_with("whole\n") {
        return Err(not_found(&path, &said));
    }
    place_copy(&copy, place)
}

fn place_copy(copy: &Path, place: &Path) -> Result<FoundFiles, Refusal> {
    let file = fs::File::open(copy).map_err(|error| fault("open", copy, &error))?;
    // The guest's file may have been secret.
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    file.set_permissions(private).map_err(|error| fault("change", copy, &error))?;
    durable::sync(&file, copy)?;
    durable::rename(copy, place)?;
    let bytes = file.metadata().map_or(0, |found| found.len());
    Ok(FoundFiles { written: Some((place.to_string_lossy().into_owned(), bytes)), ..FoundFiles::default() })
}

/// A path as `guestfish` takes it, also if it was written as in Windows.
fn guest_path(text: &str) -> Result<String, Refusal> {
    let path = match text.as_bytes() {
        [letter, b':', ..] if letter.eq_ignore_ascii_case(&b'c') => {
            format!("/{}", text[2..].replace('\\', "/").trim_start_matches('/'))
        }
        _ => text.to_owned(),
    };
    if !path.starts_with('/') || path.len() > 4096 || path.contains(char::is_control) {
        return Err(Refusal::invalid("path", text, "give the whole path in the guest, such as /etc/fstab"));
    }
    Ok(path)
}

/// `text` as one argument in a script of `guestfish`.
fn literal(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

/// The lines of `ll` after the answer of `is-dir`. A folder is listed twice, and each listing ends with an empty line.
fn listing(output: &str) -> Option<FoundFiles> {
    let all = output.lines().skip(1).take_while(|line| !line.is_empty()).filter(|line| !line.starts_with("total "));
    let mut found = FoundFiles::default();
    let mut bytes = 0;
    for line in all.map(|line| line.replace(" /sysroot/", " /")) {
        bytes += line.len() + 8;
        if bytes <= LISTING_MAX { found.lines.push(line) } else { found.left_out += 1 }
    }
    (!found.lines.is_empty()).then_some(found)
}

fn not_found(path: &str, said: &str) -> Refusal {
    let why = said.lines().next_back().unwrap_or_default().rsplit(": ").next().unwrap_or_default();
    Refusal::new(Class::NotFound, "no_such_file", format!("{} cannot be read in this point: {why:.300}", quoted(path)))
        .field("path")
        .remedy("list its folder with `landfall point files VM FOLDER`, or choose another point with --point")
}

/// What a script prints, and its errors. Refused if the guest's file systems cannot be mounted.
async fn run(asked: &FilesQuestion, script: &str) -> Result<(String, String), Refusal> {
    const MOUNTED: &str = "mounted\n";
    let script = match &asked.file_system {
        Some(device) => format!("run\nmount-ro {} /\necho {MOUNTED}{script}", literal(device)),
        None => format!("echo {MOUNTED}{script}"),
    };
    let (output, said) = guestfish(&asked.disks, asked.file_system.is_none(), &script).await?;
    if let Some(output) = output.strip_prefix(MOUNTED) {
        return Ok((output.to_owned(), said));
    }
    let (listed, failure) = guestfish(&asked.disks, false, "run\nlist-filesystems\n").await?;
    let found: Vec<&str> =
        listed.lines().filter(|line| !line.ends_with(": unknown") && !line.ends_with(": swap")).collect();
    if listed.is_empty() && !failure.is_empty() {
        let message = format!("guestfish does not start: {:.500}", failure.trim().replace('\n', " "));
        return Err(Refusal::new(Class::Failed, "guestfish_failed", message).remedy("`libguestfs-test-tool` shows why"));
    }
    let why = said.lines().next().unwrap_or_default();
    let remedy = match found.is_empty() {
        true => "the disks have no file system that can be read; `landfall point export` writes them whole".to_owned(),
        false => format!("name one with --file-system: {:.1000}", found.join(", ")),
    };
    let message = format!("the guest's files cannot be mounted: {why:.300}");
    Err(Refusal::new(Class::NotFound, "no_file_system", message).field("file_system").remedy(remedy))
}

async fn guestfish(disks: &[PathBuf], inspects: bool, script: &str) -> Result<(String, String), Refusal> {
    let mut command = Command::new("guestfish");
    // The format is named, so that nothing a guest has written decides it. By way of libvirt the files would be relabelled.
    command.args(["--ro", "--format=qcow2"]).env("LIBGUESTFS_BACKEND", "direct").env("LC_ALL", "C");
    disks.iter().for_each(|disk| _ = command.arg("--add").arg(disk));
    command.args(inspects.then_some("--inspector"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| {
        Refusal::new(Class::Failed, "guestfish_missing", format!("guestfish cannot be run: {error}")).remedy(
            "install it on the node that holds the replica: `apt install guestfish` on Debian and Ubuntu, `dnf install \
             libguestfs` on RHEL",
        )
    })?;
    if let Some(mut input) = child.stdin.take() {
        // One that has ended already says why.
        _ = input.write_all(script.as_bytes()).await;
    }
    let printed = tokio::join!(text(child.stdout.take()), text(child.stderr.take()));
    _ = child.wait().await;
    Ok(printed)
}

async fn text(stream: Option<impl AsyncRead + Unpin>) -> String {
    let mut bytes = Vec::new();
    if let Some(stream) = stream {
        _ = stream.take(OUTPUT_MAX).read_to_end(&mut bytes).await;
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_stays_one_argument_and_is_read_as_people_write_it() {
        assert_eq!(literal(r#"/a "b" \ | !rm"#), r#""/a \"b\" \\ | !rm""#);
        assert_eq!(guest_path(r"C:\Data\a b").unwrap(), "/Data/a b");
        for text in ["etc/fstab", "", "/a\n!rm -rf /"] {
            assert_eq!(guest_path(text).unwrap_err().field.as_deref(), Some("path"));
        }
    }
}
