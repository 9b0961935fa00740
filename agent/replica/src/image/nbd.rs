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

use super::nbd_handshake::{Negotiated, handshake};
use super::nbd_reply::{Extents, Payload, Request, read_reply};
use super::ranges::Ranges;
use super::source::Stretch;
use crate::codes;

/// Timeout for one request, generous enough for a worn disk under load.
pub const DEADLINE: Duration = Duration::from_secs(30);
/// Maximum length of one read request.
const MAX_READ_BYTES: usize = 256 << 10;
const MAX_READS_IN_FLIGHT: usize = 4;
/// Maximum length of one block status request, whose length field has 32 bits.
const MAX_STATUS_BYTES: u64 = (1 << 32) - (1 << 16);
const REQUEST_MAGIC: u32 = 0x2560_9513;
const CMD_READ: u16 = 0;
const CMD_WRITE: u16 = 1;
const DONT_FRAGMENT: u16 = 1 << 2;
const CMD_DISCONNECT: u16 = 2;
const CMD_FLUSH: u16 = 3;
const CMD_WRITE_ZEROES: u16 = 6;
const CMD_BLOCK_STATUS: u16 = 7;
/// `NBD_STATE_ZERO`: the range reads as zeroes, whether or not it is allocated.
const STATE_ZERO: u32 = 2;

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
pub(super) struct NbdClient {
    export: Export,
    negotiated: Negotiated,
    deadline: Duration,
    connection: Arc<Connection>,
    /// The most recent allocation status, cached for later queries.
    allocation_cache: Mutex<AllocationCache>,
    /// Buffers of completed reads, kept for reuse.
    buffers: Mutex<Vec<Vec<u8>>>,
    listener: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Connection {
    stream: UnixStream,
    /// The last request handle issued. The lock also serializes writes to the socket.
    last_handle: Mutex<u64>,
    pending: Mutex<PendingRequests>,
}

/// The requests that await a reply, or the reason why the connection was closed.
#[derive(Debug, Default)]
struct PendingRequests {
    requests: BTreeMap<u64, (Request, Sender<Request>)>,
    close_reason: Option<String>,
}

/// Consecutive ranges from `start`, each given by its end offset and whether it is a hole.
#[derive(Debug, Default)]
struct AllocationCache {
    start: u64,
    runs: Vec<(u64, bool)>,
}

/// A request's command, offset and length.
type RequestHeader = (u16, u64, u32);

impl Connection {
    /// Dispatches replies until the connection closes or the server sends an invalid reply.
    fn receive_replies(&self) {
        let mut reader = BufReader::with_capacity(64 << 10, &self.stream);
        // Dropping this sender wakes the caller. It outlives the loop so that the close reason is recorded first.
        let mut waiter;
        let why = loop {
            waiter = None;
            let take_request = |handle| {
                let (request, reply_tx) = self.pending.lock().requests.remove(&handle)?;
                waiter = Some(reply_tx);
                Some(request)
            };
            let received = read_reply(&mut reader, take_request);
            match (received, &waiter) {
                // Sending fails if the caller has stopped waiting.
                (Ok((_, request, true)), Some(reply_tx)) => drop(reply_tx.send(request)),
                (Ok((handle, request, false)), Some(reply_tx)) => {
                    self.pending.lock().requests.insert(handle, (request, reply_tx.clone()));
                }
                (Ok(_), None) => {}
                (Err(error), _) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    break "the server closed the connection".to_owned();
                }
                (Err(error), _) => break error.to_string(),
            }
        };
        self.close(why);
    }

    /// Closes the connection and fails all pending requests. Only the first reason is kept.
    fn close(&self, why: String) {
        let mut pending = self.pending.lock();
        pending.close_reason.get_or_insert(why);
        pending.requests.clear();
        // The socket may already be closed.
        drop(self.stream.shutdown(Shutdown::Both));
    }

    fn send_request(
        &self,
        (command, offset, length): RequestHeader,
        flags: u16,
        data: &[u8],
        request: Request,
    ) -> io::Result<Receiver<Request>> {
        let (reply_tx, reply_rx) = channel();
        let mut handle = self.last_handle.lock();
        *handle += 1;
        {
            let mut pending = self.pending.lock();
            if let Some(why) = &pending.close_reason {
                return Err(io::Error::other(why.clone()));
            }
            pending.requests.insert(*handle, (request, reply_tx));
        }
        (&self.stream).write_all(&encode_request(flags, command, *handle, offset, length))?;
        (&self.stream).write_all(data)?;
        Ok(reply_rx)
    }
}

fn encode_request(flags: u16, command: u16, handle: u64, offset: u64, length: u32) -> Vec<u8> {
    let mut message = REQUEST_MAGIC.to_be_bytes().to_vec();
    message.extend(flags.to_be_bytes());
    message.extend(command.to_be_bytes());
    message.extend(handle.to_be_bytes());
    message.extend(offset.to_be_bytes());
    message.extend(length.to_be_bytes());
    message
}

impl NbdClient {
    /// Connects to `export`. `deadline` is the timeout for each reply.
    pub fn open(export: &Export, deadline: Duration) -> Result<Self, Refusal> {
        let stream = UnixStream::connect(&export.socket).map_err(|error| export_error(export, &error.to_string()))?;
        Self::from_stream(stream, export, deadline)
    }

    /// Opens `export` over an already connected `stream`.
    pub(super) fn from_stream(stream: UnixStream, export: &Export, deadline: Duration) -> Result<Self, Refusal> {
        Self::negotiate(stream, export, true, deadline)
    }

    fn negotiate(stream: UnixStream, export: &Export, wants_holes: bool, deadline: Duration) -> Result<Self, Refusal> {
        let connect = || {
            stream.set_write_timeout(Some(deadline))?;
            let negotiated = handshake(&stream, export, wants_holes, deadline)?;
            stream.set_read_timeout(None)?;
            let connection = Arc::new(Connection { stream, last_handle: Mutex::default(), pending: Mutex::default() });
            let reader = Arc::clone(&connection);
            let listener = thread::Builder::new().name("nbd".to_owned()).spawn(move || reader.receive_replies())?;
            Ok((negotiated, connection, listener))
        };
        let (negotiated, connection, listener) =
            connect().map_err(|error: io::Error| export_error(export, &error.to_string()))?;
        let (export, allocation_cache, listener) = (export.clone(), Mutex::default(), Some(listener));
        Ok(Self { export, negotiated, deadline, connection, allocation_cache, buffers: Mutex::default(), listener })
    }

    /// Returns the size of the disk.
    pub fn bytes(&self) -> u64 {
        self.negotiated.bytes
    }

    fn send_request(&self, header: RequestHeader, data: &[u8], request: Request) -> Result<Receiver<Request>, Refusal> {
        // Without this flag, QEMU closes the connection after a read error instead of reporting it.
        let flags = if header.0 == CMD_READ && self.negotiated.can_dont_fragment { DONT_FRAGMENT } else { 0 };
        self.connection.send_request(header, flags, data, request).map_err(|error| {
            self.connection.close(error.to_string());
            export_error(&self.export, &error.to_string())
        })
    }

    fn wait_for_reply(&self, reply_rx: &Receiver<Request>) -> Result<Payload, Refusal> {
        let request = reply_rx.recv_timeout(self.deadline).map_err(|_| {
            // Unless this is a real timeout, another reason is already recorded and takes precedence.
            self.connection.close(format!("the server did not answer within {} s", self.deadline.as_secs_f32()));
            let why = self.connection.pending.lock().close_reason.clone().unwrap_or_default();
            export_error(&self.export, &why)
        })?;
        let is_read_error = request.has_read_error;
        let finished = request.finish().map_err(|error| {
            self.connection.close(error.to_string());
            export_error(&self.export, &error.to_string())
        })?;
        finished.map_err(|why| {
            let refusal = export_error(&self.export, &format!("the server reports: {why}"));
            if is_read_error { Refusal { code: codes::IO_ERROR.into(), message: why, ..refusal } } else { refusal }
        })
    }

    /// Fills `buffer` with the bytes at `offset`.
    pub fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        let (mut in_flight, mut at) = (VecDeque::new(), offset);
        let end = offset + buffer.len() as u64;
        for part in buffer.chunks_mut(MAX_READ_BYTES) {
            while at < end && in_flight.len() < MAX_READS_IN_FLIGHT {
                let length = (end - at).min(MAX_READ_BYTES as u64);
                let request = Request::read(at, length as u32, self.buffers.lock().pop().unwrap_or_default());
                in_flight.push_back(self.send_request((CMD_READ, at, length as u32), &[], request)?);
                at += length;
            }
            let Some(reply_rx) = in_flight.pop_front() else { break };
            match self.wait_for_reply(&reply_rx)? {
                Payload::Bytes(data, _) if data.len() == part.len() => {
                    part.copy_from_slice(&data);
                    self.buffers.lock().push(data);
                }
                _ => return Err(export_error(&self.export, "the server's reply has the wrong length")),
            }
        }
        Ok(())
    }

    /// Writes `data` at `offset`, or `length` zeroes if `data` is `None`. The write must fit in one request.
    pub fn write_at(&self, offset: u64, length: u64, data: Option<&[u8]>) -> Result<(), Refusal> {
        let length = u32::try_from(length).map_err(|_| export_error(&self.export, "a write request is too large"))?;
        let command = if data.is_some() { CMD_WRITE } else { CMD_WRITE_ZEROES };
        *self.allocation_cache.lock() = AllocationCache::default();
        self.wait_for_reply(&self.send_request(
            (command, offset, length),
            data.unwrap_or_default(),
            Request::without_payload(),
        )?)
        .map(drop)
    }

    /// Makes all previous writes durable.
    pub fn flush(&self) -> Result<(), Refusal> {
        self.wait_for_reply(&self.send_request((CMD_FLUSH, 0, 0), &[], Request::without_payload())?).map(drop)
    }

    /// Queries the block status of metadata context `number` from `offset`. Returns at least one extent.
    fn block_status(&self, number: u32, offset: u64) -> Result<Extents, Refusal> {
        let length = (self.negotiated.bytes - offset).min(MAX_STATUS_BYTES) as u32;
        let reply_rx = self.send_request((CMD_BLOCK_STATUS, offset, length), &[], Request::status(offset, length))?;
        let status = match self.wait_for_reply(&reply_rx)? {
            Payload::Status(contexts) => contexts.into_iter().find(|(context, _)| *context == number),
            Payload::Bytes(..) | Payload::Done => None,
        };
        let extents = status.map(|(_, extents)| extents).filter(|extents| !extents.is_empty());
        extents.ok_or_else(|| export_error(&self.export, "the server's reply is missing a negotiated metadata context"))
    }

    /// Returns the stretch of data or hole that starts at `offset`, limited to `max` bytes.
    pub fn run_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        let Some(allocation) = self.negotiated.allocation_context else {
            return Ok(Stretch { hole: false, length: max });
        };
        let mut cache = self.allocation_cache.lock();
        let is_cached = cache.start <= offset && cache.runs.last().is_some_and(|(end, _)| offset < *end);
        // Reading a small range is faster than having the server search the following gigabytes for holes.
        if !is_cached && max <= MAX_READ_BYTES as u64 {
            return Ok(Stretch { hole: false, length: max });
        }
        if !is_cached {
            let mut runs: Vec<(u64, bool)> = Vec::new();
            let mut at = offset;
            for (length, flags) in self.block_status(allocation, offset)? {
                at += u64::from(length);
                match runs.last_mut() {
                    Some((end, hole)) if *hole == (flags & STATE_ZERO != 0) => *end = at,
                    _ => runs.push((at, flags & STATE_ZERO != 0)),
                }
            }
            *cache = AllocationCache { start: offset, runs };
        }
        let (end, hole) = cache.runs[cache.runs.partition_point(|(end, _)| *end <= offset)];
        Ok(Stretch { hole, length: (end - offset).min(max) })
    }

    /// Returns block-aligned ranges that cover at least all dirty blocks, or `None` if the server has no dirty bitmap.
    pub fn dirty_ranges(&self) -> Result<Option<Vec<Range<u64>>>, Refusal> {
        let mut ranges = Ranges::new(self.negotiated.bytes);
        Ok(self.for_each_dirty_range(&mut |range| ranges.push(range))?.then(|| ranges.finish()))
    }

    /// Calls `each` with the exact ranges in the server's dirty bitmap. Returns false if there is no bitmap.
    pub fn for_each_dirty_range(&self, each: &mut dyn FnMut(Range<u64>)) -> Result<bool, Refusal> {
        let Some(dirty_context) = self.negotiated.dirty_context else { return Ok(false) };
        if self.negotiated.allocation_context.is_some()
            && self.negotiated.can_multi_conn
            && self.negotiated.bytes > MAX_STATUS_BYTES
        {
            // Use a second connection without the allocation context. Every reply includes all negotiated contexts, and
            // QEMU would read every table of the image to find the holes.
            let stream = UnixStream::connect(&self.export.socket)
                .map_err(|error| export_error(&self.export, &error.to_string()))?;
            let mut second = Self::negotiate(stream, &self.export, false, self.deadline)?;
            second.negotiated.can_multi_conn = false;
            return second.for_each_dirty_range(each);
        }
        let mut at = 0;
        while at < self.negotiated.bytes {
            for (length, flags) in self.block_status(dirty_context, at)? {
                let end = (at + u64::from(length)).min(self.negotiated.bytes);
                if flags != 0 && at < end {
                    each(at..end);
                }
                at = end;
            }
        }
        Ok(true)
    }
}

impl Drop for NbdClient {
    fn drop(&mut self) {
        // Ignore errors, since the server may already have exited.
        drop((&self.connection.stream).write_all(&encode_request(0, CMD_DISCONNECT, 0, 0, 0)));
        self.connection.close("Landfall has stopped reading the disk".to_owned());
        if let Some(listener) = self.listener.take() {
            drop(listener.join());
        }
    }
}

fn export_error(export: &Export, why: &str) -> Refusal {
    let (name, socket) = (quoted(&export.name), quoted(&export.socket.to_string_lossy()));
    Refusal::new(
        Class::Failed,
        codes::DISK_VIEW,
        format!("cannot read the disk {name} from the NBD server at {socket}: {why}"),
    )
    .field("export")
    .remedy("Landfall retries automatically; if the error persists, check the VM service's log")
}
