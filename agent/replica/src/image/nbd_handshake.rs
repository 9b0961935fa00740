//! The NBD handshake, which negotiates an export and its options for the [`nbd`](super::nbd) client.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use super::nbd::Export;
use super::nbd_reply::{number16, number32, number64, take};

const OPTION: u64 = u64::from_be_bytes(*b"IHAVEOPT");
const OPTION_REPLY: u64 = 0x0003_e889_0455_65a9;
const FIXED_NEWSTYLE: u16 = 1;
const NO_ZEROES: u16 = 2;
const STRUCTURED_REPLY: u32 = 8;
const SET_META_CONTEXT: u32 = 10;
const GO: u32 = 7;
const ACK: u32 = 1;
const INFO: u32 = 3;
const META_CONTEXT: u32 = 4;
const UNSUPPORTED: u32 = 0x8000_0001;
/// Maximum length of an option reply: the protocol's string limit plus the fixed fields.
const ANSWER_MAX: u32 = 4096 + 64;
/// Maximum number of replies to one option. This exceeds the number of reply types.
const ANSWERS_MAX: usize = 64;
const SEND_DF: u16 = 1 << 7;
const CAN_MULTI_CONN: u16 = 1 << 8;

const ALLOCATION: &str = "base:allocation";

/// The parameters negotiated in the handshake.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Agreed {
    /// The size of the export.
    pub bytes: u64,
    /// The ID of the metadata context that reports holes.
    pub allocation: Option<u32>,
    /// The ID of the metadata context that reports dirty ranges.
    pub changed: Option<u32>,
    /// Whether the server accepts multiple connections.
    pub is_shared: bool,
    /// Whether the server supports the "don't fragment" flag on reads.
    pub reads_whole: bool,
}

/// A reader with one deadline for all reads, so that a server cannot extend the timeout by trickling bytes.
struct Timed<'a> {
    stream: &'a UnixStream,
    until: Instant,
}

impl Read for Timed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.stream.set_read_timeout(Some(left))?;
        let read = self.stream.read(buffer);
        read.map_err(
            |error| if error.kind() == io::ErrorKind::WouldBlock { io::ErrorKind::TimedOut.into() } else { error },
        )
    }
}

fn failed<T>(why: impl Into<String>) -> io::Result<T> {
    Err(io::Error::other(why.into()))
}

/// Negotiates `export` with structured replies, its dirty bitmap and, if `wants_holes` is set, allocation status.
pub(super) fn shake_hands(
    stream: &UnixStream,
    export: &Export,
    wants_holes: bool,
    deadline: Duration,
) -> io::Result<Agreed> {
    let mut from = Timed { stream, until: Instant::now() + deadline };
    if take(&mut from)? != *b"NBDMAGIC" || number64(&mut from)? != OPTION {
        return failed("the server does not speak NBD");
    }
    let flags = number16(&mut from)?;
    if flags & FIXED_NEWSTYLE == 0 {
        return failed("the server does not support fixed newstyle NBD negotiation");
    }
    (&*stream).write_all(&u32::from(flags & (FIXED_NEWSTYLE | NO_ZEROES)).to_be_bytes())?;
    if ask(stream, &mut from, STRUCTURED_REPLY, &[], &mut |_, _| Ok(()))? != ACK {
        return failed("the server does not support structured replies");
    }
    let mut agreed = Agreed::default();
    let wanted: Vec<&str> = wants_holes.then_some(ALLOCATION).into_iter().chain(export.changed.as_deref()).collect();
    let mut question = text(&export.name);
    question.extend((wanted.len() as u32).to_be_bytes());
    wanted.iter().for_each(|context| question.extend(text(context)));
    let end = ask(stream, &mut from, SET_META_CONTEXT, &question, &mut |kind, body| {
        if kind == META_CONTEXT && body.len() > 4 {
            let (mut number, name) = body.split_at(4);
            let number = number32(&mut number)?;
            match std::str::from_utf8(name) {
                Ok(ALLOCATION) => agreed.allocation = Some(number),
                Ok(name) if export.changed.as_deref() == Some(name) => agreed.changed = Some(number),
                _ => return failed("the server offers a context that was not asked for"),
            }
        }
        Ok(())
    })?;
    if end != ACK && end != UNSUPPORTED {
        return failed(format!("the export is not offered (NBD error {end:#x})"));
    }
    let mut question = text(&export.name);
    question.extend(0u16.to_be_bytes());
    let mut size = None;
    let end = ask(stream, &mut from, GO, &question, &mut |kind, mut body| {
        if kind == INFO && body.len() == 12 && number16(&mut body)? == 0 {
            size = Some(number64(&mut body)?);
            let flags = number16(&mut body)?;
            agreed.is_shared = flags & CAN_MULTI_CONN != 0;
            agreed.reads_whole = flags & SEND_DF != 0;
        }
        Ok(())
    })?;
    match size {
        Some(bytes) if end == ACK => Ok(Agreed { bytes, ..agreed }),
        _ => failed(format!("the export is not offered (NBD error {end:#x})")),
    }
}

/// Encodes a string with a 32-bit length prefix.
fn text(text: &str) -> Vec<u8> {
    let mut bytes = (text.len() as u32).to_be_bytes().to_vec();
    bytes.extend(text.as_bytes());
    bytes
}

/// Sends an option and passes intermediate replies to `each`. Returns the final reply's type: [`ACK`] or an error.
fn ask(
    mut stream: &UnixStream,
    from: &mut Timed<'_>,
    option: u32,
    body: &[u8],
    each: &mut dyn FnMut(u32, &[u8]) -> io::Result<()>,
) -> io::Result<u32> {
    let mut question = OPTION.to_be_bytes().to_vec();
    question.extend(option.to_be_bytes());
    question.extend((body.len() as u32).to_be_bytes());
    question.extend(body);
    stream.write_all(&question)?;
    for _ in 0..ANSWERS_MAX {
        if number64(from)? != OPTION_REPLY || number32(from)? != option {
            return failed("the server's reply does not match the request");
        }
        let (kind, length) = (number32(from)?, number32(from)?);
        if length > ANSWER_MAX {
            return failed(format!("the server's reply is too long ({length} bytes)"));
        }
        let mut body = vec![0; length as usize];
        from.read_exact(&mut body)?;
        if kind == ACK || kind >> 31 == 1 {
            return Ok(kind);
        }
        each(kind, &body)?;
    }
    failed("the server's answer does not end")
}
