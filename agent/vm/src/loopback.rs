//! Identifies the user behind a loopback TCP connection. Any local user can connect, and only the kernel's socket table
//! tells users apart.

use std::net::SocketAddr;

use tokio::net::TcpStream;

/// The prefix of an IPv4-mapped address in the table of IPv6 sockets.
const IPV4_MAPPED_PREFIX: [u8; 12] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];

/// Returns the UID of the peer of an accepted IPv4 connection, or `None` if the peer has closed its socket.
pub async fn user_of(stream: &TcpStream) -> Option<u32> {
    let addresses = [stream.peer_addr().ok()?, stream.local_addr().ok()?];
    let find = move |table: &str, prefix: &[u8]| {
        let [client, server] = addresses.map(|address| format_proc_address(prefix, address));
        find_socket_uid(&std::fs::read_to_string(table).ok()?, &client?, &server?)
    };
    // Retry, because the table is read in chunks and a row can be missed between two reads.
    let lookup =
        move || (0..3).find_map(|_| find("/proc/net/tcp", &[]).or_else(|| find("/proc/net/tcp6", &IPV4_MAPPED_PREFIX)));
    crate::aside::aside(lookup).await.ok()?
}

fn format_proc_address(prefix: &[u8], address: SocketAddr) -> Option<String> {
    let SocketAddr::V4(address) = address else { return None };
    let bytes = [prefix, &address.ip().octets()].concat();
    let words = bytes.as_chunks().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
    Some(format!("{}:{:04X}", words.collect::<String>(), address.port()))
}

fn find_socket_uid(table: &str, client: &str, server: &str) -> Option<u32> {
    table.lines().find_map(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        // Skip closed sockets, which have no inode and are listed as owned by root.
        let is_match = columns.get(1..3)? == [client, server] && *columns.get(9)? != "0";
        columns[7].parse().ok().filter(|_| is_match)
    })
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
