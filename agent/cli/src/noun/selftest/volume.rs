//! Chooses, creates, reads and deletes the volume of the self-test's VM.
//!
//! `qemu-img` reads and writes the content, because libvirt cannot upload to or download from a Ceph volume.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::Stdio;

use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable::{self, fault};
use landfall_vm::libvirt::replicas::definition::tree::Element;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::guest::{DISK_BYTES, Log, boot_sector};
use super::host::Host;
use super::record::{Place, Record};
use super::waiting::Deadline;
use crate::codes;

/// The directory for the volume on a host without an active default pool.
const DEFAULT_DIRECTORY: &str = "/var/lib/libvirt/images";
/// The unit in which the disk is read. Four of them hold the log of a test that takes four minutes.
const READ_BYTES: u64 = 64 << 10;

/// The kind of volume that a place holds.
#[derive(Clone, Debug)]
enum Kind {
    File,
    Block,
    /// An image in the Ceph pool with this `<source>` element.
    Ceph(Element),
}

/// Where and how the volume will be created.
#[derive(Clone, Debug)]
pub(super) struct Storage {
    pub place: Place,
    pub format: &'static str,
    kind: Kind,
}

impl Storage {
    /// Chooses the storage from `--pool`, and from the disk of the VM that `--like` names.
    pub(super) async fn choose(
        host: &Host,
        pool: Option<&str>,
        like: Option<&Element>,
        deadline: Deadline,
    ) -> Result<Self, Refusal> {
        let place = match (pool, like) {
            (Some(pool), _) => Place::Pool(pool.to_owned()),
            (None, Some(disk)) => place_of(host, disk, deadline).await?,
            (None, None) if active_pools(host, deadline).await.iter().any(|pool| pool == "default") => {
                Place::Pool("default".to_owned())
            }
            (None, None) => Place::Directory(DEFAULT_DIRECTORY.into()),
        };
        let kind = match &place {
            Place::Directory(_) => Kind::File,
            Place::Pool(pool) => pool_kind(host, pool, deadline).await?,
        };
        let format = match (&kind, like.map(|disk| disk.of_child("driver", "type").unwrap_or("raw"))) {
            (Kind::Ceph(_), _) | (_, Some("raw")) | (Kind::Block, None) => "raw",
            (_, Some("qcow2") | None) => "qcow2",
            (_, Some(other)) => return Err(Refusal::invalid("like", other, "name a VM with a raw or qcow2 disk")),
        };
        Ok(Self { place, format, kind })
    }
}

/// Returns the names of the active pools. A host without a storage driver has none.
async fn active_pools(host: &Host, deadline: Deadline) -> Vec<String> {
    let names = host.virsh(&["pool-list", "--name"], deadline).await.unwrap_or_default();
    names.lines().map(|name| name.trim().to_owned()).collect()
}

/// Returns the place that holds `disk`.
async fn place_of(host: &Host, disk: &Element, deadline: Deadline) -> Result<Place, Refusal> {
    let source = |attribute| disk.of_child("source", attribute);
    if let Some(pool) = source("pool") {
        return Ok(Place::Pool(pool.to_owned()));
    }
    if let Some(folder) = source("file").and_then(|file| Path::new(file).parent()) {
        return Ok(Place::Directory(folder.to_owned()));
    }
    if let Some(device) = source("dev")
        && let Ok(pool) = host.virsh(&["vol-pool", "--vol", device], deadline).await
    {
        return Ok(Place::Pool(pool));
    }
    if let Some((ceph_pool, _)) = source("name").and_then(|name| name.rsplit_once('/')) {
        for pool in active_pools(host, deadline).await {
            if let Ok(Kind::Ceph(ceph)) = pool_kind(host, &pool, deadline).await
                && ceph.child("name").is_some_and(|name| name.text == ceph_pool)
            {
                return Ok(Place::Pool(pool));
            }
        }
    }
    let name = quoted(source("dev").or(source("name")).unwrap_or_default());
    let message = format!("the disk {name} is in no active libvirt pool, so no volume can be created beside it");
    Err(Refusal::new(Class::NotFound, codes::NOT_FOUND, message)
        .field("like")
        .remedy("define a pool for that storage with `virsh pool-define-as`, or choose another one with --pool"))
}

async fn pool_kind(host: &Host, name: &str, deadline: Deadline) -> Result<Kind, Refusal> {
    let pool = host.virsh_xml(&["pool-dumpxml", "--pool", name], deadline).await.map_err(|error| {
        Refusal { message: format!("cannot use the pool {}: {}", quoted(name), error.message), ..error }
            .field("pool")
            .remedy("run `virsh pool-list --all` to see the pools of this host")
    })?;
    match pool.get("type").unwrap_or_default() {
        "dir" | "fs" | "netfs" => Ok(Kind::File),
        "logical" | "zfs" => Ok(Kind::Block),
        "rbd" => Ok(Kind::Ceph(pool.child("source").cloned().unwrap_or_default())),
        _ => Err(Refusal::invalid("pool", name, "use a pool of the type dir, fs, netfs, logical, zfs or rbd")),
    }
}

/// A volume that exists.
pub(super) struct Volume {
    /// The `<disk>` element, with its type and source.
    pub disk: Element,
    /// The image's name for `qemu-img`.
    image: String,
    /// The Ceph key, in Base64.
    key: Option<String>,
}

impl Volume {
    /// Creates the volume of `record`, and writes the guest to it.
    pub(super) async fn create(
        host: &Host,
        record: &Record,
        storage: &Storage,
        deadline: Deadline,
    ) -> Result<Self, Refusal> {
        let path = allocate(host, record, deadline).await.map_err(|error| {
            error.remedy("check that this storage is active, writable and not full, or choose another with --pool")
        })?;
        let local = |kind: &str, attribute: &str, driver: &str| {
            let source = Element::new("source").with(attribute, &path);
            (Element::new("disk").with("type", kind).with_child(source), json!({"driver": driver, "filename": path}))
        };
        let key = match &storage.kind {
            Kind::Ceph(pool) => ceph_key(host, pool, deadline).await,
            _ => None,
        };
        let (disk, protocol) = match &storage.kind {
            Kind::File => local("file", "file", "file"),
            Kind::Block => local("block", "dev", "host_device"),
            Kind::Ceph(pool) => ceph_disk(pool, &record.name(), key.is_some()),
        };
        let volume = Self { disk, image: format!("json:{}", json!({"driver": storage.format, "file": protocol})), key };

        // The whole disk is written, because a new logical volume still has the data of deleted ones.
        let scratch = host.state.scratch_file();
        let written = fs::write(&scratch, boot_sector())
            .and_then(|()| OpenOptions::new().write(true).open(&scratch)?.set_len(DISK_BYTES));
        written.map_err(|error| fault("write", &scratch, &error))?;
        let source = scratch.to_string_lossy();
        match storage.format {
            // libvirt before 10.2 would create a qcow2 version that cannot store bitmaps.
            "qcow2" => volume.qemu_img("convert", &["-f", "raw", "-O", "qcow2", &source, &path]).await?,
            _ => volume.qemu_img("convert", &["-n", "-f", "raw", "-O", "raw", &source, &volume.image]).await?,
        }
        Ok(volume)
    }

    /// Reads the guest's log. While the guest runs, a read can fail by racing with a write.
    pub(super) async fn read_log(&self, host: &Host) -> Result<Log, Refusal> {
        let scratch = host.state.scratch_file();
        let (input, output) = (format!("if={}", self.image), format!("of={}", scratch.display()));
        let mut blocks = 4;
        loop {
            let (size, count) = (format!("bs={READ_BYTES}"), format!("count={blocks}"));
            self.qemu_img("dd", &["-U", "-O", "raw", &size, &count, &input, &output]).await?;
            let disk = fs::read(&scratch).map_err(|error| fault("read", &scratch, &error))?;
            let needed = Log::disk_bytes(&disk).div_ceil(READ_BYTES);
            if needed <= blocks {
                return Log::parse(&disk);
            }
            blocks = needed + 1;
        }
    }

    async fn qemu_img(&self, verb: &str, arguments: &[&str]) -> Result<(), Refusal> {
        let mut command = Command::new("qemu-img");
        command.arg(verb).env("LC_ALL", "C").kill_on_drop(true);
        if self.key.is_some() {
            // An argument would show the key to every user.
            command.args(["--object", "secret,id=key,file=/dev/stdin,format=base64"]);
        }
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let failed = |why: &str| {
            let message = format!("`qemu-img {verb}` failed: {why}");
            Refusal::new(Class::Failed, codes::SELFTEST_CHECK_FAILED, message).remedy(
                "check that qemu-img is installed and can open the volume as root. For Ceph, it needs a libvirt secret \
                 that is not private, or the key of the pool's user in /etc/ceph",
            )
        };
        let mut child = command.spawn().map_err(|error| failed(&error.to_string()))?;
        if let Some((mut stdin, key)) = child.stdin.take().zip(self.key.as_ref()) {
            // If the program has already exited, its own error is the better one.
            _ = stdin.write_all(key.as_bytes()).await;
        }
        let output = child.wait_with_output().await.map_err(|error| failed(&error.to_string()))?;
        if output.status.success() { Ok(()) } else { Err(failed(String::from_utf8_lossy(&output.stderr).trim())) }
    }
}

/// Creates the empty volume, and returns its path.
async fn allocate(host: &Host, record: &Record, deadline: Deadline) -> Result<String, Refusal> {
    let name = record.name();
    match &record.place {
        Place::Pool(pool) => {
            let bytes = DISK_BYTES.to_string();
            host.virsh(&["vol-create-as", "--pool", pool, "--name", &name, "--capacity", &bytes], deadline).await?;
            host.virsh(&["vol-path", "--pool", pool, "--vol", &name], deadline).await
        }
        Place::Directory(folder) => {
            if !folder.exists() {
                // QEMU's user must be able to enter it, whatever the umask is.
                let created = DirBuilder::new().mode(0o711).create(folder);
                created
                    .and_then(|()| fs::set_permissions(folder, fs::Permissions::from_mode(0o711)))
                    .map_err(|error| fault("create", folder, &error))?;
            }
            let path = folder.join(name);
            let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
            file.and_then(|file| file.set_len(DISK_BYTES)).map_err(|error| fault("create", &path, &error))?;
            Ok(path.to_string_lossy().into_owned())
        }
    }
}

/// Deletes the volume of `record`, if it exists.
pub(super) async fn delete(host: &Host, record: &Record, deadline: Deadline) -> Result<(), Refusal> {
    let name = record.name();
    match &record.place {
        Place::Pool(pool) => {
            let volumes = host.virsh(&["vol-list", "--pool", pool], deadline).await?;
            if volumes.lines().any(|line| line.split_whitespace().next() == Some(name.as_str())) {
                host.virsh(&["vol-delete", "--pool", pool, "--vol", &name], deadline).await?;
            }
            Ok(())
        }
        // On a read-only file system, even the removal of a missing file fails.
        Place::Directory(folder) => match fs::symlink_metadata(folder.join(&name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            _ => durable::remove(&folder.join(&name)).and_then(|()| durable::sync_folder(folder)),
        },
    }
}

/// Returns the key of a Ceph pool. Without one, as for a private secret, Ceph's library looks in its own keyrings.
async fn ceph_key(host: &Host, pool: &Element, deadline: Deadline) -> Option<String> {
    let secret = pool.child("auth")?.child("secret")?;
    let uuid = match secret.get("uuid") {
        Some(uuid) => uuid.to_owned(),
        None => {
            let usage = format!("ceph {}", secret.get("usage")?);
            let secrets = host.virsh(&["secret-list"], deadline).await.ok()?;
            let mut rows = secrets.lines().filter_map(|line| line.trim().split_once(' '));
            rows.find(|(_, rest)| rest.trim() == usage)?.0.to_owned()
        }
    };
    host.virsh(&["secret-get-value", "--secret", &uuid], deadline).await.ok()
}

/// Describes the image `name` in the Ceph pool with the source `pool`, for libvirt and for `qemu-img`.
fn ceph_disk(pool: &Element, name: &str, has_key: bool) -> (Element, Value) {
    let pool_name = pool.child("name").map_or("", |name| name.text.as_str());
    let mut source = Element::new("source").with("protocol", "rbd").with("name", &format!("{pool_name}/{name}"));
    let monitors = pool.all("host");
    source.children.extend(monitors.iter().copied().cloned());
    // Port 0 selects Ceph's default.
    let server = |monitor: &&Element| json!({"host": monitor.get("name"), "port": monitor.get("port").unwrap_or("0")});
    let servers: Vec<Value> = monitors.iter().map(server).collect();
    let mut options = json!({"driver": "rbd", "pool": pool_name, "image": name, "server": servers});
    if let Some(mut auth) = pool.child("auth").cloned() {
        options["user"] = auth.get("username").into();
        // A pool has the type on <auth>, and a disk on <secret>.
        auth.unset(&["type"]);
        auth.ensure("secret").set("type", "ceph");
        source.children.push(auth);
    }
    if has_key {
        options["key-secret"] = "key".into();
    }
    (Element::new("disk").with("type", "network").with_child(source), options)
}
