//! Compresses extents and encodes them as frames on the reader thread, so that the session only has to write them.

use bytes::Bytes;
use landfall_proto::alpn::Alpn;
use landfall_proto::internal::FRAME_PREFIX_BYTES;
use landfall_proto::message::data::{Content, DataRequest, Extent};
use landfall_proto::{Class, Refusal, codec, frame};
use landfall_replica::image::extent::Proof;
use landfall_replica::image::{ChangeSetReader, extent};
use landfall_replica::internal::read_extent_into;
use landfall_replica::pack::{Carried, Packer};
use landfall_store::settings::Compression;

use crate::codes;

/// The maximum size of a frame, excluding its extent's data.
const FRAME_OVERHEAD_BYTES: usize = 128;

/// The kind of request in which an extent is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExtentPurpose {
    /// Fills a replica that has no recovery point yet, on a host too old to accept parts.
    Fill,
    /// Belongs to a change set.
    ChangeSet,
}

/// How extents are hashed and compressed for a replica host.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExtentEncoding {
    pub proof: Proof,
    pub compression: Compression,
}

impl Default for ExtentEncoding {
    fn default() -> Self {
        Self { proof: Proof::Bytes, compression: Compression::Off }
    }
}

/// An extent encoded as a frame.
#[derive(Clone, Debug)]
pub struct EncodedExtent {
    /// The bytes to write to the stream.
    pub frame: Bytes,
    /// The uncompressed size of the extent's data. A run of zeroes counts as 0.
    pub data_bytes: u64,
}

/// Encodes spooled extents as frames.
pub struct ExtentEncoder {
    /// `None` if the extents are sent as they were spooled.
    packer: Option<Packer>,
    purpose: ExtentPurpose,
}

impl ExtentEncoder {
    /// Creates an encoder for one pass over a spool.
    pub fn new(purpose: ExtentPurpose, compression: Compression) -> Self {
        Self { packer: (compression != Compression::Off).then(|| Packer::new(compression)), purpose }
    }

    /// Reads and encodes the next extent of `spool`, or returns `None` at the end. Performs blocking I/O.
    pub fn encode_next(&mut self, spool: &mut ChangeSetReader) -> Result<Option<EncodedExtent>, Refusal> {
        let Some(packer) = &mut self.packer else { return read_into_frame(self.purpose, spool) };
        let Some(extent) = spool.next_carried()? else { return Ok(None) };
        let (data_bytes, carried) = match extent {
            Carried::Plain(extent) => (extent::data_length(&extent), packer.pack(extent)),
            Carried::Packed(packed) => (packed.length.into(), Carried::Packed(packed)),
        };
        let payload_bytes =
            if let Carried::Packed(packed) = &carried { packed.frame.len() } else { data_bytes as usize };
        let request = request_for(self.purpose, carried);
        let frame = encode_frame(&request, payload_bytes)?;
        if let DataRequest::Extent(extent) = request {
            spool.reuse(extent);
        }
        Ok(Some(EncodedExtent { frame: frame.into(), data_bytes }))
    }
}

/// Reads the next extent of `spool` straight into its frame, which saves a copy.
///
/// The extent is encoded with an empty payload. That frame is cut at the payload's length, and continued with the real
/// length, the payload, and what followed it.
fn read_into_frame(purpose: ExtentPurpose, spool: &mut ChangeSetReader) -> Result<Option<EncodedExtent>, Refusal> {
    let begin = |carried: Carried, payload_bytes: usize| -> Result<_, Refusal> {
        let (data_bytes, suffix_bytes) = match &carried {
            Carried::Packed(packed) => (u64::from(packed.length), Some(0)),
            Carried::Plain(Extent { content: Content::Data(_, hash), .. }) => (payload_bytes as u64, Some(hash.len())),
            Carried::Plain(_) => (0, None),
        };
        let mut frame = encode_frame(&request_for(purpose, carried), payload_bytes)?;
        let Some(suffix_bytes) = suffix_bytes else { return Ok((frame, (data_bytes, Vec::new()))) };
        let suffix = frame.split_off(frame.len() - suffix_bytes);
        // An empty payload is one byte: its length.
        frame.pop();
        let length = codec::encode(&(payload_bytes as u64)).map_err(|error| encoding_error(&error))?;
        // Skip the level byte that starts every encoded value.
        frame.extend_from_slice(&length[1..]);
        Ok((frame, (data_bytes, suffix)))
    };
    let Some((mut frame, (data_bytes, suffix))) = read_extent_into(spool, begin)? else { return Ok(None) };
    frame.extend_from_slice(&suffix);
    let length = (frame.len() - FRAME_PREFIX_BYTES) as u32;
    frame[..FRAME_PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
    Ok(Some(EncodedExtent { frame: frame.into(), data_bytes }))
}

fn request_for(purpose: ExtentPurpose, carried: Carried) -> DataRequest {
    match (purpose, carried) {
        (ExtentPurpose::Fill, Carried::Plain(extent)) => DataRequest::Fill(extent),
        (ExtentPurpose::Fill, Carried::Packed(packed)) => DataRequest::FillPacked(packed),
        (ExtentPurpose::ChangeSet, Carried::Plain(extent)) => DataRequest::Extent(extent),
        (ExtentPurpose::ChangeSet, Carried::Packed(packed)) => DataRequest::ExtentPacked(packed),
    }
}

/// Encodes `request` into a buffer that has room for a payload of `payload_bytes`.
fn encode_frame(request: &DataRequest, payload_bytes: usize) -> Result<Vec<u8>, Refusal> {
    frame::encode_about(FRAME_OVERHEAD_BYTES + payload_bytes, request, Alpn::Data.frame_max())
        .map_err(|error| encoding_error(&error))
}

fn encoding_error(error: &dyn std::error::Error) -> Refusal {
    Refusal::new(Class::Failed, codes::BAD_EXTENT, format!("cannot encode disk data for sending: {error}"))
        .remedy("Landfall retries automatically; if this persists, see `journalctl -u landfall` on the VM's host")
}

#[cfg(test)]
mod tests {
    use landfall_kit::content::random_bytes;
    use landfall_proto::message::data::{EXTENT_MAX, Packed};
    use landfall_replica::image::ChangeSetWriter;

    use super::*;

    #[test]
    fn an_extent_that_is_read_into_its_frame_has_the_usual_encoding() {
        let mut extents = vec![Carried::Plain(Extent { disk: 0, offset: 0, content: Content::Zero(1 << 30) })];
        // The encoding of a length grows at 251 and at 65,536.
        for length in [1, 250, 251, 4096, 65_535, 65_536, EXTENT_MAX] {
            let data = random_bytes(length, 1);
            let packed = Packed { disk: 1, offset: 4096, length: 8192, hash: [5; 32], frame: data.clone() };
            extents.push(Carried::Packed(packed));
            extents.push(Carried::Plain(Extent { disk: 2, offset: 1 << 40, content: Content::Data(data, [6; 32]) }));
        }
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("spool");
        let mut writer = ChangeSetWriter::create(&path, None).unwrap();
        extents.iter().for_each(|carried| writer.append_carried(carried).unwrap());
        writer.seal(None).unwrap();
        for purpose in [ExtentPurpose::Fill, ExtentPurpose::ChangeSet] {
            let mut spool = ChangeSetReader::open(&path).unwrap();
            let mut encoder = ExtentEncoder::new(purpose, Compression::Off);
            for (number, carried) in extents.iter().enumerate() {
                let encoded = encoder.encode_next(&mut spool).unwrap().unwrap();
                let usual = frame::encode(&request_for(purpose, carried.clone()), Alpn::Data.frame_max()).unwrap();
                assert!(encoded.frame == usual, "extent {number}");
                let data_bytes = match carried {
                    Carried::Plain(extent) => extent::data_length(extent),
                    Carried::Packed(packed) => packed.length.into(),
                };
                assert_eq!(encoded.data_bytes, data_bytes, "extent {number}");
            }
            assert!(encoder.encode_next(&mut spool).unwrap().is_none());
        }
    }
}
