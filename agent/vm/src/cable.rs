//! Virtual cables, which carry Ethernet frames between a test VM's network adapter and the agent's switch during a
//! drill. Cables use a Unix socket that only the service's user can open.
//!
//! The agent's first frame names the VM and the adapter. Each frame has a length prefix, as in QEMU's socket protocol.

use std::io;
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;

/// The maximum size of a frame that QEMU forwards.
const FRAME_BYTES_MAX: u32 = 69_632;

/// Returns the cable socket of the VM service whose directory is `path`.
pub fn socket(path: &Path) -> PathBuf {
    crate::vm_path::service_socket(path).with_file_name("cables.sock")
}

/// Returns the name that identifies an adapter's cable.
pub(crate) fn name(vm: VmId, mac: &str) -> String {
    format!("{vm} {}", mac.to_ascii_lowercase())
}

/// Connects the agent to the cable of the adapter `mac` of `vm`.
pub async fn connect(socket: &Path, vm: VmId, mac: &str) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect(socket).await?;
    send(&mut stream, name(vm, mac).as_bytes()).await?;
    Ok(stream)
}

/// Reads one frame.
pub async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    if length > FRAME_BYTES_MAX {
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

/// Passes received frames to `on_frame` and sends the `queued` frames, until the stream or the queue closes.
pub async fn carry(
    stream: impl AsyncRead + AsyncWrite,
    queued: &mut tokio::sync::mpsc::Receiver<Vec<u8>>,
    mut on_frame: impl FnMut(Vec<u8>),
) {
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = tokio::io::BufReader::new(reader);
    let read = async {
        while let Ok(frame) = receive(&mut reader).await {
            on_frame(frame);
        }
    };
    let write = async {
        while let Some(frame) = queued.recv().await
            && send(&mut writer, &frame).await.is_ok()
        {}
    };
    tokio::select! {
        () = read => {}
        () = write => {}
    }
}
