//! Length-prefixed framing over any byte stream: a four-byte big-endian length, followed by an encoded value.
//!
//! The length is checked before allocating. Only [`exchange`] applies a timeout.

use std::io;
use std::time::Duration;

use futures_util::FutureExt as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::codec::{self, CodecError};
use crate::codes;
use crate::level::Level;
use crate::planted::{self, Bug};
use crate::refusal::{Class, Refusal};

/// The size of the length prefix in bytes.
pub(crate) const PREFIX_LEN: usize = 4;

/// An error from reading or writing a frame.
#[derive(Debug, Error)]
pub enum FrameError {
    /// The stream ended before the frame began.
    #[error("the stream ended before a frame")]
    Ended,
    /// The stream ended within the frame.
    #[error("the stream ended within a frame")]
    Cut,
    /// The frame is longer than this stream allows; its content was not read.
    #[error("a frame of {length} bytes is longer than the {max} allowed here")]
    TooLong {
        /// The frame's declared or actual length.
        length: usize,
        /// The maximum length.
        max: usize,
    },
    /// The payload could not be encoded or decoded.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// The stream failed.
    #[error("the stream failed: {0}")]
    Io(#[from] io::Error),
    /// The exchange timed out.
    #[error("no answer within {:.1} s", .0.as_secs_f32())]
    Late(Duration),
}

impl FrameError {
    /// Returns true if the peer violated the protocol, which makes the connection unusable.
    pub const fn breaks_protocol(&self) -> bool {
        matches!(self, Self::TooLong { .. } | Self::Codec(_))
    }
}

impl From<&FrameError> for Refusal {
    fn from(error: &FrameError) -> Self {
        let refusal = Self::new(Class::Failed, codes::PROTOCOL, error.to_string());
        match error {
            FrameError::TooLong { .. } | FrameError::Codec(CodecError::Empty | CodecError::TooLarge(_)) => {
                refusal.field("length").remedy(Self::UPGRADE)
            }
            FrameError::Codec(CodecError::UnknownFormat(_)) => refusal.field("format").remedy(Self::UPGRADE),
            FrameError::Codec(_) => refusal.field("message").remedy(Self::UPGRADE),
            FrameError::Ended | FrameError::Cut | FrameError::Io(_) | FrameError::Late(_) => refusal
                .remedy("check the network between the two hosts and the load of the other agent, then try again"),
        }
    }
}

/// Reads one frame's payload into `buffer`, replacing the buffer's contents.
pub async fn read<R: AsyncRead + Unpin>(stream: &mut R, buffer: &mut Vec<u8>, max: usize) -> Result<(), FrameError> {
    let mut prefix = [0; PREFIX_LEN];
    let mut filled = 0;
    while filled < PREFIX_LEN {
        match stream.read(&mut prefix[filled..]).await? {
            0 if filled == 0 => return Err(FrameError::Ended),
            0 => return Err(FrameError::Cut),
            count => filled += count,
        }
    }
    let length = u32::from_be_bytes(prefix) as usize;
    if length > max && !planted::is(Bug::FrameLengthBelieved) {
        return Err(FrameError::TooLong { length, max });
    }
    buffer.clear();
    buffer.reserve_exact(length);
    let mut content = stream.take(length as u64);
    while buffer.len() < length {
        match content.read_buf(buffer).await {
            Ok(0) => return Err(FrameError::Cut),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(FrameError::Cut),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Reads one message.
pub async fn receive<T: DeserializeOwned, R: AsyncRead + Unpin>(stream: &mut R, max: usize) -> Result<T, FrameError> {
    let mut buffer = Vec::new();
    read(stream, &mut buffer, max).await?;
    Ok(codec::decode(&buffer)?)
}

/// Consumes the end of a stream after its only message, if the end has already arrived, as is usual. This avoids the
/// needless STOP_SENDING that QUIC sends when an unfinished stream is dropped.
pub fn take_end(stream: &mut quinn::RecvStream) {
    drop(stream.read_chunk(1, true).now_or_never());
}

/// Reads one message, or returns `None` at the end of the stream.
pub async fn receive_or_end<T: DeserializeOwned, R: AsyncRead + Unpin>(
    stream: &mut R,
    max: usize,
) -> Result<Option<T>, FrameError> {
    Ok(receive_sized(stream, max).await?.map(|(message, _)| message))
}

/// Like [`receive_or_end`], but also returns the frame's size on the wire.
pub async fn receive_sized<T: DeserializeOwned, R: AsyncRead + Unpin>(
    stream: &mut R,
    max: usize,
) -> Result<Option<(T, u64)>, FrameError> {
    receive_reusing(stream, &mut Vec::new(), max).await
}

/// Like [`receive_sized`], but reads the frame into `buffer`, which a stream of frames can reuse.
pub async fn receive_reusing<T: DeserializeOwned, R: AsyncRead + Unpin>(
    stream: &mut R,
    buffer: &mut Vec<u8>,
    max: usize,
) -> Result<Option<(T, u64)>, FrameError> {
    match read(stream, buffer, max).await {
        Ok(()) => Ok(Some((codec::decode(buffer)?, (PREFIX_LEN + buffer.len()) as u64))),
        Err(FrameError::Ended) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Encodes `message` as a frame, including the length prefix. Fails if the payload exceeds `max` bytes.
pub fn encode<T: Serialize>(message: &T, max: usize) -> Result<Vec<u8>, FrameError> {
    encode_about(0, message, max)
}

/// Like `encode`, but preallocates `expected_bytes` to avoid copying as the frame grows.
pub fn encode_about<T: Serialize>(expected_bytes: usize, message: &T, max: usize) -> Result<Vec<u8>, FrameError> {
    let mut bytes = Vec::with_capacity(PREFIX_LEN + expected_bytes);
    bytes.resize(PREFIX_LEN, 0);
    codec::encode_into(message, &mut bytes)?;
    let length = bytes.len() - PREFIX_LEN;
    match u32::try_from(length) {
        Ok(prefix) if length <= max => {
            bytes[..PREFIX_LEN].copy_from_slice(&prefix.to_be_bytes());
            Ok(bytes)
        }
        _ => Err(FrameError::TooLong { length, max }),
    }
}

/// Returns the level required to decode `frame`, which includes its length prefix.
pub fn level(frame: &[u8]) -> Level {
    codec::level_of(frame.get(PREFIX_LEN..).unwrap_or_default())
}

/// Writes a response to an agent that supports up to `max_level`, omitting the fields of higher levels.
pub async fn answer<T: Serialize, W: AsyncWrite + Unpin>(
    stream: &mut W,
    message: &T,
    max: usize,
    max_level: Level,
) -> Result<(), FrameError> {
    let bytes = codec::encode_answer(message, max_level)?;
    match u32::try_from(bytes.len()) {
        Ok(prefix) if bytes.len() <= max => {
            stream.write_all(&prefix.to_be_bytes()).await?;
            Ok(stream.write_all(&bytes).await?)
        }
        _ => Err(FrameError::TooLong { length: bytes.len(), max }),
    }
}

/// Writes one message. The caller must flush or finish the stream.
pub async fn send<T: Serialize, W: AsyncWrite + Unpin>(
    stream: &mut W,
    message: &T,
    max: usize,
) -> Result<(), FrameError> {
    let frame = encode(message, max)?;
    Ok(stream.write_all(&frame).await?)
}

/// Sends a request on a new stream, finishes the sending half, and reads the response, all within `deadline`.
pub async fn exchange<Q, A, W, R>(
    sending: &mut W,
    receiving: &mut R,
    request: &Q,
    max: usize,
    deadline: Duration,
) -> Result<A, FrameError>
where
    Q: Serialize,
    A: DeserializeOwned,
    W: AsyncWrite + Unpin,
    R: AsyncRead + Unpin,
{
    let frame = encode(request, max)?;
    tokio::time::timeout(deadline, async {
        sending.write_all(&frame).await?;
        sending.shutdown().await?;
        receive(receiving, max).await
    })
    .await
    .unwrap_or(Err(FrameError::Late(deadline)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn oversized_frame_is_rejected_before_payload_is_read() {
        let mut input: &[u8] = &[0xff, 0xff, 0xff, 0xff, 1];
        let error = receive::<u32, _>(&mut input, 1024).await.unwrap_err();
        assert!(matches!(error, FrameError::TooLong { length: 0xffff_ffff, max: 1024 }), "{error}");
    }

    #[test]
    fn frame_error_reports_field_value_and_remedy() {
        let refusal = |error: FrameError| Refusal::from(&error);
        let long = refusal(FrameError::TooLong { length: 70_000, max: 65_536 });
        assert_eq!(long.message, "a frame of 70000 bytes is longer than the 65536 allowed here");
        assert_eq!((long.field.as_deref(), long.remedy.as_deref()), (Some("length"), Some(Refusal::UPGRADE)));
        let other = refusal(CodecError::UnknownFormat(9).into());
        assert!(other.message.starts_with("the message has format level 9"), "{other}");
        assert_eq!((other.field.as_deref(), other.remedy.as_deref()), (Some("format"), Some(Refusal::UPGRADE)));
        let late = refusal(FrameError::Late(Duration::from_secs(3)));
        assert!(late.remedy.is_some_and(|remedy| remedy.contains("network between the two hosts")));
    }

    #[tokio::test]
    async fn eof_is_clean_between_frames_and_an_error_inside_a_frame() {
        let frame = encode(&"hello", 1024).unwrap();
        let mut input = frame.as_slice();
        assert_eq!(receive_or_end::<String, _>(&mut input, 1024).await.unwrap().as_deref(), Some("hello"));
        assert_eq!(receive_or_end::<String, _>(&mut input, 1024).await.unwrap(), None);
        let sized = receive_sized::<String, _>(&mut frame.as_slice(), 1024).await.unwrap();
        assert_eq!(sized, Some(("hello".to_owned(), frame.len() as u64)));
        for cut in 1..frame.len() {
            let mut input = &frame[..cut];
            assert!(matches!(receive_or_end::<String, _>(&mut input, 1024).await, Err(FrameError::Cut)), "{cut}");
        }
    }

    #[tokio::test]
    async fn unanswered_request_times_out_at_deadline() {
        let (mut near, _far) = tokio::io::duplex(64);
        let (mut receiving, mut sending) = tokio::io::split(&mut near);
        let answer: Result<u32, _> =
            exchange(&mut sending, &mut receiving, &1_u32, 64, Duration::from_millis(20)).await;
        assert!(matches!(answer, Err(FrameError::Late(_))));
    }
}
