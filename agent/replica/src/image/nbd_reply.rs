//! What an NBD server answers, checked piece by piece: see [`nbd`](super::nbd).
//!
//! The server decides nothing here but the content: each length that it names is held against what was asked for before
//! anything is read or allocated. The numbers are those of the protocol's description (doc/proto.md of the NBD project).

use std::io::{self, Read};
use std::ops::Range;

const SIMPLE: u32 = 0x6744_6698;
const STRUCTURED: u32 = 0x668e_33ef;
const DONE: u16 = 1;
const NONE: u16 = 0;
const OFFSET_DATA: u16 = 1;
const OFFSET_HOLE: u16 = 2;
const BLOCK_STATUS: u16 = 5;
/// Set in the type of every chunk that reports an error.
const ERROR: u16 = 1 << 15;

/// The longest text that comes with an error, by the protocol, and the numbers around it.
const ERROR_MAX: u32 = 4096 + 14;
/// The longest list of extents that QEMU sends (`NBD_MAX_BLOCK_STATUS_EXTENTS` in its nbd/server.c) and its head.
const STATUS_MAX: u32 = (1 << 20) + 4;
/// Separate pieces of one read. QEMU sends them in order, which makes one of them.
const PIECES_MAX: usize = 1024;
/// The contexts that are asked for.
const CONTEXTS_MAX: usize = 2;

/// The extents of one context, from where it was asked for: their lengths and flags.
pub(super) type Extents = Vec<(u32, u32)>;

/// One request, and what has come of it until now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    offset: u64,
    length: u32,
    found: Found,
    failed: Option<String>,
    /// Whether the server's disk has failed, and not the server.
    pub has_read_error: bool,
}

/// What a request has brought.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Found {
    /// The bytes, and which of them have come.
    Bytes(Vec<u8>, Vec<Range<u32>>),
    /// The extents of each context, by its number.
    Status(Vec<(u32, Extents)>),
    /// Nothing: a write or a flush is done.
    Done,
}

fn nonsense<T>(what: impl Into<String>) -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::InvalidData, format!("the server sent an invalid NBD reply ({})", what.into())))
}

/// The next `N` bytes.
pub(super) fn take<const N: usize>(stream: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).map(|()| bytes)
}

pub(super) fn number16(stream: &mut impl Read) -> io::Result<u16> {
    take(stream).map(u16::from_be_bytes)
}

pub(super) fn number32(stream: &mut impl Read) -> io::Result<u32> {
    take(stream).map(u32::from_be_bytes)
}

pub(super) fn number64(stream: &mut impl Read) -> io::Result<u64> {
    take(stream).map(u64::from_be_bytes)
}

impl Request {
    /// For the bytes at `offset`, into a `buffer` that may have served before.
    pub fn read(offset: u64, length: u32, mut buffer: Vec<u8>) -> Self {
        buffer.resize(length as usize, 0);
        Self { offset, length, found: Found::Bytes(buffer, Vec::new()), failed: None, has_read_error: false }
    }

    /// For how the bytes at `offset` are stored.
    pub fn status(offset: u64, length: u32) -> Self {
        Self { offset, length, found: Found::Status(Vec::new()), failed: None, has_read_error: false }
    }

    /// For a command that changes the disk.
    pub fn change() -> Self {
        Self { offset: 0, length: 0, found: Found::Done, failed: None, has_read_error: false }
    }

    /// Takes in one chunk of an answer.
    fn chunk(&mut self, kind: u16, length: u32, stream: &mut impl Read) -> io::Result<()> {
        match (kind, &mut self.found) {
            (NONE, _) if length == 0 => Ok(()),
            (kind, _) if kind & ERROR != 0 => self.error(length, stream),
            (OFFSET_DATA, Found::Bytes(data, come)) if length > 8 => {
                let at = number64(stream)?.checked_sub(self.offset);
                let part = within(at, length - 8, self.length)?;
                stream.read_exact(&mut data[part.start as usize..part.end as usize])?;
                came(come, part)
            }
            (OFFSET_HOLE, Found::Bytes(data, come)) if length == 12 => {
                let at = number64(stream)?.checked_sub(self.offset);
                let part = within(at, number32(stream)?, self.length)?;
                data[part.start as usize..part.end as usize].fill(0);
                came(come, part)
            }
            (BLOCK_STATUS, Found::Status(contexts)) if (12..=STATUS_MAX).contains(&length) && length % 8 == 4 => {
                let context = number32(stream)?;
                if contexts.len() == CONTEXTS_MAX || contexts.iter().any(|(known, _)| *known == context) {
                    return nonsense(format!("context {context} was not asked for"));
                }
                let extents = (0..length / 8).map(|_| Ok((number32(stream)?, number32(stream)?)));
                let extents = extents.collect::<io::Result<Extents>>()?;
                // The last one may go on past what was asked for.
                let before = extents.iter().rev().skip(1).map(|(length, _)| u64::from(*length)).sum::<u64>();
                if extents.iter().any(|(length, _)| *length == 0) || before >= u64::from(self.length) {
                    return nonsense("extents that are empty or past the request");
                }
                contexts.push((context, extents));
                Ok(())
            }
            _ => nonsense(format!("a chunk of type {kind} with {length} bytes")),
        }
    }

    fn error(&mut self, length: u32, stream: &mut impl Read) -> io::Result<()> {
        if !(6..=ERROR_MAX).contains(&length) {
            return nonsense(format!("an error of {length} bytes"));
        }
        let (number, text) = (number32(stream)?, number16(stream)?);
        let mut rest = vec![0; length as usize - 6];
        stream.read_exact(&mut rest)?;
        let text = String::from_utf8_lossy(rest.get(..usize::from(text)).unwrap_or_default()).into_owned();
        self.fail(number, &text);
        Ok(())
    }

    fn fail(&mut self, number: u32, text: &str) {
        self.has_read_error = self.found != Found::Done && number as i32 == rustix::io::Errno::IO.raw_os_error();
        let number = io::Error::from_raw_os_error(number.min(4095) as i32);
        self.failed = Some(if text.is_empty() { number.to_string() } else { format!("{text} ({number})") });
    }

    /// What it has brought, once the last chunk has come. The inner error is the server's own: it can go on.
    pub fn finish(mut self) -> io::Result<Result<Found, String>> {
        if let Some(failed) = self.failed {
            return Ok(Err(failed));
        }
        if let Found::Bytes(_, come) = &mut self.found {
            come.sort_unstable_by_key(|part| part.start);
            let end = come.iter().try_fold(0, |end, part| (part.start == end).then_some(part.end));
            if end != Some(self.length) {
                return nonsense("a read that lacks bytes, or has some twice");
            }
        }
        Ok(Ok(self.found))
    }
}

/// The part of a request of `whole` bytes that begins `at` its beginning.
fn within(at: Option<u64>, length: u32, whole: u32) -> io::Result<Range<u32>> {
    let start = at.and_then(|at| u32::try_from(at).ok());
    match start.and_then(|start| Some(start..start.checked_add(length)?)) {
        Some(part) if length > 0 && part.end <= whole => Ok(part),
        _ => nonsense("bytes that were not asked for"),
    }
}

fn came(come: &mut Vec<Range<u32>>, part: Range<u32>) -> io::Result<()> {
    let pieces = come.len();
    match come.last_mut() {
        Some(last) if last.end == part.start => last.end = part.end,
        _ if pieces == PIECES_MAX => return nonsense("a read in too many pieces"),
        _ => come.push(part),
    }
    Ok(())
}

/// Reads the next answer, or a part of one, to a request that `asked` gives by its number. Returns the number, the request
/// and whether that was all.
pub(super) fn receive(
    stream: &mut impl Read,
    asked: impl FnOnce(u64) -> Option<Request>,
) -> io::Result<(u64, Request, bool)> {
    let find = |handle| match asked(handle) {
        Some(request) => Ok(request),
        None => nonsense(format!("an answer to request {handle}, which is not open")),
    };
    match number32(stream)? {
        // After structured replies were agreed on, no read has a simple one; anything else may, in QEMU too.
        SIMPLE => {
            let (error, handle) = (number32(stream)?, number64(stream)?);
            let mut request = find(handle)?;
            if error == 0 && request.found == Found::Done {
                return Ok((handle, request, true));
            }
            if error == 0 || matches!(request.found, Found::Bytes(..)) {
                return nonsense("a simple reply that has no content");
            }
            request.fail(error, "");
            Ok((handle, request, true))
        }
        STRUCTURED => {
            let (flags, kind) = (number16(stream)?, number16(stream)?);
            let (handle, length) = (number64(stream)?, number32(stream)?);
            let mut request = find(handle)?;
            request.chunk(kind, length, stream)?;
            Ok((handle, request, flags & DONE != 0))
        }
        magic => nonsense(format!("it begins with {magic:#010x}")),
    }
}
