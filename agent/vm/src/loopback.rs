//! Identifies the user behind a loopback TCP connection. Any local user can connect, and only the kernel's socket table
//! tells users apart.

use std::net::SocketAddr;

use procfs_core::net::TcpNetEntries;
use procfs_core::{ExplicitSystemInfo, FromReadSI};
use tokio::net::TcpStream;

/// The tables of sockets depend only on the byte order.
const SYSTEM: ExplicitSystemInfo = ExplicitSystemInfo {
    boot_time_secs: 0,
    ticks_per_second: 0,
    page_size: 0,
    is_little_endian: cfg!(target_endian = "little"),
};

/// Returns the UID of the peer of an accepted IPv4 connection, or `None` if the peer has closed its socket.
pub async fn user_of(stream: &TcpStream) -> Option<u32> {
    let addresses = [stream.peer_addr().ok()?, stream.local_addr().ok()?];
    let find = move |table: &str| {
        let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        // Skip closed sockets, which have no inode and are listed as owned by root.
        let mut open = TcpNetEntries::from_file(table, &SYSTEM).ok()?.0.into_iter().filter(|socket| socket.inode != 0);
        Some(open.find(|socket| [socket.local_address, socket.remote_address].map(canonical) == addresses)?.uid)
    };
    // Retry, because the table is read in chunks and a row can be missed between two reads.
    let lookup = move || (0..3).find_map(|_| find("/proc/net/tcp").or_else(|| find("/proc/net/tcp6")));
    crate::aside::aside(lookup).await.ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn loopback_peer_uid_is_known_until_connection_closes() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        assert_eq!(user_of(&accepted).await, Some(rustix::process::geteuid().as_raw()));
        // A process that another test is forking may hold the socket briefly, so poll.
        drop(client);
        while user_of(&accepted).await.is_some() {
            tokio::task::yield_now().await;
        }
    }
}
