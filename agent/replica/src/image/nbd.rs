//! A client for local NBD servers, through which a VM service exposes a point-in-time view of a running VM's disk.
//!
//! Each calling thread sends a request and reads the reply itself, straight into its own buffer. The requests of
//! several threads are pipelined on the one connection. Holes and dirty ranges come from the server's metadata
//! contexts. Reply times and sizes are bounded. A timeout, socket error or protocol violation closes the connection,
//! and all later requests fail with that reason. All functions perform blocking I/O.

use std::collections::BTreeSet;
use std::io::{self, BufReader, ErrorKind, Write};
use std::net::Shutdown;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use landfall_proto::Refusal;
use landfall_proto::refusal::{Class, quoted};
use parking_lot::{Condvar, Mutex};

use super::nbd_handshake::{DeadlineReader, Negotiated, handshake};
use super::nbd_reply::{Extents, Payload, ReplyHeader, Request, invalid_reply_error};
use super::ranges::Ranges;
use super::source::Stretch;
use crate::codes;

/// Timeout for one request, generous enough for a worn disk under load.
pub const DEADLINE: Duration = Duration::from_secs(30);
/// Maximum length of one read request.
const MAX_READ_BYTES: usize = 2 << 20;
/// Reading up to this many bytes is faster than having the server search the following gigabytes for holes.
const SMALL_RANGE_BYTES: u64 = 256 << 10;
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
    connection: Connection,
    /// The most recent allocation status, cached for later queries.
    allocation_cache: Mutex<AllocationCache>,
}

#[derive(Debug)]
struct Connection {
    stream: Arc<UnixStream>,
    /// The last request handle issued. The lock also serializes writes to the socket.
    last_handle: Mutex<u64>,
    pending: Mutex<PendingRequests>,
    /// Held by the thread that reads from the socket.
    replies: Mutex<Replies>,
    /// Wakes the threads that wait for another thread to read its reply.
    turn: Condvar,
}

/// The handles of the requests that await a reply, and the reason why the connection was closed.
#[derive(Debug, Default)]
struct PendingRequests {
    handles: BTreeSet<u64>,
    close_reason: Option<String>,
}

impl PendingRequests {
    fn ensure_open(&self) -> io::Result<()> {
        self.close_reason.as_ref().map_or(Ok(()), |why| Err(io::Error::other(why.clone())))
    }
}

#[derive(Debug)]
struct Replies {
    reader: BufReader<DeadlineReader>,
    /// A header that has been read. Only the thread that sent its request may read on.
    header: Option<ReplyHeader>,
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
    fn new(stream: Arc<UnixStream>) -> Self {
        // The default buffer holds the whole reply to a 4 KiB read. Larger payloads bypass it.
        let reader = BufReader::new(DeadlineReader { stream: Arc::clone(&stream), until: Instant::now() });
        Self {
            stream,
            last_handle: Mutex::default(),
            pending: Mutex::default(),
            replies: Mutex::new(Replies { reader, header: None }),
            turn: Condvar::new(),
        }
    }

    /// Sends a request, and returns its handle.
    fn send_request(&self, (command, offset, length): RequestHeader, flags: u16, data: &[u8]) -> io::Result<u64> {
        let mut handle = self.last_handle.lock();
        *handle += 1;
        {
            let mut pending = self.pending.lock();
            pending.ensure_open()?;
            pending.handles.insert(*handle);
        }
        (&*self.stream).write_all(&encode_request(flags, command, *handle, offset, length))?;
        (&*self.stream).write_all(data)?;
        Ok(*handle)
    }

    /// Reads the reply for `handle` into `request`. Replies arrive in any order, so a thread that meets the header of
    /// another thread's reply leaves the socket to that thread.
    fn receive_reply(&self, handle: u64, request: &mut Request<'_>, deadline: Duration) -> io::Result<()> {
        let until = Instant::now() + deadline;
        let mut replies = self.replies.lock();
        let mut receive = || -> io::Result<()> {
            loop {
                self.pending.lock().ensure_open()?;
                replies.reader.get_mut().until = until;
                match replies.header {
                    None => {
                        let header = ReplyHeader::read(&mut replies.reader)?;
                        if !self.pending.lock().handles.contains(&header.handle) {
                            let unknown = header.handle;
                            return invalid_reply_error(format!("an answer to request {unknown}, which is not open"));
                        }
                        replies.header = Some(header);
                        self.turn.notify_all();
                    }
                    Some(header) if header.handle == handle => {
                        replies.header = None;
                        if request.receive(header, &mut replies.reader)? {
                            return Ok(());
                        }
                    }
                    Some(_) => {
                        if self.turn.wait_until(&mut replies, until).timed_out() {
                            return Err(ErrorKind::TimedOut.into());
                        }
                    }
                }
            }
        };
        // Close before unlocking, or the next thread would continue in the middle of a reply.
        let received = receive().inspect_err(|error| drop(self.close(error, deadline)));
        self.pending.lock().handles.remove(&handle);
        self.turn.notify_all();
        received
    }

    /// Closes the connection because of `error`, which fails all pending requests. Returns the first such reason.
    fn close(&self, error: &io::Error, deadline: Duration) -> String {
        let describe = || match error.kind() {
            ErrorKind::TimedOut | ErrorKind::WouldBlock => {
                format!("the server did not answer within {}s", deadline.as_secs_f32())
            }
            ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset => {
                "the server closed the connection".to_owned()
            }
            _ => error.to_string(),
        };
        let why = self.pending.lock().close_reason.get_or_insert_with(describe).clone();
        // The socket may already be closed.
        drop(self.stream.shutdown(Shutdown::Both));
        why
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
        let stream = Arc::new(stream);
        let negotiated = stream
            .set_write_timeout(Some(deadline))
            .and_then(|()| handshake(&stream, export, wants_holes, deadline))
            .map_err(|error| export_error(export, &error.to_string()))?;
        let connection = Connection::new(stream);
        Ok(Self { export: export.clone(), negotiated, deadline, connection, allocation_cache: Mutex::default() })
    }

    /// Returns the size of the disk.
    pub fn bytes(&self) -> u64 {
        self.negotiated.bytes
    }

    /// Sends a request, and waits for its whole reply.
    fn exchange<'a>(
        &self,
        header: RequestHeader,
        data: &[u8],
        mut request: Request<'a>,
    ) -> Result<Payload<'a>, Refusal> {
        let action = if [CMD_WRITE, CMD_WRITE_ZEROES, CMD_FLUSH].contains(&header.0) { WRITE } else { READ };
        let close =
            |error: io::Error| request_error(action, &self.export, &self.connection.close(&error, self.deadline));
        // Without this flag, QEMU closes the connection after a read error instead of reporting it.
        let flags = if header.0 == CMD_READ && self.negotiated.can_dont_fragment { DONT_FRAGMENT } else { 0 };
        let handle = self.connection.send_request(header, flags, data).map_err(close)?;
        self.connection.receive_reply(handle, &mut request, self.deadline).map_err(close)?;
        let code = match request {
            Request { has_read_error: true, .. } => Some(codes::IO_ERROR),
            Request { is_out_of_space: true, .. } => Some(codes::DISK_FULL),
            _ => None,
        };
        request.finish().map_err(close)?.map_err(|why| {
            let refusal = request_error(action, &self.export, &format!("the server reports: {why}"));
            if let Some(code) = code { Refusal { code: code.into(), message: why, ..refusal } } else { refusal }
        })
    }

    /// Fills `buffer` with the bytes at `offset`.
    pub fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        for (at, part) in (offset..).step_by(MAX_READ_BYTES).zip(buffer.chunks_mut(MAX_READ_BYTES)) {
            let header = (CMD_READ, at, part.len() as u32);
            self.exchange(header, &[], Request::read(at, part))?;
        }
        Ok(())
    }

    /// Writes `data` at `offset`, or `length` zeroes if `data` is `None`. The write must fit in one request.
    pub fn write_at(&self, offset: u64, length: u64, data: Option<&[u8]>) -> Result<(), Refusal> {
        let length = u32::try_from(length).map_err(|_| export_error(&self.export, "a write request is too large"))?;
        let command = if data.is_some() { CMD_WRITE } else { CMD_WRITE_ZEROES };
        *self.allocation_cache.lock() = AllocationCache::default();
        self.exchange((command, offset, length), data.unwrap_or_default(), Request::without_payload()).map(drop)
    }

    /// Makes all previous writes durable.
    pub fn flush(&self) -> Result<(), Refusal> {
        self.exchange((CMD_FLUSH, 0, 0), &[], Request::without_payload()).map(drop)
    }

    /// Queries the block status of metadata context `number` from `offset`. Returns at least one extent.
    fn block_status(&self, number: u32, offset: u64) -> Result<Extents, Refusal> {
        let length = (self.negotiated.bytes - offset).min(MAX_STATUS_BYTES) as u32;
        let status = match self.exchange((CMD_BLOCK_STATUS, offset, length), &[], Request::status(offset, length))? {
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
        if !is_cached && max <= SMALL_RANGE_BYTES {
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
        drop((&*self.connection.stream).write_all(&encode_request(0, CMD_DISCONNECT, 0, 0, 0)));
        drop(self.connection.stream.shutdown(Shutdown::Both));
    }
}

/// The verb of a failed request, with the preposition that it takes.
type Action = (&'static str, &'static str);
const READ: Action = ("read", "from");
const WRITE: Action = ("write", "to");

fn export_error(export: &Export, why: &str) -> Refusal {
    request_error(READ, export, why)
}

fn request_error((verb, preposition): Action, export: &Export, why: &str) -> Refusal {
    let (name, socket) = (quoted(&export.name), quoted(&export.socket.to_string_lossy()));
    Refusal::new(
        Class::Failed,
        codes::DISK_VIEW,
        format!("cannot {verb} the disk {name} {preposition} the NBD server at {socket}: {why}"),
    )
    .field("export")
    .remedy("Landfall retries automatically; if the error persists, check the VM service's log")
}
