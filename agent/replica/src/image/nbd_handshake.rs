//! The NBD handshake, which negotiates an export and its options for the [`nbd`](super::nbd) client.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::nbd::Export;
use super::nbd_reply::{read_array, read_u16, read_u32, read_u64};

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
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.stream.set_read_timeout(Some(time_left))?;
        let read = (&*self.stream).read(buffer);
        read.map_err(
            |error| if error.kind() == io::ErrorKind::WouldBlock { io::ErrorKind::TimedOut.into() } else { error },
        )
    }
}

fn handshake_error<T>(why: impl Into<String>) -> io::Result<T> {
    Err(io::Error::other(why.into()))
}

/// Negotiates `export` with structured replies, its dirty bitmap and, if `wants_holes` is set, allocation status.
pub(super) fn handshake(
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
