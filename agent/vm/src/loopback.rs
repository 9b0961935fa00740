//! Identifies the user behind a loopback TCP connection. Any local user can connect, and only the kernel's socket table
//! tells users apart.

use std::net::SocketAddr;

use tokio::net::TcpStream;

/// The prefix of an IPv4-mapped address in the table of IPv6 sockets.
const MAPPED: [u8; 12] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];

/// Returns the UID of the peer of an accepted IPv4 connection, or `None` if the peer has closed its socket.
pub async fn user_of(stream: &TcpStream) -> Option<u32> {
    let ends = [stream.peer_addr().ok()?, stream.local_addr().ok()?];
    let find = move |table: &str, prefix: &[u8]| {
        let [own, other] = ends.map(|end| written(prefix, end));
        user_in(&std::fs::read_to_string(table).ok()?, &own?, &other?)
    };
    // Retry, because the table is read in chunks and a row can be missed between two reads.
    let look = move || (0..3).find_map(|_| find("/proc/net/tcp", &[]).or_else(|| find("/proc/net/tcp6", &MAPPED)));
    crate::aside::aside(look).await.ok()?
}

fn written(prefix: &[u8], end: SocketAddr) -> Option<String> {
    let SocketAddr::V4(end) = end else { return None };
    let bytes = [prefix, &end.ip().octets()].concat();
    let words = bytes.as_chunks().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
    Some(format!("{}:{:04X}", words.collect::<String>(), end.port()))
}

fn user_in(table: &str, own: &str, other: &str) -> Option<u32> {
    table.lines().find_map(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        // Skip closed sockets, which have no inode and are listed as owned by root.
        let is_it = columns.get(1..3)? == [own, other] && *columns.get(9)? != "0";
        columns[7].parse().ok().filter(|_| is_it)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_kernel_names_the_user_until_the_connection_is_closed() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        assert_eq!(user_of(&accepted).await, Some(rustix::process::geteuid().as_raw()));
        // Not only closed: a process that another test is starting may have it for a moment.
        drop(client);
        while user_of(&accepted).await.is_some() {
            tokio::task::yield_now().await;
        }
    }
}
