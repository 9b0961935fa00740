//! The NBD client against a real server, and against servers that violate the protocol.

use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::thread::JoinHandle;
use std::time::Duration;

use proptest::prelude::*;

use super::nbd::{Export, NbdClient, Payload, ReplyHeader, Request};
use super::source::{Readable, Source, Stretch};
use super::test_disk::read_all;
use landfall_kit::content::random_bytes;
use landfall_kit::nbd::{QemuNbd, has_qemu_nbd, qemu};

const MIB: u64 = 1 << 20;

fn export(socket: &Path, changed: &str) -> Export {
    Export { socket: socket.to_owned(), name: "vda".to_owned(), changed: Some(changed.to_owned()) }
}

#[test]
fn qemu_nbd_export_yields_disk_content_holes_and_dirty_bitmap() {
    if !has_qemu_nbd("views of a disk") {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let (raw, image) = (folder.path().join("disk.raw"), folder.path().join("disk.qcow2"));
    let mut content = random_bytes(12 << 20, 5);
    content[3 << 20..7 << 20].fill(0);
    std::fs::write(&raw, &content).unwrap();
    let path = image.to_str().unwrap();
    qemu("qemu-img", &["convert", "-f", "raw", "-O", "qcow2", raw.to_str().unwrap(), path]);
    qemu("qemu-img", &["bitmap", "--add", "-g", "65536", path, "mark"]);
    qemu("qemu-io", &["-c", "write -P 7 1M 100k", "-c", "write -P 9 5M 4k", "-c", "write -z 10M 64k", path]);
    content[1 << 20..(1 << 20) + 100 * 1024].fill(7);
    content[5 << 20..(5 << 20) + 4096].fill(9);
    content[10 << 20..(10 << 20) + 65_536].fill(0);

    let server = QemuNbd::show(&folder.path().join("nbd"), &image, "qcow2", Some("mark"));
    let source = Source::view(&export(&server.socket, "qemu:dirty-bitmap:mark"), 12 * MIB).unwrap();
    assert!(read_all(&source) == content);
    assert_eq!(source.span_at(3 * MIB, 9 * MIB).unwrap(), Stretch { hole: true, length: 2 * MIB });
    assert_eq!(source.span_at(4 * MIB, 4096).unwrap(), Stretch { hole: true, length: 4096 });
    let changed = [MIB..MIB + 131_072, 5 * MIB..5 * MIB + 65_536, 10 * MIB..10 * MIB + 65_536];
    assert_eq!(source.changed().unwrap().unwrap(), changed);
    let unknown = Source::view(&export(&server.socket, "qemu:dirty-bitmap:other"), 12 * MIB).unwrap();
    assert_eq!(unknown.changed().unwrap(), None, "a mark that the server does not have");
    let refusal = Source::view(&export(&server.socket, "x"), 11 * MIB).err().unwrap();
    assert_eq!(refusal.code, "image_size");
    let none = Export { name: "vdb".to_owned(), ..export(&server.socket, "x") };
    assert!(Source::view(&none, 12 * MIB).err().unwrap().message.contains("not offered"));

    // Once the server has gone, every read fails.
    drop(server);
    let refusal = source.read_at(0, &mut [0; 4096]).unwrap_err();
    assert!(refusal.code == "disk_view" && refusal.remedy.is_some(), "{refusal}");
    assert!(source.changed().is_err() && source.read_at(0, &mut [0; 4096]).is_err());
}

fn option_reply(option: u32, kind: u32, body: &[u8]) -> Vec<u8> {
    let mut reply = 0x0003_e889_0455_65a9_u64.to_be_bytes().to_vec();
    [option, kind, body.len() as u32].iter().for_each(|number| reply.extend(number.to_be_bytes()));
    reply.extend(body);
    reply
}

/// Returns the server's half of the handshake for a disk of 1 MiB.
fn greeting() -> Vec<u8> {
    let size = [&[0, 0][..], &MIB.to_be_bytes(), &[0, 1]].concat();
    let context = |number: u8, name: &str| [&[0, 0, 0, number], name.as_bytes()].concat();
    [
        b"NBDMAGICIHAVEOPT\0\x03".to_vec(),
        option_reply(8, 1, &[]),
        option_reply(10, 4, &context(1, "base:allocation")),
        option_reply(10, 4, &context(2, "changed")),
        option_reply(10, 1, &[]),
        option_reply(7, 3, &size),
        option_reply(7, 1, &[]),
    ]
    .concat()
}

/// Sends `greeting`, and reads the client's half of the handshake.
fn greet(stream: &mut UnixStream, greeting: &[u8]) -> std::io::Result<()> {
    stream.write_all(greeting)?;
    let mut head = [0; 16];
    stream.read_exact(&mut head[..4])?;
    while head[8..12] != 7u32.to_be_bytes() {
        stream.read_exact(&mut head)?;
        let length = u32::from_be_bytes(head[12..].try_into().unwrap());
        stream.read_exact(&mut vec![0; length as usize])?;
    }
    Ok(())
}

/// Reads a request, and returns its handle and offset.
fn read_request(stream: &mut UnixStream) -> std::io::Result<(u64, u64)> {
    let mut request = [0; 28];
    stream.read_exact(&mut request)?;
    let number_at = |at: usize| u64::from_be_bytes(request[at..at + 8].try_into().unwrap());
    Ok((number_at(8), number_at(16)))
}

/// Starts a server that sends `greeting`, and then `answer` to the first request.
fn server(socket: &Path, greeting: Vec<u8>, answer: impl FnOnce(u64) -> Vec<u8> + Send + 'static) -> JoinHandle<()> {
    let listener = UnixListener::bind(socket).unwrap();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        // A client that gives up closes the connection, so the server's next read or write fails and it exits.
        let speak = || -> std::io::Result<()> {
            greet(&mut stream, &greeting)?;
            let (handle, _) = read_request(&mut stream)?;
            stream.write_all(&answer(handle))?;
            // Until the client closes.
            std::io::copy(&mut stream, &mut std::io::sink()).map(drop)
        };
        drop(speak());
    })
}

fn chunk(handle: u64, flags: u16, kind: u16, body: &[u8]) -> Vec<u8> {
    let mut chunk = 0x668e_33ef_u32.to_be_bytes().to_vec();
    chunk.extend(flags.to_be_bytes());
    chunk.extend(kind.to_be_bytes());
    chunk.extend(handle.to_be_bytes());
    chunk.extend((body.len() as u32).to_be_bytes());
    chunk.extend(body);
    chunk
}

fn data(handle: u64, flags: u16, offset: u64, bytes: &[u8]) -> Vec<u8> {
    chunk(handle, flags, 1, &[&offset.to_be_bytes(), bytes].concat())
}

fn simple(handle: u64, error: u32) -> Vec<u8> {
    [&0x6744_6698_u32.to_be_bytes()[..], &error.to_be_bytes(), &handle.to_be_bytes()].concat()
}

/// Builds the server's reply to the request with the given handle.
type Answer = fn(u64) -> Vec<u8>;

#[test]
fn malformed_or_missing_nbd_reply_fails_within_the_timeout() {
    let folder = tempfile::tempdir().unwrap();
    let says = |name: &str, greeting: Vec<u8>, answer: Answer| {
        let socket = folder.path().join(name);
        let server = server(&socket, greeting, answer);
        let read = |nbd: NbdClient| {
            let mut buffer = [0; 4096];
            nbd.read_at(8192, &mut buffer).map(|()| buffer)
        };
        // Use a short timeout only where it must expire, because the server's thread may be slow.
        let patience = match name {
            "silence" | "half" => Duration::from_secs(3),
            _ if name.starts_with("cut") => Duration::from_millis(300),
            _ => Duration::from_secs(30),
        };
        let done = NbdClient::open(&export(&socket, "changed"), patience).and_then(read);
        server.join().unwrap();
        done
    };
    let good = says("good", greeting(), |handle| data(handle, 1, 8192, &[7; 4096]));
    assert_eq!(good.unwrap(), [7; 4096]);
    let parts = |handle| [data(handle, 0, 8192 + 96, &[7; 4000]), data(handle, 1, 8192, &[7; 96])].concat();
    assert_eq!(says("parts", greeting(), parts).unwrap(), [7; 4096]);

    let answers: [(&str, Answer, &str); 11] = [
        ("silence", |_| Vec::new(), "did not answer within 3s"),
        ("half", |handle| data(handle, 1, 8192, &[7; 4096])[..1000].to_vec(), "did not answer within 3s"),
        ("short", |handle| data(handle, 1, 8192, &[7; 4095]), "lacks bytes"),
        ("long", |handle| data(handle, 1, 8192, &[7; 4097]), "not asked for"),
        ("before", |handle| data(handle, 1, 0, &[7; 4096]), "not asked for"),
        ("twice", |handle| [data(handle, 0, 8192, &[7; 96]), data(handle, 1, 8192, &[7; 4096])].concat(), "twice"),
        ("another", |handle| data(handle + 1, 1, 8192, &[7; 4096]), "not open"),
        ("huge", |handle| [&chunk(handle, 1, 1, &[])[..16], &[255; 20]].concat(), "not asked for"),
        ("simple", |handle| simple(handle, 0), "simple reply"),
        ("other", |_| b"HTTP/1.1 400 Bad Request\r\n\r\n".to_vec(), "it begins with"),
        ("worn", |handle| chunk(handle, 1, 0x8001, b"\0\0\0\x05\0\x04worn"), "worn (Input/output"),
    ];
    for (name, answer, why) in answers {
        let refusal = says(name, greeting(), answer).unwrap_err();
        assert!(refusal.message.contains(why), "{name}: {refusal}");
    }
    for cut in [0, 5, 17, 30, 60, greeting().len() - 1] {
        says(&format!("cut{cut}"), greeting()[..cut].to_vec(), |_| Vec::new()).unwrap_err();
    }
    let endless = [greeting()[..18].to_vec(), option_reply(8, 3, &[0; 12]).repeat(70)].concat();
    assert!(says("endless", endless, |_| Vec::new()).unwrap_err().message.contains("does not end"));
    let gone = NbdClient::open(&export(&folder.path().join("none"), "x"), Duration::from_secs(1)).unwrap_err();
    assert!(gone.message.contains("none") && gone.remedy.is_some(), "{gone}");
}

/// Reads the first three blocks on one thread each. The server waits for all three requests, replies with `answer` for
/// their handles and offsets, and closes the connection.
fn read_concurrently(answer: fn([(u64, u64); 3]) -> Vec<u8>) -> [Result<[u8; 4096], String>; 3] {
    let (near, mut far) = UnixStream::pair().unwrap();
    let server = std::thread::spawn(move || {
        greet(&mut far, &greeting()).unwrap();
        let requests = [(); 3].map(|()| read_request(&mut far).unwrap());
        far.write_all(&answer(requests)).unwrap();
    });
    let nbd = &NbdClient::from_stream(near, &export(Path::new("pair"), "changed"), Duration::from_secs(30)).unwrap();
    let read = |offset: u64| {
        let mut buffer = [0xff_u8; 4096];
        nbd.read_at(offset, &mut buffer).map(|()| buffer).map_err(|refusal| refusal.message)
    };
    let blocks = std::thread::scope(|scope| {
        [0, 4096, 8192].map(|offset| scope.spawn(move || read(offset))).map(|reader| reader.join().unwrap())
    });
    server.join().unwrap();
    blocks
}

#[test]
fn concurrent_nbd_reads_each_get_their_own_data_from_interleaved_replies() {
    let blocks = read_concurrently(|[first, second, third]| {
        let half = |(handle, offset): (u64, u64), number: u16| {
            data(handle, number, offset + 2048 * u64::from(number), &[(offset / 4096) as u8; 2048])
        };
        [half(third, 0), half(first, 0), half(second, 0), half(second, 1), half(third, 1), half(first, 1)].concat()
    });
    assert_eq!(blocks, [Ok([0; 4096]), Ok([1; 4096]), Ok([2; 4096])]);
}

#[test]
fn invalid_nbd_reply_fails_all_concurrent_reads_with_the_same_reason() {
    for block in read_concurrently(|[_, (handle, offset), _]| data(handle, 1, offset, &[7; 4097])) {
        let message = block.unwrap_err();
        assert!(message.contains("not asked for"), "{message}");
    }
}

/// Returns the result of `request` if the server replies with `said`.
fn parse_server_reply<'a>(mut said: &[u8], mut request: Request<'a>) -> std::io::Result<Result<Payload<'a>, String>> {
    while !request.receive(ReplyHeader::read(&mut said)?, &mut said)? {}
    request.finish()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn nbd_read_succeeds_only_if_each_byte_arrives_exactly_once(
        parts in prop::collection::vec((1_usize..3000, any::<bool>()), 1..12),
        order: u64,
        fault in 0_usize..4,
        flip in (any::<u32>(), 0_u8..8),
    ) {
        let length: usize = parts.iter().map(|(length, _)| length).sum();
        let (mut content, mut chunks, mut at) = (random_bytes(length, order), Vec::new(), 0);
        for (length, hole) in parts {
            let offset = 4096 + at as u64;
            if hole {
                content[at..at + length].fill(0);
                let body = [&offset.to_be_bytes()[..], &(length as u32).to_be_bytes()].concat();
                chunks.push(chunk(5, 0, 2, &body));
            } else {
                chunks.push(data(5, 0, offset, &content[at..at + length]));
            }
            at += length;
        }
        let victim = order as usize % chunks.len();
        chunks.rotate_left(victim);
        match fault {
            1 => drop(chunks.remove(victim)),
            2 => chunks.push(chunks[victim].clone()),
            _ => {}
        }
        chunks.push(chunk(5, 1, 0, &[]));
        let mut said = chunks.concat();
        let mut buffer = vec![7; length];
        match parse_server_reply(&said, Request::read(4096, &mut buffer)) {
            Ok(Ok(Payload::Bytes(bytes, _))) => prop_assert!(!(1..3).contains(&fault) && bytes[..] == content[..]),
            other => prop_assert!((1..3).contains(&fault) && other.is_err(), "{other:?}"),
        }
        // With any one bit flipped, the result is never longer than requested.
        let at = flip.0 as usize % said.len();
        said[at] ^= 1 << flip.1;
        if let Ok(Ok(Payload::Bytes(bytes, _))) = parse_server_reply(&said, Request::read(4096, &mut buffer)) {
            prop_assert_eq!(bytes.len(), length);
        }
        drop(parse_server_reply(&said, Request::status(4096, length as u32)));
    }

    #[test]
    fn nbd_block_status_is_accepted_only_with_nonempty_extents_starting_in_range(
        extents in prop::collection::vec((0_u32..5000, 0_u32..4), 1..9),
        asked in 1_u32..9000,
    ) {
        let numbers: Vec<u8> =
            extents.iter().flat_map(|(length, flags)| [length.to_be_bytes(), flags.to_be_bytes()].concat()).collect();
        let said = chunk(5, 1, 5, &[&[0, 0, 0, 2], &numbers[..]].concat());
        let before: u32 = extents[..extents.len() - 1].iter().map(|(length, _)| length).sum();
        let sound = extents.iter().all(|(length, _)| *length > 0) && before < asked;
        match parse_server_reply(&said, Request::status(0, asked)) {
            Ok(found) => prop_assert!(sound && found == Ok(Payload::Status(vec![(2, extents)]))),
            Err(_) => prop_assert!(!sound),
        }
    }
}

#[test]
fn dropped_nbd_client_closes_its_connection() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("nbd");
    let server = server(&socket, greeting(), |_| Vec::new());
    let nbd = NbdClient::open(&export(&socket, "changed"), Duration::from_secs(60)).unwrap();
    drop(nbd);
    // The client has closed the connection, so the server exits.
    server.join().unwrap();
    assert!(UnixStream::connect(&socket).is_err());
}
