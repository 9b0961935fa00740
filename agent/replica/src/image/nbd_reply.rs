//! Parses and validates server replies for the [`nbd`](super::nbd) client.
//!
//! Every length from the server is checked against the request before anything is read or allocated. The constants are
//! from the protocol specification (doc/proto.md of the NBD project).

use std::io::{self, Read};
use std::ops::Range;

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

pub(super) fn invalid_reply_error<T>(what: impl Into<String>) -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::InvalidData, format!("the server sent an invalid NBD reply ({})", what.into())))
}

/// Reads exactly `N` bytes.
pub(super) fn read_array<const N: usize>(stream: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).map(|()| bytes)
}

pub(super) fn read_u16(stream: &mut impl Read) -> io::Result<u16> {
    read_array(stream).map(u16::from_be_bytes)
}

pub(super) fn read_u32(stream: &mut impl Read) -> io::Result<u32> {
    read_array(stream).map(u32::from_be_bytes)
}

pub(super) fn read_u64(stream: &mut impl Read) -> io::Result<u64> {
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
