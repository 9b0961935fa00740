//! Unauthenticated clients at the TCP port: idle ones, too many, and ones that send garbage after the greeting.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use landfall_kit::process::{Cluster, NodeSpec, eventually};
use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::{Role, Target, framing};
use landfall_proto::limits::{GREETINGS_PER_ADDRESS, STREAMS_PER_ADDRESS};
use rustix::net::{AddressFamily, SocketType};
use rustls::{ClientConnection, StreamOwned};

use crate::attacker::tls;
use crate::impostor::Double;
use crate::{LANDFALL, SOON, resource_usage};

type Tls = StreamOwned<ClientConnection, TcpStream>;

/// A stream from 127.0.0.`host`.
fn connect(host: u8, port: SocketAddr) -> TcpStream {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
    rustix::net::bind(&socket, &SocketAddr::from(([127, 0, 0, host], 0))).unwrap();
    rustix::net::connect(&socket, &port).unwrap();
    let stream = TcpStream::from(socket);
    stream.set_nodelay(true).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    stream
}

/// A stream whose `greeting` was answered.
fn greet(host: u8, port: SocketAddr, greeting: &[u8]) -> std::io::Result<Tls> {
    let client = ClientConnection::new(Arc::new(tls(None, "h2")), port.ip().into()).unwrap();
    let mut stream = StreamOwned::new(client, connect(host, port));
    stream.write_all(greeting)?;
    stream.read_exact(&mut [0; framing::GREETING_LEN])?;
    Ok(stream)
}

fn is_closed(mut stream: &TcpStream) -> bool {
    stream.set_nonblocking(true).unwrap();
    stream.read(&mut [0; 4096]).map_or_else(|error| error.kind() != ErrorKind::WouldBlock, |count| count == 0)
}

#[test]
fn unauthenticated_tcp_streams_are_limited_and_closed_while_a_known_host_connects() {
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut spec = NodeSpec::new("r1");
    spec.config.insert("tcp_listen".to_owned(), port.to_string().into());
    let r = Cluster::of(LANDFALL, "R", "r.contoso.test").spec(spec).start();
    let (r1, greeting) = (r.first(), framing::greeting(Role::Control));
    let known = Double::of(r1, r1, "127.0.0.1:0".parse().unwrap());
    let before = resource_usage::costs(r1);

    let silent: Vec<TcpStream> = (0..3 * GREETINGS_PER_ADDRESS).map(|_| connect(2, port)).collect();
    // The agent accepts in order, so an answer to this stream means that it has handled all earlier ones.
    let mut too_long = greet(3, port, &greeting).unwrap();
    assert!(silent.iter().filter(|stream| !is_closed(stream)).count() <= GREETINGS_PER_ADDRESS);
    assert!(greet(3, port, b"GET / HTTP/1.1\r\n\r\n").is_err());
    too_long.write_all(&[0xff; 64]).unwrap();

    let mut noisy: Vec<Tls> = (0..STREAMS_PER_ADDRESS).map(|_| greet(4, port, &greeting).unwrap()).collect();
    assert!(greet(4, port, &greeting).is_err(), "one address has more streams than its bound");
    let link = known.runtime.block_on(async {
        let endpoint = known.calls.endpoint(Alpn::Control);
        let address = endpoint.stream_to(port).await.unwrap();
        endpoint.dial(&Target { cap: known.other.clone(), address, key: None }, Alpn::Control).await.unwrap()
    });

    let mut noise = Vec::new();
    framing::put(&[0xc3; 1200], &mut noise).unwrap();
    eventually(SOON, "the streams of unknown clients to be closed, although they send", || {
        noisy.retain_mut(|stream| stream.write_all(&noise).and_then(|()| stream.flush()).is_ok());
        noisy.is_empty() && silent.iter().chain([&too_long.sock]).all(is_closed)
    });
    // Its stream is about as old as theirs: two more acknowledged keep-alives show that it outlives them.
    let acknowledged = || link.connection().stats().frame_rx.acks;
    let wanted = acknowledged() + 2;
    eventually(SOON, "the known host's connection to make progress", || acknowledged() >= wanted);
    let after = resource_usage::costs(r1);
    assert!(after.files <= before.files + 4 && after.memory < before.memory + (32 << 20), "{before:?}, {after:?}");
}
