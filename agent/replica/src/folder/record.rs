//! The `record` file of a replica's folder: what the site knows about the replica, for `storage import`.
//!
//! Like the manifest, the file is a header line with the format version and a checksum, followed by JSON. All functions
//! perform blocking I/O.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;

use landfall_proto::id::VmId;
use landfall_proto::refusal::quoted;
use landfall_proto::replica_record::ReplicaRecord;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::image::durable::{self, fault};

const RECORD_FILE: &str = "record";
/// The name under which the record is written. It lacks the usual suffix, because an open store deletes such files.
const NEW_RECORD_FILE: &str = "record.new";
/// The file in which versions up to 0.6.0 stored the VM's name.
const NAME_FILE: &str = "vm-name";
const HEADER_PREFIX: &str = "landfall-record 1 ";
/// The size limit of a record: 25 specifications of the largest VM, as indented JSON, plus a margin.
const RECORD_BYTES_MAX: u64 = 8 << 20;
/// The size limit of the name file: 100 characters of four bytes each.
const NAME_BYTES_MAX: u64 = 400;

fn bad_record_error(path: &Path, why: &str) -> Refusal {
    Refusal::new(Class::Failed, codes::BAD_RECORD, format!("the record {} {why}", quoted(&path.to_string_lossy())))
}

/// Serializes `record` in its file format.
pub fn encode_record(record: &ReplicaRecord) -> Result<Vec<u8>, Refusal> {
    let body = serde_json::to_string(record)
        .map_err(|error| bad_record_error(Path::new(RECORD_FILE), &format!("cannot be written: {error}")))?;
    Ok(format!("{HEADER_PREFIX}{}\n{body}", blake3::hash(body.as_bytes()).to_hex()).into_bytes())
}

/// Parses a record. `path` is used only in error messages.
pub fn decode_record(bytes: &[u8], path: &Path) -> Result<ReplicaRecord, Refusal> {
    let bad = |why: &str| bad_record_error(path, why);
    let text = std::str::from_utf8(bytes).map_err(|_| bad("is not text"))?;
    let (header, body) = text.split_once('\n').ok_or_else(|| bad("has no header line"))?;
    let checksum = header.strip_prefix(HEADER_PREFIX).ok_or_else(|| bad("has an unsupported format version"))?;
    if checksum != blake3::hash(body.as_bytes()).to_hex().as_str() {
        return Err(bad("is damaged: its checksum does not match"));
    }
    // The parser's message could repeat any amount of the file's text.
    serde_json::from_str(body).map_err(|error| bad(&format!("is invalid at column {}", error.column())))
}

/// Reads at most `limit` bytes of a regular file. Opening anything else, such as a FIFO, could block.
fn read_small(path: &Path, limit: u64) -> Result<Option<Vec<u8>>, Refusal> {
    let Some(metadata) = durable::none_if_missing("inspect", path, path.symlink_metadata())? else { return Ok(None) };
    if !metadata.is_file() || metadata.len() > limit {
        return Err(bad_record_error(path, "is too large, or is not a regular file"));
    }
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes));
    read.map(|_| Some(bytes)).map_err(|error| fault("read", path, &error))
}

/// Reads the record of `vm` in `folder`. Returns `None` if there is none, as in a folder of an earlier version.
pub fn read_record(folder: &Path, vm: VmId) -> Result<Option<ReplicaRecord>, Refusal> {
    let path = folder.join(RECORD_FILE);
    match read_small(&path, RECORD_BYTES_MAX)?.map(|bytes| decode_record(&bytes, &path)).transpose()? {
        Some(record) if record.vm.id != vm => Err(bad_record_error(&path, &format!("belongs to VM {}", record.vm.id))),
        record => Ok(record),
    }
}

/// Returns the VM's name from the file that versions up to 0.6.0 wrote into `folder`.
pub fn read_former_name(folder: &Path) -> Option<String> {
    String::from_utf8(read_small(&folder.join(NAME_FILE), NAME_BYTES_MAX).ok()??).ok()
}

/// Replaces the record in `folder` atomically and durably. Calls for one folder must not overlap.
pub fn write_record(folder: &Path, record: &ReplicaRecord) -> Result<(), Refusal> {
    let (path, bytes) = (folder.join(NEW_RECORD_FILE), encode_record(record)?);
    let mut file = durable::create_anew(&path)?;
    file.write_all(&bytes).map_err(|error| fault("write", &path, &error))?;
    durable::sync(&file, &path)?;
    durable::rename(&path, &folder.join(RECORD_FILE))?;
    durable::sync_folder(folder)
}
