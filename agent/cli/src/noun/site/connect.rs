//! `landfall site connect`: forwards a loopback port to a VM's test copy during a drill.

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use clap::Args;
use data_encoding::BASE64;
use hyper::Method;
use landfall_api::client::{Client, Patience, route};
use landfall_api::shapes::run::{ConnectionRequest, ConnectionStatus, PIECE_MAX, TOO_MANY};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_vm::loopback::user_of;
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::codes;
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::table::ToText;

/// The delay before retrying when the agent has too many open connections.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The maximum number of concurrent connections. Further connections wait in the listen backlog.
const CONNECTIONS_MAX: usize = 16;

#[derive(Debug, Args)]
pub(crate) struct Connect {
    /// VM name, UUID, or first 8 digits of the UUID.
    vm: VmSelector,
    /// TCP port on the test copy.
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
    /// Port to listen on at 127.0.0.1. Default: any free port. Example: --listen 8080
    #[arg(long, value_name = "PORT")]
    listen: Option<u16>,
    /// Command to run with the local port in LANDFALL_PORT. When the command exits, landfall exits with the same code.
    /// Default: none.
    #[arg(last = true)]
    command: Vec<OsString>,
}

#[derive(Serialize)]
struct ListenAddress {
    address: SocketAddr,
}

impl ToText for ListenAddress {
    fn text(&self, _: &Style) -> String {
        format!("{}\n", self.address)
    }
}

/// Forwards connections to a test copy through the agent's API.
#[derive(Clone)]
struct Forwarder {
    client: Client,
    route: String,
}

pub(super) async fn run(
    Connect { vm, port, listen, command }: Connect,
    session: &mut Session<'_>,
) -> Result<(), EarlyExit> {
    let client = session.client().clone();
    let forwarder_for = |vm: String| Forwarder { client: client.clone(), route: route(&["vms", &vm, "connections"]) };
    let forwarder =
        forwarder_for(forwarder_for(vm.to_string()).call(ConnectionRequest::Try { port }).await?.uuid.to_string());
    let listen_error = |error: std::io::Error| {
        Refusal::new(
            Class::Failed,
            codes::CANNOT_LISTEN,
            format!("port {} of 127.0.0.1: {error}", listen.unwrap_or_default()),
        )
        .remedy("omit --listen to use a free port")
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, listen.unwrap_or_default())).await.map_err(listen_error)?;
    let address = listener.local_addr().map_err(listen_error)?;
    if command.is_empty() {
        session.print_value(&ListenAddress { address })?;
        session
            .console()
            .hint(&format!("Forwarding this address to port {port} of the test copy of {vm}. Press Ctrl-C to stop."));
    }
    let mut command = std::pin::pin!(run_command(&command, address.port()));
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            result = &mut command => return result,
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                connections.spawn(forwarder.clone().serve(accepted.map_err(listen_error)?.0, port));
            }
            Some(result) = connections.join_next() => match result {
                // The drill has ended.
                Ok(Err(refusal)) if refusal.class == Class::NotFound => return Err(refusal.into()),
                Ok(Err(refusal)) => session.console().print_error(&refusal),
                _ => {}
            },
        }
    }
}

/// Runs the user's command with `LANDFALL_PORT` set and passes on its exit code. Never returns if `command` is empty.
async fn run_command(command: &[OsString], port: u16) -> Result<(), EarlyExit> {
    let Some((program, arguments)) = command.split_first() else { return std::future::pending().await };
    let mut child = tokio::process::Command::new(program);
    let status = child.args(arguments).env("LANDFALL_PORT", port.to_string()).kill_on_drop(true).status().await;
    let status = status.map_err(|error| {
        let message = format!("cannot run {}: {error}", quoted(&program.to_string_lossy()));
        Refusal::new(Class::Usage, codes::INVALID_VALUE, message)
            .field("command")
            .remedy("install it, or specify its full path")
    })?;
    Err(EarlyExit::Exit(status.code().and_then(|code| code.try_into().ok()).unwrap_or(1)))
}

/// Returns true if the UID `user` ran this command, possibly through `sudo`. Root is also accepted, because root can
/// read the disks anyway.
fn is_caller(user: u32) -> bool {
    let euid = rustix::process::geteuid();
    [0, euid.as_raw()].contains(&user) || (euid.is_root() && std::env::var("SUDO_UID") == Ok(user.to_string()))
}

impl Forwarder {
    async fn call(&self, request: ConnectionRequest) -> Result<ConnectionStatus, Refusal> {
        self.client.send(Method::POST, &self.route, Some(&request), Patience::Quick).await?.shape()
    }

    async fn serve(self, mut stream: TcpStream, port: u16) -> Result<(), Refusal> {
        match user_of(&stream).await {
            Some(user) if is_caller(user) => _ = stream.set_nodelay(true),
            Some(user) => {
                let message =
                    format!("rejected a connection from user {user}, because only you and root may use this port");
                return Err(Refusal::new(Class::Refused, codes::NOT_ALLOWED, message));
            }
            None => return Ok(()),
        }
        let connection = loop {
            match self.call(ConnectionRequest::Open { port }).await {
                Err(refusal) if refusal.code == TOO_MANY => tokio::time::sleep(RETRY_DELAY).await,
                opened => break opened?.connection,
            }
        };
        let (reader, writer) = stream.split();
        let result = tokio::try_join!(self.send(connection, reader), self.receive(connection, writer));
        _ = self.call(ConnectionRequest::Close { connection }).await;
        result.map(drop).or_else(|why| why.map_or(Ok(()), Err))
    }

    /// Forwards data from the local client to the test copy. Returns `Err(None)` if the local connection breaks.
    async fn send(&self, connection: u64, mut reader: ReadHalf<'_>) -> Result<(), Option<Refusal>> {
        let mut buffer = vec![0; PIECE_MAX];
        let mut offset = 0;
        loop {
            let length = reader.read(&mut buffer).await.map_err(|_| None)?;
            let mut rest = &buffer[..length];
            loop {
                let sent_bytes =
                    self.call(ConnectionRequest::Send { connection, offset, data: BASE64.encode(rest) }).await?.sent;
                offset += sent_bytes;
                rest = rest.get(sent_bytes as usize..).unwrap_or_default();
                if rest.is_empty() {
                    break;
                }
            }
            if length == 0 {
                return Ok(());
            }
        }
    }

    async fn receive(&self, connection: u64, mut writer: WriteHalf<'_>) -> Result<(), Option<Refusal>> {
        let mut offset = 0;
        loop {
            let reply = self.call(ConnectionRequest::Receive { connection, offset }).await?;
            let bytes = BASE64.decode(reply.data.as_bytes()).map_err(|_| None)?;
            offset += bytes.len() as u64;
            writer.write_all(&bytes).await.map_err(|_| None)?;
            if reply.has_ended {
                return writer.shutdown().await.map_err(|_| None);
            }
        }
    }
}
