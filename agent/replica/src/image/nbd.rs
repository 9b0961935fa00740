//! A client for local NBD servers, through which a VM service exposes a point-in-time view of a running VM's disk.
//!
//! Each calling thread sends a request and reads the reply itself, straight into its own buffer. The requests of
//! several threads are pipelined on the one connection. Holes and dirty ranges come from the server's metadata
//! contexts. Reply times and sizes are bounded. A timeout, socket error or protocol violation closes the connection,
//! and all later requests fail with that reason. All functions perform blocking I/O.
//!
//! Every length from the server is checked against the request before anything is read or allocated. The constants are
//! from the protocol specification (doc/proto.md of the NBD project).

use std::collections::BTreeSet;
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use landfall_proto::Refusal;
use landfall_proto::refusal::{Class, quoted};
use parking_lot::{Condvar, Mutex};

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
    pub fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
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

const OPTION_MAGIC: u64 = u64::from_be_bytes(*b"IHAVEOPT");
const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const FIXED_NEWSTYLE: u16 = 1;
const NO_ZEROES: u16 = 2;
const OPT_STRUCTURED_REPLY: u32 = 8;
const OPT_SET_META_CONTEXT: u32 = 10;
const OPT_GO: u32 = 7;
const REP_ACK: u32 = 1;
const REP_INFO: u32 = 3;
const REP_META_CONTEXT: u32 = 4;
const REP_UNSUPPORTED: u32 = 0x8000_0001;
/// Maximum length of an option reply: the protocol's string limit plus the fixed fields.
const MAX_REPLY_BYTES: u32 = 4096 + 64;
/// Maximum number of replies to one option. This exceeds the number of reply types.
const MAX_REPLIES: usize = 64;
const SEND_DF: u16 = 1 << 7;
const CAN_MULTI_CONN: u16 = 1 << 8;

const ALLOCATION: &str = "base:allocation";

/// The parameters negotiated in the handshake.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Negotiated {
    /// The size of the export.
    pub bytes: u64,
    /// The ID of the metadata context that reports holes.
    pub allocation_context: Option<u32>,
    /// The ID of the metadata context that reports dirty ranges.
    pub dirty_context: Option<u32>,
    /// Whether the server accepts multiple connections.
    pub can_multi_conn: bool,
    /// Whether the server supports the "don't fragment" flag on reads.
    pub can_dont_fragment: bool,
}

/// A reader with one deadline for all reads, so that a server cannot extend the timeout by trickling bytes.
#[derive(Debug)]
pub(super) struct DeadlineReader {
    pub stream: Arc<UnixStream>,
    pub until: Instant,
}

impl Read for DeadlineReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let time_left = self.until.saturating_duration_since(Instant::now());
        if time_left.is_zero() {
            return Err(ErrorKind::TimedOut.into());
        }
        self.stream.set_read_timeout(Some(time_left))?;
        let read = (&*self.stream).read(buffer);
        read.map_err(|error| if error.kind() == ErrorKind::WouldBlock { ErrorKind::TimedOut.into() } else { error })
    }
}

fn handshake_error<T>(why: impl Into<String>) -> io::Result<T> {
    Err(io::Error::other(why.into()))
}

/// Negotiates `export` with structured replies, its dirty bitmap and, if `wants_holes` is set, allocation status.
fn handshake(
    stream: &Arc<UnixStream>,
    export: &Export,
    wants_holes: bool,
    deadline: Duration,
) -> io::Result<Negotiated> {
    let mut reader = DeadlineReader { stream: Arc::clone(stream), until: Instant::now() + deadline };
    if read_array(&mut reader)? != *b"NBDMAGIC" || read_u64(&mut reader)? != OPTION_MAGIC {
        return handshake_error("the server does not speak NBD");
    }
    let flags = read_u16(&mut reader)?;
    if flags & FIXED_NEWSTYLE == 0 {
        return handshake_error("the server does not support fixed newstyle NBD negotiation");
    }
    (&**stream).write_all(&u32::from(flags & (FIXED_NEWSTYLE | NO_ZEROES)).to_be_bytes())?;
    if send_option(stream, &mut reader, OPT_STRUCTURED_REPLY, &[], &mut |_, _| Ok(()))? != REP_ACK {
        return handshake_error("the server does not support structured replies");
    }
    let mut negotiated = Negotiated::default();
    let contexts: Vec<&str> = wants_holes.then_some(ALLOCATION).into_iter().chain(export.changed.as_deref()).collect();
    let mut request = encode_string(&export.name);
    request.extend((contexts.len() as u32).to_be_bytes());
    contexts.iter().for_each(|context| request.extend(encode_string(context)));
    let last_reply = send_option(stream, &mut reader, OPT_SET_META_CONTEXT, &request, &mut |kind, body| {
        if kind == REP_META_CONTEXT && body.len() > 4 {
            let (mut number, name) = body.split_at(4);
            let number = read_u32(&mut number)?;
            match std::str::from_utf8(name) {
                Ok(ALLOCATION) => negotiated.allocation_context = Some(number),
                Ok(name) if export.changed.as_deref() == Some(name) => negotiated.dirty_context = Some(number),
                _ => return handshake_error("the server offers a context that was not asked for"),
            }
        }
        Ok(())
    })?;
    if last_reply != REP_ACK && last_reply != REP_UNSUPPORTED {
        return handshake_error(format!("the export is not offered (NBD error {last_reply:#x})"));
    }
    let mut request = encode_string(&export.name);
    request.extend(0u16.to_be_bytes());
    let mut size = None;
    let last_reply = send_option(stream, &mut reader, OPT_GO, &request, &mut |kind, mut body| {
        if kind == REP_INFO && body.len() == 12 && read_u16(&mut body)? == 0 {
            size = Some(read_u64(&mut body)?);
            let flags = read_u16(&mut body)?;
            negotiated.can_multi_conn = flags & CAN_MULTI_CONN != 0;
            negotiated.can_dont_fragment = flags & SEND_DF != 0;
        }
        Ok(())
    })?;
    match size {
        Some(bytes) if last_reply == REP_ACK => Ok(Negotiated { bytes, ..negotiated }),
        _ => handshake_error(format!("the export is not offered (NBD error {last_reply:#x})")),
    }
}

/// Encodes a string with a 32-bit length prefix.
fn encode_string(text: &str) -> Vec<u8> {
    [&(text.len() as u32).to_be_bytes()[..], text.as_bytes()].concat()
}

/// Sends an option and passes intermediate replies to `on_reply`. Returns the last reply's type, [`REP_ACK`] or an
/// error.
fn send_option(
    mut stream: &UnixStream,
    reader: &mut DeadlineReader,
    option: u32,
    body: &[u8],
    on_reply: &mut dyn FnMut(u32, &[u8]) -> io::Result<()>,
) -> io::Result<u32> {
    let length = (body.len() as u32).to_be_bytes();
    stream.write_all(&[&OPTION_MAGIC.to_be_bytes()[..], &option.to_be_bytes(), &length, body].concat())?;
    for _ in 0..MAX_REPLIES {
        if read_u64(reader)? != OPTION_REPLY_MAGIC || read_u32(reader)? != option {
            return handshake_error("the server's reply does not match the request");
        }
        let (kind, length) = (read_u32(reader)?, read_u32(reader)?);
        if length > MAX_REPLY_BYTES {
            return handshake_error(format!("the server's reply is too long ({length} bytes)"));
        }
        let mut body = vec![0; length as usize];
        reader.read_exact(&mut body)?;
        if kind == REP_ACK || kind >> 31 == 1 {
            return Ok(kind);
        }
        on_reply(kind, &body)?;
    }
    handshake_error("the server's answer does not end")
}

const SIMPLE_MAGIC: u32 = 0x6744_6698;
const STRUCTURED_MAGIC: u32 = 0x668e_33ef;
const FLAG_DONE: u16 = 1;
const TYPE_NONE: u16 = 0;
const OFFSET_DATA: u16 = 1;
const OFFSET_HOLE: u16 = 2;
const BLOCK_STATUS: u16 = 5;
/// Set in the type of every chunk that reports an error.
const ERROR_BIT: u16 = 1 << 15;

/// Maximum length of an error chunk: the protocol's string limit plus the fixed fields.
const MAX_ERROR_BYTES: u32 = 4096 + 14;
/// Maximum length of a status chunk: QEMU's limit (`NBD_MAX_BLOCK_STATUS_EXTENTS` in nbd/server.c) plus the context ID.
const MAX_STATUS_CHUNK_BYTES: u32 = (1 << 20) + 4;
/// Maximum number of non-adjacent fragments in one read. QEMU sends chunks in order, so they merge into one.
const MAX_FRAGMENTS: usize = 1024;
/// Maximum number of metadata contexts that the client negotiates.
const CONTEXTS_MAX: usize = 2;

/// The (length, flags) pairs of one metadata context, starting at the requested offset.
pub(super) type Extents = Vec<(u32, u32)>;

/// A pending request and the part of its reply received so far.
#[derive(Debug)]
pub(super) struct Request<'a> {
    offset: u64,
    length: u32,
    payload: Payload<'a>,
    server_error: Option<String>,
    /// Whether the server reported an I/O error from its disk, as opposed to a failure of its own.
    pub has_read_error: bool,
    /// Whether the server has no space for a write.
    pub is_out_of_space: bool,
}

/// The payload of a reply.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Payload<'a> {
    /// The caller's buffer, and the ranges of it that have been received.
    Bytes(&'a mut [u8], Vec<Range<u32>>),
    /// The extents of each metadata context, with the context's ID.
    Status(Vec<(u32, Extents)>),
    /// No payload, as for a write or a flush.
    Done,
}

fn invalid_reply_error<T>(what: impl Into<String>) -> io::Result<T> {
    Err(io::Error::new(ErrorKind::InvalidData, format!("the server sent an invalid NBD reply ({})", what.into())))
}

/// Reads exactly `N` bytes.
fn read_array<const N: usize>(stream: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).map(|()| bytes)
}

fn read_u16(stream: &mut impl Read) -> io::Result<u16> {
    read_array(stream).map(u16::from_be_bytes)
}

fn read_u32(stream: &mut impl Read) -> io::Result<u32> {
    read_array(stream).map(u32::from_be_bytes)
}

fn read_u64(stream: &mut impl Read) -> io::Result<u64> {
    read_array(stream).map(u64::from_be_bytes)
}

/// The start of a reply or of one of its chunks, which identifies the request.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplyHeader {
    pub handle: u64,
    form: ReplyForm,
}

#[derive(Clone, Copy, Debug)]
enum ReplyForm {
    Simple { errno: u32 },
    Chunk { kind: u16, length: u32, is_last: bool },
}

impl ReplyHeader {
    /// Reads the next header. [`Request::receive`] reads the rest.
    pub fn read(stream: &mut impl Read) -> io::Result<Self> {
        match read_u32(stream)? {
            SIMPLE_MAGIC => {
                let errno = read_u32(stream)?;
                Ok(Self { handle: read_u64(stream)?, form: ReplyForm::Simple { errno } })
            }
            STRUCTURED_MAGIC => {
                let is_last = read_u16(stream)? & FLAG_DONE != 0;
                let kind = read_u16(stream)?;
                let handle = read_u64(stream)?;
                Ok(Self { handle, form: ReplyForm::Chunk { kind, length: read_u32(stream)?, is_last } })
            }
            magic => invalid_reply_error(format!("it begins with {magic:#010x}")),
        }
    }
}

impl<'a> Request<'a> {
    fn new(offset: u64, length: u32, payload: Payload<'a>) -> Self {
        Self { offset, length, payload, server_error: None, has_read_error: false, is_out_of_space: false }
    }

    /// Creates a read request that fills `buffer`, whose length must fit into 32 bits.
    pub fn read(offset: u64, buffer: &'a mut [u8]) -> Self {
        Self::new(offset, buffer.len() as u32, Payload::Bytes(buffer, Vec::new()))
    }

    /// Creates a block status request.
    pub fn status(offset: u64, length: u32) -> Self {
        Self::new(offset, length, Payload::Status(Vec::new()))
    }

    /// Creates a write or flush request, whose reply has no payload.
    pub fn without_payload() -> Self {
        Self::new(0, 0, Payload::Done)
    }

    /// Reads what follows `header`. Returns true if the reply is complete.
    pub fn receive(&mut self, header: ReplyHeader, stream: &mut impl Read) -> io::Result<bool> {
        match (header.form, &self.payload) {
            (ReplyForm::Chunk { kind, length, is_last }, _) => self.read_chunk(kind, length, stream).map(|()| is_last),
            // With structured replies negotiated, reads never get a simple reply. Other commands may, even from QEMU.
            (ReplyForm::Simple { errno: 0 }, Payload::Done) => Ok(true),
            (ReplyForm::Simple { errno: 0 }, _) | (_, Payload::Bytes(..)) => {
                invalid_reply_error("a simple reply that has no content")
            }
            (ReplyForm::Simple { errno }, _) => {
                self.record_error(errno, "");
                Ok(true)
            }
        }
    }

    /// Reads and validates one chunk of a structured reply.
    fn read_chunk(&mut self, kind: u16, length: u32, stream: &mut impl Read) -> io::Result<()> {
        match (kind, &mut self.payload) {
            (TYPE_NONE, _) if length == 0 => Ok(()),
            (kind, _) if kind & ERROR_BIT != 0 => self.read_error_chunk(length, stream),
            (OFFSET_DATA, Payload::Bytes(data, received)) if length > 8 => {
                let at = read_u64(stream)?.checked_sub(self.offset);
                let part = checked_range(at, length - 8, self.length)?;
                stream.read_exact(&mut data[part.start as usize..part.end as usize])?;
                record_received(received, part)
            }
            (OFFSET_HOLE, Payload::Bytes(data, received)) if length == 12 => {
                let at = read_u64(stream)?.checked_sub(self.offset);
                let part = checked_range(at, read_u32(stream)?, self.length)?;
                data[part.start as usize..part.end as usize].fill(0);
                record_received(received, part)
            }
            (BLOCK_STATUS, Payload::Status(contexts))
                if (12..=MAX_STATUS_CHUNK_BYTES).contains(&length) && length % 8 == 4 =>
            {
                let context = read_u32(stream)?;
                if contexts.len() == CONTEXTS_MAX || contexts.iter().any(|(id, _)| *id == context) {
                    return invalid_reply_error(format!("context {context} was not asked for"));
                }
                let extents = (0..length / 8).map(|_| Ok((read_u32(stream)?, read_u32(stream)?)));
                let extents = extents.collect::<io::Result<Extents>>()?;
                // Only the last extent may extend past the requested range.
                let before = extents.iter().rev().skip(1).map(|(length, _)| u64::from(*length)).sum::<u64>();
                if extents.iter().any(|(length, _)| *length == 0) || before >= u64::from(self.length) {
                    return invalid_reply_error("extents that are empty or past the request");
                }
                contexts.push((context, extents));
                Ok(())
            }
            _ => invalid_reply_error(format!("a chunk of type {kind} with {length} bytes")),
        }
    }

    fn read_error_chunk(&mut self, length: u32, stream: &mut impl Read) -> io::Result<()> {
        if !(6..=MAX_ERROR_BYTES).contains(&length) {
            return invalid_reply_error(format!("an error of {length} bytes"));
        }
        let (number, text) = (read_u32(stream)?, read_u16(stream)?);
        let mut rest = vec![0; length as usize - 6];
        stream.read_exact(&mut rest)?;
        let text = String::from_utf8_lossy(rest.get(..usize::from(text)).unwrap_or_default()).into_owned();
        self.record_error(number, &text);
        Ok(())
    }

    fn record_error(&mut self, errno: u32, text: &str) {
        let is_write = matches!(self.payload, Payload::Done);
        self.has_read_error = !is_write && errno as i32 == rustix::io::Errno::IO.raw_os_error();
        self.is_out_of_space = is_write && errno as i32 == rustix::io::Errno::NOSPC.raw_os_error();
        let errno = io::Error::from_raw_os_error(errno.min(4095) as i32);
        self.server_error = Some(if text.is_empty() { errno.to_string() } else { format!("{text} ({errno})") });
    }

    /// Returns the payload after the last chunk. The outer error is a protocol violation. The inner error was reported
    /// by the server, and leaves the connection usable.
    pub fn finish(mut self) -> io::Result<Result<Payload<'a>, String>> {
        if let Some(message) = self.server_error {
            return Ok(Err(message));
        }
        if let Payload::Bytes(_, received) = &mut self.payload {
            received.sort_unstable_by_key(|part| part.start);
            let end = received.iter().try_fold(0, |end, part| (part.start == end).then_some(part.end));
            if end != Some(self.length) {
                return invalid_reply_error("a read that lacks bytes, or has some twice");
            }
        }
        Ok(Ok(self.payload))
    }
}

/// Returns the range of `length` bytes at relative offset `at`. Fails if it is empty or exceeds `request_bytes`.
fn checked_range(at: Option<u64>, length: u32, request_bytes: u32) -> io::Result<Range<u32>> {
    let start = at.and_then(|at| u32::try_from(at).ok());
    match start.and_then(|start| Some(start..start.checked_add(length)?)) {
        Some(part) if length > 0 && part.end <= request_bytes => Ok(part),
        _ => invalid_reply_error("bytes that were not asked for"),
    }
}

fn record_received(received: &mut Vec<Range<u32>>, part: Range<u32>) -> io::Result<()> {
    let pieces = received.len();
    match received.last_mut() {
        Some(last) if last.end == part.start => last.end = part.end,
        _ if pieces == MAX_FRAGMENTS => return invalid_reply_error("a read in too many pieces"),
        _ => received.push(part),
    }
    Ok(())
}
