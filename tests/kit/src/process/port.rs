//! UDP ports that no other test of this machine takes.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use super::eventually::eventually;

/// The range of ports, which is below the ephemeral range of Linux (32768 and up).
const FIRST: u16 = 20_000;
const LAST: u16 = 32_000;

/// How long a process that is being spawned may keep inherited sockets open: milliseconds, or more on a busy machine.
const CLOSE_MAX: Duration = Duration::from_secs(30);

/// Two neighbouring ports on 127.0.0.1, for control and data.
///
/// A lock file in the temporary folder reserves the pair against other tests until it is dropped, also across agent
/// restarts. The sockets stay bound until [`PortPair::release`], so that no other program takes the ports either.
#[derive(Debug)]
pub struct PortPair {
    first: u16,
    _lock: File,
    held: Vec<UdpSocket>,
}

impl PortPair {
    /// Takes a free pair.
    pub fn take() -> io::Result<Self> {
        // Each process starts at a different port, so that concurrent tests rarely collide.
        static NEXT: AtomicU16 = AtomicU16::new(0);
        let pairs = (LAST - FIRST) / 2;
        let begin = (std::process::id() as u16).wrapping_mul(97) % pairs;
        for _ in 0..pairs {
            let step = NEXT.fetch_add(1, Ordering::Relaxed);
            let first = FIRST + (begin + step % pairs) % pairs * 2;
            if let Some(pair) = Self::try_take(first)? {
                return Ok(pair);
            }
        }
        Err(io::Error::new(io::ErrorKind::AddrInUse, format!("no two free UDP ports between {FIRST} and {LAST}")))
    }

    fn try_take(first: u16) -> io::Result<Option<Self>> {
        let folder = lock_folder();
        std::fs::create_dir_all(&folder)?;
        let lock = File::create(folder.join(first.to_string()))?;
        if lock.try_lock().is_err() {
            return Ok(None);
        }
        let bind = |port| UdpSocket::bind((Ipv4Addr::LOCALHOST, port));
        Ok(match (bind(first), bind(first + 1)) {
            (Ok(control), Ok(data)) => Some(Self { first, _lock: lock, held: vec![control, data] }),
            _ => None,
        })
    }

    /// The address of the control port; the data port is the next one.
    pub fn control(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.first).into()
    }

    /// The address of the data port.
    pub fn data(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.first + 1).into()
    }

    /// Closes the sockets, so that an agent can bind them. The pair stays reserved.
    ///
    /// A child that another thread is spawning has copies of the sockets until it calls exec, so the ports may stay
    /// bound briefly.
    pub fn release(&mut self) {
        self.held.clear();
        eventually(CLOSE_MAX, "the sockets of a pair of ports to be closed", || {
            !bound(self.first) && !bound(self.first + 1)
        });
    }
}

/// Returns true if a UDP socket is bound to this port of 127.0.0.1. Reads the kernel's table, because a test bind would
/// itself occupy the port.
fn bound(port: u16) -> bool {
    let address = format!("{:08X}:{port:04X}", u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets()));
    let table = std::fs::read_to_string("/proc/net/udp").expect("the kernel's UDP socket table is readable");
    // The third column is the remote address.
    table.lines().any(|line| line.split_whitespace().nth(1) == Some(address.as_str()))
}

/// Lock files are never removed: a lock on a deleted file would not exclude a lock on a new file of the same name.
fn lock_folder() -> PathBuf {
    std::env::temp_dir().join("landfall-kit-ports")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_stays_bound_while_a_duplicate_of_its_socket_is_open() {
        let mut pair = PortPair::take().unwrap();
        let copy = pair.held[0].try_clone().unwrap();
        pair.held.clear();
        assert!(bound(pair.first));
        assert!(!bound(pair.first + 1));
        drop(copy);
        let caller = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        caller.connect(pair.control()).unwrap();
        pair.release();
        assert!(!bound(pair.first));
    }
}
