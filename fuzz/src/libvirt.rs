//! The decoders of what hypervisors say: a VM's description from another site, and the answers of an NBD server.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixListener;

use landfall_proto::id::VmId;
use landfall_replica::image::{Export, Readable, Source};
use landfall_vm::libvirt::replicas::definition::tree::Element;
use landfall_vm::libvirt::replicas::definition::{Layer, Wanted, derive};
use landfall_vm::libvirt::replicas::host::{Guest, Host};
use landfall_vm::libvirt::replicas::machine_disk::{self, Machine};
use landfall_vm::libvirt::replicas::role::Role;
use landfall_vm::service::{ImageFormat, Terms, VmRole};
use uuid::Uuid;

/// A good handshake, for a disk of [`DISK_BYTES`] with the contexts `base:allocation` and `changed`.
const HANDSHAKE: &[u8] = include_bytes!("../seeds/nbd_handshake/good.bin");
const DISK_BYTES: u64 = 1 << 20;
/// What a client's request begins with.
const REQUEST: u32 = 0x2560_9513;

/// The only places at which a text of another site may look like a path: nothing opens them.
const TEXTS: [&str; 17] = [
    "title",
    "description",
    "cmdline",
    "entry",
    "entry name",
    "libosinfo:os id",
    "clock timezone",
    "graphics passwd",
    "serial",
    "wwn",
    "vendor",
    "product",
    "vendor_id value",
    "model vendor_id",
    "source portgroup",
    "libosinfo:libosinfo xmlns:libosinfo",
    "libosinfo:os xmlns:libosinfo",
];

/// The paths within `element` that are not among [`TEXTS`].
fn paths(element: &Element) -> Vec<&str> {
    let attributes = element.attributes.iter().map(|(name, value)| (format!("{} {name}", element.name), value));
    let values = attributes.chain([(element.name.clone(), &element.text)]);
    let own = values.filter(|(place, value)| value.contains('/') && !TEXTS.contains(&place.as_str()));
    own.map(|(_, value)| value.as_str()).chain(element.children.iter().flat_map(paths)).collect()
}

/// What a test or a failover derives from a description names only files that this site has chosen, also at the VM's
/// home, and is a description again.
pub fn domain(bytes: &[u8]) {
    const OWN: &str = "<domain type='kvm'><os><type machine='q35'>hvm</type></os><devices><disk device='cdrom'>\
                       <source file='/r &amp; s/own'/><target dev='sdb'/></disk></devices></domain>";
    let Ok(xml) = std::str::from_utf8(bytes) else { return };
    let machine = Machine { xml: xml.to_owned(), is_original: bytes.len().is_multiple_of(2), ..Machine::default() };
    let guest = Guest { machines: ["q35".to_owned()].into(), kinds: ["kvm".to_owned()].into() };
    let host = Host {
        architecture: "x86_64".to_owned(),
        guests: [("x86_64".to_owned(), guest)].into(),
        displays: ["vnc".to_owned()].into(),
        video: ["vga".to_owned()].into(),
        bridges: ["br0".to_owned()].into(),
        ..Host::default()
    };
    let layer = |path: &str| Layer { path: path.into(), format: ImageFormat::Qcow2 };
    for (part, retired) in [(VmRole::Test, None), (VmRole::FailedOver, None), (VmRole::FailedOver, Some(OWN))] {
        let wanted = Wanted {
            name: "a <'&\">".to_owned(),
            id: VmId(Uuid::from_u128(7)),
            role: Role { part, folder: "/r & s/".to_owned(), autostart: false },
            disks: BTreeMap::from([("vda".to_owned(), vec![layer("/r & s/top"), layer("/r & s/base")])]),
            direct_io: true,
            variables: "/r & s/variables".into(),
            files: BTreeMap::from([("kernel".to_owned(), "/r & s/kernel".into())]),
            seed: Some("/r & s/seed".into()),
            addresses: BTreeMap::new(),
            generation: Uuid::nil(),
        };
        let mut terms = Terms::default();
        terms.retired = retired.map(str::to_owned);
        let Ok(derived) = derive(&machine, &terms, &wanted, &host, &|_| Some(1)) else { return };
        let (domain, original) = (Element::domain(&derived.xml), Element::domain(&derived.original));
        assert!(domain.is_ok() && original.is_ok(), "{derived:?}");
        let is_ours = |path: &&str| path.starts_with("/r & s/") || ["/dev/urandom", "/dev/random"].contains(path);
        assert!(domain.iter().flat_map(paths).all(|path| is_ours(&path)), "{}", derived.xml);
    }
}

/// No name in a `machine` disk leads out of the folder into which its files are put.
pub fn machine(bytes: &[u8]) {
    let mut whole = bytes.to_vec();
    whole.resize(bytes.len().next_multiple_of(4096), 0);
    super::as_file(&whole, |path| {
        let Ok(machine) = machine_disk::read(path) else { return };
        assert!(
            machine.tpm.keys().chain(machine.files.keys()).all(|name| !name.contains('/') && !name.starts_with('.')),
            "{machine:?}"
        );
    });
}

/// Only Landfall's own bitmaps are found in an image, and its chain has an end.
pub fn layers(bytes: &[u8]) {
    super::as_file(bytes, |path| {
        let chain = landfall_vm::libvirt::layers::chain(path, true);
        assert!(
            chain.iter().flat_map(|layer| &layer.bitmaps).all(|(name, _)| name.starts_with("landfall-")),
            "{chain:?}"
        );
    });
}

pub fn nbd_handshake(bytes: &[u8]) {
    served(bytes, None, |_| {});
}

/// The first byte chooses the question, the others answer it.
pub fn nbd_reply(bytes: &[u8]) {
    let Some((question, answer)) = bytes.split_first() else { return };
    served(HANDSHAKE, Some(answer), |disk| match question % 3 {
        0 => drop(disk.read_at(8192, &mut [0; 512])),
        1 => {
            let run = disk.span_at(0, DISK_BYTES);
            assert!(run.as_ref().map_or(true, |run| (1..=DISK_BYTES).contains(&run.length)), "{run:?}");
        }
        _ => {
            let changed = disk.changed().ok().flatten().unwrap_or_default();
            assert!(changed.iter().all(|range| range.start < range.end && range.end <= DISK_BYTES), "{changed:?}");
        }
    });
}

/// Has `ask` use the disk of a server that says `handshake`, then `answer` to the first request, and nothing more.
fn served(handshake: &[u8], answer: Option<&[u8]>, ask: impl FnOnce(&Source)) {
    let Ok(folder) = tempfile::tempdir() else { return };
    let export = Export { socket: folder.path().join("nbd"), name: "vda".into(), changed: Some("changed".into()) };
    let Ok(listener) = UnixListener::bind(&export.socket) else { return };
    let serve = move || -> io::Result<u64> {
        let (mut stream, _) = listener.accept()?;
        let mut client = BufReader::new(stream.try_clone()?);
        stream.write_all(handshake)?;
        if let Some(answer) = answer {
            let (mut last, mut byte) = (0, [0]);
            while last != REQUEST {
                client.read_exact(&mut byte)?;
                last = (last << 8) | u32::from(byte[0]);
            }
            stream.write_all(answer)?;
        }
        stream.shutdown(Shutdown::Write)?;
        io::copy(&mut client, &mut io::sink())
    };
    std::thread::scope(|scope| {
        scope.spawn(serve);
        match Source::view(&export, DISK_BYTES) {
            Ok(disk) => ask(&disk),
            Err(refusal) => assert!(handshake != HANDSHAKE, "{refusal}"),
        }
    });
}
