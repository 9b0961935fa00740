//! A client for local NBD servers, through which a VM service exposes a point-in-time view of a running VM's disk.
//!
//! Requests are pipelined on one connection: callers send them, and a dedicated thread receives the replies. Holes and
//! dirty ranges come from the server's metadata contexts. Reply times and sizes are bounded. A timeout, socket error or
//! protocol violation closes the connection, and all later requests fail with that reason. All functions perform
//! blocking I/O.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufReader, Write};
use std::net::Shutdown;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::refusal::{Class, quoted};
use parking_lot::Mutex;

use super::compare::Ranges;
use super::nbd_handshake::{Agreed, shake_hands};
use super::nbd_reply::{Extents, Found, Request, receive};
use super::source::Stretch;
use crate::codes;

/// Timeout for one request, generous enough for a worn disk under load.
pub const DEADLINE: Duration = Duration::from_secs(30);
/// Maximum length of one read request.
const READ_BYTES: usize = 256 << 10;
const READS_AHEAD: usize = 4;
/// Maximum length of one block status request, whose length field has 32 bits.
const STATUS_BYTES: u64 = (1 << 32) - (1 << 16);
const REQUEST: u32 = 0x2560_9513;
const READ: u16 = 0;
const WRITE: u16 = 1;
const DONT_FRAGMENT: u16 = 1 << 2;
const DISCONNECT: u16 = 2;
const FLUSH: u16 = 3;
const WRITE_ZEROES: u16 = 6;
const BLOCK_STATUS: u16 = 7;
/// `NBD_STATE_ZERO`: the range reads as zeroes, whether or not it is allocated.
const IS_ZERO: u32 = 2;

/// The address of a disk on an NBD server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export {
    /// The server's unix socket.
    pub socket: PathBuf,
    /// The export's name.
    pub name: String,
    /// The metadata context of the dirty bitmap, which covers all writes since the bitmap was created.
    pub changed: Option<String>,
}

/// A connection to an NBD export.
#[derive(Debug)]
pub(super) struct Nbd {
    export: Export,
    agreed: Agreed,
    deadline: Duration,
    link: Arc<Link>,
    /// The most recent allocation status, cached for later queries.
    seen: Mutex<Seen>,
    /// Buffers of completed reads, kept for reuse.
    buffers: Mutex<Vec<Vec<u8>>>,
    listener: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Link {
    stream: UnixStream,
    /// The last request handle issued. The lock also serializes writes to the socket.
    next: Mutex<u64>,
    open: Mutex<Open>,
}

/// The requests that await a reply, or the reason why the connection was closed.
#[derive(Debug, Default)]
struct Open {
    requests: BTreeMap<u64, (Request, Sender<Request>)>,
    ended: Option<String>,
}

/// Consecutive ranges from `start`, each given by its end offset and whether it is a hole.
#[derive(Debug, Default)]
struct Seen {
    start: u64,
    runs: Vec<(u64, bool)>,
}

/// A request's command, offset and length.
type Head = (u16, u64, u32);

impl Link {
    /// Dispatches replies until the connection closes or the server sends an invalid reply.
    fn listen(&self) {
        let mut from = BufReader::with_capacity(64 << 10, &self.stream);
        // Declared outside the loop, so that the waiting caller sees a failure only after the reason is recorded.
        let mut waiter;
        let why = loop {
            waiter = None;
            let asked = |handle| {
                let (request, answer) = self.open.lock().requests.remove(&handle)?;
                waiter = Some(answer);
                Some(request)
            };
            let received = receive(&mut from, asked);
            match (received, &waiter) {
                // Sending fails if the caller has stopped waiting.
                (Ok((_, request, true)), Some(answer)) => drop(answer.send(request)),
                (Ok((handle, request, false)), Some(answer)) => {
                    self.open.lock().requests.insert(handle, (request, answer.clone()));
                }
                (Ok(_), None) => {}
                (Err(error), _) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    break "the server closed the connection".to_owned();
                }
                (Err(error), _) => break error.to_string(),
            }
        };
        self.end(why);
    }

    /// Closes the connection and fails all pending requests. Only the first reason is kept.
    fn end(&self, why: String) {
        let mut open = self.open.lock();
        open.ended.get_or_insert(why);
        open.requests.clear();
        // The socket may already be closed.
        drop(self.stream.shutdown(Shutdown::Both));
    }

    fn ask(
        &self,
        (command, offset, length): Head,
        flags: u16,
        data: &[u8],
        request: Request,
    ) -> io::Result<Receiver<Request>> {
        let (answer, answered) = channel();
        let mut next = self.next.lock();
        *next += 1;
        {
            let mut open = self.open.lock();
            if let Some(why) = &open.ended {
                return Err(io::Error::other(why.clone()));
            }
            open.requests.insert(*next, (request, answer));
        }
        (&self.stream).write_all(&message(flags, command, *next, offset, length))?;
        (&self.stream).write_all(data)?;
        Ok(answered)
    }
}

fn message(flags: u16, command: u16, handle: u64, offset: u64, length: u32) -> Vec<u8> {
    let mut message = REQUEST.to_be_bytes().to_vec();
    message.extend(flags.to_be_bytes());
    message.extend(command.to_be_bytes());
    message.extend(handle.to_be_bytes());
    message.extend(offset.to_be_bytes());
    message.extend(length.to_be_bytes());
    message
}

impl Nbd {
    /// Connects to `export`. `deadline` is the timeout for each reply.
    pub fn open(export: &Export, deadline: Duration) -> Result<Self, Refusal> {
        let stream = UnixStream::connect(&export.socket).map_err(|error| fault(export, &error.to_string()))?;
        Self::over(stream, export, deadline)
    }

    /// Opens `export` over an already connected `stream`.
    pub(super) fn over(stream: UnixStream, export: &Export, deadline: Duration) -> Result<Self, Refusal> {
        Self::begin(stream, export, true, deadline)
    }

    fn begin(stream: UnixStream, export: &Export, wants_holes: bool, deadline: Duration) -> Result<Self, Refusal> {
        let connect = || {
            stream.set_write_timeout(Some(deadline))?;
            let agreed = shake_hands(&stream, export, wants_holes, deadline)?;
            stream.set_read_timeout(None)?;
            let link = Arc::new(Link { stream, next: Mutex::default(), open: Mutex::default() });
            let listening = Arc::clone(&link);
            let listener = thread::Builder::new().name("nbd".to_owned()).spawn(move || listening.listen())?;
            Ok((agreed, link, listener))
        };
        let (agreed, link, listener) = connect().map_err(|error: io::Error| fault(export, &error.to_string()))?;
        let (export, seen, listener) = (export.clone(), Mutex::default(), Some(listener));
        Ok(Self { export, agreed, deadline, link, seen, buffers: Mutex::default(), listener })
    }

    /// Returns the size of the disk.
    pub fn bytes(&self) -> u64 {
        self.agreed.bytes
    }

    fn ask(&self, head: Head, data: &[u8], request: Request) -> Result<Receiver<Request>, Refusal> {
        // Without this flag, QEMU closes the connection after a read error instead of reporting it.
        let flags = if head.0 == READ && self.agreed.reads_whole { DONT_FRAGMENT } else { 0 };
        self.link.ask(head, flags, data, request).map_err(|error| {
            self.link.end(error.to_string());
            fault(&self.export, &error.to_string())
        })
    }

    fn answer(&self, answer: &Receiver<Request>) -> Result<Found, Refusal> {
        let request = answer.recv_timeout(self.deadline).map_err(|_| {
            // Unless this is a real timeout, another reason is already recorded and takes precedence.
            self.link.end(format!("the server did not answer within {} s", self.deadline.as_secs_f32()));
            let why = self.link.open.lock().ended.clone().unwrap_or_default();
            fault(&self.export, &why)
        })?;
        let unreadable = request.has_read_error;
        let finished = request.finish().map_err(|error| {
            self.link.end(error.to_string());
            fault(&self.export, &error.to_string())
        })?;
        finished.map_err(|why| {
            let failed = fault(&self.export, &format!("the server reports: {why}"));
            if unreadable { Refusal { code: codes::IO_ERROR.into(), message: why, ..failed } } else { failed }
        })
    }

    /// Fills `buffer` with the bytes at `offset`.
    pub fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        let (mut asked, mut at) = (VecDeque::new(), offset);
        let end = offset + buffer.len() as u64;
        for part in buffer.chunks_mut(READ_BYTES) {
            while at < end && asked.len() < READS_AHEAD {
                let length = (end - at).min(READ_BYTES as u64);
                let request = Request::read(at, length as u32, self.buffers.lock().pop().unwrap_or_default());
                asked.push_back(self.ask((READ, at, length as u32), &[], request)?);
                at += length;
            }
            let Some(answer) = asked.pop_front() else { break };
            match self.answer(&answer)? {
                Found::Bytes(data, _) if data.len() == part.len() => {
                    part.copy_from_slice(&data);
                    self.buffers.lock().push(data);
                }
                _ => return Err(fault(&self.export, "the server's reply has the wrong length")),
            }
        }
        Ok(())
    }

    /// Writes `data` at `offset`, or `length` zeroes if `data` is `None`. The write must fit in one request.
    pub fn write_at(&self, offset: u64, length: u64, data: Option<&[u8]>) -> Result<(), Refusal> {
        let length = u32::try_from(length).map_err(|_| fault(&self.export, "a write request is too large"))?;
        let command = if data.is_some() { WRITE } else { WRITE_ZEROES };
        *self.seen.lock() = Seen::default();
        self.answer(&self.ask((command, offset, length), data.unwrap_or_default(), Request::change())?).map(drop)
    }

    /// Makes all previous writes durable.
    pub fn flush(&self) -> Result<(), Refusal> {
        self.answer(&self.ask((FLUSH, 0, 0), &[], Request::change())?).map(drop)
    }

    /// Queries the block status of metadata context `number` from `offset`. Returns at least one extent.
    fn extents(&self, number: u32, offset: u64) -> Result<Extents, Refusal> {
        let length = (self.agreed.bytes - offset).min(STATUS_BYTES) as u32;
        let answer = self.ask((BLOCK_STATUS, offset, length), &[], Request::status(offset, length))?;
        let found = match self.answer(&answer)? {
            Found::Status(contexts) => contexts.into_iter().find(|(context, _)| *context == number),
            Found::Bytes(..) | Found::Done => None,
        };
        let extents = found.map(|(_, extents)| extents).filter(|extents| !extents.is_empty());
        extents.ok_or_else(|| fault(&self.export, "the server's reply is missing a negotiated metadata context"))
    }

    /// Returns the stretch of data or hole that starts at `offset`, limited to `max` bytes.
    pub fn run_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        let Some(allocation) = self.agreed.allocation else { return Ok(Stretch { hole: false, length: max }) };
        let mut seen = self.seen.lock();
        let known = seen.start <= offset && seen.runs.last().is_some_and(|(end, _)| offset < *end);
        // Reading a small range is faster than having the server search the following gigabytes for holes.
        if !known && max <= READ_BYTES as u64 {
            return Ok(Stretch { hole: false, length: max });
        }
        if !known {
            let mut runs: Vec<(u64, bool)> = Vec::new();
            let mut at = offset;
            for (length, flags) in self.extents(allocation, offset)? {
                at += u64::from(length);
                match runs.last_mut() {
                    Some((end, hole)) if *hole == (flags & IS_ZERO != 0) => *end = at,
                    _ => runs.push((at, flags & IS_ZERO != 0)),
                }
            }
            *seen = Seen { start: offset, runs };
        }
        let (end, hole) = seen.runs[seen.runs.partition_point(|(end, _)| *end <= offset)];
        Ok(Stretch { hole, length: (end - offset).min(max) })
    }

    /// Returns block-aligned ranges that cover at least all dirty blocks, or `None` if the server has no dirty bitmap.
    pub fn changed(&self) -> Result<Option<Vec<Range<u64>>>, Refusal> {
        let mut ranges = Ranges::new(self.agreed.bytes);
        Ok(self.each_changed(&mut |range| ranges.push(range))?.then(|| ranges.finish()))
    }

    /// Calls `each` with the exact ranges in the server's dirty bitmap. Returns false if there is no bitmap.
    pub fn each_changed(&self, each: &mut dyn FnMut(Range<u64>)) -> Result<bool, Refusal> {
        let Some(changed) = self.agreed.changed else { return Ok(false) };
        if self.agreed.allocation.is_some() && self.agreed.is_shared && self.agreed.bytes > STATUS_BYTES {
            // Use a second connection without the allocation context. Every reply includes all negotiated contexts, and
            // QEMU would read every table of the image to find the holes.
            let stream =
                UnixStream::connect(&self.export.socket).map_err(|error| fault(&self.export, &error.to_string()))?;
            let mut second = Self::begin(stream, &self.export, false, self.deadline)?;
            second.agreed.is_shared = false;
            return second.each_changed(each);
        }
        let mut at = 0;
        while at < self.agreed.bytes {
            for (length, flags) in self.extents(changed, at)? {
                let end = (at + u64::from(length)).min(self.agreed.bytes);
                if flags != 0 && at < end {
                    each(at..end);
                }
                at = end;
            }
        }
        Ok(true)
    }
}

impl Drop for Nbd {
    fn drop(&mut self) {
        // Ignore errors, since the server may already have exited.
        drop((&self.link.stream).write_all(&message(0, DISCONNECT, 0, 0, 0)));
        self.link.end("Landfall has stopped reading the disk".to_owned());
        if let Some(listener) = self.listener.take() {
            drop(listener.join());
        }
    }
}

fn fault(export: &Export, why: &str) -> Refusal {
    let (name, socket) = (quoted(&export.name), quoted(&export.socket.to_string_lossy()));
    Refusal::new(
        Class::Failed,
        codes::DISK_VIEW,
        format!("cannot read the disk {name} from the NBD server at {socket}: {why}"),
    )
    .field("export")
    .remedy("Landfall retries automatically; if the error persists, check the VM service's log")
}
