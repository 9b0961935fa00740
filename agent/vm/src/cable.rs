//! The way from an adapter of a drill's copy to the agent's switch: frames over a socket that only the service's user can open.
//!
//! The agent names the VM and the adapter in a first frame. Each frame follows its length, as QEMU writes it.

use std::io;
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;

/// The longest frame that QEMU passes on.
const FRAME_MAX: u32 = 69_632;

/// Where the VM service of the VM path `path` offers its cables.
pub fn socket(path: &Path) -> PathBuf {
    crate::vm_path::service_socket(path).with_file_name("cables.sock")
}

/// The name of an adapter's cable.
pub(crate) fn name(vm: VmId, mac: &str) -> String {
    format!("{vm} {}", mac.to_ascii_lowercase())
}

/// The agent's end of a cable.
pub async fn connect(socket: &Path, vm: VmId, mac: &str) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect(socket).await?;
    send(&mut stream, name(vm, mac).as_bytes()).await?;
    Ok(stream)
}

/// Reads one frame.
pub async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    if length > FRAME_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut frame = vec![0; length as usize];
    stream.read_exact(&mut frame).await?;
    Ok(frame)
}

/// Writes one frame.
pub async fn send(stream: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(frame.len() as u32).to_be_bytes(), frame].concat()).await
}

/// Hands what comes from `stream` to `take`, and writes what is `queued`, until either side ends.
pub async fn carry(
    stream: impl AsyncRead + AsyncWrite,
    queued: &mut tokio::sync::mpsc::Receiver<Vec<u8>>,
    mut take: impl FnMut(Vec<u8>),
) {
    let (reading, mut writing) = tokio::io::split(stream);
    let mut reading = tokio::io::BufReader::new(reading);
    let read = async {
        while let Ok(frame) = receive(&mut reading).await {
            take(frame);
        }
    };
    let write = async {
        while let Some(frame) = queued.recv().await
            && send(&mut writing, &frame).await.is_ok()
        {}
    };
    tokio::select! {
        () = read => {}
        () = write => {}
    }
}
