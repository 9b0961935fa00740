//! UDP ports that no other test of this machine takes.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use super::eventually::eventually;

/// Where ports are taken from: below those that Linux gives to programs that ask for any (32768 and up).
const FIRST: u16 = 20_000;
const LAST: u16 = 32_000;

/// How long a process that is being spawned may keep inherited sockets open: milliseconds, or more on a busy machine.
const CLOSE_MAX: Duration = Duration::from_secs(30);

/// Two neighbouring ports on 127.0.0.1, for control and data.
///
/// A lock file in the machine's temporary folder keeps other test processes away for as long as this lives, through every
/// restart of the agent; the sockets are held until [`PortPair::release`], so that no other program takes them either.
#[derive(Debug)]
pub struct PortPair {
    first: u16,
    _lock: File,
    held: Vec<UdpSocket>,
}

impl PortPair {
    /// Takes a free pair.
    pub fn take() -> io::Result<Self> {
        // Each process begins elsewhere, so that two that start together seldom try the same.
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

    /// Closes the sockets, so that an agent can bind them. The pair stays this process's own.
    ///
    /// What another thread starts at this moment has copies of them until its program runs, so that closing them here may
    /// not be enough.
    pub fn release(&mut self) {
        self.held.clear();
        eventually(CLOSE_MAX, "the sockets of a pair of ports to be closed", || {
            !bound(self.first) && !bound(self.first + 1)
        });
    }
}

/// Whether anybody has a UDP socket at this port of 127.0.0.1. Asked of the kernel's table: a socket that tries it would be
/// in the way itself.
fn bound(port: u16) -> bool {
    let address = format!("{:08X}:{port:04X}", u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets()));
    let table = std::fs::read_to_string("/proc/net/udp").expect("Linux has this table");
    // The third column has whom a socket is connected to.
    table.lines().any(|line| line.split_whitespace().nth(1) == Some(address.as_str()))
}

/// The lock files are never removed: a removed file's lock would not exclude one on its successor.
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
